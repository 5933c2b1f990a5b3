//! Credentials for a registry, like CRI's `AuthConfig`.

use std::fmt;

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};

/// Credentials for a registry. An empty field is not set. `Debug` prints only the username.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RegistryAuth {
    /// Sent with the password, to the registry or to its token service.
    pub username: String,
    /// Password or personal access token.
    pub password: String,
    /// OAuth2 refresh token that the registry's token service exchanges for access tokens.
    pub identity_token: String,
    /// Bearer token that is sent to the registry as it is.
    pub registry_token: String,
}

impl RegistryAuth {
    /// Credentials without tokens.
    pub fn login(username: impl Into<String>, password: impl Into<String>) -> Self {
        Self { username: username.into(), password: password.into(), ..Self::default() }
    }

    /// Decodes an `auth` field, the base64 of `username:password`. Padding and line breaks are
    /// optional.
    pub fn decode_login(encoded: &str) -> Option<(String, String)> {
        let encoded: String = encoded.split_whitespace().collect();
        let text =
            String::from_utf8(BASE64_STANDARD_NO_PAD.decode(encoded.trim_end_matches('=')).ok()?)
                .ok()?;
        text.split_once(':').map(|(username, password)| (username.to_owned(), password.to_owned()))
    }
}

impl fmt::Debug for RegistryAuth {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter
            .debug_struct("RegistryAuth")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

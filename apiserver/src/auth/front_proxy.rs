//! Request header authentication: a front proxy passes the user in headers.
//!
//! In: a connection whose certificate is signed by the front proxy CA, and the headers. Out: the
//! user that they identify. The headers are ignored on all other connections, and are never
//! forwarded to backends.
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#authenticating-proxy>

use http::{HeaderMap, HeaderName};
use percent_encoding::percent_decode_str;

use super::UserInfo;

/// Request header authentication settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FrontProxy {
    /// The front proxy CA bundle, as PEM.
    pub ca_bundle: String,
    /// Trusted certificate common names; empty allows any.
    pub allowed_names: Vec<String>,
    pub headers: UserHeaders,
}

/// The request headers that carry a user's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserHeaders {
    /// User name headers; the first with a value is used.
    pub names: Vec<HeaderName>,
    /// UID headers; the first with a value is used.
    pub uids: Vec<HeaderName>,
    /// Group headers; all values are used.
    pub groups: Vec<HeaderName>,
    /// Lowercase prefixes of the headers that carry extra attributes.
    pub extra_prefixes: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a valid header name")]
pub struct HeaderError(String);

impl Default for UserHeaders {
    fn default() -> Self {
        Self {
            names: vec![HeaderName::from_static("x-remote-user")],
            uids: vec![HeaderName::from_static("x-remote-uid")],
            groups: vec![HeaderName::from_static("x-remote-group")],
            extra_prefixes: vec!["x-remote-extra-".to_owned()],
        }
    }
}

fn parse(names: &str) -> Result<Vec<HeaderName>, HeaderError> {
    let name = |name: &str| name.trim().parse().map_err(|_| HeaderError(name.to_owned()));
    names.split(',').filter(|name| !name.is_empty()).map(name).collect()
}

impl UserHeaders {
    /// Parses comma-separated lists of header names.
    pub fn parse(
        names: &str,
        uids: &str,
        groups: &str,
        extra_prefixes: &str,
    ) -> Result<Self, HeaderError> {
        let prefixes =
            parse(extra_prefixes)?.into_iter().map(|prefix| prefix.as_str().to_owned()).collect();
        Ok(Self {
            names: parse(names)?,
            uids: parse(uids)?,
            groups: parse(groups)?,
            extra_prefixes: prefixes,
        })
    }

    /// The user that the headers identify; `None` if there is no user name.
    #[must_use]
    pub fn user(&self, headers: &HeaderMap) -> Option<UserInfo> {
        let values = |name: &HeaderName| {
            headers.get_all(name).iter().filter_map(|value| value.to_str().ok())
        };
        let is_set = |value: &&str| !value.is_empty();
        let first = |names: &[HeaderName]| {
            names.iter().filter_map(|name| values(name).next()).find(is_set).map(str::to_owned)
        };
        let mut user = UserInfo::authenticated(
            first(&self.names)?,
            self.groups.iter().flat_map(values).filter(is_set),
        );
        user.uid = first(&self.uids).unwrap_or_default();
        for prefix in &self.extra_prefixes {
            for name in headers.keys() {
                let Some(key) = name.as_str().strip_prefix(prefix.as_str()) else { continue };
                let decoded = percent_decode_str(key)
                    .decode_utf8()
                    .map_or_else(|_| key.to_owned(), |key| key.into_owned());
                user.extra.entry(decoded).or_default().extend(values(name).map(str::to_owned));
            }
        }
        Some(user)
    }

    /// Removes all identity headers.
    pub fn clear(&self, headers: &mut HeaderMap) {
        for name in self.names.iter().chain(&self.uids).chain(&self.groups) {
            headers.remove(name);
        }
        let is_extra = |name: &&HeaderName| {
            self.extra_prefixes.iter().any(|prefix| name.as_str().starts_with(prefix.as_str()))
        };
        let extra: Vec<HeaderName> = headers.keys().filter(is_extra).cloned().collect();
        for name in extra {
            headers.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::HeaderValue;

    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_static(value));
        }
        headers
    }

    #[test]
    fn user_is_read_from_headers() {
        let parsed = UserHeaders::default().user(&headers(&[
            ("x-remote-user", "ann"),
            ("x-remote-uid", "7"),
            ("x-remote-group", "dev"),
            ("x-remote-group", ""),
            ("x-remote-group", "ops"),
            ("x-remote-extra-example.com%2fscopes", "a"),
            ("x-remote-extra-example.com%2fscopes", "b"),
            ("x-remote-extra-%ff", "c"),
        ]));
        let user = parsed.unwrap();
        assert_eq!((user.name.as_str(), user.uid.as_str()), ("ann", "7"));
        assert_eq!(user.groups, ["dev", "ops", "system:authenticated"]);
        assert_eq!(
            (&user.extra["example.com/scopes"], &user.extra["%ff"]),
            (&vec!["a".to_owned(), "b".to_owned()], &vec!["c".to_owned()])
        );
        assert_eq!(
            UserHeaders::default()
                .user(&headers(&[("x-remote-user", ""), ("x-remote-group", "dev")])),
            None
        );
    }

    #[test]
    fn custom_header_names_are_read_and_cleared() {
        let custom = UserHeaders::parse("X-User,X-Login", "", "X-Groups", "X-Fact-").unwrap();
        let mut sent = headers(&[
            ("x-login", "ann"),
            ("x-groups", "dev"),
            ("x-fact-a", "b"),
            ("x-mine", "1"),
            ("x-remote-user", "no"),
        ]);
        let user = custom.user(&sent).unwrap();
        assert_eq!(
            (user.name.as_str(), user.extra["a"].as_slice()),
            ("ann", ["b".to_owned()].as_slice())
        );
        custom.clear(&mut sent);
        UserHeaders::default().clear(&mut sent);
        assert_eq!(sent.keys().map(HeaderName::as_str).collect::<Vec<_>>(), ["x-mine"]);
        assert!(UserHeaders::parse("a b", "", "", "").is_err());
    }
}

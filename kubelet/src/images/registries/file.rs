//! The keys of `registries.yaml` and their validation.

use std::path::Path;

use super::{
    HostConfig, Mirror, Registries, RegistriesError, WILDCARD,
    address::Address,
    rewrite::Rewrite,
    tls::Tls,
    yaml::{Field, Node},
};
use crate::runtime::RegistryAuth;

/// Builds the configuration from all documents of a file.
pub fn parse(documents: &[Node], directory: &Path) -> Result<Registries, RegistriesError> {
    let mut parser = Parser { registries: Registries::default(), directory };
    for document in documents {
        for (key, section) in Field::root(document).entries()? {
            let add = match key {
                "mirrors" => Parser::parse_mirror,
                "configs" => Parser::parse_config,
                "auths" => Parser::parse_deprecated_auth,
                _ => return Err(section.unknown_key_error(&["mirrors", "configs", "auths"])),
            };
            for (host, entry) in section.entries()? {
                add(&mut parser, host, &entry)?;
            }
        }
    }
    Ok(parser.registries)
}

struct Parser<'a> {
    registries: Registries,
    directory: &'a Path,
}

impl Parser<'_> {
    fn warn(&mut self, field: &Field, problem: &str) {
        self.registries.warnings.push(field.error(problem).to_string());
    }

    fn parse_mirror(&mut self, key: &str, entry: &Field) -> Result<(), RegistriesError> {
        let registry = match host_key(key) {
            Ok(HostKey { host, has_path: false }) => host,
            _ => {
                self.warn(
                    entry,
                    "matches no image: the key must be a registry's host[:port] or \"*\"",
                );
                key.to_owned()
            }
        };
        let [endpoints, rewrites] = entry.fields(["endpoint", "rewrite"])?;
        let mut mirror = Mirror::default();
        for endpoint in endpoints.items() {
            let text = endpoint.text()?;
            mirror.endpoints.push(Address::parse(text).map_err(|problem| endpoint.error(problem))?);
            if text.contains(['?', '#']) {
                self.warn(&endpoint, "the URL's query and fragment are not used");
            }
        }
        for (pattern, replacement) in rewrites.entries()? {
            if mirror.rewrites.iter().any(|earlier| earlier.pattern.as_str() == pattern) {
                return Err(replacement.error("duplicate key"));
            }
            let rewrite = Rewrite::new(pattern, replacement.text()?)
                .map_err(|problem| replacement.error(problem))?;
            if let Some(group) = rewrite.unknown_group() {
                self.warn(
                    &replacement,
                    &format!(
                        "${group} is not a group of the pattern and is empty; write ${{1}}x for $1x"
                    ),
                );
            }
            mirror.rewrites.push(rewrite);
        }
        let default = Address::default_for_registry(&registry);
        let is_default =
            |address: &Address| default.as_ref().is_some_and(|default| default.is_same(address));
        if !mirror.rewrites.is_empty() && mirror.endpoints.iter().all(is_default) {
            self.warn(
                &rewrites,
                "has no effect on the registry's default endpoint; list another one, such as \
                 https://HOST:443",
            );
        }
        if self.registries.mirrors.insert(registry, mirror).is_some() {
            self.warn(entry, "replaces an earlier entry for the same registry");
        }
        Ok(())
    }

    fn parse_config(&mut self, key: &str, entry: &Field) -> Result<(), RegistriesError> {
        let [auth, tls] = entry.fields(["auth", "tls"])?;
        let config =
            HostConfig { auth: self.parse_auth(&auth)?, tls: Tls::load(&tls, self.directory)? };
        self.add_config(key, entry, config)
    }

    /// An entry of `auths`, the predecessor of `configs.HOST.auth`.
    fn parse_deprecated_auth(&mut self, key: &str, entry: &Field) -> Result<(), RegistriesError> {
        let config = HostConfig { auth: self.parse_auth(entry)?, tls: None };
        self.add_config(key, entry, config)
    }

    fn add_config(
        &mut self,
        key: &str,
        entry: &Field,
        config: HostConfig,
    ) -> Result<(), RegistriesError> {
        let HostKey { host, has_path } = host_key(key).map_err(|problem| entry.error(problem))?;
        if has_path {
            self.warn(entry, &format!("applies to all of {host}: the path is not used"));
        }
        let earlier = self.registries.configs.remove(&host).unwrap_or_default();
        if (earlier.auth.is_some() && config.auth.is_some())
            || (earlier.tls.is_some() && config.tls.is_some())
        {
            self.warn(entry, "replaces an earlier entry for the same host");
        }
        self.registries.configs.insert(host, config.or(earlier));
        Ok(())
    }

    fn parse_auth(&mut self, section: &Field) -> Result<Option<RegistryAuth>, RegistriesError> {
        let [username, password, encoded, identity_token, identitytoken, token] = section
            .fields(["username", "password", "auth", "identity_token", "identitytoken", "token"])?;
        let ((identity_token, "") | ("", identity_token)) =
            (identity_token.text()?, identitytoken.text()?)
        else {
            return Err(identitytoken.error("duplicates identity_token"));
        };
        let mut auth = RegistryAuth {
            username: username.text()?.to_owned(),
            password: password.text()?.to_owned(),
            identity_token: identity_token.trim().to_owned(),
            registry_token: token.text()?.trim().to_owned(),
        };
        if !encoded.text()?.is_empty() {
            let login = RegistryAuth::decode_login(encoded.text()?);
            if auth.username.is_empty() && auth.password.is_empty() {
                (auth.username, auth.password) = login
                    .ok_or_else(|| encoded.error("expected the base64 of USERNAME:PASSWORD"))?;
            } else if login != Some((auth.username.clone(), auth.password.clone())) {
                self.warn(&encoded, "is not used, because username and password take precedence");
            }
        }
        Ok((auth != RegistryAuth::default()).then_some(auth))
    }
}

/// A key of `mirrors`, `configs` or `auths`.
struct HostKey {
    host: String,
    /// Whether the key has a repository path.
    has_path: bool,
}

/// Parses a key, which may be written as a URL.
fn host_key(key: &str) -> anyhow::Result<HostKey> {
    // `_default` is containerd's name for the wildcard.
    if key == WILDCARD || key == "_default" {
        return Ok(HostKey { host: WILDCARD.to_owned(), has_path: false });
    }
    let address = Address::parse(key)?;
    let has_path = !matches!(address.root.path(), "/v1" | "/v2");
    Ok(HostKey { host: address.host, has_path })
}

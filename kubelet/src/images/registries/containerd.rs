//! Translates `registries.yaml` into containerd's `hosts.toml` files, for the nodes of a local
//! cluster. Pure.
//!
//! <https://github.com/containerd/containerd/blob/main/docs/hosts.md>

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use serde_json::Value;
use url::Url;

use super::{
    Registries, RegistriesError, WILDCARD,
    address::{self, Address},
};
use crate::runtime::RegistryAuth;

/// Host name that makes containerd reach a loopback registry through the node's proxy, because the
/// registry runs on the host. Go bypasses proxies for `localhost` and loopback addresses, but
/// compares the name case-sensitively.
const PROXIED_LOCALHOST: &str = "LOCALHOST";

/// Registry settings in containerd's terms.
#[derive(Debug, Default)]
pub struct ContainerdRegistryConfig {
    /// The contents of the `config_path` directory, by absolute path.
    pub files: BTreeMap<PathBuf, Vec<u8>>,
    /// For `registry.configs`: credentials by the host of an endpoint.
    pub credentials: BTreeMap<String, RegistryAuth>,
}

/// A TOML string. JSON's escapes are valid in TOML.
pub fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

fn unsupported(key: String) -> RegistriesError {
    RegistriesError::Invalid(
        key,
        "containerd has no such setting; remove it, or use the embedded runtime".to_owned(),
    )
}

impl Registries {
    /// Translates this configuration for containerd. Fails on settings that containerd does not
    /// support.
    pub fn for_containerd(
        &self,
        config_path: &Path,
    ) -> Result<ContainerdRegistryConfig, RegistriesError> {
        if let Some((registry, _)) =
            self.mirrors.iter().find(|(_, mirror)| !mirror.rewrites.is_empty())
        {
            return Err(unsupported(format!("mirrors[{registry:?}].rewrite")));
        }
        if self.configs.get(WILDCARD).is_some_and(|config| config.auth.is_some()) {
            return Err(unsupported(format!("configs[{WILDCARD:?}].auth")));
        }
        let mut translated = ContainerdRegistryConfig::default();
        let hosts = self.mirrors.keys().chain(self.configs.keys());
        for registry in hosts.flat_map(|name| address::aliases(name)).collect::<BTreeSet<_>>() {
            let default = Address::default_for_registry(registry).filter(|_| registry != WILDCARD);
            let mirror = address::aliases(registry)
                .into_iter()
                .chain([WILDCARD])
                .find_map(|name| self.mirrors.get(name));
            let directory =
                config_path.join(if registry == WILDCARD { "_default" } else { registry });
            // The top level describes the registry itself, which containerd tries last.
            let mut text = default
                .iter()
                .map(|address| format!("server = {}\n", quote(&endpoint_url(&address.root))))
                .collect::<String>();
            text += &self.host_settings(
                default.as_ref(),
                "header",
                &directory.join("server"),
                &mut translated,
            );
            let mirrors = mirror.into_iter().flat_map(|mirror| &mirror.endpoints);
            let mut tables = BTreeSet::new();
            for (address, root) in mirrors
                .flat_map(|address| address.roots().into_iter().map(move |root| (address, root)))
            {
                let table = format!("host.{}", quote(&endpoint_url(&root)));
                if tables.insert(table.clone()) {
                    let files = directory.join(format!("mirror-{}", tables.len()));
                    text += &format!(
                        "[{table}]\ncapabilities = [\"pull\", \"resolve\"]\noverride_path = true\n"
                    );
                    text += &self.host_settings(
                        Some(address),
                        &format!("{table}.header"),
                        &files,
                        &mut translated,
                    );
                }
            }
            // containerd 1.6 rejects a file without this table.
            if tables.is_empty() {
                text += "[host]\n";
            }
            translated.files.insert(directory.join("hosts.toml"), text.into_bytes());
        }
        Ok(translated)
    }

    /// Renders the TLS and header settings of one host as TOML. Adds the host's credentials, and
    /// its TLS files under the directory `files`, to `translated`.
    fn host_settings(
        &self,
        address: Option<&Address>,
        header_table: &str,
        files: &Path,
        translated: &mut ContainerdRegistryConfig,
    ) -> String {
        let host_config = address.and_then(|address| self.host_config(&address.root));
        let config =
            host_config.or_else(|| self.configs.get(WILDCARD).cloned()).unwrap_or_default();
        let mut text = String::new();
        if let Some(tls) = &config.tls {
            translated.files.extend(
                tls.files.iter().map(|(key, contents)| (files.join(key), contents.clone())),
            );
            let path = |key: &str| quote(&files.join(key).to_string_lossy());
            text += &format!("skip_verify = {}\n", tls.skip_verify);
            if !tls.roots.is_empty() {
                text += &format!("ca = {}\n", path("ca_file"));
            }
            if tls.identity.is_some() {
                text += &format!("client = [[{}, {}]]\n", path("cert_file"), path("key_file"));
            }
        }
        if let Some(address) = address
            && let Some(auth) = address.auth.clone().or(config.auth)
        {
            if auth.registry_token.is_empty() {
                translated.credentials.insert(endpoint_host(&address.root), auth);
            } else {
                text += &format!(
                    "[{header_table}]\nAuthorization = {}\n",
                    quote(&format!("Bearer {}", auth.registry_token))
                );
            }
        }
        text
    }
}

/// The URL that containerd uses for an API root.
fn endpoint_url(root: &Url) -> String {
    format!("{}://{}{}", root.scheme(), endpoint_host(root), root.path())
}

/// The host and port in [`endpoint_url`].
fn endpoint_host(root: &Url) -> String {
    let host = if address::is_loopback(root) {
        PROXIED_LOCALHOST
    } else {
        root.host_str().unwrap_or_default()
    };
    root.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate(text: &str) -> Result<ContainerdRegistryConfig, RegistriesError> {
        Registries::parse(text, Path::new(""))?.for_containerd(Path::new("/hosts"))
    }

    #[test]
    fn mirrors_translate_to_hosts_toml_with_credentials_keyed_by_endpoint() {
        let text = "mirrors: {quay.io: {endpoint: ['http://localhost:5000']}}
configs: {'localhost:5000': {auth: {username: a, password: b}}, quay.io: {tls: {insecure_skip_verify: true}, auth: {token: t}}}";
        let translated = translate(text).unwrap();
        let expected = r#"server = "https://quay.io/v2"
skip_verify = true
[header]
Authorization = "Bearer t"
[host."http://LOCALHOST:5000/v2"]
capabilities = ["pull", "resolve"]
override_path = true
"#;
        assert_eq!(
            String::from_utf8_lossy(&translated.files[Path::new("/hosts/quay.io/hosts.toml")]),
            expected
        );
        assert_eq!(
            translated.credentials,
            BTreeMap::from([("LOCALHOST:5000".to_owned(), RegistryAuth::login("a", "b"))])
        );
    }

    #[test]
    fn settings_unsupported_by_containerd_are_rejected() {
        let error = translate("mirrors: {quay.io: {endpoint: [m.example], rewrite: {a: b}}}")
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("mirrors[\"quay.io\"].rewrite: containerd has no such setting"),
            "{error}"
        );
        assert!(translate("configs: {'*': {auth: {username: a, password: b}}}").is_err());
    }
}

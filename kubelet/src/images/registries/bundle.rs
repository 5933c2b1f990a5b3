//! A self-contained copy of a configuration, for a node that does not share this machine's file
//! system.

use std::path::{Path, PathBuf};

use serde_norway::{Mapping, Value};

use super::{Mirror, Registries};
use crate::runtime::RegistryAuth;

impl Registries {
    /// Returns an equivalent `registries.yaml`, and the path and contents of each TLS file that it
    /// references. The paths are `directory` joined with a file name. Both the text and the files
    /// can contain secrets.
    pub fn bundle(&self, directory: &Path) -> (String, Vec<(PathBuf, Vec<u8>)>) {
        let mut configs = Mapping::new();
        let mut files = Vec::new();
        for (index, (host, config)) in self.configs.iter().enumerate() {
            let mut tls = Mapping::new();
            if let Some(settings) = &config.tls {
                for (key, contents) in &settings.files {
                    let path = directory
                        .join(format!("registry-{index}-{}.pem", key.trim_end_matches("_file")));
                    tls.insert((*key).into(), path.to_string_lossy().into());
                    files.push((path, contents.clone()));
                }
                tls.insert("insecure_skip_verify".into(), settings.skip_verify.into());
            }
            let auth = config.auth.as_ref().map(auth_to_yaml).unwrap_or_default();
            configs.insert(host.as_str().into(), mapping([("auth", auth), ("tls", tls.into())]));
        }
        let mirrors: Mapping = self
            .mirrors
            .iter()
            .map(|(registry, entry)| (registry.as_str().into(), mirror_to_yaml(entry)))
            .collect();
        let document = mapping([("mirrors", mirrors.into()), ("configs", configs.into())]);
        // Strings and booleans always serialize.
        (serde_norway::to_string(&document).unwrap_or_default(), files)
    }
}

fn mirror_to_yaml(mirror: &Mirror) -> Value {
    let endpoints = mirror.endpoints.iter().map(|address| address.text.as_str()).collect();
    let rewrites = mirror
        .rewrites
        .iter()
        .map(|rewrite| (rewrite.pattern.as_str().into(), rewrite.replacement.as_str().into()));
    mapping([("endpoint", endpoints), ("rewrite", Value::Mapping(rewrites.collect()))])
}

fn auth_to_yaml(auth: &RegistryAuth) -> Value {
    let RegistryAuth { username, password, identity_token, registry_token } = auth;
    let fields = [
        ("username", username),
        ("password", password),
        ("identity_token", identity_token),
        ("token", registry_token),
    ];
    mapping(fields.map(|(key, text)| (key, text.as_str().into())))
}

/// A mapping of the entries that are not empty.
fn mapping<const N: usize>(entries: [(&str, Value); N]) -> Value {
    let is_empty = |value: &Value| {
        value.is_null() || value == "" || value.as_mapping().is_some_and(Mapping::is_empty)
    };
    Value::Mapping(
        entries
            .into_iter()
            .filter(|(_, value)| !is_empty(value))
            .map(|(key, value)| (key.into(), value))
            .collect(),
    )
}

//! The keys in a server's `encryption.yaml`. The first key is used for encryption, and every key
//! can be used for decryption.

use std::path::Path;

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Prefix of encrypted values, followed by the key name and a colon.
const VALUE_PREFIX: &[u8] = b"k8s:enc:aesgcm:v1:";

/// An AES-GCM key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    pub name: String,
    /// The base64-encoded key material.
    pub secret: String,
}

impl Key {
    /// Generates a key. Its name is random rather than sequential, so that a cluster restored to an
    /// earlier state does not reuse a name for a different key.
    pub fn generate() -> Self {
        Self {
            name: format!("key-{:08x}", rand::random::<u32>()),
            secret: BASE64_STANDARD.encode(rand::random::<[u8; 32]>()),
        }
    }
}

/// The name of the key that encrypted a stored value.
pub fn key_name(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value.strip_prefix(VALUE_PREFIX)?.split(|byte| *byte == b':').next()?).ok()
}

fn configuration(keys: &[Key]) -> Value {
    json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [{
            "resources": ["secrets"],
            "providers": [{ "aesgcm": { "keys": keys } }, { "identity": {} }],
        }],
    })
}

/// Extracts the keys. Returns `None` if the configuration differs from Kontiki's generated
/// configuration in anything but the keys.
fn parse(text: &[u8]) -> Option<Vec<Key>> {
    let file: Value = serde_norway::from_slice(text).ok()?;
    let keys: Vec<Key> =
        serde_json::from_value(file.pointer("/resources/0/providers/0/aesgcm/keys")?.clone())
            .ok()?;
    (file == configuration(&keys)).then_some(keys)
}

/// Returns no keys if the file is missing. Fails for a file that was edited, because [`write`]
/// would discard the edits.
pub fn read(path: &Path) -> Result<Vec<Key>> {
    let text = match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text.with_context(|| format!("read {}", path.display()))?,
    };
    parse(&text).with_context(|| {
        format!(
            "{} was edited: Kontiki rotates only its own configuration, which has aesgcm keys for \
             Secrets",
            path.display()
        )
    })
}

/// Replaces the file atomically and durably.
pub fn write(path: &Path, keys: &[Key]) -> Result<()> {
    write_atomically(
        path,
        serde_norway::to_string(&configuration(keys))?.as_bytes(),
        SECRET_FILE_MODE,
    )
}

/// Returns the cluster's keys followed by any other local keys that no rotation has retired,
/// because stored data may still be encrypted with them.
pub fn merge(cluster: &[Key], local: &[Key], retired: &[String]) -> Vec<Key> {
    let local_only =
        local.iter().filter(|key| !cluster.contains(key) && !retired.contains(&key.name));
    cluster.iter().chain(local_only).cloned().collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_kontikis_own_configuration_is_parsed() {
        let generated = kontiki_pki::encryption_configuration().unwrap();
        assert_eq!(parse(format!("# A comment.\n{generated}").as_bytes()).unwrap().len(), 1);
        for edited in [
            generated.replace("aesgcm", "aescbc"),
            generated.replace("secrets", "configmaps"),
            String::new(),
        ] {
            assert!(parse(edited.as_bytes()).is_none(), "{edited}");
        }
    }

    #[test]
    fn merge_keeps_local_keys_unless_retired() {
        let [new, old, added] = [(); 3].map(|()| Key::generate());
        let same_name = Key { name: new.name.clone(), ..Key::generate() };
        let local = [added.clone(), old.clone(), new.clone(), same_name.clone()];
        assert!(merge(std::slice::from_ref(&new), &local, &[old.name]) == [new, added, same_name]);
    }
}

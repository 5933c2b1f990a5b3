//! Loads the keys for ServiceAccount tokens, and reloads them when their files change.

use std::path::PathBuf;

use anyhow::{Context, Result};
use kontiki_apiserver::auth::keys::Keys;
use kontiki_host::reload::Reloading;

use crate::files::read;

/// `signing` signs and verifies, and `verification_keys` only verify. So does the optional
/// `service-account.rotation.pub` beside a signing key named `service-account.key`: it holds the
/// next or the previous key during a rotation.
pub(super) fn load(signing: PathBuf, verification_keys: Vec<PathBuf>) -> Result<Keys> {
    let optional =
        signing.ends_with("service-account.key").then(|| signing.with_extension("rotation.pub"));
    let paths =
        [&signing].into_iter().chain(&verification_keys).chain(&optional).cloned().collect();
    let files = Reloading::new(paths, move || -> Result<Keys> {
        let mut keys = Keys::from_pem(&read(&signing)?).context("ServiceAccount key")?;
        let present =
            optional.iter().filter(|path| path.metadata().is_ok_and(|file| file.len() > 0));
        for path in verification_keys.iter().chain(present) {
            keys = keys
                .with_verification_keys(&read(path)?)
                .with_context(|| format!("ServiceAccount key {}", path.display()))?;
        }
        Ok(keys)
    });
    files.map(Keys::from_files)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};

    use super::*;

    #[test]
    fn token_of_the_previous_key_is_valid_until_its_public_key_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let [private, public] = ["service-account.key", "service-account.rotation.pub"]
            .map(|name| directory.path().join(name));
        let [old, new] = [(); 2].map(|()| kontiki_pki::service_account_key().unwrap());
        write_atomically(&private, old.private_key.as_bytes(), SECRET_FILE_MODE).unwrap();
        let keys = load(private.clone(), Vec::new()).unwrap();
        // Signing checks the files at once.
        let sign = || keys.sign(&Default::default()).unwrap();
        let published = || keys.jwks()["keys"].as_array().unwrap().len();
        let before = sign();

        write_atomically(&public, old.public_key.as_bytes(), SECRET_FILE_MODE).unwrap();
        write_atomically(&private, new.private_key.as_bytes(), SECRET_FILE_MODE).unwrap();
        let after = sign();
        assert!(keys.verify(&before).is_some() && keys.verify(&after).is_some());
        assert_eq!(published(), 2);

        std::fs::remove_file(&public).unwrap();
        assert!(keys.verify(&sign()).is_some() && keys.verify(&after).is_some());
        assert!(keys.verify(&before).is_none(), "the cached verification is discarded");
        assert_eq!(published(), 1);
    }
}

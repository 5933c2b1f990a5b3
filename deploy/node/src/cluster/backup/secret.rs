//! The secret that encrypts backups: the operator's own, or one that the cluster generates.

use std::{fs::File, io::Read, path::Path};

use anyhow::{Context, Result, ensure};
use kontiki_deploy::files::{SECRET, write_atomically};
use ring::hmac;

const BYTES_MIN: usize = 16;
const BYTES_MAX: usize = 4096;

/// Reads a secret. A byte-order mark and surrounding white space, which editors add, are not part of it.
pub fn read(path: &Path) -> Result<Vec<u8>> {
    let mut contents = Vec::new();
    let read = File::open(path).and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut contents));
    read.with_context(|| format!("read {}", path.display()))?;
    let secret = contents.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&contents).trim_ascii();
    ensure!(
        secret.len() >= BYTES_MIN && contents.len() <= BYTES_MAX,
        "{} is not a backup secret: expected {BYTES_MIN} to {BYTES_MAX} bytes",
        path.display()
    );
    Ok(secret.to_vec())
}

/// Writes the generated secret unless the file exists. It is derived from the CA's private key, so every server of a cluster has
/// the same one, also after a restore.
pub fn generate(path: &Path, pki: &Path) -> Result<()> {
    if path.exists() {
        return Ok(());
    }
    let key = hmac::Key::new(hmac::HMAC_SHA256, &crate::files::read(&pki.join("ca.key"))?);
    write_atomically(path, format!("{}\n", hex::encode(hmac::sign(&key, b"kontiki backup secret"))).as_bytes(), SECRET)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_trimmed_and_its_length_is_validated() {
        let directory = tempfile::tempdir().unwrap();
        let read_back = |text: &str| {
            std::fs::write(directory.path().join("secret"), text).unwrap();
            read(&directory.path().join("secret"))
        };
        for text in ["0123456789abcdef", "0123456789abcdef\n", "\u{feff}0123456789abcdef\r\n"] {
            assert_eq!(read_back(text).unwrap(), b"0123456789abcdef");
        }
        for text in ["", "short           \n", &"x".repeat(BYTES_MAX + 1)] {
            assert!(read_back(text).unwrap_err().to_string().contains("is not a backup secret"));
        }
    }
}

//! Public-key encryption of the new keys for one server: X25519 with an ephemeral sender key, then
//! AES-256-GCM.
//!
//! ring cannot store an X25519 private key, and a server needs its key across restarts.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};
use kontiki_node::files::read_text;
use ring::hmac;
use serde::{Deserialize, Serialize};
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

use crate::token;

/// The [`PrivateKey`] in a server's directory. It is in no backup or join bundle.
pub const KEY_FILE: &str = "ca-rotation.key";

/// A server's key for one rotation, so that no earlier copy of its disk has it.
pub struct PrivateKey([u8; 32]);

/// Data that only the holder of one [`PrivateKey`] can read. Public keys are hexadecimal.
#[derive(Clone, Serialize, Deserialize)]
pub struct Envelope {
    pub recipient: String,
    sender: String,
    sealed: String,
}

fn decode(key: &str) -> Option<[u8; 32]> {
    hex::decode(key).ok()?.try_into().ok()
}

impl PrivateKey {
    /// Reads the key for the rotation `id`, or replaces the file with a new key.
    pub fn read_or_generate(directory: &Path, id: &str) -> Result<Self> {
        let path = directory.join(KEY_FILE);
        if path.exists()
            && let Some(key) = read_text(&path)?.strip_prefix(&format!("{id} ")).and_then(decode)
        {
            return Ok(Self(key));
        }
        let key: [u8; 32] = rand::random();
        write_atomically(&path, format!("{id} {}", hex::encode(key)).as_bytes(), SECRET_FILE_MODE)?;
        Ok(Self(key))
    }

    pub fn public_key(&self) -> String {
        hex::encode(x25519(self.0, X25519_BASEPOINT_BYTES))
    }

    /// Derives the AES key from the secret shared with `peer`, and binds it to both public keys.
    fn derive_shared_key(&self, peer: &str, sender: &str, recipient: &str) -> Result<String> {
        let shared = x25519(self.0, decode(peer).context("invalid X25519 public key")?);
        ensure!(shared != [0; 32], "the X25519 public key has a low order");
        let salt = format!("kontiki ca rotation v1 {sender} {recipient}");
        Ok(hex::encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, salt.as_bytes()), &shared)))
    }
}

impl Envelope {
    pub fn seal(recipient: &str, data: Vec<u8>) -> Result<Self> {
        let ephemeral = PrivateKey(rand::random());
        let sender = ephemeral.public_key();
        let sealed =
            token::seal(&ephemeral.derive_shared_key(recipient, &sender, recipient)?, data)?;
        Ok(Self { recipient: recipient.to_owned(), sender, sealed })
    }

    pub fn open(&self, key: &PrivateKey) -> Result<Vec<u8>> {
        let opened = token::open(
            &key.derive_shared_key(&self.sender, &self.sender, &self.recipient)?,
            &self.sealed,
        )
        .ok();
        opened.with_context(|| format!("this server's {KEY_FILE} does not open the new keys"))
    }
}

//! The ciphers for encryption at rest. The output is the nonce followed by the ciphertext, in
//! Kubernetes' format.

use aes::{Aes128, Aes192, Aes256};
use aes_gcm::{
    AesGcm,
    aead::{Aead, AeadInPlace, KeyInit, Payload, consts::U12},
};
use cbc::cipher::{
    BlockCipher, BlockDecryptMut, BlockEncryptMut, BlockSizeUser, InnerIvInit,
    block_padding::{NoPadding, Pkcs7},
    consts::U16,
};
use crypto_secretbox::XSalsa20Poly1305;

use super::error::{CipherError, TransformError};

const BLOCK_BYTES: usize = 16;
const GCM_NONCE_BYTES: usize = 12;
const SECRETBOX_NONCE_BYTES: usize = 24;
const SECRETBOX_TAG_BYTES: usize = 16;

/// One cipher with its key.
pub trait Cipher: Send + Sync {
    /// Encrypts with a random nonce. `store_key` is the store key, used as associated data by
    /// ciphers that support it.
    fn encrypt(&self, plaintext: &[u8], store_key: &[u8]) -> Result<Vec<u8>, CipherError>;
    /// Decrypts a value read from the store key `store_key`.
    fn decrypt(&self, stored: &[u8], store_key: &[u8]) -> Result<Vec<u8>, CipherError>;
}

/// A provider whose keys are written in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// AES in Galois/Counter Mode. Authenticates the value and its store key.
    AesGcm,
    /// AES with cipher block chaining and PKCS#7 padding; nothing is authenticated.
    AesCbc,
    /// NaCl's XSalsa20 and Poly1305. Authenticates the value but not its store key.
    Secretbox,
}

impl Algorithm {
    /// Prefix of the provider's stored values.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::AesGcm => "k8s:enc:aesgcm:v1:",
            Self::AesCbc => "k8s:enc:aescbc:v1:",
            Self::Secretbox => "k8s:enc:secretbox:v1:",
        }
    }

    /// Valid key lengths, in bytes.
    pub fn key_lengths(self) -> &'static [usize] {
        match self {
            Self::AesGcm | Self::AesCbc => &[16, 24, 32],
            Self::Secretbox => &[32],
        }
    }

    /// The error for a value whose key name is not configured.
    pub fn no_matching_key_error(self) -> TransformError {
        match self {
            Self::AesGcm | Self::AesCbc => TransformError::NoMatchingAesKey,
            Self::Secretbox => TransformError::NoMatchingSecretboxKey,
        }
    }

    /// Creates the cipher. `None` if the key's length is not in [`Algorithm::key_lengths`].
    pub fn with_key(self, key: &[u8]) -> Option<Box<dyn Cipher>> {
        Some(match (self, key.len()) {
            (Self::AesGcm, 16) => Box::new(Gcm(AesGcm::<Aes128, U12>::new_from_slice(key).ok()?)),
            (Self::AesGcm, 24) => Box::new(Gcm(AesGcm::<Aes192, U12>::new_from_slice(key).ok()?)),
            (Self::AesGcm, 32) => Box::new(Gcm(AesGcm::<Aes256, U12>::new_from_slice(key).ok()?)),
            (Self::AesCbc, 16) => Box::new(Cbc(Aes128::new_from_slice(key).ok()?)),
            (Self::AesCbc, 24) => Box::new(Cbc(Aes192::new_from_slice(key).ok()?)),
            (Self::AesCbc, 32) => Box::new(Cbc(Aes256::new_from_slice(key).ok()?)),
            (Self::Secretbox, 32) => {
                Box::new(Secretbox(XSalsa20Poly1305::new_from_slice(key).ok()?))
            }
            _ => return None,
        })
    }
}

/// Layout: nonce, ciphertext, tag.
struct Gcm<C>(C);

impl<C: Aead<NonceSize = U12> + Send + Sync> Cipher for Gcm<C> {
    fn encrypt(&self, plaintext: &[u8], store_key: &[u8]) -> Result<Vec<u8>, CipherError> {
        let nonce: [u8; GCM_NONCE_BYTES] = rand::random();
        let ciphertext = self.0.encrypt(&nonce.into(), Payload { msg: plaintext, aad: store_key });
        Ok([&nonce[..], &ciphertext.map_err(|_| CipherError::GcmMessageTooLarge)?].concat())
    }

    fn decrypt(&self, stored: &[u8], store_key: &[u8]) -> Result<Vec<u8>, CipherError> {
        let (nonce, ciphertext) =
            stored.split_first_chunk::<GCM_NONCE_BYTES>().ok_or(CipherError::TooShort)?;
        let decrypted = self.0.decrypt(nonce.into(), Payload { msg: ciphertext, aad: store_key });
        decrypted.map_err(|_| CipherError::GcmAuthentication)
    }
}

/// Layout: IV, padded ciphertext.
struct Cbc<C>(C);

impl<C> Cipher for Cbc<C>
where
    C: BlockCipher
        + BlockEncryptMut
        + BlockDecryptMut
        + BlockSizeUser<BlockSize = U16>
        + Clone
        + Send
        + Sync,
{
    fn encrypt(&self, plaintext: &[u8], _store_key: &[u8]) -> Result<Vec<u8>, CipherError> {
        let iv: [u8; BLOCK_BYTES] = rand::random();
        let mode = cbc::Encryptor::inner_iv_init(self.0.clone(), &iv.into());
        Ok([&iv[..], &mode.encrypt_padded_vec_mut::<Pkcs7>(plaintext)].concat())
    }

    fn decrypt(&self, stored: &[u8], _store_key: &[u8]) -> Result<Vec<u8>, CipherError> {
        let (iv, buffer) =
            stored.split_first_chunk::<BLOCK_BYTES>().ok_or(CipherError::TooShort)?;
        let mode = cbc::Decryptor::inner_iv_init(self.0.clone(), iv.into());
        // Unpad manually, because Kubernetes has distinct errors for a partial block and for
        // invalid padding.
        let padded = mode.decrypt_padded_vec_mut::<NoPadding>(buffer);
        let mut plaintext = padded.map_err(|_| CipherError::PartialBlock)?;
        let padding = plaintext.last().map_or(0, |byte| usize::from(*byte));
        if padding == 0 || padding > plaintext.len() {
            return Err(CipherError::MissingPadding);
        }
        let length = plaintext.len() - padding;
        if plaintext[length..].iter().any(|byte| usize::from(*byte) != padding) {
            return Err(CipherError::InvalidPadding);
        }
        plaintext.truncate(length);
        Ok(plaintext)
    }
}

/// Layout: nonce, tag, ciphertext.
struct Secretbox(XSalsa20Poly1305);

impl Cipher for Secretbox {
    fn encrypt(&self, plaintext: &[u8], _store_key: &[u8]) -> Result<Vec<u8>, CipherError> {
        let nonce: [u8; SECRETBOX_NONCE_BYTES] = rand::random();
        let mut buffer = plaintext.to_vec();
        self.0
            .encrypt_in_place(&nonce.into(), b"", &mut buffer)
            .map_err(|_| CipherError::SecretboxEncryption)?;
        Ok([&nonce[..], &buffer].concat())
    }

    fn decrypt(&self, stored: &[u8], _store_key: &[u8]) -> Result<Vec<u8>, CipherError> {
        let (nonce, ciphertext) =
            stored.split_first_chunk::<SECRETBOX_NONCE_BYTES>().ok_or(CipherError::TooShort)?;
        if ciphertext.len() < SECRETBOX_TAG_BYTES {
            return Err(CipherError::TooShort);
        }
        let mut buffer = ciphertext.to_vec();

        let decrypted = self.0.decrypt_in_place(nonce.into(), b"", &mut buffer);
        decrypted.map_err(|_| CipherError::SecretboxDecryption)?;
        Ok(buffer)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use base64::{Engine, prelude::BASE64_STANDARD};

    use super::*;

    const PLAINTEXT: &[u8] =
        br#"{"kind":"Secret","apiVersion":"v1","metadata":{"name":"s"},"data":{"a":"dmFsdWU="}}"#;
    const STORE_KEY: &[u8] = b"/registry/secrets/default/s";

    fn cipher(algorithm: Algorithm, length: u8) -> Box<dyn Cipher> {
        algorithm.with_key(&(0..length).collect::<Vec<u8>>()).unwrap()
    }

    /// `PLAINTEXT` at store key `STORE_KEY`, encrypted by Kubernetes v1.36 with the key bytes 0, 1,
    /// 2, ….
    const FROM_KUBERNETES: [(Algorithm, u8, &str); 7] = [
        (
            Algorithm::AesGcm,
            16,
            "yYrl8vhDCzKUcvASlzjAtVnzIvGtBY4W9QfV75ucc3Co7odJj/GysUvTDNwrk3wKPQ9h7MODkMYb8LQimzhuIA6lGswbA+Nfbvfp1RvvSggl5Gd8rgCRdKjXwJpIEWolsqyhVATRWsW1CEhunKqK",
        ),
        (
            Algorithm::AesGcm,
            24,
            "oBFvdJMR9b3xeQMu6kn3mPy9dIpeh65tABvEG1brTEH/sds4Xa6H9oZtc7tMd1JZMJ8+sawCDaADo8eES4LzPfFtikyeFvNwT52If6BD6z+OB0lx84j+SAg/V6a+J0egYhdzdbCqsPO/nAYiuf8H",
        ),
        (
            Algorithm::AesGcm,
            32,
            "bvF8L188/7sz/1hvx5HlXBm2QNUwJ9x8YujicTDFyNvjlqSli0UF9+lS9UJ5e0yU3v6PG8KR/c3tvNwYdG5K2/mnKStnPDx+AsHGSQVd1g68rCfEh4LxaOGBWU8SVksWt7Z6o/b0UGoUYRaFYSBd",
        ),
        (
            Algorithm::AesCbc,
            16,
            "RlASD1TlfGbsFExfXNU6d0oHrTf46/1J2f6TRlmBFu/k1TGSqsAOG73X9HS0Itd36FukKG7zmkbUgBuEXZGr1hX7MUfzmUtcW9QHriVk1TLjHfBrKcnlAyVeOYJDjFSZ4Eb5KhEmw3FL4CA1E228OA==",
        ),
        (
            Algorithm::AesCbc,
            24,
            "L2jJOP/mV2x6legD1TIpV6Rp8iufjXboployrmESIJI/Rqkv2jAgp+fsfbV6X2Gnw5HkLJxZ9u0/94SB7vLnBLnyjBu2xqrNAQpHK2038XWcHqPTm/R3MUPKdu9yxLrDxgDEmu71UzwBGVV9zFg92g==",
        ),
        (
            Algorithm::AesCbc,
            32,
            "OiFYPamAvjGXCoWU32TKO7HJsM/QkDILkvKQWlcqtUIzA1hH+hSP5n1n/8hKN+lApWgEe/4XRjC0oFPGAv928O2E+8a1MmEFkzA2lZ/401v1FfD542xljkkfo1Fniv7EPrGRdq9QKoiZOS4QtNi1Ow==",
        ),
        (
            Algorithm::Secretbox,
            32,
            "nZxTXaHqdaW+xoMCIQLT1MWPF0KCnQ6mQ401KwoFmESQD5j9OvFJhG4A8+LWnVa7AvWTVtGxu0yaePwcXAS6jSMg7CMeYVtDqFkVqM+G2wfhxuuQmICX/r3IQ0Z38crQDV54/740+l9kcb4eFz1t74uAeEKeqJtv0K+k",
        ),
    ];

    #[test]
    fn decrypts_kubernetes_ciphertexts() {
        for (algorithm, length, stored) in FROM_KUBERNETES {
            let stored = BASE64_STANDARD.decode(stored).unwrap();
            assert_eq!(
                cipher(algorithm, length).decrypt(&stored, STORE_KEY).unwrap(),
                PLAINTEXT,
                "{algorithm:?} {length}"
            );
        }
    }

    #[test]
    fn encryption_round_trips_with_unique_ciphertexts() {
        for (algorithm, length, kubernetes) in FROM_KUBERNETES {
            let cipher = cipher(algorithm, length);
            let first = cipher.encrypt(PLAINTEXT, STORE_KEY).unwrap();
            let second = cipher.encrypt(PLAINTEXT, STORE_KEY).unwrap();
            assert_ne!(first, second);
            assert_eq!(first.len(), BASE64_STANDARD.decode(kubernetes).unwrap().len());
            assert_eq!(cipher.decrypt(&first, STORE_KEY).unwrap(), PLAINTEXT);
            assert_eq!(
                cipher.decrypt(&cipher.encrypt(b"", STORE_KEY).unwrap(), STORE_KEY).unwrap(),
                b""
            );
        }
    }

    #[test]
    fn authenticated_ciphers_reject_tampered_values_and_gcm_rejects_moved_values() {
        let other = b"/registry/secrets/default/other";
        for (algorithm, moved, changed) in [
            (
                Algorithm::AesGcm,
                Some("cipher: message authentication failed"),
                "cipher: message authentication failed",
            ),
            (Algorithm::Secretbox, None, "output array was not large enough for encryption"),
        ] {
            let cipher = cipher(algorithm, 32);
            let mut stored = cipher.encrypt(PLAINTEXT, STORE_KEY).unwrap();
            assert_eq!(
                cipher.decrypt(&stored, other).err().map(|error| error.to_string()).as_deref(),
                moved,
                "{algorithm:?}"
            );
            *stored.last_mut().unwrap() ^= 1;
            assert_eq!(cipher.decrypt(&stored, STORE_KEY).unwrap_err().to_string(), changed);
        }
        let cipher = cipher(Algorithm::AesCbc, 32);
        let stored = cipher.encrypt(PLAINTEXT, STORE_KEY).unwrap();
        assert_eq!(cipher.decrypt(&stored, other).unwrap(), PLAINTEXT);
        assert_eq!(
            cipher.decrypt(&stored[..40], STORE_KEY).unwrap_err().to_string(),
            "the stored data is not a multiple of the block size"
        );
        assert_eq!(
            cipher.decrypt(&stored[..16], STORE_KEY).unwrap_err().to_string(),
            "invalid PKCS7 data (empty or not padded)"
        );
        assert_eq!(cipher.decrypt(&stored[..9], STORE_KEY).unwrap_err(), CipherError::TooShort);
    }
}

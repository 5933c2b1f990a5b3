//! Authenticated encryption of a stream of any length.
//!
//! The header consists of a magic line, a random salt, a verifier for the secret, and a checksum
//! that distinguishes a damaged header from a wrong secret. PBKDF2 derives the file's key from the
//! secret and the salt. The data follows in fixed-size AES-256-GCM chunks, terminated by a shorter
//! chunk. Each nonce encodes the chunk's index and a last-chunk flag, so chunks cannot be
//! reordered, dropped or appended.

use std::{
    io::{self, ErrorKind, Read, Write},
    num::NonZeroU32,
};

use anyhow::{Result, anyhow, ensure};
use ring::{aead, pbkdf2};
use sha2::{Digest, Sha256};

const MAGIC: &[u8] = b"kontiki-backup ";
const VERSION: &[u8] = b"1\n";
const SALT_BYTES: usize = 32;
const KEY_BYTES: usize = 32;
const VERIFIER_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 8;
const HEADER_BYTES: usize =
    MAGIC.len() + VERSION.len() + SALT_BYTES + VERIFIER_BYTES + CHECKSUM_BYTES;
/// PBKDF2 iterations; an operator-supplied secret may be a passphrase.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(210_000).unwrap();
const CHUNK_BYTES: usize = 64 << 10;
const SEALED_CHUNK_BYTES: usize = CHUNK_BYTES + aead::MAX_TAG_LEN;

/// Returns the key and the header for a salt.
fn derive(secret: &[u8], salt: &[u8]) -> Result<(aead::LessSafeKey, Vec<u8>)> {
    let mut derived = [0; KEY_BYTES + VERIFIER_BYTES];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA512, ITERATIONS, salt, secret, &mut derived);
    let (key, verifier) = derived.split_at(KEY_BYTES);
    let key = aead::UnboundKey::new(&aead::AES_256_GCM, key)
        .map_err(|_| anyhow!("cannot derive a key"))?;
    let mut header = [MAGIC, VERSION, salt, verifier].concat();
    header.extend(checksum(&header));
    Ok((aead::LessSafeKey::new(key), header))
}

fn checksum(bytes: &[u8]) -> Vec<u8> {
    Sha256::digest(bytes)[..CHECKSUM_BYTES].to_vec()
}

fn nonce(index: u64, is_last: bool) -> aead::Nonce {
    let mut nonce = [0; aead::NONCE_LEN];
    nonce[..8].copy_from_slice(&index.to_be_bytes());
    nonce[aead::NONCE_LEN - 1] = is_last.into();
    aead::Nonce::assume_unique_for_key(nonce)
}

/// An encrypting writer. The output is incomplete until [`Self::finish`].
pub struct Encryptor<W> {
    output: W,
    key: aead::LessSafeKey,
    index: u64,
    chunk: Vec<u8>,
}

impl<W: Write> Encryptor<W> {
    pub fn new(mut output: W, secret: &[u8]) -> Result<Self> {
        let (key, header) = derive(secret, &rand::random::<[u8; SALT_BYTES]>())?;
        output.write_all(&header)?;
        Ok(Self { output, key, index: 0, chunk: Vec::with_capacity(SEALED_CHUNK_BYTES) })
    }

    pub fn finish(mut self) -> io::Result<W> {
        self.write_chunk()?;
        Ok(self.output)
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        let nonce = nonce(self.index, self.chunk.len() < CHUNK_BYTES);
        self.index += 1;
        let sealed = self.key.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut self.chunk);
        let written = sealed
            .map_err(|_| io::Error::other("cannot encrypt"))
            .and_then(|()| self.output.write_all(&self.chunk));
        self.chunk.clear();
        written
    }
}

impl<W: Write> Write for Encryptor<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = data.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&data[..length]);
        if self.chunk.len() == CHUNK_BYTES {
            self.write_chunk()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// A decrypting reader. It returns only authenticated data, and returns EOF only after the last
/// chunk has been authenticated.
pub struct Decryptor<R> {
    input: R,
    key: aead::LessSafeKey,
    index: u64,
    chunk: io::Cursor<Vec<u8>>,
    has_ended: bool,
}

impl<R: Read> Decryptor<R> {
    pub fn new(mut input: R, secret: &[u8]) -> Result<Self> {
        let header = read_up_to(&mut input, HEADER_BYTES)?;
        ensure!(
            header.starts_with(MAGIC),
            "this is not a Kontiki backup; for an etcd snapshot, use `kontiki snapshot restore`"
        );
        ensure!(header.len() == HEADER_BYTES, "the backup is truncated");
        let (version, rest) = header[MAGIC.len()..].split_at(VERSION.len());
        ensure!(
            version == VERSION,
            "the backup is damaged, or was written by a newer version of Kontiki"
        );
        let (checksummed, expected) = header.split_at(HEADER_BYTES - CHECKSUM_BYTES);
        ensure!(checksum(checksummed) == expected, "the backup is damaged");
        let (key, derived) = derive(secret, &rest[..SALT_BYTES])?;
        ensure!(
            derived == header,
            "the secret is wrong: the backup was encrypted with another one"
        );
        Ok(Self { input, key, index: 0, chunk: io::Cursor::default(), has_ended: false })
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        let mut chunk = read_up_to(&mut self.input, SEALED_CHUNK_BYTES)?;
        let is_last = chunk.len() < SEALED_CHUNK_BYTES;
        let failure =
            if is_last { "the backup is truncated or damaged" } else { "the backup is damaged" };
        let opened =
            self.key.open_in_place(nonce(self.index, is_last), aead::Aad::empty(), &mut chunk);
        let length = opened.map_err(|_| io::Error::new(ErrorKind::InvalidData, failure))?.len();
        chunk.truncate(length);
        self.chunk = io::Cursor::new(chunk);
        self.index += 1;
        self.has_ended = is_last;
        Ok(())
    }
}

impl<R: Read> Read for Decryptor<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 && !self.has_ended {
            self.read_chunk()?;
        }
        self.chunk.read(buffer)
    }
}

fn read_up_to(input: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length);
    input.take(length as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"0123456789abcdef";

    #[test]
    fn decryption_rejects_modified_truncated_or_reordered_streams() {
        // Deriving a key is slow, so these cases share one.
        let (key, _) = derive(SECRET, &[0; SALT_BYTES]).unwrap();
        let encrypt = |data: &[u8]| {
            let mut encryptor =
                Encryptor { output: Vec::new(), key: key.clone(), index: 0, chunk: Vec::new() };
            encryptor.write_all(data).unwrap();
            encryptor.finish().unwrap()
        };
        let decrypt = |input: &[u8]| {
            let mut decryptor = Decryptor {
                input,
                key: key.clone(),
                index: 0,
                chunk: io::Cursor::default(),
                has_ended: false,
            };
            read_up_to(&mut decryptor, 3 * CHUNK_BYTES)
        };
        let data: Vec<u8> = (0..251).cycle().take(2 * CHUNK_BYTES + 5).collect();
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, data.len()] {
            assert_eq!(decrypt(&encrypt(&data[..length])).unwrap(), data[..length]);
        }
        let sealed = encrypt(&data);
        let chunks: Vec<&[u8]> = sealed.chunks(SEALED_CHUNK_BYTES).collect();
        let mut flipped = sealed.clone();
        flipped[100] ^= 1;
        let corrupted = [
            Vec::new(),
            flipped,
            sealed[..sealed.len() - 1].to_vec(),
            [chunks[0], chunks[1]].concat(),
            [chunks[0], chunks[2]].concat(),
            [chunks[1], chunks[0], chunks[2]].concat(),
            [&sealed[..], b"x"].concat(),
        ];
        for (case, input) in corrupted.iter().enumerate() {
            assert!(decrypt(input).unwrap_err().to_string().contains("damaged"), "{case}");
        }
    }

    #[test]
    fn damaged_header_is_distinguished_from_wrong_secret() {
        let sealed = Encryptor::new(Vec::new(), SECRET).unwrap().finish().unwrap();
        let error =
            |input: &[u8], secret: &[u8]| Decryptor::new(input, secret).err().unwrap().to_string();
        assert!(error(&sealed, b"another secret").starts_with("the secret is wrong"));
        assert!(error(&sealed[..HEADER_BYTES - 1], SECRET).contains("truncated"));
        assert!(error(b"", SECRET).contains("not a Kontiki backup"));
        for offset in MAGIC.len()..HEADER_BYTES {
            let mut damaged = sealed.clone();
            damaged[offset] ^= 1;
            assert!(error(&damaged, SECRET).contains("damaged"), "{offset}");
        }
    }
}

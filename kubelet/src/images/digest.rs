//! Content digests: the name of a hash algorithm and the hash of the content.
//!
//! <https://github.com/opencontainers/image-spec/blob/main/descriptor.md#digests>

use sha2::{Digest, Sha256, Sha512};

/// Computes a digest incrementally.
pub enum Hasher {
    /// The usual algorithm.
    Sha256(Sha256),
    /// The other algorithm registered in the OCI specification.
    Sha512(Sha512),
}

impl Hasher {
    /// Creates a hasher with the same algorithm as `digest`. Defaults to SHA-256.
    pub fn for_digest(digest: &str) -> Self {
        if digest.starts_with("sha512:") {
            Self::Sha512(Sha512::new())
        } else {
            Self::Sha256(Sha256::new())
        }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Sha256(state) => state.update(bytes),
            Self::Sha512(state) => state.update(bytes),
        }
    }

    /// Returns the digest, such as `sha256:...`.
    pub fn finish(self) -> String {
        match self {
            Self::Sha256(state) => format!("sha256:{}", hex::encode(state.finalize())),
            Self::Sha512(state) => format!("sha512:{}", hex::encode(state.finalize())),
        }
    }
}

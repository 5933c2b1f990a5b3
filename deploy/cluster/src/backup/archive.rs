//! The contents of a backup: one line of JSON, then an etcd snapshot file, compressed with gzip and
//! then encrypted.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Write},
    net::IpAddr,
    path::Path,
};

use anyhow::{Context, Result};
use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};
use jiff::Timestamp;
use kontiki_api::revocation::Revocations;
use serde::{Deserialize, Serialize};

use super::encryption::{Decryptor, Encryptor};
use crate::settings::Settings;

const MANIFEST_BYTES_MAX: u64 = 16 << 20;

/// The cluster state that a backup holds in addition to the store snapshot.
#[derive(Serialize, Deserialize)]
pub struct Manifest {
    pub time: Timestamp,
    pub settings: Settings,
    /// Addresses of the voting members.
    pub servers: Vec<IpAddr>,
    /// See [`crate::protocol::ClusterInfo::epoch`].
    pub epoch: u64,
    /// From [`crate::keys::export`].
    pub keys: String,
    /// A copy of the snapshot's revocations, which the server needs before its store has started.
    #[serde(default)]
    pub revocations: Revocations,
}

/// Writes a backup to `target`. Blocks.
pub fn pack(manifest: &Manifest, snapshot: &Path, secret: &[u8], target: &Path) -> Result<()> {
    let mut output =
        GzEncoder::new(Encryptor::new(File::create(target)?, secret)?, Compression::fast());
    writeln!(output, "{}", serde_json::to_string(manifest)?)?;
    io::copy(&mut File::open(snapshot)?, &mut output)?;
    output.finish()?.finish()?;
    Ok(())
}

/// Writes the snapshot of a backup to `snapshot`, and succeeds only if the whole backup is
/// authentic. Blocks.
pub fn unpack(backup: File, secret: &[u8], snapshot: &Path) -> Result<Manifest> {
    // Unlike `GzDecoder`, `MultiGzDecoder` reads its input to the end, so the last encrypted chunk
    // is authenticated too.
    read_contents(BufReader::new(MultiGzDecoder::new(Decryptor::new(backup, secret)?)), snapshot)
}

/// Like [`unpack`], after decryption and decompression.
pub fn read_contents(mut input: impl BufRead, snapshot: &Path) -> Result<Manifest> {
    let mut line = Vec::new();
    io::Read::take(&mut input, MANIFEST_BYTES_MAX).read_until(b'\n', &mut line)?;
    anyhow::ensure!(line.ends_with(b"\n"), "the backup's manifest is truncated or too large");
    let manifest = serde_json::from_slice(&line)
        .context("the backup was written by another version of Kontiki")?;
    io::copy(
        &mut input,
        &mut File::create(snapshot).with_context(|| format!("create {}", snapshot.display()))?,
    )?;
    Ok(manifest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_manifest_is_rejected() {
        let error = read_contents(BufReader::new(io::repeat(b' ')), Path::new("")).err().unwrap();
        assert!(error.to_string().contains("too large"), "{error}");
    }
}

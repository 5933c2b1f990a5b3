//! Layers as files: compressed with gzip, Zstandard or not at all.

use std::{
    fs,
    io::{self, BufRead, Read},
    path::Path,
};

use sha2::{Digest, Sha256};

use super::{
    layer::{self, Unpacked},
    zstd::Frames,
};

/// Unpacks a layer file into an empty folder. `wanted` is the digest of what is in it, without compression, unless that was
/// compared before.
///
/// # Errors
/// It cannot be unpacked, or has another digest.
pub fn unpack(packed: &Path, wanted: Option<&str>, into: &Path) -> io::Result<Unpacked> {
    let mut file = io::BufReader::with_capacity(1 << 16, fs::File::open(packed)?);
    match file.fill_buf()? {
        [0x1f, 0x8b, ..] => check(flate2::bufread::MultiGzDecoder::new(file), wanted, into),
        // A frame, or one that is to be skipped.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => check(Frames::new(file), wanted, into),
        _ => check(file, wanted, into),
    }
}

fn check(source: impl Read, wanted: Option<&str>, into: &Path) -> io::Result<Unpacked> {
    let Some(wanted) = wanted else { return layer::unpack(source, into) };
    let mut source = Hashed { source, hasher: Sha256::new() };
    let unpacked = layer::unpack(&mut source, into)?;
    // What follows an archive's end counts too.
    io::copy(&mut source, &mut io::sink())?;
    let digest = format!("sha256:{}", hex::encode(source.hasher.finalize()));
    if digest == wanted {
        return Ok(unpacked);
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("a layer is {digest}, and the image's configuration says {wanted}")))
}

/// Takes the digest of what is read.
struct Hashed<R> {
    source: R,
    hasher: Sha256,
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}

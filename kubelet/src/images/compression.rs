//! Compressed streams: layers and image archives in gzip, Zstandard, xz or uncompressed.

use std::{
    io::{self, BufReader, Read},
    path::Path,
};

use sha2::{Digest, Sha256};

use super::{
    archive::is_tar_header,
    layer::{self, LayerMetadata},
    pax::BLOCK,
    tree::invalid_data,
    zstd::MultiFrameDecoder,
};

/// An xz header can request a dictionary of 4 GiB. `xz -9` uses 64 MiB.
const XZ_MEMORY_KIB_MAX: u32 = 512 << 10;

/// Reads the first tar block of a stream, or all of a shorter stream.
pub fn read_first_block(source: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    source.take(BLOCK as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Decompresses a stream according to its first bytes. Concatenated compressed streams are read as
/// one.
pub fn decompress<'a>(mut source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let head = read_first_block(&mut source)?;
    let source = BufReader::with_capacity(1 << 17, io::Cursor::new(head.clone()).chain(source));
    Ok(match head[..] {
        // A tar stream begins with a file name, which may look like a magic number.
        _ if is_tar_header(&head) => Box::new(source),
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(source)),
        // A regular or skippable Zstandard frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(MultiFrameDecoder::new(source))
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
            Box::new(lzma_rust2::XzReader::new_mem_limit(source, true, XZ_MEMORY_KIB_MAX))
        }
        // bzip2 is unsupported because `deny.toml` does not allow the licence of its maintained
        // decoder.
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => {
            return Err(invalid_data(
                "bzip2 is not supported: decompress the file with bunzip2 first",
            ));
        }
        _ => Box::new(source),
    })
}

/// Unpacks a layer into an empty directory. `diff_id` is the digest of the uncompressed stream.
///
/// # Errors
/// Unpacking fails, or the digest does not match.
pub fn unpack(compressed: impl Read, diff_id: &str, target: &Path) -> io::Result<LayerMetadata> {
    let mut hasher = Sha256::new();
    let mut source = observe(decompress(compressed)?, |bytes| hasher.update(bytes));
    let unpacked = layer::unpack(&mut source, target)?;
    // The digest also covers any bytes after the tar end marker.
    io::copy(&mut source, &mut io::sink())?;
    drop(source);
    let digest = format!("sha256:{}", hex::encode(hasher.finalize()));
    if digest == diff_id {
        Ok(unpacked)
    } else {
        Err(invalid_data(format!("digest mismatch: the contents are {digest}")))
    }
}

/// Wraps a stream so that `observer` sees each chunk that is read.
pub fn observe(source: impl Read, observer: impl FnMut(&[u8])) -> impl Read {
    Observed { source, observer }
}

struct Observed<R, F> {
    source: R,
    observer: F,
}

impl<R: Read, F: FnMut(&[u8])> Read for Observed<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(buffer)?;
        (self.observer)(&buffer[..read]);
        Ok(read)
    }
}

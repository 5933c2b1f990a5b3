//! PAX extended headers of tar entries, and the sparse files that they describe.
//!
//! The tar crate splits records at newlines, which loses binary values such as file capabilities.
//! <https://pubs.opengroup.org/onlinepubs/9699919799/utilities/pax.html#tag_20_92_13_03>

use std::{
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, BufRead, BufReader, Read, Seek, SeekFrom},
    os::unix::ffi::OsStrExt,
};

use rustix::fs::Timespec;

use super::tree::invalid_data;

/// The size of a tar block, in bytes.
pub const BLOCK: usize = 512;
/// Maximum number of data regions in one sparse file.
const REGIONS_MAX: u64 = 1 << 20;

/// The records of one entry, as keys and values.
#[derive(Default)]
pub struct Records(Vec<(Vec<u8>, Vec<u8>)>);

impl Records {
    /// Parses an entry's PAX records. `headers` holds all bytes from the end of the previous
    /// entry's data to the start of this entry's data.
    pub fn parse(headers: &[u8]) -> Self {
        let mut rest = &headers[headers.len() % BLOCK..];
        while let Some((block, data)) = rest.split_at_checked(BLOCK) {
            let header = tar::Header::from_byte_slice(block);
            let size = header.entry_size().ok().and_then(|size| usize::try_from(size).ok());
            let Some(body) = size.and_then(|size| data.get(..size)) else { break };
            if header.entry_type().is_pax_local_extensions() {
                let mut body = body;
                return Self(std::iter::from_fn(|| next_record(&mut body)).collect());
            }
            rest = data.get(body.len().next_multiple_of(BLOCK)..).unwrap_or_default();
        }
        Self::default()
    }

    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<&[u8]> {
        self.0.iter().rfind(|(name, _)| name == key.as_bytes()).map(|(_, value)| value.as_slice())
    }

    /// The value of a key as a decimal number.
    pub fn number(&self, key: &str) -> Option<u64> {
        str::from_utf8(self.get(key)?).ok()?.parse().ok()
    }

    /// The modification time.
    pub fn modified(&self) -> Option<Timespec> {
        let text = str::from_utf8(self.get("mtime")?).ok()?;
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
        let nanoseconds: u32 = format!("{fraction:0<9.9}").parse().ok()?;
        Some(Timespec { tv_sec: seconds.parse().ok()?, tv_nsec: nanoseconds.into() })
    }

    /// Extended attributes, except `trusted.*` and `user.overlay.*`: those would let an image
    /// control overlayfs.
    pub fn xattrs(&self) -> Vec<(OsString, Vec<u8>)> {
        let xattrs = self
            .0
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(b"SCHILY.xattr.")?, value)));
        let allowed = xattrs.filter(|(name, _)| {
            !name.starts_with(b"trusted.") && !name.starts_with(b"user.overlay.")
        });
        allowed.map(|(name, value)| (OsStr::from_bytes(name).to_owned(), value.clone())).collect()
    }

    /// Writes an entry's contents to a file, expanding a sparse file.
    pub fn write_contents(&self, mut contents: impl Read, file: &mut File) -> io::Result<()> {
        if self.get("GNU.sparse.size").is_some() {
            return Err(invalid_data(
                "sparse files in the PAX formats 0.0 and 0.1 are not supported",
            ));
        }
        let Some(size) = self.number("GNU.sparse.realsize") else {
            let mut buffered = io::BufWriter::with_capacity(1 << 16, file);
            io::copy(&mut contents, &mut buffered)?;
            return io::Write::flush(&mut buffered);
        };
        // Format 1.0: the number of regions, then the offset and length of each, padded to a block;
        // then their data.
        let mut contents = BufReader::new(contents);
        let mut map_bytes = 0;
        let mut number = || -> io::Result<u64> {
            let mut line = String::new();
            map_bytes += contents.by_ref().take(24).read_line(&mut line)?;
            line.trim_end().parse().map_err(|_| invalid_data("invalid sparse map"))
        };
        let count = Some(number()?)
            .filter(|count| *count <= REGIONS_MAX)
            .ok_or_else(|| invalid_data("sparse map is too long"))?;
        let regions =
            (0..count).map(|_| Ok((number()?, number()?))).collect::<io::Result<Vec<_>>>()?;
        contents.read_exact(&mut [0; BLOCK][..map_bytes.next_multiple_of(BLOCK) - map_bytes])?;
        for (offset, length) in regions {
            file.seek(SeekFrom::Start(offset))?;
            io::copy(&mut contents.by_ref().take(length), file)?;
        }
        file.set_len(size)
    }
}

/// Consumes `LENGTH KEY=VALUE\n`, where the length covers the whole record.
fn next_record(body: &mut &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let space = body.iter().position(|byte| *byte == b' ')?;
    let (record, rest) =
        body.split_at_checked(str::from_utf8(&body[..space]).ok()?.parse().ok()?)?;
    let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = pair.iter().position(|byte| *byte == b'=')?;
    *body = rest;
    Some((pair[..equals].to_vec(), pair[equals + 1..].to_vec()))
}

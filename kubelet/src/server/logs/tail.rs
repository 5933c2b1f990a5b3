//! Finds the last lines of a log by reading backwards, so that the log may be of any length.

use std::io::{self, Read, Seek, SeekFrom};

/// Size of each read.
const BLOCK_BYTES: u64 = 64 * 1024;
/// Upper bound on an entry's header: timestamp, stream and partial/full tag.
const HEADER_BYTES_MAX: u64 = 64;

/// Whether the entry's line continues in the next entry.
fn is_partial(entry: &[u8]) -> bool {
    entry.splitn(4, |byte| *byte == b' ').nth(2) == Some(b"P")
}

/// Offset at which the last `lines` lines before `end` begin.
pub fn offset(log: &mut (impl Read + Seek), end: u64, lines: usize) -> io::Result<u64> {
    let mut remaining_lines = lines;
    if remaining_lines == 0 {
        return Ok(end);
    }
    // Offset of the entry after the current one.
    let mut next = None;
    let mut block_end = end;
    while block_end > 0 {
        let start = block_end.saturating_sub(BLOCK_BYTES);
        let mut block = Vec::new();
        log.seek(SeekFrom::Start(start))?;
        log.by_ref().take(block_end - start + HEADER_BYTES_MAX).read_to_end(&mut block)?;
        let block_length =
            usize::try_from(block_end - start).unwrap_or(usize::MAX).min(block.len());
        let entry_starts = (1..=block_length).rev().filter(|index| block[index - 1] == b'\n');
        for index in entry_starts.chain((start == 0).then_some(0)) {
            let entry = start + index as u64;
            if entry == end {
                continue;
            }
            if let Some(next) = next.filter(|_| !is_partial(&block[index..])) {
                remaining_lines -= 1;
                if remaining_lines == 0 {
                    return Ok(next);
                }
            }
            next = Some(entry);
        }
        block_end = start;
    }
    Ok(0)
}

/// The complete entries in the last block of a log.
pub fn read_last_block(log: &mut (impl Read + Seek)) -> io::Result<Vec<u8>> {
    let start = log.seek(SeekFrom::End(0))?.saturating_sub(BLOCK_BYTES);
    log.seek(SeekFrom::Start(start))?;
    let mut block = Vec::new();
    log.take(BLOCK_BYTES).read_to_end(&mut block)?;
    if start > 0 {
        let first = block.iter().position(|byte| *byte == b'\n').map_or(block.len(), |end| end + 1);
        block.drain(..first);
    }
    Ok(block)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// A reader that counts the bytes read.
    struct CountingReader(io::Cursor<Vec<u8>>, usize);

    impl Read for CountingReader {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let read = self.0.read(into)?;
            self.1 += read;
            Ok(read)
        }
    }

    impl Seek for CountingReader {
        fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
            self.0.seek(to)
        }
    }

    /// The log spans many blocks, with entries at varying offsets in a block. Every third entry is
    /// partial.
    #[test]
    fn tail_finds_last_lines_without_reading_whole_log() {
        let entry = |number: usize| {
            let tag = if number % 3 == 1 { 'P' } else { 'F' };
            format!("2026-01-01T00:00:01.000000000Z stdout {tag} {}\n", "x".repeat(number % 97))
        };
        let entries: Vec<String> = (0..20_000).map(entry).collect();
        let mut starts = vec![0];
        let mut end = 0;
        for (number, entry) in entries.iter().enumerate() {
            end += entry.len() as u64;
            if number % 3 != 1 && number + 1 < entries.len() {
                starts.push(end);
            }
        }
        let mut log = CountingReader(io::Cursor::new(entries.concat().into_bytes()), 0);
        for lines in [1, 2, 3, 700, 5000, starts.len()] {
            assert_eq!(
                offset(&mut log, end, lines).unwrap(),
                starts[starts.len() - lines],
                "{lines}"
            );
        }
        assert_eq!(offset(&mut log, end, starts.len() + 1).unwrap(), 0);
        log.1 = 0;
        offset(&mut log, end, 10).unwrap();
        assert!(log.1 as u64 <= BLOCK_BYTES, "{} bytes for ten lines", log.1);
        let last = read_last_block(&mut log).unwrap();
        assert!(
            last.len() > 60_000
                && last.starts_with(b"2026")
                && last.ends_with(entries[19_999].as_bytes())
        );
    }
}

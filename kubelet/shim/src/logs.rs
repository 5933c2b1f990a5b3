//! Container logs in CRI format: `2026-01-02T03:04:05.000000000Z stdout F line`.
//!
//! Splits the bytes of one stream into full lines, tagged `F`, and partial chunks of lines longer
//! than [`CHUNK_BYTES_MAX`], tagged `P`. Every byte is preserved, in order.

use jiff::Timestamp;

/// Maximum number of bytes of a line in one entry, as in containerd.
pub const CHUNK_BYTES_MAX: usize = 16 * 1024;

/// Splits one stream into log entries.
pub struct Framer {
    stream: &'static str,
    pending: Vec<u8>,
}

impl Framer {
    /// `stream` is `stdout` or `stderr`.
    pub fn new(stream: &'static str) -> Framer {
        Framer { stream, pending: Vec::new() }
    }

    /// The stream's name.
    pub fn stream(&self) -> &'static str {
        self.stream
    }

    /// Consumes `bytes` and appends the completed entries to `entries`.
    pub fn push(&mut self, mut bytes: &[u8], now: Timestamp, entries: &mut Vec<u8>) {
        while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            self.fill(&bytes[..end], now, entries);
            self.emit('F', now, entries);
            bytes = &bytes[end + 1..];
        }
        self.fill(bytes, now, entries);
        if self.pending.is_empty() {
            // Free the buffer, so that an idle stream holds no memory.
            self.pending = Vec::new();
        }
    }

    /// Flushes an unterminated last line as a partial entry at EOF.
    pub fn finish(&mut self, now: Timestamp, entries: &mut Vec<u8>) {
        if !self.pending.is_empty() {
            self.emit('P', now, entries);
        }
    }

    fn fill(&mut self, mut bytes: &[u8], now: Timestamp, entries: &mut Vec<u8>) {
        while self.pending.len() + bytes.len() > CHUNK_BYTES_MAX {
            let (head, tail) = bytes.split_at(CHUNK_BYTES_MAX - self.pending.len());
            self.pending.extend_from_slice(head);
            self.emit('P', now, entries);
            bytes = tail;
        }
        self.pending.extend_from_slice(bytes);
    }

    fn emit(&mut self, tag: char, now: Timestamp, entries: &mut Vec<u8>) {
        entries.extend_from_slice(format!("{now:.9} {} {tag} ", self.stream).as_bytes());
        entries.append(&mut self.pending);
        entries.push(b'\n');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(chunks: &[&str], expected: &[(char, &str)]) {
        let now = Timestamp::UNIX_EPOCH;
        let mut framer = Framer::new("stdout");
        let mut entries = Vec::new();
        for chunk in chunks {
            framer.push(chunk.as_bytes(), now, &mut entries);
        }
        framer.finish(now, &mut entries);
        let expected: String = expected
            .iter()
            .map(|(tag, text)| format!("1970-01-01T00:00:00.000000000Z stdout {tag} {text}\n"))
            .collect();
        assert_eq!(String::from_utf8_lossy(&entries), expected);
    }

    #[test]
    fn lines_are_reassembled_across_chunks() {
        check(&["a\nb\n"], &[('F', "a"), ('F', "b")]);
        check(&["a", "b\n", "\n"], &[('F', "ab"), ('F', "")]);
        check(&["end without newline"], &[('P', "end without newline")]);
        check(&[], &[]);
    }

    #[test]
    fn long_lines_are_split_into_partial_entries() {
        let long = "x".repeat(CHUNK_BYTES_MAX);
        check(&[&long, "\n"], &[('F', &long)]);
        check(&[&format!("{long}yz\n")], &[('P', &long), ('F', "yz")]);
        check(&[&long, &long, "y"], &[('P', &long), ('P', &long), ('P', "y")]);
    }
}

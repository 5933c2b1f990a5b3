//! Writes a container's output: unchanged into a pipe or a file, and without control characters to
//! a terminal.
//!
//! On a terminal, colour sequences and the CR of a CRLF are dropped, because they are common and
//! carry no text. All other control characters are escaped.

use std::io::{self, IsTerminal, Write};

use anyhow::{Context, Result};
use bytes::Bytes;

use crate::output;

const ESCAPE: u8 = 0x1b;
/// The longest colour sequence that is recognized, in bytes.
const SEQUENCE_BYTES_MAX: usize = 64;

/// Standard output or standard error, for one stream of a container.
pub struct Sink {
    to_stderr: bool,
    filter: Option<Filter>,
}

impl Sink {
    pub fn stdout() -> Self {
        Self { to_stderr: false, filter: io::stdout().is_terminal().then(Filter::default) }
    }

    /// Standard output for an interactive session, in which the remote program controls the
    /// terminal.
    pub fn interactive() -> Self {
        Self { to_stderr: false, filter: None }
    }

    pub fn stderr() -> Self {
        Self { to_stderr: true, filter: io::stderr().is_terminal().then(Filter::default) }
    }

    /// Writes a chunk, which may end in the middle of a character or escape sequence.
    pub async fn write(&mut self, chunk: Bytes) -> Result<()> {
        let chunk =
            self.filter.as_mut().map(|filter| filter.push(&chunk, false).into()).unwrap_or(chunk);
        self.send(chunk).await
    }

    /// Flushes the bytes that the filter has buffered.
    pub async fn finish(mut self) -> Result<()> {
        let rest = self.filter.take().map(|mut filter| filter.push(&[], true)).unwrap_or_default();
        self.send(rest.into()).await
    }

    /// Writes on another thread: a slow reader, such as a pager, must not stall the connection's
    /// keepalive.
    async fn send(&self, bytes: Bytes) -> Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let to_stderr = self.to_stderr;
        let write = move || {
            if to_stderr {
                io::stderr().write_all(&bytes).context("write to stderr")
            } else {
                output::write_raw(&bytes)
            }
        };
        tokio::task::spawn_blocking(write).await?
    }
}

/// Makes a stream safe for a terminal. The result does not depend on where the chunks end.
#[derive(Default)]
struct Filter {
    /// An incomplete colour sequence, CRLF or UTF-8 character at the end of the previous chunk.
    pending: Vec<u8>,
}

impl Filter {
    fn push(&mut self, chunk: &[u8], is_last: bool) -> String {
        let input = [&std::mem::take(&mut self.pending)[..], chunk].concat();
        let mut kept = Vec::with_capacity(input.len());
        let mut rest = &input[..];
        while let Some((&first, tail)) = rest.split_first() {
            match droppable_length(rest) {
                None if !is_last => break,
                None | Some(0) => {
                    kept.push(first);
                    rest = tail;
                }
                Some(length) => rest = &rest[length..],
            }
        }
        self.pending = rest.to_vec();
        output::escape(&String::from_utf8_lossy(&kept)).into_owned()
    }
}

/// How many bytes to drop from the start of `bytes`; `None` if that depends on bytes that have not
/// arrived.
fn droppable_length(bytes: &[u8]) -> Option<usize> {
    match bytes {
        [b'\r' | ESCAPE] => None,
        [b'\r', b'\n', ..] => Some(1),
        [ESCAPE, b'[', rest @ ..] => {
            let parameters = rest
                .iter()
                .take(SEQUENCE_BYTES_MAX)
                .take_while(|byte| matches!(byte, b'0'..=b';'))
                .count();
            // GCC and grep follow each colour with "erase to the end of the line".
            rest.get(parameters).map(|&end| {
                if end == b'm' || (end == b'K' && parameters == 0) { parameters + 3 } else { 0 }
            })
        }
        [first, ..] if *first >= 0xc0 && bytes.len() < (first.leading_ones() as usize).min(4) => {
            None
        }
        _ => Some(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_drops_colours_and_escapes_other_controls_for_any_chunk_size() {
        let input =
            "\x1b[1;31mred\x1b[0m\x1b[K é€\tx\r\n\x1b]0;title\x07\x1b[2J\r\u{9b}\x1b[3".as_bytes();
        let expected =
            format!("red é€\tx\n{}", output::escape("\x1b]0;title\x07\x1b[2J\r\u{9b}\x1b[3"));
        for size in 1..=input.len() {
            let mut filter = Filter::default();
            let text: String = input.chunks(size).map(|chunk| filter.push(chunk, false)).collect();
            assert_eq!(text + &filter.push(&[], true), expected, "chunks of {size}");
        }
    }

    #[test]
    fn prompt_without_newline_is_not_buffered() {
        assert_eq!(Filter::default().push(b"Continue? ", false), "Continue? ");
    }
}

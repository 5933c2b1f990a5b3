//! Standard output that reports a failed write as an error, where `println!` would panic.

use std::{
    fmt::Display,
    io::{self, ErrorKind, Write},
};

use anyhow::Result;

/// A failed write to standard output. The wrapper type distinguishes it from the same I/O error on
/// a socket.
#[derive(Debug, thiserror::Error)]
#[error("write to standard output")]
struct StdoutError(#[source] io::Error);

/// Writes and flushes `bytes`.
pub fn write(bytes: impl AsRef<[u8]>) -> Result<()> {
    let mut stdout = io::stdout().lock();
    Ok(stdout.write_all(bytes.as_ref()).and_then(|()| stdout.flush()).map_err(StdoutError)?)
}

/// Writes `text` and a newline.
pub fn line(text: impl Display) -> Result<()> {
    write(format!("{text}\n"))
}

/// Whether `error` means that the reader of standard output, such as `head`, has exited. That is
/// not a failure.
#[must_use]
pub fn is_closed(error: &anyhow::Error) -> bool {
    error.downcast_ref::<StdoutError>().is_some_and(|error| error.0.kind() == ErrorKind::BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_closed_matches_only_broken_pipe_on_stdout() {
        let on_stdout = |kind: ErrorKind| {
            anyhow::Error::new(StdoutError(kind.into())).context("print the status")
        };
        assert!(is_closed(&on_stdout(ErrorKind::BrokenPipe)));
        assert!(!is_closed(&on_stdout(ErrorKind::StorageFull)));
        assert!(!is_closed(&io::Error::from(ErrorKind::BrokenPipe).into()));
    }
}

//! Copies one output stream of a container to its log and to attached clients.
//!
//! A slow client applies backpressure to the stream, as a terminal does: no output is lost, and at
//! most one chunk is buffered.

use std::{
    fs::File,
    io::{self, Read, Write},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use jiff::Timestamp;
use nix::{
    fcntl::{FcntlArg, fcntl},
    poll::PollFlags,
};

use crate::logs::{CHUNK_BYTES_MAX, Framer};

/// Default buffer capacity of a pipe or terminal.
const DEFAULT_PIPE_BYTES: usize = 64 * 1024;
/// Size to which a client's pipe is enlarged for the final, non-blocking flush. It is the kernel's
/// limit for unprivileged processes, and exceeds the container's pipe plus one chunk.
const FINAL_PIPE_BYTES: i32 = 1 << 20;

/// A container's stdout, stderr or terminal.
pub struct Output {
    source: File,
    framer: Framer,
    is_terminal: bool,
    clients: Vec<Client>,
}

/// An attached client, which receives a copy of the stream.
struct Client {
    pipe: File,
    /// Bytes that did not fit into the pipe.
    pending: Vec<u8>,
}

impl Client {
    /// Writes as much as fits; returns whether the client is still connected.
    fn write(&mut self) -> bool {
        while !self.pending.is_empty() {
            match self.pipe.write(&self.pending) {
                Ok(written) => drop(self.pending.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
            }
        }
        true
    }
}

/// The result of one read.
enum Progress {
    Read(usize),
    Empty,
    Eof,
}

impl Output {
    /// `source` must be non-blocking; `stream` is `stdout` or `stderr`.
    pub fn new(stream: &'static str, source: OwnedFd, is_terminal: bool) -> Self {
        Self {
            source: source.into(),
            framer: Framer::new(stream),
            is_terminal,
            clients: Vec::new(),
        }
    }

    /// The stream's name.
    pub fn stream(&self) -> &'static str {
        self.framer.stream()
    }

    /// The source descriptor, if it is a terminal.
    pub fn terminal(&self) -> Option<BorrowedFd<'_>> {
        self.is_terminal.then(|| self.source.as_fd())
    }

    /// Copies all subsequent output to `pipe`, which must be non-blocking.
    pub fn attach(&mut self, pipe: OwnedFd) {
        self.clients.push(Client { pipe: pipe.into(), pending: Vec::new() });
    }

    /// The descriptor and event to poll: a slow client becoming writable, or else the source
    /// becoming readable.
    pub fn poll_interest(&self) -> (BorrowedFd<'_>, PollFlags) {
        let slow = self.clients.iter().find(|client| !client.pending.is_empty());
        slow.map_or((self.source.as_fd(), PollFlags::POLLIN), |client| {
            (client.pipe.as_fd(), PollFlags::POLLOUT)
        })
    }

    /// Copies one chunk; returns false at EOF.
    pub fn pump(&mut self, log: &mut File) -> bool {
        if self.clients.iter().any(|client| !client.pending.is_empty()) {
            self.clients.retain_mut(Client::write);
            return true;
        }
        !matches!(self.read(log), Progress::Eof)
    }

    /// Drains the stream without blocking. Other processes may still be writing, so it reads no
    /// more than the stream's capacity.
    pub fn finish(mut self, log: &mut File) {
        for client in &mut self.clients {
            // If this fails, the client may miss the last output.
            let _ = fcntl(&client.pipe, FcntlArg::F_SETPIPE_SZ(FINAL_PIPE_BYTES));
            client.write();
        }
        let capacity = fcntl(&self.source, FcntlArg::F_GETPIPE_SZ)
            .ok()
            .and_then(|bytes| usize::try_from(bytes).ok());
        let mut remaining = capacity.unwrap_or(DEFAULT_PIPE_BYTES);
        while remaining > 0
            && let Progress::Read(read) = self.read(log)
        {
            remaining = remaining.saturating_sub(read);
        }
        let mut entries = Vec::new();
        self.framer.finish(Timestamp::now(), &mut entries);
        append(log, &entries);
    }

    fn read(&mut self, log: &mut File) -> Progress {
        let mut chunk = [0_u8; CHUNK_BYTES_MAX];
        match self.source.read(&mut chunk) {
            Ok(0) => Progress::Eof,
            Ok(read) => {
                let mut entries = Vec::with_capacity(read + 64);
                self.framer.push(&chunk[..read], Timestamp::now(), &mut entries);
                append(log, &entries);
                self.clients.retain_mut(|client| {
                    client.pending.extend_from_slice(&chunk[..read]);
                    client.write()
                });
                Progress::Read(read)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Progress::Empty,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Progress::Read(0),
            // A terminal returns EIO once its other side is closed.
            Err(_) => Progress::Eof,
        }
    }
}

fn append(log: &mut File, entries: &[u8]) {
    if let Err(error) = log.write_all(entries) {
        // A full disk must not stop the container.
        eprintln!("cannot write to a log: {error}");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::thread;

    use nix::{
        poll::{PollFd, PollTimeout, poll},
        unistd::pipe,
    };

    use super::*;
    use crate::launch::set_nonblocking;

    /// Returns a stream with an attached client, the stream's write end, and the client's read end.
    fn attached() -> (Output, File, File) {
        let (source, writer) = pipe().unwrap();
        let (reader, client) = pipe().unwrap();
        set_nonblocking(&source).unwrap();
        set_nonblocking(&client).unwrap();
        let mut output = Output::new("stdout", source, false);
        output.attach(client);
        (output, writer.into(), reader.into())
    }

    fn text(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|at| b'a' + u8::try_from(at / 7 % 26).unwrap()).collect()
    }

    fn wait(output: &Output) -> PollFlags {
        let (descriptor, flags) = output.poll_interest();
        assert_eq!(
            poll(&mut [PollFd::new(descriptor, flags)], PollTimeout::from(30_000_u16)),
            Ok(1),
            "poll timed out"
        );
        flags
    }

    /// Writes more than all pipes can hold, and starts reading only once the stream has stalled.
    #[test]
    fn slow_client_receives_all_output() {
        let (mut output, mut writer, mut reader) = attached();
        let mut log = tempfile::tempfile().unwrap();
        let sent = text(1 << 20);
        let written = sent.clone();
        let writer = thread::spawn(move || writer.write_all(&written).unwrap());
        while output.poll_interest().1 == PollFlags::POLLIN {
            wait(&output);
            assert!(output.pump(&mut log));
        }
        let reader = thread::spawn(move || {
            let mut received = Vec::new();
            reader.read_to_end(&mut received).unwrap();
            received
        });
        while output.pump(&mut log) {
            wait(&output);
        }
        output.finish(&mut log);
        writer.join().unwrap();
        assert!(reader.join().unwrap() == sent, "the received output differs from the sent output");
    }

    #[test]
    fn finish_flushes_remaining_output_to_client_pipe() {
        let (mut output, mut writer, mut reader) = attached();
        let mut log = tempfile::tempfile().unwrap();
        let mut sent = Vec::new();
        while output.poll_interest().1 == PollFlags::POLLIN {
            let chunk = text(CHUNK_BYTES_MAX);
            writer.write_all(&chunk).unwrap();
            sent.extend(chunk);
            output.pump(&mut log);
        }
        let last = text(DEFAULT_PIPE_BYTES);
        writer.write_all(&last).unwrap();
        sent.extend(last);
        output.finish(&mut log);
        let mut received = Vec::new();
        reader.read_to_end(&mut received).unwrap();
        assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
    }

    #[test]
    fn finish_reads_a_bounded_amount_from_an_endless_writer() {
        let mut log = tempfile::tempfile().unwrap();
        Output::new("stdout", File::open("/dev/zero").unwrap().into(), false).finish(&mut log);
        let written = log.metadata().unwrap().len();
        assert!((64 * 1024..128 * 1024).contains(&written), "{written}");
    }
}

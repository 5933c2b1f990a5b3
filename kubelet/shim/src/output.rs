//! Copies one output stream of a container to its log and to attached clients.
//!
//! A slow client applies backpressure to the stream, as a terminal does: no output is lost, and at most one chunk is buffered.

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

use crate::logs::{Framer, PIECE_BYTES_MAX};

/// Bytes that a pipe or a terminal holds where nobody has changed that.
const HELD_BYTES: usize = 64 * 1024;
/// Bytes that a client's pipe is to hold once nobody waits for it any more, the most that the kernel gives to everybody: more
/// than the container's own pipe and one piece.
const LEFT_BYTES_MAX: i32 = 1 << 20;

/// A stream.
pub struct Output {
    source: File,
    framer: Framer,
    is_terminal: bool,
    clients: Vec<Client>,
}

/// Who gets a copy.
struct Client {
    pipe: File,
    /// What did not fit in.
    rest: Vec<u8>,
}

impl Client {
    /// Writes what fits in; says whether somebody still reads.
    fn write(&mut self) -> bool {
        while !self.rest.is_empty() {
            match self.pipe.write(&self.rest) {
                Ok(written) => drop(self.rest.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
            }
        }
        true
    }
}

/// What reading came to.
enum Progress {
    Read(usize),
    Empty,
    Ended,
}

impl Output {
    /// Of `source`, which does not block; `stream` is `stdout` or `stderr`.
    pub fn new(stream: &'static str, source: OwnedFd, is_terminal: bool) -> Self {
        Self { source: source.into(), framer: Framer::new(stream), is_terminal, clients: Vec::new() }
    }

    /// The stream's name.
    pub fn stream(&self) -> &'static str {
        self.framer.stream()
    }

    /// The terminal that it comes from, if it does.
    pub fn terminal(&self) -> Option<BorrowedFd<'_>> {
        self.is_terminal.then(|| self.source.as_fd())
    }

    /// Copies all that follows to a pipe, which does not block.
    pub fn attach(&mut self, pipe: OwnedFd) {
        self.clients.push(Client { pipe: pipe.into(), rest: Vec::new() });
    }

    /// What has to happen before the stream goes on: a client has room again, or there is something to read.
    pub fn awaited(&self) -> (BorrowedFd<'_>, PollFlags) {
        let slow = self.clients.iter().find(|client| !client.rest.is_empty());
        slow.map_or((self.source.as_fd(), PollFlags::POLLIN), |client| (client.pipe.as_fd(), PollFlags::POLLOUT))
    }

    /// Moves one piece on; says whether more may come.
    pub fn pump(&mut self, log: &mut File) -> bool {
        if self.clients.iter().any(|client| !client.rest.is_empty()) {
            self.clients.retain_mut(Client::write);
            return true;
        }
        !matches!(self.read(log), Progress::Ended)
    }

    /// Takes the last of it, and waits for nobody. Others than the container may still write, so that no more is read than what
    /// the stream can hold.
    pub fn finish(mut self, log: &mut File) {
        for client in &mut self.clients {
            // With less room it may miss the end.
            let _ = fcntl(&client.pipe, FcntlArg::F_SETPIPE_SZ(LEFT_BYTES_MAX));
            client.write();
        }
        let held = fcntl(&self.source, FcntlArg::F_GETPIPE_SZ).ok().and_then(|bytes| usize::try_from(bytes).ok());
        let mut left = held.unwrap_or(HELD_BYTES);
        while left > 0
            && let Progress::Read(read) = self.read(log)
        {
            left = left.saturating_sub(read);
        }
        let mut entries = Vec::new();
        self.framer.finish(Timestamp::now(), &mut entries);
        append(log, &entries);
    }

    fn read(&mut self, log: &mut File) -> Progress {
        let mut chunk = [0_u8; PIECE_BYTES_MAX];
        match self.source.read(&mut chunk) {
            Ok(0) => Progress::Ended,
            Ok(read) => {
                let mut entries = Vec::with_capacity(read + 64);
                self.framer.push(&chunk[..read], Timestamp::now(), &mut entries);
                append(log, &entries);
                self.clients.retain_mut(|client| {
                    client.rest.extend_from_slice(&chunk[..read]);
                    client.write()
                });
                Progress::Read(read)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Progress::Empty,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Progress::Read(0),
            // A terminal says EIO once nobody has it open any more.
            Err(_) => Progress::Ended,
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

    /// A stream with a client that reads nothing yet: the stream, its far end, the client's end.
    fn attached() -> (Output, File, File) {
        let ((source, writer), (reader, client)) = (pipe().unwrap(), pipe().unwrap());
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
        let (descriptor, flags) = output.awaited();
        assert_eq!(poll(&mut [PollFd::new(descriptor, flags)], PollTimeout::from(30_000_u16)), Ok(1), "nothing happens");
        flags
    }

    /// Aim: a client misses nothing however slowly it reads. Method: more than fits into all pipes, read only once nothing
    /// moves any more.
    #[test]
    fn a_slow_client_gets_everything() {
        let (mut output, mut writer, mut reader) = attached();
        let mut log = tempfile::tempfile().unwrap();
        let sent = text(1 << 20);
        let written = sent.clone();
        let writer = thread::spawn(move || writer.write_all(&written).unwrap());
        while output.awaited().1 == PollFlags::POLLIN {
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
        assert!(reader.join().unwrap() == sent, "something is missing");
    }

    #[test]
    fn the_end_of_a_stream_waits_in_the_clients_pipe() {
        let (mut output, mut writer, mut reader) = attached();
        let mut log = tempfile::tempfile().unwrap();
        let mut sent = Vec::new();
        while output.awaited().1 == PollFlags::POLLIN {
            let piece = text(PIECE_BYTES_MAX);
            writer.write_all(&piece).unwrap();
            sent.extend(piece);
            output.pump(&mut log);
        }
        let last = text(HELD_BYTES);
        writer.write_all(&last).unwrap();
        sent.extend(last);
        output.finish(&mut log);
        let mut received = Vec::new();
        reader.read_to_end(&mut received).unwrap();
        assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
    }

    #[test]
    fn who_writes_for_ever_keeps_nobody_busy() {
        let mut log = tempfile::tempfile().unwrap();
        Output::new("stdout", File::open("/dev/zero").unwrap().into(), false).finish(&mut log);
        let written = log.metadata().unwrap().len();
        assert!((64 * 1024..128 * 1024).contains(&written), "{written}");
    }
}

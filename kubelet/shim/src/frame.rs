//! Framing for the shim's socket: a four-byte little-endian length, then JSON. File descriptors are
//! sent with the first byte.
//!
//! A frame longer than [`FRAME_BYTES_MAX`] is rejected before any memory is allocated for it.

use std::{
    io::{self, IoSlice, IoSliceMut},
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd, RawFd},
        unix::net::UnixStream,
    },
    time::{Duration, Instant},
};

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, UnixAddr, recvmsg, sendmsg};
use serde::{Serialize, de::DeserializeOwned};

/// Maximum frame size. A command line may have 128 KiB per argument.
pub const FRAME_BYTES_MAX: usize = 4 << 20;
/// Maximum number of descriptors per frame: stdin, stdout and stderr.
pub const DESCRIPTORS_MAX: usize = 3;

/// Serializes a value as a frame.
pub fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let body = serde_json::to_vec(value)?;
    if body.len() > FRAME_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "frame too long"));
    }
    let mut bytes = (body.len() as u32).to_le_bytes().to_vec();
    bytes.extend_from_slice(&body);
    Ok(bytes)
}

/// Takes one whole frame from the front of `buffer`; `None` while it is incomplete.
pub fn decode<T: DeserializeOwned>(buffer: &mut Vec<u8>) -> io::Result<Option<T>> {
    let Some(header) = buffer.first_chunk::<4>() else {
        return Ok(None);
    };
    let length = u32::from_le_bytes(*header) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "frame too long"));
    }
    let Some(body) = buffer.get(4..4 + length) else {
        return Ok(None);
    };
    let value = serde_json::from_slice(body)?;
    buffer.drain(..4 + length);
    Ok(Some(value))
}

/// Retries `call` on `EINTR`. The kernel does not restart calls on a socket with a timeout, and
/// SIGCHLD is frequent. Each retry resets the socket's timeout, so the total time is checked
/// against `timeout`.
pub fn retry_on_eintr<T>(
    timeout: Option<Duration>,
    mut call: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let started_at = Instant::now();
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
        if timeout.is_some_and(|timeout| started_at.elapsed() >= timeout) {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

/// Sends one value and the descriptors that belong to it.
pub fn send<T: Serialize>(stream: &UnixStream, value: &T, descriptors: &[RawFd]) -> io::Result<()> {
    let bytes = encode(value)?;
    let rights = [ControlMessage::ScmRights(descriptors)];
    let control: &[ControlMessage<'_>] = if descriptors.is_empty() { &[] } else { &rights };
    let timeout = stream.write_timeout()?;
    let send_some = |bytes: &[u8], control: &[ControlMessage<'_>]| {
        let try_send = || {
            sendmsg::<UnixAddr>(
                stream.as_raw_fd(),
                &[IoSlice::new(bytes)],
                control,
                MsgFlags::MSG_NOSIGNAL,
                None,
            )
        };
        retry_on_eintr(timeout, || Ok(try_send()?))
    };
    let mut rest = &bytes[send_some(&bytes, control)?..];
    while !rest.is_empty() {
        rest = &rest[send_some(rest, &[])?..];
    }
    Ok(())
}

/// Reads the available bytes into `buffer`, and descriptors into `descriptors`. Returns 0 at EOF.
pub fn receive(
    stream: &UnixStream,
    buffer: &mut Vec<u8>,
    descriptors: &mut Vec<OwnedFd>,
) -> io::Result<usize> {
    retry_on_eintr(stream.read_timeout()?, || receive_once(stream, buffer, descriptors))
}

fn receive_once(
    stream: &UnixStream,
    buffer: &mut Vec<u8>,
    descriptors: &mut Vec<OwnedFd>,
) -> io::Result<usize> {
    let mut chunk = [0_u8; 4096];
    let mut control = nix::cmsg_space!([RawFd; DESCRIPTORS_MAX]);
    let mut slices = [IoSliceMut::new(&mut chunk)];
    let message = recvmsg::<UnixAddr>(
        stream.as_raw_fd(),
        &mut slices,
        Some(&mut control),
        MsgFlags::MSG_CMSG_CLOEXEC,
    )?;
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(received) = part {
            for descriptor in received {
                descriptors.push(take_ownership(descriptor));
            }
        }
    }
    let read = message.bytes;
    buffer.extend_from_slice(&chunk[..read]);
    Ok(read)
}

/// Reads one value and its descriptors from a blocking stream. Any further bytes stay in `buffer`.
pub fn read<T: DeserializeOwned>(
    stream: &UnixStream,
    buffer: &mut Vec<u8>,
    descriptors: &mut Vec<OwnedFd>,
) -> io::Result<T> {
    loop {
        if let Some(value) = decode(buffer)? {
            return Ok(value);
        }
        if receive(stream, buffer, descriptors)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Takes ownership of a descriptor that was just received through `SCM_RIGHTS`.
#[allow(unsafe_code)]
fn take_ownership(descriptor: RawFd) -> OwnedFd {
    // SAFETY: the number comes from SCM_RIGHTS of a message received in this call, so it is open,
    // belongs to this process and has no other owner.
    unsafe { OwnedFd::from_raw_fd(descriptor) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{
        fs::File,
        io::{Read, Write},
        os::unix::thread::JoinHandleExt,
    };

    use nix::{
        libc,
        sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction},
    };

    use super::*;
    use crate::protocol::Request;

    #[test]
    fn decode_consumes_only_a_complete_frame() {
        let bytes = encode(&Request::Kill { id: "a".into(), signal: 15 }).unwrap();
        let mut buffer = bytes[..bytes.len() - 1].to_vec();
        assert!(decode::<Request>(&mut buffer).unwrap().is_none());
        buffer.push(bytes[bytes.len() - 1]);
        buffer.push(7);
        assert!(matches!(
            decode::<Request>(&mut buffer).unwrap(),
            Some(Request::Kill { signal: 15, .. })
        ));
        assert_eq!(buffer, [7]);
    }

    #[test]
    fn oversized_frame_is_rejected() {
        let mut buffer = u32::MAX.to_le_bytes().to_vec();
        assert!(decode::<Request>(&mut buffer).is_err());
    }

    /// Sends many signals to a thread that is blocked in a read with a timeout, before the frame
    /// arrives.
    #[test]
    #[allow(unsafe_code)]
    fn read_with_timeout_retries_after_signals() {
        extern "C" fn ignore(_: i32) {}
        let action =
            SigAction::new(SigHandler::Handler(ignore), SaFlags::SA_RESTART, SigSet::empty());
        // SAFETY: the handler does nothing.
        unsafe { sigaction(Signal::SIGUSR1, &action) }.unwrap();
        let (left, right) = UnixStream::pair().unwrap();
        right.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let reader = std::thread::spawn(move || {
            read::<Request>(&right, &mut Vec::new(), &mut Vec::new()).map(drop)
        });
        for _ in 0..10_000 {
            // SAFETY: the thread has not been joined, so its ID is still valid.
            unsafe { libc::pthread_kill(reader.as_pthread_t(), libc::SIGUSR1) };
            std::thread::yield_now();
        }
        send(&left, &Request::State, &[]).unwrap();
        reader.join().unwrap().unwrap();
    }

    #[test]
    fn deadline_expires_despite_repeated_interrupts() {
        let interrupted = || Err::<(), _>(io::ErrorKind::Interrupted.into());
        let ended = retry_on_eintr(Some(Duration::from_millis(1)), interrupted).unwrap_err();
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn descriptors_are_passed_with_the_frame() {
        let (left, right) = UnixStream::pair().unwrap();
        let mut file = tempfile::tempfile().unwrap();
        send(&left, &Request::State, &[file.as_raw_fd()]).unwrap();
        let mut descriptors = Vec::new();
        assert!(matches!(
            read::<Request>(&right, &mut Vec::new(), &mut descriptors).unwrap(),
            Request::State
        ));
        let mut received = File::from(descriptors.pop().unwrap());
        received.write_all(b"through").unwrap();
        let mut text = String::new();
        io::Seek::rewind(&mut file).unwrap();
        file.read_to_string(&mut text).unwrap();
        assert_eq!(text, "through");
    }
}

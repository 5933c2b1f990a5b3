//! Holds the DNS server's sockets while the agent restarts, so that the kernel queues queries
//! instead of rejecting them.
//!
//! This process inherits a listening Unix socket as stdin, and the two DNS sockets as stdout and
//! stderr. It sends both DNS sockets to each client.

use std::{
    io::{self, IoSlice, Read},
    os::{
        fd::{AsFd, AsRawFd},
        unix::net::UnixListener,
    },
};

use nix::{
    poll::{PollFd, PollFlags, poll},
    sys::socket::{ControlMessage, MsgFlags, sendmsg},
};

/// After this long without an agent the sockets are closed, so that queries fail fast.
const HOLD_MILLISECONDS: u16 = 30_000;

/// Serves clients until one sends a byte, or until no client connects within `HOLD_MILLISECONDS`.
pub fn run() -> io::Result<()> {
    nix::sys::prctl::set_name(c"kontiki-sockets")?;
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let sockets = [io::stdout().as_raw_fd(), io::stderr().as_raw_fd()];
    while poll(&mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)], HOLD_MILLISECONDS) != Ok(0)
    {
        let (mut agent, _) = listener.accept()?;
        // A send error means that the agent has died; the restarted agent will connect again.
        let _ = sendmsg::<()>(
            agent.as_raw_fd(),
            &[IoSlice::new(&[0])],
            &[ControlMessage::ScmRights(&sockets)],
            MsgFlags::MSG_NOSIGNAL,
            None,
        );
        if agent.read_exact(&mut [0]).is_ok() {
            break;
        }
    }
    Ok(())
}

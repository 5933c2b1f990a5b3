//! A netlink socket for the kernel's conntrack table.

use std::{
    io,
    os::fd::{AsRawFd, OwnedFd},
};

use nix::{
    errno::Errno,
    sys::{
        socket::{
            AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv,
            send, setsockopt, socket, sockopt::ReceiveTimeout,
        },
        time::TimeVal,
    },
};

use super::message::{self, Flow, Response};
use crate::endpoints::Family;

/// Receive timeout. The kernel normally responds immediately.
const RECEIVE_TIMEOUT_SECONDS: i64 = 5;
/// Receive buffer size. The kernel sends at most 32 KiB per datagram.
const BUFFER_BYTES: usize = 64 << 10;
/// `-ENOENT`: the flow has already been deleted.
const NO_SUCH_ENTRY: i32 = -2;

pub struct Socket {
    socket: OwnedFd,
    buffer: Vec<u8>,
}

impl Socket {
    pub fn open() -> io::Result<Self> {
        let protocol = SockProtocol::NetlinkNetFilter;
        let socket =
            socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        setsockopt(&socket, ReceiveTimeout, &TimeVal::new(RECEIVE_TIMEOUT_SECONDS, 0))?;
        Ok(Self { socket, buffer: vec![0; BUFFER_BYTES] })
    }

    fn receive(&mut self) -> io::Result<Vec<Response>> {
        loop {
            match recv(self.socket.as_raw_fd(), &mut self.buffer, MsgFlags::empty()) {
                // With a receive timeout, any signal (such as `SIGCHLD`) interrupts the call.
                Err(Errno::EINTR) => {}
                length => return Ok(message::parse(&self.buffer[..length?])),
            }
        }
    }

    fn request(&mut self, request: &[u8], mut on_flow: impl FnMut(Flow)) -> io::Result<i32> {
        send(self.socket.as_raw_fd(), request, MsgFlags::empty())?;
        loop {
            for response in self.receive()? {
                match response {
                    Response::Flow(flow) => on_flow(flow),
                    Response::Other => {}
                    Response::Done(errno) => return Ok(errno),
                }
            }
        }
    }

    /// Passes each flow of an IP family to `on_flow`. Older kernels ignore `only_unreplied` and
    /// return all flows.
    pub fn dump_flows(
        &mut self,
        family: Family,
        only_unreplied: bool,
        on_flow: impl FnMut(Flow),
    ) -> io::Result<()> {
        match self.request(&message::dump_request(family, only_unreplied), on_flow)? {
            0 => Ok(()),
            errno => Err(io::Error::from_raw_os_error(-errno)),
        }
    }

    /// Deletes a flow. Succeeds if it does not exist.
    pub fn delete(&mut self, family: Family, flow: &Flow) -> io::Result<()> {
        match self.request(&message::delete_request(family, flow), |_| {})? {
            0 | NO_SUCH_ENTRY => Ok(()),
            errno => Err(io::Error::from_raw_os_error(-errno)),
        }
    }
}

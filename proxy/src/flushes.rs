//! Watches the kernel's nftables events for the removal of Kontiki's rules, for example by a reload
//! of the host's firewall.

use std::{io, os::fd::AsRawFd, time::Duration};

use nix::{
    libc,
    sys::socket::{AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket},
};
use tokio::{net::UdpSocket, sync::watch};

/// Minimum interval between notifications, which limits how often subscribers check their tables.
const NOTIFY_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The length of the netlink and netfilter headers.
const HEADER_BYTES: usize = 20;

/// Returns a channel that is notified whenever rules may have been removed. The subscriber must
/// then check its tables. The channel is closed if nftables events are unavailable.
#[must_use]
pub fn watch() -> watch::Receiver<()> {
    let (sender, receiver) = watch::channel(());
    let socket = subscribe();
    tokio::spawn(async move {
        tokio::select! {
            Err(error) = async { notify_on_flush(socket?, &sender).await } => {
                tracing::warn!(
                    %error,
                    "cannot watch nftables; flushed rules are restored only periodically",
                );
            }
            () = sender.closed() => {}
        }
    });
    receiver
}

fn subscribe() -> io::Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket =
        socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 1 << (libc::NFNLGRP_NFTABLES - 1)))?;
    // Wrap the netlink socket in `UdpSocket`, because both receive datagrams with the same system
    // call.
    UdpSocket::from_std(socket.into())
}

async fn notify_on_flush(socket: UdpSocket, sender: &watch::Sender<()>) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    loop {
        socket.readable().await?;
        let mut is_flushed = false;
        loop {
            match socket.try_recv(&mut buffer) {
                Ok(length) => {
                    is_flushed |=
                        messages(&buffer[..length]).any(|message| is_flush(message) == Some(true));
                }
                // The socket buffer overflowed and events were lost, so assume a flush.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => is_flushed = true,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        if is_flushed {
            sender.send_replace(());
            tokio::time::sleep(NOTIFY_INTERVAL_MIN).await;
        }
    }
}

fn messages(mut datagram: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = (u32::from_ne_bytes(*datagram.first_chunk()?) as usize).max(HEADER_BYTES);
        datagram.split_off(..length.next_multiple_of(4))
    })
}

/// Takes the value of the next attribute.
fn next_attribute<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::from(u16::from_ne_bytes(*rest.first_chunk()?));
    rest.split_off(..length.next_multiple_of(4))?.get(4..length)
}

/// Whether the event deletes a rule from one of Kontiki's static chains. Deleting a table also
/// produces such events. Generated chains, whose names contain a hyphen, are ignored.
fn is_flush(message: &[u8]) -> Option<bool> {
    let message_type = i32::from(u16::from_ne_bytes(*message.get(4..)?.first_chunk()?)) & 0xff;
    let mut attributes = message.get(HEADER_BYTES..)?;
    let table = next_attribute(&mut attributes)?;
    let chain = next_attribute(&mut attributes)?;
    Some(
        message_type == libc::NFT_MSG_DELRULE
            && table.starts_with(b"kontiki")
            && !chain.contains(&b'-'),
    )
}

//! `--control-plane-vip`: the store's leader holds an extra IPv4 address and announces it with gratuitous ARP.
//!
//! The address has a short lifetime that the leader keeps extending, so the kernel drops it when the process hangs or dies.

use std::{
    net::{IpAddr, Ipv4Addr},
    os::fd::AsRawFd,
    time::Duration,
};

use anyhow::{Context, Result};
use kontiki_apiserver::service::Handle;
use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, sendto, socket},
};
use rtnetlink::packet_route::address::{AddressAttribute, CacheInfo};
use tokio_util::sync::CancellationToken;

use crate::cluster::server::Running;

const INTERVAL: Duration = Duration::from_millis(250);
const LIFETIME_SECONDS: u32 = 2;
/// A new holder announces the address in each of its first intervals, and later once in this many.
const ANNOUNCEMENTS: u32 = 8;
const TASK: &str = "hold the control-plane VIP";

/// Holds the VIP whenever this server leads and its API is ready; releases it after `cancel`.
pub async fn run(running: &Running, api: &Handle, cancel: &CancellationToken) {
    let Some(vip) = running.server.settings().vip else { return };
    let (connection, netlink, _) = match rtnetlink::new_connection() {
        Ok(opened) => opened,
        Err(error) => return running.report_result(TASK, Err(error.into())),
    };
    let _connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
    let (own, mut held_for) = (running.server.address(), 0_u32);
    // A process that was killed a moment ago may have left the address here. Usually there is nothing to release.
    drop(release(&netlink, own, vip).await);
    loop {
        let is_stopping = cancel.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_none();
        if !is_stopping && running.is_leader() && api.server().is_bootstrapped() {
            let announce = held_for < ANNOUNCEMENTS || held_for.is_multiple_of(ANNOUNCEMENTS);
            running.report_result(TASK, hold(&netlink, own, vip, announce).await);
            held_for = held_for.wrapping_add(1);
        } else if std::mem::take(&mut held_for) > 0 {
            running.report(TASK, Vec::new());
            // If this fails, the address expires.
            drop(release(&netlink, own, vip).await);
        }
        if is_stopping {
            return;
        }
    }
}

/// The link-layer address of the interface that has `own`.
fn interface_of(own: IpAddr) -> Result<LinkAddr> {
    let interfaces: Vec<_> = getifaddrs()?.filter_map(|interface| Some((interface.interface_name, interface.address?))).collect();
    let has_own = interfaces.iter().find(|(_, address)| address.as_sockaddr_in().is_some_and(|address| own == address.ip()));
    let (name, _) = has_own.with_context(|| format!("no interface has the address {own}"))?;
    let link = interfaces.iter().filter(|(other, _)| other == name).find_map(|(_, address)| address.as_link_addr());
    link.copied().with_context(|| format!("{name} is not an Ethernet interface"))
}

async fn hold(netlink: &rtnetlink::Handle, own: IpAddr, vip: Ipv4Addr, announce: bool) -> Result<()> {
    let link = interface_of(own)?;
    let mut request = netlink.address().add(u32::try_from(link.ifindex())?, vip.into(), 32).replace();
    let mut lifetime = CacheInfo::default();
    (lifetime.ifa_preferred, lifetime.ifa_valid) = (LIFETIME_SECONDS, LIFETIME_SECONDS);
    request.message_mut().attributes.push(AddressAttribute::CacheInfo(lifetime));
    request.execute().await.with_context(|| format!("add {vip}"))?;
    if announce {
        let frame = gratuitous_arp(link.addr().context("the interface has no MAC address")?, vip);
        let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        sendto(socket.as_raw_fd(), &frame, &link, MsgFlags::empty()).with_context(|| format!("announce {vip}"))?;
    }
    Ok(())
}

async fn release(netlink: &rtnetlink::Handle, own: IpAddr, vip: Ipv4Addr) -> Result<()> {
    let mut request = netlink.address().add(u32::try_from(interface_of(own)?.ifindex())?, vip.into(), 32);
    Ok(netlink.address().del(request.message_mut().clone()).execute().await?)
}

/// An Ethernet frame with an ARP announcement (RFC 5227, section 2.3).
fn gratuitous_arp(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    // EtherType ARP; Ethernet and IPv4 with their address lengths; a request.
    const HEADER: [u8; 10] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1];
    [&[0xff; 6][..], &mac, &HEADER, &mac, &address.octets(), &[0; 6], &address.octets()].concat()
}

//! `--control-plane-vip`: the store's leader holds an extra IPv4 address and announces it with
//! gratuitous ARP.
//!
//! The address has a short lifetime that the leader keeps extending, so the kernel drops it when
//! the process hangs or dies.

use std::{
    net::{IpAddr, Ipv4Addr},
    os::fd::AsRawFd,
    time::Duration,
};

use anyhow::{Context, Result};
use bytes::Bytes;
use kontiki_apiserver::{handlers::health, service::Handle};
use kontiki_node::sleep_with_jitter;
use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, sendto, socket},
};
use parking_lot::Mutex;
use rtnetlink::packet_route::address::{AddressAttribute, CacheInfo};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{
    routes,
    server::Running,
    vip_holder::{self, Holder},
};

const INTERVAL: Duration = Duration::from_millis(250);
const LIFETIME_SECONDS: u32 = 2;
/// A new VIP holder sends gratuitous ARP in each of its first `ANNOUNCEMENTS` intervals, and then
/// once every `ANNOUNCEMENTS` intervals.
const ANNOUNCEMENTS: u32 = 8;
const TASK: &str = "hold the control-plane VIP";
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a probe result stays valid. The leader holds the VIP only if a probe within this time
/// found it free or held by this cluster.
const CLEARANCE: Duration = Duration::from_secs(10);

/// Holds the VIP whenever this server leads and its API is ready; releases it after `cancel`.
pub async fn run(running: &Running, api: &Handle, cancel: &CancellationToken) {
    let Some(vip) = running.server.settings().vip else { return };
    let (connection, netlink, _) = match rtnetlink::new_connection() {
        Ok(opened) => opened,
        Err(error) => return running.report_result(TASK, Err(error.into())),
    };
    let _connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
    let own = running.server.address();
    let mut held_for = 0_u32;
    // Remove the VIP in case a recently killed server process left it on the interface. The error
    // is ignored, because usually the address is absent.
    drop(release(&netlink, own, vip).await);
    let cleared = Mutex::new(None::<Instant>);
    let keep = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let is_cleared = cleared.lock().is_some_and(|at| at.elapsed() < CLEARANCE);
            if is_cleared
                && running.is_leader()
                && api.server().is_bootstrapped()
                && can_decrypt(running)
            {
                let announce = held_for < ANNOUNCEMENTS || held_for.is_multiple_of(ANNOUNCEMENTS);
                running.report_result(TASK, hold(&netlink, own, vip, announce).await);
                held_for = held_for.wrapping_add(1);
            } else if std::mem::take(&mut held_for) > 0 {
                running.report(TASK, Vec::new());
                drop(release(&netlink, own, vip).await);
            }
        }
    };
    cancel
        .run_until_cancelled(async {
            tokio::join!(keep, watch_holder(running, vip, &cleared), yield_leadership(running))
        })
        .await;
    // Best effort: the kernel removes the address anyway when its lifetime expires.
    drop(release(&netlink, own, vip).await);
}

/// Probes the VIP, and records in `cleared` when it was last free or held by this cluster.
async fn watch_holder(running: &Running, vip: Ipv4Addr, cleared: &Mutex<Option<Instant>>) {
    loop {
        match vip_holder::probe(&running.server, vip).await {
            Holder::Absent | Holder::ThisCluster => *cleared.lock() = Some(Instant::now()),
            Holder::OtherCluster => *cleared.lock() = None,
            Holder::Unidentified => {}
        }
        let is_blocked =
            running.is_leader() && cleared.lock().is_none_or(|at| at.elapsed() >= CLEARANCE);
        let problem = is_blocked.then(|| {
            format!(
                "a machine outside this cluster holds the VIP {vip}; stop it, or give `kontiki \
                 server` another --control-plane-vip"
            )
        });
        running.report("check the control-plane VIP", problem.into_iter().collect());
        sleep_with_jitter(PROBE_INTERVAL).await;
    }
}

fn can_decrypt(running: &Running) -> bool {
    health::unreadable_secrets(running.api.server()).is_none_or(|secrets| !secrets.is_majority)
}

/// If this server is the leader and cannot decrypt its Secrets, transfers the leadership, and with
/// it the VIP, to a ready server.
async fn yield_leadership(running: &Running) {
    loop {
        sleep_with_jitter(PROBE_INTERVAL / 2).await;
        for member in routes::of_store(running).into_iter().filter(|member| !member.is_learner) {
            if !running.is_leader() || can_decrypt(running) {
                break;
            }
            let transfer = async {
                let client = running.server.admin_client(vec![member.url])?;
                client.request(http::Method::GET, "/readyz".to_owned(), "", Bytes::new()).await?;
                anyhow::Ok(running.store.move_leader(member.id).await?)
            };
            if let Ok(Ok(())) = tokio::time::timeout(PROBE_INTERVAL, transfer).await {
                tracing::warn!(
                    to = member.name,
                    "transferred the leadership, because this server cannot decrypt its Secrets"
                );
            }
        }
    }
}

/// The link-layer address of the interface that has the IP address `own`.
fn interface_of(own: IpAddr) -> Result<LinkAddr> {
    let interfaces: Vec<_> = getifaddrs()?
        .filter_map(|interface| Some((interface.interface_name, interface.address?)))
        .collect();
    let has_own = interfaces
        .iter()
        .find(|(_, address)| address.as_sockaddr_in().is_some_and(|address| own == address.ip()));
    let (name, _) = has_own.with_context(|| format!("no interface has the address {own}"))?;
    let link = interfaces
        .iter()
        .filter(|(other, _)| other == name)
        .find_map(|(_, address)| address.as_link_addr());
    link.copied().with_context(|| format!("{name} is not an Ethernet interface"))
}

async fn hold(
    netlink: &rtnetlink::Handle,
    own: IpAddr,
    vip: Ipv4Addr,
    announce: bool,
) -> Result<()> {
    let link = interface_of(own)?;
    let mut request =
        netlink.address().add(u32::try_from(link.ifindex())?, vip.into(), 32).replace();
    let mut lifetime = CacheInfo::default();
    (lifetime.ifa_preferred, lifetime.ifa_valid) = (LIFETIME_SECONDS, LIFETIME_SECONDS);
    request.message_mut().attributes.push(AddressAttribute::CacheInfo(lifetime));
    request.execute().await.with_context(|| format!("add {vip}"))?;
    if announce {
        let frame = gratuitous_arp(link.addr().context("the interface has no MAC address")?, vip);
        let socket = socket(
            AddressFamily::Packet,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
            None,
        )?;
        sendto(socket.as_raw_fd(), &frame, &link, MsgFlags::empty())
            .with_context(|| format!("announce {vip}"))?;
    }
    Ok(())
}

async fn release(netlink: &rtnetlink::Handle, own: IpAddr, vip: Ipv4Addr) -> Result<()> {
    let mut request =
        netlink.address().add(u32::try_from(interface_of(own)?.ifindex())?, vip.into(), 32);
    Ok(netlink.address().del(request.message_mut().clone()).execute().await?)
}

/// An Ethernet frame with an ARP announcement (RFC 5227, section 2.3).
fn gratuitous_arp(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    // EtherType ARP, hardware type Ethernet, protocol type IPv4, address lengths 6 and 4, and
    // opcode 1 (request).
    const HEADER: [u8; 10] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1];
    [&[0xff; 6][..], &mac, &HEADER, &mac, &address.octets(), &[0; 6], &address.octets()].concat()
}

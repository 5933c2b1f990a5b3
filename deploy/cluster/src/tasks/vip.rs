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
use kontiki_proxy::announcer::{Mac, arp_announcement};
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
    server::ServerContext,
    vip_holder::{self, Holder},
};

const INTERVAL: Duration = Duration::from_millis(250);
const LIFETIME_SECONDS: u32 = 2;
/// A new VIP holder sends gratuitous ARP in each of its first `ANNOUNCEMENT_TICKS` intervals, and
/// then once every `ANNOUNCEMENT_TICKS` intervals.
const ANNOUNCEMENT_TICKS: u32 = 8;
const TASK: &str = "hold the control-plane VIP";
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a probe result stays valid. The leader holds the VIP only if a probe within this time
/// found it free or held by this cluster.
const PROBE_RESULT_TTL: Duration = Duration::from_secs(10);

/// Holds the VIP whenever this server leads and its API is ready; releases it after `cancel`.
pub async fn run(context: &ServerContext, api: &Handle, cancel: &CancellationToken) {
    let Some(vip) = context.server.settings().vip else { return };
    let (connection, netlink, _) = match rtnetlink::new_connection() {
        Ok(opened) => opened,
        Err(error) => return context.report_result(TASK, Err(error.into())),
    };
    let _connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
    let server_address = context.server.address();
    let mut held_ticks = 0_u32;
    // Remove the VIP in case a recently killed server process left it on the interface. The error
    // is ignored, because usually the address is absent.
    drop(remove_vip(&netlink, server_address, vip).await);
    let last_available_at = Mutex::new(None::<Instant>);
    let reconcile = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let is_available =
                last_available_at.lock().is_some_and(|at| at.elapsed() < PROBE_RESULT_TTL);
            if is_available
                && context.is_leader()
                && api.server().is_bootstrapped()
                && can_decrypt(context)
            {
                let announce = held_ticks < ANNOUNCEMENT_TICKS
                    || held_ticks.is_multiple_of(ANNOUNCEMENT_TICKS);
                context.report_result(TASK, add_vip(&netlink, server_address, vip, announce).await);
                held_ticks = held_ticks.wrapping_add(1);
            } else if std::mem::take(&mut held_ticks) > 0 {
                context.report_problems(TASK, Vec::new());
                drop(remove_vip(&netlink, server_address, vip).await);
            }
        }
    };
    cancel
        .run_until_cancelled(async {
            tokio::join!(
                reconcile,
                watch_holder(context, vip, &last_available_at),
                yield_leadership(context)
            )
        })
        .await;
    // Best effort: the kernel removes the address anyway when its lifetime expires.
    drop(remove_vip(&netlink, server_address, vip).await);
}

/// Probes the VIP, and records in `last_available_at` when it was last free or held by this
/// cluster.
async fn watch_holder(
    context: &ServerContext,
    vip: Ipv4Addr,
    last_available_at: &Mutex<Option<Instant>>,
) {
    loop {
        match vip_holder::probe(&context.server, vip).await {
            Holder::Absent | Holder::ThisCluster => {
                *last_available_at.lock() = Some(Instant::now());
            }
            Holder::OtherCluster => *last_available_at.lock() = None,
            Holder::Unidentified => {}
        }
        let is_blocked = context.is_leader()
            && last_available_at.lock().is_none_or(|at| at.elapsed() >= PROBE_RESULT_TTL);
        let problem = is_blocked.then(|| {
            format!(
                "a machine outside this cluster holds the VIP {vip}; stop it, or give `kontiki \
                 server` another --control-plane-vip"
            )
        });
        context.report_problems("check the control-plane VIP", problem.into_iter().collect());
        sleep_with_jitter(PROBE_INTERVAL).await;
    }
}

fn can_decrypt(context: &ServerContext) -> bool {
    health::unreadable_secrets(context.api.server()).is_none_or(|secrets| !secrets.is_majority)
}

/// If this server is the leader and cannot decrypt its Secrets, transfers the leadership, and with
/// it the VIP, to a ready server.
async fn yield_leadership(context: &ServerContext) {
    loop {
        sleep_with_jitter(PROBE_INTERVAL / 2).await;
        for member in routes::local_members(context).into_iter().filter(|member| !member.is_learner)
        {
            if !context.is_leader() || can_decrypt(context) {
                break;
            }
            let transfer = async {
                let client = context.server.admin_client(vec![member.url])?;
                client.request(http::Method::GET, "/readyz".to_owned(), "", Bytes::new()).await?;
                anyhow::Ok(context.store.move_leader(member.id).await?)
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

/// The link-layer address of the interface that has the IP address `server_address`.
fn find_interface(server_address: IpAddr) -> Result<LinkAddr> {
    let interfaces: Vec<_> = getifaddrs()?
        .filter_map(|interface| Some((interface.interface_name, interface.address?)))
        .collect();
    let matching = interfaces.iter().find(|(_, address)| {
        address.as_sockaddr_in().is_some_and(|address| server_address == address.ip())
    });
    let (name, _) =
        matching.with_context(|| format!("no interface has the address {server_address}"))?;
    let link = interfaces
        .iter()
        .filter(|(other, _)| other == name)
        .find_map(|(_, address)| address.as_link_addr());
    link.copied().with_context(|| format!("{name} is not an Ethernet interface"))
}

async fn add_vip(
    netlink: &rtnetlink::Handle,
    server_address: IpAddr,
    vip: Ipv4Addr,
    announce: bool,
) -> Result<()> {
    let link = find_interface(server_address)?;
    let mut request =
        netlink.address().add(u32::try_from(link.ifindex())?, vip.into(), 32).replace();
    let mut lifetime = CacheInfo::default();
    lifetime.ifa_preferred = LIFETIME_SECONDS;
    lifetime.ifa_valid = LIFETIME_SECONDS;
    request.message_mut().attributes.push(AddressAttribute::CacheInfo(lifetime));
    request.execute().await.with_context(|| format!("add {vip}"))?;
    if announce {
        let mac = Mac(link.addr().context("the interface has no MAC address")?);
        let frame = arp_announcement(mac, mac, vip);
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

async fn remove_vip(
    netlink: &rtnetlink::Handle,
    server_address: IpAddr,
    vip: Ipv4Addr,
) -> Result<()> {
    let mut request = netlink.address().add(
        u32::try_from(find_interface(server_address)?.ifindex())?,
        vip.into(),
        32,
    );
    Ok(netlink.address().del(request.message_mut().clone()).execute().await?)
}

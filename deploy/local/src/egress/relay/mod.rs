//! The transparent TCP and UDP relay.
//!
//! Nodes masquerade their pods and use the link as their default gateway. [`rules`] makes the link
//! namespace deliver every address locally and hands the traffic to [`tcp`] and [`udp`], which open
//! a socket on the host for each flow.

mod copy;
mod rules;
mod syn;
mod tcp;
mod udp;

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsFd,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use nix::sys::socket::{
    setsockopt,
    sockopt::{RcvBuf, RcvBufForce},
};
use tokio::{sync::Semaphore, task::JoinSet};

use super::{destination::Networks, limits::Limits, link_sockets::LinkSockets};
use crate::{lasting_failures, link, spec::IpFamily};

/// Interval at which `br_netfilter` is disabled again: loading the module enables it in every
/// namespace.
const BRIDGE_NETFILTER_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the relay and replaces the rules that an earlier supervisor left in the link namespace at
/// `path`.
pub async fn start(
    services: &mut JoinSet<()>,
    sockets: &LinkSockets,
    path: PathBuf,
    ip_family: IpFamily,
    networks: Networks,
    limits: Limits,
) -> Result<()> {
    let mut loopbacks = vec![IpAddr::V4(Ipv4Addr::LOCALHOST)];
    loopbacks.extend((ip_family == IpFamily::Dual).then_some(IpAddr::V6(Ipv6Addr::LOCALHOST)));
    let connections = Arc::new(Semaphore::new(limits.tcp_connections));
    let flows_max = limits.udp_flows.div_ceil(loopbacks.len());
    let mut listeners = Vec::new();
    for loopback in loopbacks {
        let address = SocketAddr::new(loopback, 0);
        let tcp =
            tcp::start(services, sockets, address, networks.clone(), Arc::clone(&connections))
                .await;
        let udp = udp::start(services, sockets, address, networks.clone(), flows_max).await;
        listeners.push(rules::Listeners {
            tcp: tcp.context("start the TCP relay")?,
            udp: udp.context("start the UDP relay")?,
        });
    }
    sockets.run(rules::disable_bridge_netfilter).await?;
    let install = move || {
        link::run_in_namespace(&path, async move |handle| {
            rules::install(&handle, &networks, &listeners).await
        })
    };
    tokio::task::spawn_blocking(install).await??;
    let sockets = sockets.clone();
    services.spawn(async move {
        loop {
            tokio::time::sleep(BRIDGE_NETFILTER_INTERVAL).await;
            if let Err(error) = sockets.run(rules::disable_bridge_netfilter).await {
                lasting_failures::UDP_EGRESS.fail("", &error);
                return tracing::error!("pods cannot send UDP to the host's network: {error}");
            }
        }
    });
    Ok(())
}

/// Enlarges a socket's receive buffer. The size is capped at `net.core.rmem_max` unless this
/// process has the privilege to exceed that limit.
fn set_receive_buffer(socket: &impl AsFd, bytes: usize) -> io::Result<()> {
    Ok(setsockopt(socket, RcvBufForce, &bytes).or_else(|_| setsockopt(socket, RcvBuf, &bytes))?)
}

//! Checks that small and full-size packets cross the pod network to a few peers.
//!
//! A probe is an ICMP echo request between the first addresses of two pod CIDRs. The peer's kernel responds, so the result does not
//! depend on its agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    time::Duration,
};

use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};
use tokio::{net::UdpSocket, sync::watch};

use super::{Mode, mode::USE_VXLAN, plan::Peer};

const PEERS_MAX: usize = 3;
/// The length of a round, and so the deadline of a response.
const INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive rounds without a full-size response after which a path has failed.
const LOSSES_MAX: u32 = 8;
const IP_HEADER: usize = 20;
/// The size of a packet with only an IP and an ICMP header.
const SMALL: usize = IP_HEADER + 8;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;

/// A path to check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path {
    /// The probed address.
    pub destination: IpAddr,
    /// The names of its two nodes, sorted, so that both report the same message.
    pub nodes: [String; 2],
    pub tunnel: Option<Mode>,
    pub mtu: usize,
}

/// The node's own address in its pod CIDR, and the paths to check from it.
pub type Targets = Option<(IpAddr, Vec<Path>)>;

/// The result of the last rounds.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Whether this node responds to its own probes. If a sysctl or a firewall prevents that, no path can be checked.
    pub echo: bool,
    /// Describes the first failed path.
    pub failure: Option<String>,
}

/// The successors of `own` in a ring of the Ready `peers`, which are ordered by name. Every node is then probed.
pub fn select<'a>(own: &str, peers: &'a [Peer<'a>]) -> Vec<&'a Peer<'a>> {
    let (before, after) = peers.split_at(peers.partition_point(|peer| peer.node.name() < own));
    let responds = |peer: &&Peer<'_>| peer.node.is_ready() && peer.node.announcement().is_some_and(|announced| announced.echo);
    after.iter().chain(before).filter(responds).take(PEERS_MAX).collect()
}

impl Path {
    fn describe_failure(&self, passes_small: bool) -> String {
        let [one, other] = &self.nodes;
        let cause = match self.tunnel.and_then(Mode::port) {
            _ if passes_small => format!("packets of {} bytes are lost; lower the interfaces' MTU to the network's", self.mtu),
            Some(port) => format!(
                "no packet passes; if both machines are running, open UDP port {port} between them, and allow ICMP from pods"
            ),
            None => format!("no packet passes; if both machines are running, {USE_VXLAN}"),
        };
        format!("between {one} and {other} {cause}")
    }
}

/// Never returns.
pub async fn run(targets: watch::Receiver<Targets>, outcome: watch::Sender<Outcome>) {
    let mut losses = BTreeMap::<Path, u32>::new();
    loop {
        let current = targets.borrow().clone();
        let deadline = tokio::time::Instant::now() + INTERVAL;
        if let Some((source, mut paths)) = current {
            let to_peers = paths.iter().flat_map(|path| [(path.destination, SMALL), (path.destination, path.mtu)]);
            let mut lost: BTreeSet<_> = to_peers.chain([(source, SMALL)]).collect();
            if let Ok(Err(error)) = tokio::time::timeout_at(deadline, exchange(source, &mut lost)).await {
                tracing::debug!(%error, "cannot probe the pod network");
            }
            let echo = !lost.contains(&(source, SMALL));
            paths.retain(|path| echo && lost.contains(&(path.destination, path.mtu)));
            losses = paths.iter().map(|path| (path.clone(), losses.get(path).map_or(1, |count| count + 1))).collect();
            let failed = paths.iter().find(|path| losses[*path] >= LOSSES_MAX);
            let failure = failed.map(|path| path.describe_failure(!lost.contains(&(path.destination, SMALL))));
            super::publish(&outcome, Outcome { echo, failure });
        }
        tokio::time::sleep_until(deadline).await;
    }
}

/// Sends a request for each destination and size, and removes those that get a response. Returns when none is left.
async fn exchange(source: IpAddr, pending: &mut BTreeSet<(IpAddr, usize)>) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let raw = rustix::net::socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::ICMP))?;
    rustix::net::bind(&raw, &std::net::SocketAddr::new(source, 0))?;
    // A raw socket sends and receives datagrams with the same system calls.
    let socket = UdpSocket::from_std(raw.into())?;
    for (destination, size) in pending.iter() {
        // Everything after the checksum is zero, so that covers only the type.
        let mut request = vec![ECHO_REQUEST, 0, !ECHO_REQUEST, !0];
        request.resize(size - IP_HEADER, 0);
        // A missing route counts as a loss.
        drop(socket.send_to(&request, (*destination, 0)).await);
    }
    let mut headers = [0; SMALL];
    while !pending.is_empty() {
        let (length, sender) = socket.recv_from(&mut headers).await?;
        if length == SMALL && headers[IP_HEADER] == ECHO_REPLY {
            pending.remove(&(sender.ip(), u16::from_be_bytes([headers[2], headers[3]]).into()));
        }
    }
    Ok(())
}

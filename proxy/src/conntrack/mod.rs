//! Deletes conntrack entries that point to removed endpoints. Otherwise a UDP client that keeps sending would reach the removed
//! endpoint forever, and so would a TCP client that reuses the source port of a recent unanswered connection attempt.
//! Established connections end on their own.
//!
//! A pure function finds the stale entries from the Services' current endpoints; they are deleted over netlink.

mod message;
pub mod settings;
mod socket;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

pub use self::message::Flow;
use crate::endpoints::Family;

/// Number of a protocol, address and port of a Service; without an address, the port on every node.
pub type Frontend = (u8, Option<IpAddr>, u16);
/// Endpoints that traffic to each frontend may stay with, with their ports; none where the frontend is gone.
pub type Frontends = BTreeMap<Frontend, BTreeSet<(IpAddr, u16)>>;

const TCP: u8 = 6;
const UDP: u8 = 17;

/// Number of a protocol whose flows are looked after, by its name in a Service.
#[must_use]
pub fn number(protocol: &str) -> Option<u8> {
    match protocol {
        "TCP" => Some(TCP),
        "UDP" => Some(UDP),
        _ => None,
    }
}

/// What of `after` may have made flows stale, with frontends of connections that are gone.
#[must_use]
pub fn changed(before: &Frontends, after: &Frontends) -> Frontends {
    let gone = before.keys().filter(|frontend| frontend.0 == TCP && !after.contains_key(*frontend));
    let gone = gone.map(|frontend| (*frontend, BTreeSet::new()));
    let other = after.iter().filter(|(frontend, endpoints)| match before.get(*frontend) {
        // Who connects in vain to a frontend without endpoints is refused, and nothing is remembered.
        before if frontend.0 == TCP => before.is_some_and(|before| !before.is_subset(endpoints)),
        before => before != Some(*endpoints) && !endpoints.is_empty(),
    });
    // A frontend that is new may have been asked in vain: its flows lead nowhere.
    other.map(|(frontend, endpoints)| (*frontend, endpoints.clone())).chain(gone).collect()
}

/// Whether a flow leads where nothing may lead any more. Datagrams stay with an endpoint that is not ready as long as there is
/// no other: it may be the one that will be ready next.
#[must_use]
pub fn is_stale(flow: &Flow, frontends: &Frontends) -> bool {
    let (address, port) = flow.destination;
    let of = |address| frontends.get(&(flow.protocol, address, port));
    let is_settled = flow.protocol == TCP && flow.is_answered;
    let Some(endpoints) = of(Some(address)).or_else(|| of(None)).filter(|_| !is_settled) else { return false };
    let is_lost = flow.protocol == TCP && flow.answered_by != flow.destination;
    // What was never led to an endpoint is in the way as soon as there is one.
    !endpoints.contains(&flow.answered_by) && (is_lost || !endpoints.is_empty())
}

/// A port of the node that leads to a pod: at which of its addresses, where not at all of them, its number, and to whom.
pub type HostPort = (Option<IpAddr>, u16, (IpAddr, u16));

/// Where datagrams to such ports may go on, of a node with these addresses.
#[must_use]
pub fn of_host_ports(own: &[IpAddr], ports: &[HostPort]) -> Frontends {
    let mut frontends = Frontends::new();
    for (address, number, target) in ports {
        let one = address.filter(|address| !address.is_unspecified());
        let all = if one.is_some() { one.as_slice() } else { own };
        for address in all.iter().filter(|address| address.is_ipv4() == target.0.is_ipv4()) {
            frontends.entry((UDP, Some(*address), *number)).or_default().insert(*target);
        }
    }
    frontends
}

/// Forgets stale flows; says how many. Blocks for as long as the kernel takes.
pub fn forget(family: Family, frontends: &Frontends) -> std::io::Result<usize> {
    let mut socket = socket::Socket::open()?;
    let only_unanswered = frontends.keys().all(|(protocol, ..)| *protocol == TCP);
    let flows = socket.flows(family, only_unanswered)?;
    let stale: Vec<Flow> = flows.into_iter().filter(|flow| is_stale(flow, frontends)).collect();
    for flow in &stale {
        socket.delete(family, flow)?;
    }
    Ok(stale.len())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// `ADDRESS`, or `ADDRESS:PORT` where the port is not that of DNS.
    fn place(text: &str) -> (IpAddr, u16) {
        let (address, port) = text.split_once(':').unwrap_or((text, "53"));
        (address.parse().unwrap(), port.parse().unwrap())
    }

    fn flow(to: &str, answered_by: &str) -> Flow {
        Flow { protocol: UDP, destination: place(to), answered_by: place(answered_by), is_answered: true, tuple: Vec::new() }
    }

    fn frontends(list: &[(Option<&str>, u16, &[&str])]) -> Frontends {
        let one = |(address, port, endpoints): &(Option<&str>, u16, &[&str])| {
            let endpoints = endpoints.iter().map(|endpoint| place(endpoint)).collect();
            ((UDP, address.map(|address| address.parse().unwrap()), *port), endpoints)
        };
        list.iter().map(one).collect()
    }

    #[test]
    fn flows_to_endpoints_that_are_gone_are_stale() {
        let now =
            frontends(&[(Some("10.96.0.7"), 53, &["10.244.0.2"]), (Some("10.96.0.8"), 53, &[]), (None, 30053, &["10.244.0.2"])]);
        for (flow, stale) in [
            (flow("10.96.0.7", "10.244.0.2"), false),
            (flow("10.96.0.7", "10.244.0.3"), true),
            (flow("10.96.0.7", "10.244.0.2:5353"), true),
            (flow("10.96.0.7", "10.96.0.7"), true),
            (flow("10.96.0.7:54", "10.244.0.3"), false),
            (flow("10.96.0.8", "10.244.0.2"), false),
            (flow("10.96.0.8", "10.96.0.8"), false),
            (flow("192.168.0.1:30053", "10.244.0.3"), true),
            (flow("8.8.8.8", "8.8.8.8"), false),
            (Flow { protocol: TCP, ..flow("10.96.0.7", "10.244.0.3") }, false),
        ] {
            assert_eq!(is_stale(&flow, &now), stale, "{flow:?}");
        }
    }

    #[test]
    fn only_what_changed_is_looked_for() {
        let before = frontends(&[(Some("10.96.0.7"), 53, &["10.244.0.2"]), (Some("10.96.0.8"), 53, &["10.244.0.2"])]);
        let after = frontends(&[(Some("10.96.0.7"), 53, &["10.244.0.2"]), (Some("10.96.0.9"), 53, &["10.244.0.2"])]);
        assert_eq!(changed(&before, &after), frontends(&[(Some("10.96.0.9"), 53, &["10.244.0.2"])]));
        assert!(changed(&after, &after).is_empty());
        let connections = |endpoints: &[&str]| -> Frontends {
            let all = frontends(&[(Some("10.96.0.7"), 80, endpoints)]).into_iter();
            all.map(|((_, address, port), endpoints)| ((TCP, address, port), endpoints)).collect()
        };
        assert!(changed(&connections(&["10.244.0.2"]), &connections(&["10.244.0.2", "10.244.0.3"])).is_empty());
        assert_eq!(changed(&connections(&["10.244.0.2"]), &connections(&["10.244.0.3"])), connections(&["10.244.0.3"]));
    }

    #[test]
    fn datagrams_to_a_port_of_the_node_follow_it_to_another_pod() {
        let own = ["192.168.7.1", "fd00::1"].map(|address| address.parse().unwrap());
        let ports = [(None, 8125, place("10.244.0.3:8125")), (Some("0.0.0.0".parse().unwrap()), 514, place("10.244.0.4:514"))];
        let now = of_host_ports(&own, &ports);
        for (flow, stale) in [
            (flow("192.168.7.1:8125", "10.244.0.2:8125"), true),
            (flow("192.168.7.1:8125", "10.244.0.3:8125"), false),
            (flow("192.168.7.1:8125", "192.168.7.1:8125"), true),
            (flow("192.168.7.1:514", "10.244.0.3:514"), true),
            // Somebody else's port of that number.
            (flow("192.168.7.9:8125", "192.168.7.9:8125"), false),
        ] {
            assert_eq!(is_stale(&flow, &now), stale, "{flow:?}");
        }
    }

    /// An endpoint that says nothing, another one that takes its place, and somebody who asks from a port.
    const PLACE: &str = "
        ip link set lo up; ip address add 10.244.0.2/32 dev lo; ip route add 10.96.0.0/16 dev lo
        ip link add near type veth peer name far; ip link set near up; ip link set far up
        ip address add 172.16.0.1/24 dev near; ip route add 10.244.9.0/24 dev near
        ip neighbour add 10.244.9.9 lladdr 02:00:00:00:00:09 dev near
        printf 'table ip t {\n map m { type ipv4_addr : ipv4_addr; }\n chain o {\n type nat hook output priority -100\n dnat to ip daddr map @m\n }\n}\n' | nft -f -";
    const ASK: &str = "
import socket
listener = socket.socket(); listener.bind(('10.244.0.2', 8080)); listener.listen()
client = socket.socket(); client.settimeout(0.3); client.bind(('0.0.0.0', 40001))
try: client.connect(('10.96.0.7', 8080)); print('answered')
except TimeoutError: print('silence')";

    #[test]
    #[ignore = "needs root"]
    fn a_port_that_asked_in_vain_is_good_again() {
        let run = |program: &str, arguments: &[&str]| {
            let output = std::process::Command::new(program).args(arguments).output().unwrap();
            assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
            String::from_utf8(output.stdout).unwrap().trim().to_owned()
        };
        // The thread's namespace, which ends with it.
        let tried = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            run("bash", &["-ec", PLACE]);
            let lead = |to: &str| run("nft", &["add", "element", "ip", "t", "m", &format!("{{ 10.96.0.7 : {to} }}")]);
            lead("10.244.9.9");
            assert_eq!(run("python3", &["-c", ASK]), "silence");
            run("nft", &["flush", "map", "ip", "t", "m"]);
            lead("10.244.0.2");
            let now = frontends(&[(Some("10.96.0.7"), 8080, &["10.244.0.2:8080"])]);
            let now = now.into_iter().map(|((_, address, port), endpoints)| ((TCP, address, port), endpoints)).collect();
            assert_eq!(forget(Family::V4, &now).unwrap(), 1);
            assert_eq!(run("python3", &["-c", ASK]), "answered");
            assert_eq!(forget(Family::V4, &now).unwrap(), 0);
        });
        tried.join().unwrap();
    }
}

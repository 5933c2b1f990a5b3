//! `hostPort`: forwards ports of the node to pods.
//!
//! The ports of all sandboxes become one nftables table per address family, replaced as a whole in
//! one transaction. Traffic to any of the node's own addresses is forwarded, whether it comes from
//! outside or from the node. That includes 127.0.0.1 but not ::1, which the kernel confines to the
//! loopback interface.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    io::Write as _,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    process::Stdio,
};

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::load_balancers::LoopbackRange;

/// The name of the nftables table.
const TABLE: &str = "kontiki-host-ports";

/// A `hostPort` mapping.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPort {
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// `hostIP`. `None` matches all node addresses, and an unspecified address matches all of its
    /// family.
    pub address: Option<IpAddr>,
    pub host_port: u16,
    /// The container port.
    pub pod_port: u16,
}

/// Builds the nftables ruleset for `ports`, each paired with a pod IP. The IPv6 table is included
/// only with `has_v6`. Excludes `cluster_dns`, which is a local address on every node. Traffic to
/// `load_balancers` is left to the service proxy. Pure.
pub fn ruleset(
    ports: &[(IpAddr, HostPort)],
    has_v6: bool,
    cluster_dns: Ipv4Addr,
    load_balancers: Option<LoopbackRange>,
) -> String {
    let except = load_balancers.map(|range| format!(" ip daddr != {range}")).unwrap_or_default();
    let ipv6_table = if has_v6 {
        table("ip6", ports, "fib daddr type local ip6 daddr != ::1", "")
    } else {
        String::new()
    };
    table("ip", ports, &format!("fib daddr type local ip daddr != {cluster_dns}{except}"), &except)
        + &ipv6_table
}

/// Builds the table for one IP family, skipping mappings of the other. `except` is a match that
/// exempts loopback addresses from being dropped.
fn table(family: &str, ports: &[(IpAddr, HostPort)], to_node: &str, except: &str) -> String {
    let is_same_family = |address: &IpAddr| address.is_ipv4() == (family == "ip");
    let is_for_table = |(pod, port): &&(IpAddr, HostPort)| {
        is_same_family(pod) && port.address.as_ref().is_none_or(is_same_family)
    };
    let mut sorted: Vec<_> = ports.iter().filter(is_for_table).collect();
    // Rules for a specific address precede wildcard rules.
    let specific_address =
        |port: &HostPort| port.address.filter(|address| !address.is_unspecified());
    sorted.sort_by_key(|(pod, port)| (specific_address(port).is_none(), (*port).clone(), *pod));
    let mut text = format!("table {family} {TABLE}\ndelete table {family} {TABLE}\n");
    // The IPv4 table protects the node's loopback even if all mappings are IPv6.
    if ports.is_empty() || (sorted.is_empty() && family != "ip") {
        return text;
    }
    // Replies to 127.0.0.1 may arrive on a pod's interface (see [`allow_loopback`]), but they are
    // addressed to the gateway until conntrack reverses the NAT. Drop packets addressed directly to
    // loopback, which would reach node-local services.
    let (from_loopback, to_loopback) = if family == "ip" {
        (
            "ct status dnat ip saddr 127.0.0.0/8 masquerade",
            format!("iifname != lo ip daddr 127.0.0.0/8{except} drop"),
        )
    } else {
        ("", String::new())
    };
    let mut rules = String::new();
    let mut pods = BTreeSet::new();
    for (pod, port) in sorted {
        pods.insert(format!("{pod} . {pod}"));
        let HostPort { protocol, host_port, pod_port, .. } = port;
        let address = specific_address(port)
            .map(|address| format!("{family} daddr {address} "))
            .unwrap_or_default();
        // Writing to a String cannot fail.
        let _ = writeln!(
            rules,
            "    {address}{protocol} dport {host_port} dnat to {}",
            SocketAddr::new(*pod, *pod_port)
        );
    }
    // Masquerade hairpin traffic from a pod to its own host port.
    let pods = Vec::from_iter(pods).join(", ");
    let hairpin = if pods.is_empty() {
        pods
    } else {
        format!("ct status dnat {family} saddr . {family} daddr {{ {pods} }} masquerade")
    };
    let _ = write!(
        text,
        "table {family} {TABLE} {{\n  chain ports {{\n\
         {rules}  }}\n\
         \x20 chain foreign {{\n    type filter hook prerouting priority -300; policy accept;\n    \
         {to_loopback}\n  }}\n\
         \x20 chain incoming {{\n    type nat hook prerouting priority -105; policy accept;\n    \
         {to_node} jump ports\n  }}\n\
         \x20 chain own {{\n    type nat hook output priority -105; policy accept;\n    {to_node} \
         jump ports\n  }}\n\
         \x20 chain leaving {{\n    type nat hook postrouting priority 95; policy accept;\n\
         \x20   {from_loopback}\n    {hairpin}\n  }}\n\
         }}\n"
    );
    text
}

/// Drops packets to 127.0.0.0/8 that arrive from outside the node, except those to
/// `load_balancers`. CNI's `portmap` enables `route_localnet`, which would expose the node's
/// loopback services to pods. Blocks.
pub fn protect_loopback(load_balancers: Option<LoopbackRange>) -> Result<()> {
    let except = load_balancers.map(|range| format!(" ip daddr != {range}")).unwrap_or_default();
    let chain = format!(
        "type filter hook prerouting priority -300; iifname != lo ip daddr 127.0.0.0/8{except} \
         drop;"
    );
    apply(&format!(
        "table ip {TABLE}\n\
         delete table ip {TABLE}\n\
         table ip {TABLE} {{ chain foreign {{ {chain} }}; }}\n"
    ))
}

fn nft() -> std::process::Command {
    let mut command = kontiki_host::environment::command("nft");
    command.env("PATH", kontiki_host::environment::search_path());
    command
}

/// Applies a ruleset with `nft`. Blocks.
pub fn apply(ruleset: &str) -> Result<()> {
    let mut child = nft()
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("start nft (Debian and Ubuntu: apt-get install nftables)")?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(ruleset.as_bytes()).context("write to nft")?;
    }
    let output = child.wait_with_output().context("wait for nft")?;
    if !output.status.success() {
        bail!("nft: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Whether the rules are installed and have not been flushed. Checks the IPv4 table, which exists
/// whenever any host port is mapped. Blocks.
pub fn is_installed() -> Result<bool> {
    has_rule(["ip", TABLE, "incoming"], "jump ports")
}

/// Whether the rule from [`protect_loopback`] is installed. Blocks.
pub fn is_loopback_protected() -> Result<bool> {
    has_rule(["ip", TABLE, "foreign"], "drop")
}

/// Family and name of the IPv4 table, which exists whenever any host port is mapped.
pub const IPV4_TABLE: [&str; 2] = ["ip", TABLE];

/// Applies `ruleset` and stores its digest in `table`. The ruleset must create that table. Blocks.
pub fn apply_with_digest(table: [&str; 2], ruleset: &str) -> Result<()> {
    let table = table.join(" ");
    let digest = hex::encode(Sha256::digest(ruleset));
    apply(&format!(
        "{ruleset}add chain {table} digest\nadd rule {table} digest return comment \"{digest}\"\n"
    ))
}

/// Whether the digest stored in `table` matches `ruleset`. Detects a stale copy that a firewall
/// manager saved and restored. Blocks.
pub fn is_current([family, name]: [&str; 2], ruleset: &str) -> Result<bool> {
    has_rule([family, name, "digest"], &hex::encode(Sha256::digest(ruleset)))
}

/// Whether a chain, given by family, table and name, has a rule that contains `text`. Blocks.
fn has_rule(chain: [&str; 3], text: &str) -> Result<bool> {
    let output = nft().args(["list", "chain"]).args(chain).output().context("start nft")?;
    let error_text = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() && !error_text.contains("No such file or directory") {
        bail!("nft: {}", error_text.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).contains(text))
}

/// Allows replies to 127.0.0.1 on a pod's interface. The table must be installed, or the pod can
/// reach the node's loopback services.
pub fn allow_loopback(host_interface: &str) -> Result<()> {
    let file = format!("/proc/sys/net/ipv4/conf/{host_interface}/route_localnet");
    fs::write(&file, "1").with_context(|| format!("write {file}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;
    use crate::network::pod::tests::{in_node_namespace, run};

    const DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

    fn port(protocol: &str, address: Option<&str>, host_port: u16) -> (IpAddr, HostPort) {
        let address = address.map(|address| address.parse().unwrap());
        (
            "10.244.1.2".parse().unwrap(),
            HostPort { protocol: protocol.into(), address, host_port, pod_port: 80 },
        )
    }

    #[test]
    fn rules_for_a_specific_host_ip_precede_wildcard_rules() {
        let text = ruleset(
            &[
                port("tcp", None, 8080),
                port("udp", Some("127.0.0.1"), 53),
                port("tcp", Some("10.0.0.1"), 8080),
            ],
            false,
            DNS,
            None,
        );
        let rules: Vec<_> =
            text.lines().map(str::trim).filter(|line| line.contains("dnat to")).collect();
        assert_eq!(
            rules,
            [
                "ip daddr 10.0.0.1 tcp dport 8080 dnat to 10.244.1.2:80",
                "ip daddr 127.0.0.1 udp dport 53 dnat to 10.244.1.2:80",
                "tcp dport 8080 dnat to 10.244.1.2:80",
            ]
        );
        assert!(text.contains("saddr . ip daddr { 10.244.1.2 . 10.244.1.2 } masquerade"), "{text}");
        assert_eq!(
            text.matches("type local ip daddr != 10.96.0.10 jump ports").count(),
            2,
            "{text}"
        );
        assert_eq!(
            ruleset(&[], false, DNS, None),
            "table ip kontiki-host-ports\ndelete table ip kontiki-host-ports\n"
        );
    }

    /// A host port mapped to both addresses of a dual-stack pod.
    fn dual(protocol: &str, address: Option<&str>, host_port: u16) -> [(IpAddr, HostPort); 2] {
        let (first, port) = port(protocol, address, host_port);
        [(first, port.clone()), ("fd00:1::2".parse().unwrap(), port)]
    }

    #[test]
    fn host_port_maps_to_the_pod_ip_of_the_same_family() {
        let ports = [
            dual("tcp", None, 8080),
            dual("tcp", Some("fd00::1"), 81),
            dual("udp", Some("0.0.0.0"), 53),
        ];
        let text = ruleset(&ports.concat(), true, DNS, None);
        let rules: Vec<_> =
            text.lines().map(str::trim).filter(|line| line.contains("dnat to")).collect();
        let expected = [
            "tcp dport 8080 dnat to 10.244.1.2:80",
            "udp dport 53 dnat to 10.244.1.2:80",
            "ip6 daddr fd00::1 tcp dport 81 dnat to [fd00:1::2]:80",
            "tcp dport 8080 dnat to [fd00:1::2]:80",
        ];
        assert_eq!(rules, expected);
    }

    /// Runs in a separate network namespace.
    #[test]
    #[ignore = "needs root"]
    fn nft_accepts_the_ruleset() {
        let ipv6_rules = ruleset(&dual("tcp", Some("fd00::1"), 81), true, DNS, None);
        assert!(ipv6_rules.contains("iifname != lo ip daddr 127.0.0.0/8 drop"), "{ipv6_rules}");
        let text = ipv6_rules
            + &ruleset(
                &[dual("tcp", None, 8080), dual("udp", Some("127.0.0.1"), 53)].concat(),
                true,
                DNS,
                None,
            );
        let started = Command::new("unshare")
            .args(["--net", "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = started.unwrap();
        child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let error_text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{error_text}\n{text}");
    }

    #[test]
    #[ignore = "needs root"]
    fn flushed_rules_are_detected() {
        in_node_namespace(|_| {
            for flush in ["flush ruleset\n", "flush table ip kontiki-host-ports\n"] {
                apply(&ruleset(&[port("tcp", None, 8080)], false, DNS, None))?;
                assert!(is_installed()?);
                apply(flush)?;
                assert!(!is_installed()?, "{flush}");
            }
            Ok(())
        });
    }

    /// Sends a datagram to the node's loopback from the pod and then from the node, then connects
    /// to the host port on loopback.
    const PROBE_SCRIPT: &str = r#"
import ctypes, os, socket, struct, sys
pod, hardware = sys.argv[1:]
here = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
def at(place): assert ctypes.CDLL(None).setns(place, 0) == 0
def total(data):
    found = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while found >> 16: found = (found & 0xffff) + (found >> 16)
    return ~found & 0xffff
heard = socket.socket(type=socket.SOCK_DGRAM); heard.settimeout(10); heard.bind(("127.0.0.1", 99))
at(os.open(f"/proc/{pod}/ns/net", os.O_RDONLY))
ends = socket.inet_aton("10.244.1.2") + socket.inet_aton("127.0.0.1")
header = lambda check: struct.pack("!BBHHHBBH", 0x45, 0, 30, 1, 0, 64, 17, check) + ends
frame = bytes.fromhex(hardware.replace(":", "")) + b"\2\0\0\0\0\1\x08\0" + header(total(header(0)))
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW); wire.bind(("eth0", 0x800))
wire.send(frame + struct.pack("!HHHH", 5, 99, 10, 0) + b"hi")
listener = socket.socket(); listener.bind(("10.244.1.2", 80)); listener.listen()
at(here); socket.socket(type=socket.SOCK_DGRAM).sendto(b"x", ("127.0.0.1", 99))
socket.create_connection(("127.0.0.1", 8080), 10)
print(heard.recvfrom(9)[1][0], listener.accept()[1][0])"#;

    #[test]
    #[ignore = "needs root"]
    fn host_port_works_on_loopback_without_exposing_loopback_to_the_pod() {
        in_node_namespace(|pod| {
            run("ip link set lo up");
            apply(&ruleset(&[port("tcp", None, 8080)], false, DNS, None))?;
            allow_loopback("veth0123")?;
            let link = run("ip -oneline link show veth0123");
            let hardware =
                link.split("link/ether ").nth(1).and_then(|rest| rest.split(' ').next()).unwrap();
            let probe = Command::new("python3")
                .args(["-c", PROBE_SCRIPT, &pod.to_string(), hardware])
                .output()?;
            let stdout = String::from_utf8_lossy(&probe.stdout).trim().to_owned();
            assert_eq!(
                stdout,
                "127.0.0.1 169.254.1.1",
                "{}",
                String::from_utf8_lossy(&probe.stderr)
            );
            Ok(())
        });
    }
}

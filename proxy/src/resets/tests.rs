//! Tests of resets in the kernel, with a client and a pod in network namespaces beside the node's.

use std::{
    fs::File,
    io::{ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    os::fd::AsRawFd,
    process::Command,
};

use nix::sched::{CloneFlags, setns, unshare};
use serde_json::json;

use super::*;
use crate::{index::tests::index, nft::tests::in_network_namespace};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Services 1 and 2 have another endpoint, and 2 is masqueraded like a node port. Service 3 has
/// only the pod. The last chain stands for a host firewall.
const NAT_RULES: &str = "table inet test {
    chain services {
        ip daddr 10.96.0.0/24 dnat ip to 10.244.2.2; ip6 daddr fd96::/64 dnat ip6 to fd00:2::2
    }
    chain arriving { type nat hook prerouting priority -100; jump services; }
    chain local { type nat hook output priority -100; jump services; }
    chain leaving {
        type nat hook postrouting priority 100
        ct original ip daddr 10.96.0.2 masquerade fully-random
        ct original ip6 daddr fd96::2 masquerade fully-random
    }
    chain firewall { type filter hook postrouting priority 0; ct state invalid drop; }
}";
const RESET: [&str; 6] = [
    "10.96.0.1:80",
    "10.96.0.2:80",
    "10.244.2.2:80",
    "[fd96::1]:80",
    "[fd96::2]:80",
    "[fd00:2::2]:80",
];
const KEPT: [&str; 2] = ["10.96.0.3:80", "[fd96::3]:80"];

fn shell(script: &str) {
    let output = Command::new("bash").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
}

struct Namespace(File);

impl Namespace {
    fn current() -> Self {
        Self(File::open("/proc/thread-self/ns/net").unwrap())
    }

    /// Creates a namespace that is connected to the current one, at 10.244.`number`.2.
    fn attach(number: u8) -> Self {
        let create = || unshare(CloneFlags::CLONE_NEWNET).map(|()| Self::current());
        let namespace = Self::current().enter(create).unwrap();
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.0.as_raw_fd());
        shell(&format!(
            "ip link add v{number} up type veth peer name eth0 netns {path}
            ip address add 10.244.{number}.1/24 dev v{number}
            ip address add fd00:{number}::1/64 dev v{number} nodad"
        ));
        namespace.enter(|| {
            shell(&format!(
                "ip link set eth0 up; ip address add 10.244.{number}.2/24 dev eth0
                ip address add fd00:{number}::2/64 dev eth0 nodad
                ip route add default via 10.244.{number}.1
                ip route add default via fd00:{number}::1"
            ));
        });
        namespace
    }

    fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            setns(&self.0, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
    }

    fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let address: SocketAddr = address.parse().unwrap();
        let stream = self.enter(|| TcpStream::connect_timeout(&address, TIMEOUT))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(stream)
    }
}

fn sources() -> Sources {
    let mut services = Vec::new();
    let mut slices = Vec::new();
    for (number, name, node_count) in [(1, "plain", 2), (2, "masqueraded", 2), (3, "single", 1)] {
        let spec = json!({
            "clusterIPs": [format!("10.96.0.{number}"), format!("fd96::{number}")],
            "ports": [{ "protocol": "TCP", "port": 80 }],
        });
        services.push(json!({ "metadata": { "name": name, "namespace": "n" }, "spec": spec }));
        slices.extend(dual_stack_slices(node_count).map(|slice| (name, slice)));
    }
    let metadata = json!({ "name": "headless", "namespace": "n" });
    services.push(json!({ "metadata": metadata, "spec": { "clusterIP": "None" } }));
    slices.extend(dual_stack_slices(2).map(|slice| ("headless", slice)));
    Sources {
        index: Arc::new(RwLock::new(index(&services, &slices))),
        changes: Arc::default(),
        ingress_table: Reflector::fixed([]),
    }
}

/// Slices with the pod on the node `dead`, and with one on `live` if `node_count` is 2.
fn dual_stack_slices(node_count: usize) -> [serde_json::Value; 2] {
    [("IPv4", "10.244.2.2", "10.244.3.2"), ("IPv6", "fd00:2::2", "fd00:3::2")].map(
        |(address_type, dead, live)| {
            let endpoints = [
                json!({ "addresses": [dead], "nodeName": "dead" }),
                json!({ "addresses": [live], "nodeName": "live" }),
            ];
            json!({
                "addressType": address_type,
                "endpoints": endpoints[..node_count],
                "ports": [{ "port": 80 }],
            })
        },
    )
}

/// Runs on a blocking thread in the node's namespace.
fn cut_power_and_return(silent: &watch::Sender<Arc<SilentNodes>>) {
    shell("ip link set lo up; cd /proc/sys/net; echo 0 >ipv6/conf/default/accept_dad");
    shell("cd /proc/sys/net; echo 1 | tee ipv4/ip_forward ipv6/conf/all/forwarding");
    let node = Namespace::current();
    let client = Namespace::attach(1);
    let pod = Namespace::attach(2);
    shell("ip route add default via 10.244.1.2; ip route add default via fd00:1::2");
    shell(&format!("nft -f - <<END\n{NAT_RULES}\nEND"));
    let listener = pod.enter(|| TcpListener::bind("[::]:80")).unwrap();
    let open = |addresses: &[&'static str]| {
        let mut connections = Vec::new();
        for address in addresses {
            for (namespace, is_half_closed) in [(&client, false), (&client, true), (&node, false)] {
                let stream = namespace.connect(address).unwrap();
                let (server, _) = listener.accept().unwrap();
                if is_half_closed {
                    stream.shutdown(Shutdown::Write).unwrap();
                }
                connections.push((*address, stream, server));
            }
        }
        connections
    };
    let mut reset = open(&RESET);
    let kept = open(&KEPT);

    pod.enter(|| {
        shell(
            "nft 'table inet off { chain drop-tcp { type filter hook prerouting priority 0; meta \
             l4proto tcp drop; }; }'",
        );
    });
    let pod_cidrs = ["10.244.2.0/24", "fd00:2::/64"].map(|range| Cidr::parse(range).unwrap());
    let dead = SilentNode { addresses: Vec::new(), pod_cidrs: pod_cidrs.to_vec() };
    silent.send_replace(Arc::new([("dead".to_owned(), dead)].into()));
    for (address, stream, _) in &mut reset {
        let result = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(result, Err(ErrorKind::ConnectionReset), "{address}");
    }
    assert_eq!(client.connect("10.244.2.2:80").unwrap_err().kind(), ErrorKind::ConnectionRefused);
    shell("nft list ruleset | unshare --net nft -f -");

    pod.enter(|| shell("nft flush ruleset"));
    silent.send_replace(Arc::default());
    for (address, mut stream, mut server) in kept {
        server.write_all(b"x").unwrap();
        assert_eq!(stream.read(&mut [0]).map_err(|error| error.kind()), Ok(1), "{address}");
    }
    shell("timeout 20 sh -c 'while nft list tables | grep -q resets; do sleep 0.1; done'");
    client.connect("10.244.2.2:80").unwrap();
}

#[test]
#[ignore = "needs root"]
fn waiting_clients_are_reset_in_both_families_and_other_connections_survive() {
    in_network_namespace(|| async {
        let (sender, silent) = watch::channel(Arc::default());
        let failures = Failures::default();
        let families = [Family::V4, Family::V6].into();
        let sources = sources();
        let scenario = tokio::task::spawn_blocking(move || cut_power_and_return(&sender));
        run_with_retries(&families, silent, &sources, &failures).await;
        scenario.await.unwrap();
        assert!(failures.current().is_empty());
    });
}

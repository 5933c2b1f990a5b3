//! Changing `--pod-network`, and node-to-node connectivity checks. The virtual machine test covers
//! WireGuard.

use anyhow::Result;
use kontiki_chaos_tests::{host::Host, machine::Machine, suites::Test};
use nix::sys::signal::Signal;

use super::{Pair, drop_packets, on_router};
use crate::{
    safety::{contains, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("status_names_a_blocked_port_and_lost_large_packets", failed_paths),
    ("vxlan_carries_ipv6", dual_stack),
    ("a_path_switches_once_both_nodes_have_the_new_mode", switch),
];

fn failed_paths(host: &Host) -> Result<()> {
    let pair = Pair::boot(host)?.start("", "")?;
    drop_packets("udp dport 4790")?;
    pair.wait_for_problem(
        "between agent and server no packet passes; if both machines are running, open UDP port \
         4790",
    )?;
    // Drop only this length range. Virtual links do not segment large packets, so a longer packet
    // stands for several smaller ones and must pass.
    drop_packets("udp length 1400-1500")?;
    pair.wait_for_problem("packets of 1444 bytes are lost; lower the interfaces' MTU")?;
    pair.agent.shell("ip link set eth0 mtu 1400")?;
    pair.wait_healthy()?;
    pair.check_traffic()
}

fn switch(host: &Host) -> Result<()> {
    let mut pair = Pair::boot(host)?.start("--pod-network direct", "")?;
    drop_packets("udp dport 4790")?;
    pair.check_traffic()?;

    pair.agent.stop(Signal::SIGTERM)?;
    pair.restart_server("--pod-network vxlan")?;
    wait("the server has switched", || {
        contains(&run(host, "get node server -o jsonpath={.metadata.annotations}")?, "vxlan")
    })?;
    wait("the path stays direct", || pair.fetch("server", &pair.pod_address("agent")?))?;
    drop_packets("ip protocol icmp drop; ip daddr != 192.0.2.0/24")?;
    pair.agent.start(&pair.join)?;
    pair.check_traffic()?;

    on_router("nft flush ruleset bridge")?;
    let mut late = Machine::new(host, "late", 3)?;
    let token = run(host, "token create --role server")?;
    late.start(&format!(
        "server --join {} --token {token} --disable-agent --pod-network direct",
        pair.server.url()
    ))?;
    pair.wait_for_problem("server late: its --pod-network is direct, but the cluster's is vxlan")
}

fn dual_stack(host: &Host) -> Result<()> {
    let pair = Pair::boot(host)?;
    pair.server.shell("ip address add 2001:db8::1/64 dev eth0 nodad")?;
    pair.agent.shell("ip address add 2001:db8::2/64 dev eth0 nodad")?;
    let cidrs = "--cluster-cidr 10.244.0.0/16,fd00:10:244::/56 --service-cluster-ip-range \
                 10.96.0.0/16,fd00:10:96::/112";
    let pair = pair.start(
        &format!("{cidrs} --node-ip 192.0.2.1,2001:db8::1"),
        "--node-ip 192.0.2.2,2001:db8::2",
    )?;
    let address = run(host, "get pod agent -o jsonpath={.status.podIPs[1].ip}")?;
    wait("a pod reaches the other's IPv6 address", || pair.fetch("server", &format!("[{address}]")))
}

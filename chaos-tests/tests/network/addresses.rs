//! A node's addresses and its pod CIDR.

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{host::Host, suites::Test};
use nix::sys::signal::Signal;
use serde_json::json;

use super::{Pair, curl, on_router};
use crate::{
    safety::{apply, contains, object, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("agent_handles_address_and_pod_cidr_changes", changes),
    ("external_addresses_come_from_the_flag_or_the_cloud_provider", external),
];

fn addresses(host: &Host, node: &str) -> Result<String> {
    run(host, &format!("get node {node} -o jsonpath={{.status.addresses[*].address}}"))
}

fn changes(host: &Host) -> Result<()> {
    let mut pair = Pair::boot(host)?.start("", "")?;
    pair.agent.shell(
        "ip address flush eth0; ip address add 192.0.2.22/24 dev eth0; ip route add default via \
         192.0.2.254",
    )?;
    wait("the Node has the new address", || contains(&addresses(host, "agent")?, "192.0.2.22"))?;
    pair.check_traffic()?;
    ensure!(run(host, "get pod agent -o jsonpath={..restartCount}")? == "0");

    pair.agent.stop(Signal::SIGTERM)?;
    run(host, "delete node agent")?;
    apply(
        host,
        &[object(
            "v1",
            "Node",
            "agent",
            json!({ "spec": { "podCIDR": "10.244.9.0/24", "podCIDRs": ["10.244.9.0/24"] } }),
        )],
    )?;
    pair.agent.start(&format!(
        "agent --join {} --token {}",
        pair.server.url(),
        pair.server.kontiki("token create")?.trim()
    ))?;
    wait("the pod has a new sandbox", || contains(&pair.pod_address("agent")?, "10.244.9."))?;
    pair.agent.shell("test -e /var/log/terminated; ! ip address | grep '10.244.[0-8]'")?;
    pair.check_traffic()
}

fn external(host: &Host) -> Result<()> {
    let mut pair =
        Pair::boot(host)?.start("--node-external-ip 203.0.113.1", "--cloud-provider external")?;
    contains(
        &run(host, "get node agent -o jsonpath={.spec.taints}")?,
        "node.cloudprovider.kubernetes.io/uninitialized",
    )?;
    let assigned = json!({ "status": { "addresses": [
        { "type": "InternalIP", "address": "192.0.2.2" },
        { "type": "ExternalIP", "address": "203.0.113.2" },
        { "type": "Hostname", "address": "cloud-name" },
    ] } });
    pair.agent.stop(Signal::SIGTERM)?;
    host.kubectl()?.run(&[
        "patch",
        "node",
        "agent",
        "--subresource=status",
        "--type=merge",
        "-p",
        &assigned.to_string(),
    ])?;
    pair.agent.start(&format!("{} --cloud-provider external --port 10251", pair.join))?;
    run(
        host,
        "wait node/agent --for=jsonpath={.status.daemonEndpoints.kubeletEndpoint.Port}=10251 \
         --timeout=2m",
    )?;
    contains(&addresses(host, "agent")?, "203.0.113.2 cloud-name")?;

    let ingress =
        || run(host, "get service agent -o jsonpath={.status.loadBalancer.ingress[*].ip}");
    wait("the Service has the external addresses", || {
        contains(&ingress()?, "203.0.113.2 203.0.113.1")
    })?;
    on_router(
        "ip route add 203.0.113.1 dev lan
         nft 'table ip cloud { chain out { type nat hook output priority 0; ip daddr 203.0.113.1 dnat to 192.0.2.1; }; }'",
    )?;
    wait("it responds through the cloud's NAT", || on_router(&curl("203.0.113.1")))?;
    pair.restart_server("")?;
    wait("the address goes with the flag", || contains(&ingress()?, "203.0.113.2 192.0.2.1"))
}

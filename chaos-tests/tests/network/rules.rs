//! Resilience of the nodes' nftables rules to a flush, an old `nft`, and Services that would break
//! the cluster.

use anyhow::{Context, Result};
use kontiki_chaos_tests::{host::Host, suites::Test};
use serde_json::json;

use super::{Pair, curl, on_router};
use crate::{
    safety::{apply, contains, object, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("a_saved_ruleset_and_disabled_forwarding_are_corrected", host_reload),
    ("no_service_takes_a_port_of_the_cluster", reserved_ports),
    ("rules_return_after_a_flush_despite_an_old_nft_and_a_rejected_service", flush),
];

/// A script that wraps `nft` so that it rejects port 6666, and rejects `numgen` in a concatenation
/// as nft 1.0.2 does.
const LIMITED_NFT: &str = r#"cp $(command -v nft) /run/nft-real
cat >/run/nft <<'END'
#!/bin/sh
case "$*" in *'-f -') script=$(cat) ;; esac
case $script in *'. numgen'* | *'. 6666'*) echo 'Error: not supported' >&2; exit 1 ;; esac
printf '%s\n' "$script" | /run/nft-real "$@"
END
chmod +x /run/nft; mount --bind /run/nft $(command -v nft)"#;

fn reserved_ports(host: &Host) -> Result<()> {
    let pair = Pair::boot(host)?.start("", "")?;
    let ports =
        [("UDP", 4790), ("TCP", 6443), ("TCP", 10250), ("TCP", 81)].map(|(protocol, port)| {
            json!({
                "name": format!("p{port}"),
                "protocol": protocol,
                "port": port,
                "targetPort": 80,
            })
        });
    let spec = json!({
        "type": "LoadBalancer",
        "selector": { "app": "agent" },
        "ports": ports,
        "externalIPs": ["192.0.2.1", "192.0.2.2"],
    });
    apply(host, &[object("v1", "Service", "greedy", json!({ "spec": spec }))])?;
    wait("the Service stays pending", || {
        contains(&run(host, "get service greedy -o json")?, "4790/UDP is used by the nodes")
    })?;
    wait("its other port works", || {
        on_router(&curl("192.0.2.1:81")).and(on_router(&curl("192.0.2.2:81")))
    })?;
    pair.agent.shell("curl --silent --insecure --max-time 60 https://192.0.2.1:6443/")?;
    pair.check_traffic()
}

fn flush(host: &Host) -> Result<()> {
    let pair = Pair::boot(host)?;
    pair.agent.shell(LIMITED_NFT)?;
    let pair = pair.start("", "")?;
    apply(
        host,
        &[object("v1", "Service", "bad", json!({ "spec": { "ports": [{ "port": 6666 }] } }))],
    )?;
    pair.wait_for_problem(
        "agent: the proxy cannot apply the Service rules: Service default/bad is left out",
    )?;
    pair.agent.shell("nft flush ruleset")?;
    pair.check_traffic()?;
    wait("the host port works", || on_router(&curl("192.0.2.2:8080")))?;
    wait("the tunnel is guarded", || pair.agent.shell("nft list table inet kontiki-pods"))?;
    pair.server.fails("status", "nodes: 2 of 2 Ready")?;
    run(host, "delete service bad")?;
    pair.wait_healthy()?;

    apply(
        host,
        &[object(
            "networking.k8s.io/v1",
            "NetworkPolicy",
            "deny",
            json!({ "spec": { "podSelector": {} } }),
        )],
    )?;
    let policy = || pair.agent.shell("nft list table ip kontiki-policies");
    wait("the policy is in force", policy)?;
    pair.agent.shell("nft flush ruleset")?;
    wait("the policy is back", policy)?;
    pair.fetch("server", "agent").err().context("a denied connection succeeded").map(drop)
}

fn host_reload(host: &Host) -> Result<()> {
    let pair = Pair::boot(host)?.start("", "")?;
    apply(
        host,
        &[object(
            "networking.k8s.io/v1",
            "NetworkPolicy",
            "deny",
            json!({ "spec": { "podSelector": {} } }),
        )],
    )?;
    run(host, "delete service server")?;
    wait("the policy is in force", || pair.agent.shell("nft list table ip kontiki-policies"))?;
    pair.agent.shell("(echo flush ruleset; nft list ruleset) >/run/saved")?;
    run(host, "delete networkpolicy deny")?;
    host.kubectl()?.run(&["expose", "pod", "server"])?;
    pair.check_traffic()?;
    pair.agent.shell("nft -f /run/saved; echo 0 >/proc/sys/net/ipv4/ip_forward")?;
    pair.check_traffic()
}

//! Tests of a node that cannot reach any server, of agent restarts, and of orderly node shutdown.

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    host::{Host, WAIT_TIMEOUT},
    machine::NO_DISK_EVICTION,
    suites::Test,
};
use nix::sys::signal::Signal;
use serde_json::json;

use super::{
    Fleet, SHORT_TIMEOUT, WEB, get, in_network, resolve, service, web_pod, without_failures,
};
use crate::{
    safety::{apply, contains, object, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("dns_services_and_policies_come_from_the_last_known_state", last_known_state),
    ("static_pods_start_after_a_reboot_without_a_server", static_pods),
    ("restarts_fail_no_dns_query", dns),
    ("a_shutdown_fails_no_request", shutdown),
    ("a_shutdown_with_a_grace_period_fails_no_request", graceful_shutdown),
];

fn with_kubelet_config(host: &Host, setting: &str) -> Result<String> {
    Ok(format!(
        "--kubelet-config {}",
        host.write("kubelet.yaml", format!("{NO_DISK_EVICTION}{setting}\n"))?.display()
    ))
}

fn last_known_state(host: &Host) -> Result<()> {
    const ON_M1: &str = "10.96.0.81:80";
    let mut fleet = Fleet::start(host, (1, "--disable-agent"), (3, ""))?;
    let allowed = json!([{
        "from": [{ "ipBlock": { "cidr": run(host, "get node m2 -o jsonpath={.spec.podCIDR}")? } }],
    }]);
    let spec = json!({ "podSelector": { "matchLabels": { "node": "m1" } }, "ingress": allowed });
    let policy =
        object("networking.k8s.io/v1", "NetworkPolicy", "only-m2", json!({ "spec": spec }));
    apply(
        host,
        &[
            policy,
            service("on-m1", json!({ "clusterIP": "10.96.0.81", "selector": { "node": "m1" } })),
        ],
    )?;
    fleet.serve(&[1, 2])?;
    let check = |fleet: &Fleet<'_>| {
        fleet.wait_for_backends(1, WEB, &[1, 2])?;
        in_network(&fleet.machines[1].network()?, || resolve("web", 1))?;
        fleet.wait_for_backends(2, ON_M1, &[1])?;
        wait("the policy blocks m3", || {
            ensure!(
                in_network(&fleet.machines[3].network()?, || get(ON_M1, SHORT_TIMEOUT)).is_err()
            );
            Ok(())
        })?;
        fleet.wait_for_backends(2, ON_M1, &[1])
    };
    check(&fleet)?;
    fleet.machines[0].power_off()?;
    fleet.machines[1].stop(Signal::SIGKILL)?;
    fleet.machines[1].shell("nft flush ruleset; ip link delete kontiki-pods")?;
    fleet.machines[1].start(&fleet.commands[1])?;
    check(&fleet)?;
    // Once a server is reachable again, its state replaces the node's saved state.
    fleet.power_on(0)?;
    wait("the server responds", || {
        run(host, "delete networkpolicy/only-m2 service/web --ignore-not-found")
    })?;
    fleet.wait_for_backends(3, ON_M1, &[1])?;
    in_network(&fleet.machines[1].network()?, || wait("the name is gone", || resolve("web", 0)))
}

fn static_pods(host: &Host) -> Result<()> {
    let mut pod = web_pod("m1");
    pod["metadata"]["labels"] = json!({});
    pod["spec"]["containers"][0]["ports"] = json!([{ "containerPort": 80, "hostPort": 8080 }]);
    let manifest = host.directory().join("static.json");
    let flags = with_kubelet_config(host, &format!("staticPodPath: {}", manifest.display()))?;
    let mut fleet = Fleet::start(host, (1, ""), (1, &flags))?;
    std::fs::write(manifest, pod.to_string())?;
    let mut static_pod = web_pod("m1");
    static_pod["spec"]["volumes"] = json!([{ "name": "scratch", "emptyDir": {} }]);
    static_pod["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "scratch", "mountPath": "/scratch" }]);
    wait("the pod is created", || apply(host, std::slice::from_ref(&static_pod)))?;
    wait("the volume is written", || run(host, "exec m1 -- touch /scratch/kept"))?;
    wait("the static pod serves", || get("192.0.2.11:8080", SHORT_TIMEOUT))?;
    fleet.machines.iter_mut().try_for_each(|machine| machine.power_off())?;
    fleet.power_on(1)?;
    wait("the static pod serves without a server", || get("192.0.2.11:8080", SHORT_TIMEOUT))?;
    fleet.power_on(0)?;
    contains(&wait("the other pod runs", || run(host, "exec m1 -- ls /scratch"))?, "kept")
}

fn dns(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, ""), (1, ""))?;
    let query = || resolve("kubernetes", 1);
    for machine in [1, 0] {
        let network = fleet.machines[machine].network()?;
        in_network(&network, || wait("DNS works", query))?;
        let restart =
            |_| fleet.restart(machine, Signal::SIGTERM).and_then(|()| in_network(&network, query));
        without_failures(&network, query, || (0..3).try_for_each(restart))?;
        fleet.restart(machine, Signal::SIGKILL)?;
        in_network(&network, query)?;
    }
    Ok(())
}

/// Shuts down a node under load with SIGPWR, which the systemd unit sends at system shutdown, then
/// powers it off. From then on, packets to its pods are silently dropped.
fn shut_down_under_load<'a>(host: &'a Host, flags: &str) -> Result<Fleet<'a>> {
    // Disable failure detection, which would otherwise mask endpoints that are withdrawn too late.
    let mut fleet = Fleet::start(host, (1, "--disable-failure-detection"), (1, flags))?;
    fleet.serve(&[0, 1])?;
    fleet.wait_for_backends(0, WEB, &[0, 1])?;
    let shut_down = |fleet: &mut Fleet<'_>| {
        fleet.machines[1].stop(Signal::SIGPWR)?;
        fleet.machines[1].power_off()?;
        fleet.wait_for_backends(0, WEB, &[0])
    };
    without_failures(
        &fleet.machines[0].network()?,
        || get(WEB, WAIT_TIMEOUT).map(drop),
        || shut_down(&mut fleet),
    )?;
    Ok(fleet)
}

fn shutdown(host: &Host) -> Result<()> {
    let mut fleet = shut_down_under_load(host, "")?;
    fleet.power_on(1)?;
    fleet.wait_for_backends(0, WEB, &[0, 1])
}

fn graceful_shutdown(host: &Host) -> Result<()> {
    let _fleet =
        shut_down_under_load(host, &with_kubelet_config(host, "shutdownGracePeriod: 30s")?)?;
    contains(&run(host, "get pod m1 -o jsonpath={.status.reason}")?, "Terminated")
}

//! The lifecycle of the ingress proxy on machines and in a local cluster.

use std::net::{TcpListener, TcpStream};

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    host::{Host, WAIT_TIMEOUT},
    machine::Machine,
    suites::Test,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{Fleet, get, service, web_pod, without_failures};
use crate::{
    safety::{apply, contains, object, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("proxy_runs_on_demand_through_restarts_and_upgrades_and_yields_its_port", on_a_machine),
    ("local_cluster_serves_routes_on_the_port_that_status_shows", on_localhost),
];

const NODE: &str = "192.0.2.10:80";

fn application(node: &str) -> [Value; 3] {
    let spec = json!({
        "ingressClassName": "kontiki",
        "defaultBackend": { "service": { "name": "web", "port": { "number": 80 } } },
    });
    [
        web_pod(node),
        service("web", json!({})),
        object("networking.k8s.io/v1", "Ingress", "web", json!({ "spec": spec })),
    ]
}

/// The PIDs of the machine's proxies, one on each line.
fn proxies(machine: &Machine<'_>) -> Result<String> {
    Ok(machine.shell("pgrep -f '^kontiki node-ingress' || true")?.trim().to_owned())
}

fn responds(address: &str, expected: &str) -> Result<()> {
    wait(&format!("{address} responds with {expected}"), || {
        contains(&get(address, WAIT_TIMEOUT)?, expected)
    })
}

fn status_shows(host: &Host, expected: &str) -> Result<()> {
    wait("status shows it", || {
        contains(&run(host, "status").unwrap_or_else(|error| format!("{error:#}")), expected)
    })
}

fn on_a_machine(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, ""), (0, ""))?;
    ensure!(
        proxies(&fleet.machines[0])?.is_empty() && TcpStream::connect(NODE).is_err(),
        "a proxy runs without a route"
    );
    wait("the application is created", || apply(host, &application("m0")))?;
    responds(NODE, "m0")?;
    let first = proxies(&fleet.machines[0])?;
    let privileges = fleet.machines[0].shell(&format!("cat /proc/{first}/status"))?;
    ["Uid:\t65534\t65534\t65534", "CapPrm:\t0000000000000000", "NoNewPrivs:\t1"]
        .iter()
        .try_for_each(|line| contains(&privileges, line))?;

    let request = || contains(&get(NODE, WAIT_TIMEOUT)?, "m0");
    without_failures(&fleet.machines[0].network()?, request, || {
        fleet.restart(0, Signal::SIGKILL)?;
        // The annotation returns once the new agent has configured the proxy.
        wait("the server is back", || {
            host.kubectl()?.run(&["annotate", "node", "m0", "kontiki.io/ingress-ports-"])
        })?;
        wait("the proxy is adopted", || {
            contains(
                &run(host, "get node m0 -o jsonpath={.metadata.annotations}")?,
                "ingress-ports",
            )
        })?;
        ensure!(proxies(&fleet.machines[0])? == first, "a restart replaced the proxy");
        let upgrade = host.directory().join("upgrade");
        fleet.machines[0].shell(&format!(
            "cp {} {}",
            fleet.machines[0].binary.display(),
            upgrade.display()
        ))?;
        fleet.machines[0].binary = upgrade;
        fleet.restart(0, Signal::SIGTERM)?;
        wait("the upgrade replaces the proxy", || {
            let running = proxies(&fleet.machines[0])?;
            ensure!(running.lines().count() == 1 && running != first, "{running}");
            Ok(())
        })
    })?;
    let machine = &fleet.machines[0];
    machine.shell(&format!("kill -9 {}", proxies(machine)?))?;
    responds(NODE, "m0")?;

    let mut other = web_pod("other");
    (other["metadata"]["labels"], other["spec"]["nodeName"], other["spec"]["hostNetwork"]) =
        (json!({}), "m0".into(), true.into());
    other["spec"]["containers"][0]["ports"] = json!([{ "containerPort": 80 }]);
    apply(host, &[other])?;
    responds(NODE, "other")?;
    wait("status names the pod", || {
        machine.fails("status", "port 80 is used by pod default/other")
    })?;
    run(host, "delete pod other")?;
    responds(NODE, "m0")?;

    run(host, "delete ingress web")?;
    wait("the proxy exits and the node is healthy", || {
        ensure!(
            proxies(machine)?.is_empty() && TcpStream::connect(NODE).is_err(),
            "the proxy runs"
        );
        machine.kontiki("status").map(drop)
    })
}

fn on_localhost(host: &Host) -> Result<()> {
    host.up(&[])?;
    wait("the application is created", || apply(host, &application("server-1")))?;
    status_shows(host, "http://NAME.localhost")?;
    responds("127.0.0.1:80", "server-1")?;

    let mut published = service("published", json!({ "type": "NodePort" }));
    published["metadata"]["annotations"] = json!({ "kontiki.io/localhost": "true" });
    apply(host, &[published])?;
    status_shows(host, "http://NAME.localhost:18080")?;
    responds("127.0.0.1:80", "server-1")?;
    run(host, "node kill agent-1 --stay-down")?;
    responds("127.0.0.1:18080", "server-1")?;

    run(host, "down")?;
    ensure!(
        !host.state().exists() && TcpListener::bind("127.0.0.1:18080").is_ok(),
        "the cluster left something behind"
    );
    Ok(())
}

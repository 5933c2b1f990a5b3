//! Tests of which open connections are reset when nodes die. The clients only wait: they send
//! nothing after the fault.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    host::{Host, WAIT_TIMEOUT},
    suites::Test,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{Fleet, SHORT_TIMEOUT, in_network, service, web_pod};
use crate::{
    network::drop_packets,
    safety::{apply, contains, object, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("waiting_clients_are_reset_on_every_path_as_nodes_die_in_sequence", in_sequence),
    ("cut_off_node_and_disabled_flag_reset_nothing_and_status_reports_a_failure", exceptions),
];

const REPLICATED: &str = "10.96.0.90:7000";
/// A Service with only the pod on m3.
const SINGLE: &str = "10.96.0.91:7000";
/// Responds to the line `who` with the node's name, and logs all other lines.
const SERVE: &str = "exec busybox nc -ll -p 7000 -e sh -c 'while read -r line; do if [ \"$line\" = \
                     who ]; then echo $NODE; else echo \"$line\" >/proc/1/fd/1; fi; done'";

/// A pod that is named after its node.
fn pod(host: &Host, node: &str) -> Value {
    let mut pod = web_pod(node);
    let container = &mut pod["spec"]["containers"][0];
    container["command"] = json!(["sh", "-c", SERVE.replace("$NODE", node)]);
    container["env"] = json!([{ "name": "POD", "value": host.directory().join(node) }]);
    pod
}

/// Opens the network namespace of a [`pod`].
fn pod_network(host: &Host, node: &str) -> Result<File> {
    let variable = format!("POD={}\0", host.directory().join(node).display());
    let process = fs::read_dir("/proc")?.flatten().map(|entry| entry.path()).find(|process| {
        fs::read_to_string(process.join("environ")).is_ok_and(|text| text.contains(&variable))
    });
    Ok(File::open(process.context("the pod has no process")?.join("ns/net"))?)
}

fn start_pods(host: &Host, nodes: &[&str]) -> Result<()> {
    let pods: Vec<_> = nodes.iter().map(|node| pod(host, node)).collect();
    wait("the pods are created", || apply(host, &pods))?;
    run(host, "wait --for=condition=Ready pods --all --timeout=2m").map(drop)
}

fn replicated_service() -> Value {
    let ports = json!([{ "port": 7000, "nodePort": 30700 }]);
    service("web", json!({ "type": "LoadBalancer", "clusterIP": "10.96.0.90", "ports": ports }))
}

/// Returns the name of the node at the other end.
fn peer(mut stream: &TcpStream) -> Result<String> {
    let mut line = String::new();
    stream.write_all(b"who\n")?;
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// Connects until a connection leads to the pod on `node`.
fn connect(network: &File, address: &str, node: &str) -> Result<TcpStream> {
    let attempt = || {
        let stream = TcpStream::connect_timeout(&address.parse()?, SHORT_TIMEOUT)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        contains(&peer(&stream)?, node)?;
        Ok(stream)
    };
    in_network(network, || wait(&format!("{address} leads to {node}"), attempt))
}

fn wait_for_reset(mut stream: &TcpStream) -> Result<()> {
    let result = stream.read(&mut [0]).map_err(|error| error.kind());
    ensure!(result == Err(ErrorKind::ConnectionReset), "the client read {result:?}");
    Ok(())
}

/// Waits until `reporter` reports that `node` has not responded for longer than a reset takes.
fn wait_for_long_silence(host: &Host, reporter: &str, node: &str) -> Result<()> {
    wait("the silence is reported", || {
        let reporter: Value =
            serde_json::from_str(&run(host, &format!("get node {reporter} -o json"))?)?;
        let report = reporter["metadata"]["annotations"]["kontiki.io/silent-peers"].as_str();
        let report: Value = serde_json::from_str(report.context("no report")?)?;
        ensure!(report[node].as_u64() >= Some(4), "{report}");
        Ok(())
    })
}

/// Sends a request that the ingress proxy may not repeat, and waits until the pod on m3 has it.
fn post_through_ingress(host: &Host) -> Result<TcpStream> {
    let mut attempt = 0;
    wait("a request reaches the pod", || {
        attempt += 1;
        let mut stream = TcpStream::connect("192.0.2.10:80")?;
        write!(stream, "POST /{attempt} HTTP/1.1\r\nHost: web\r\nContent-Length: 0\r\n\r\n")?;
        stream.set_read_timeout(Some(SHORT_TIMEOUT))?;
        ensure!(stream.peek(&mut [0]).is_err(), "the proxy has responded itself");
        contains(&run(host, "logs m3")?, &format!("POST /{attempt} "))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(stream)
    })
}

fn in_sequence(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (3, ""), (1, ""))?;
    let ports = json!([{ "port": 7000 }]);
    let single = json!({ "clusterIP": "10.96.0.91", "selector": { "node": "m3" }, "ports": ports });
    let ingress = json!({
        "ingressClassName": "kontiki",
        "defaultBackend": { "service": { "name": "web", "port": { "number": 7000 } } },
    });
    let mut ingress = object("networking.k8s.io/v1", "Ingress", "web", json!({ "spec": ingress }));
    ingress["metadata"]["annotations"] =
        json!({ "nginx.ingress.kubernetes.io/proxy-read-timeout": "3600" });
    let objects = [
        replicated_service(),
        service("single", single),
        service("headless", json!({ "clusterIP": "None", "ports": ports })),
        ingress,
    ];
    apply(host, &objects)?;
    start_pods(host, &["m3"])?;
    let request = post_through_ingress(host)?;
    start_pods(host, &["m0", "m1", "m2"])?;

    let outside = File::open("/proc/thread-self/ns/net")?;
    let node = fleet.machines[0].network()?;
    let pod = pod_network(host, "m0")?;
    let direct = run(host, "get pod m3 -o jsonpath={.status.podIP}")? + ":7000";
    let mut connections = Vec::new();
    for (client, network, addresses) in [
        ("outside", &outside, &[][..]),
        ("node", &node, &[REPLICATED, direct.as_str()]),
        ("pod", &pod, &[REPLICATED, direct.as_str()]),
    ] {
        for address in addresses.iter().chain(&["192.0.2.10:30700", "192.0.2.10:7000"]) {
            connections.push((format!("{client} to {address}"), connect(network, address, "m3")?));
        }
    }
    let last_endpoint = connect(&pod, SINGLE, "m3")?;
    let second = connect(&pod, REPLICATED, "m2")?;
    let third = connect(&pod, REPLICATED, "m1")?;
    let local = connect(&node, REPLICATED, "m0")?;

    fleet.machines[3].power_off()?;
    for (path, stream) in &connections {
        wait_for_reset(stream).with_context(|| path.clone())?;
    }
    let mut status_line = String::new();
    BufReader::new(request).read_line(&mut status_line)?;
    contains(&status_line, "502")?;
    wait_for_long_silence(host, "m0", "m3")?;
    ensure!(last_endpoint.take_error()?.is_none(), "a Service's last endpoint was reset");
    run(host, "delete pod m3 --wait=false")?;
    wait_for_reset(&last_endpoint).context("after the pod's deletion")?;

    contains(&peer(&second)?, "m2")?;
    fleet.machines[2].power_off()?;
    wait_for_reset(&second).context("the second failure")?;
    fleet.wait_unreachable(2)?;

    contains(&peer(&third)?, "m1")?;
    fleet.machines[1].power_off()?;
    wait_for_reset(&third).context("without a quorum")?;
    contains(&peer(&local)?, "m0")
}

fn exceptions(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, "--reset-connections=false"), (2, ""))?;
    apply(host, &[replicated_service()])?;
    start_pods(host, &["m1", "m2"])?;
    let connect_from = |machine: usize, from: &str, to: &str| {
        let network = fleet.machines[machine].network()?;
        // The node knows the other endpoint.
        connect(&network, REPLICATED, from)?;
        connect(&network, REPLICATED, to)
    };
    let disabled = connect_from(0, "m2", "m1")?;
    let cut_off = connect_from(1, "m1", "m2")?;
    let enabled = connect_from(2, "m2", "m1")?;

    drop_packets("ip saddr 192.0.2.11")?;
    wait_for_reset(&enabled)?;
    wait_for_long_silence(host, "m0", "m1")?;
    drop_packets("ip saddr 192.0.2.99")?;
    contains(&peer(&disabled).context("with --reset-connections=false")?, "m1")?;
    contains(&peer(&cut_off).context("on the node that was cut off")?, "m2")?;
    connect_from(2, "m2", "m1")?;

    // An `nft` that fails on the reject rules while the marker exists.
    let marker = host.write("unsupported", "")?;
    let script = format!(
        "#!/bin/sh\nrules=$(cat)\ncase $rules in *kontiki-resets*) if [ -e {} ]; then echo \
         unsupported rule >&2; exit 1; fi;; esac\nprintf '%s\\n' \"$rules\" | {} \"$@\"\n",
        marker.display(),
        fleet.machines[2].shell("command -v nft")?.trim(),
    );
    fs::set_permissions(host.write("nft", script)?, fs::Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", host.directory().display(), std::env::var("PATH")?);
    fleet.machines[2].environment.push(("PATH", path));
    fleet.restart(2, Signal::SIGTERM)?;
    wait("status reports the failure", || {
        fleet.machines[0].fails("status", "m2: the node cannot reset connections")
    })?;
    fs::remove_file(marker)?;
    wait("the cluster is healthy", || fleet.machines[0].kontiki("status")).map(drop)
}

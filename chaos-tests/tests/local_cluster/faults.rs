//! Power cuts, network faults and scenario files.

use std::{
    fs::{self, File},
    io::{ErrorKind, Read},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::eventually,
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
};
use nix::{
    sched::{CloneFlags, setns},
    sys::signal::{Signal, kill},
    unistd::Pid,
};

pub const TESTS: &[(&str, crate::Test)] = &[
    ("network_faults_and_power_cuts_silence_a_node_until_undone", faults_silence_a_node),
    ("scenario_file_checks_limits_and_undoes_its_fault_on_a_signal", scenario_file),
];

pub(super) fn expect_failure(host: &Host, arguments: &[&str], expected: &str) -> Result<()> {
    let error = host
        .kontiki(arguments)
        .err()
        .with_context(|| format!("{arguments:?} succeeded"))?
        .to_string();
    ensure!(error.contains(expected), "{arguments:?}: {error}");
    Ok(())
}

/// Connects from the network namespace that holds the cluster's bridge.
fn connect(host: &Host, address: SocketAddr) -> Result<TcpStream> {
    let link = File::open(format!("/run/netns/kontiki-{}", host.name))?;
    let thread = std::thread::spawn(move || -> Result<TcpStream> {
        setns(link, CloneFlags::CLONE_NEWNET)?;
        Ok(TcpStream::connect_timeout(&address, Duration::from_millis(300))?)
    });
    thread.join().ok().context("the thread panicked")?
}

fn faults_silence_a_node(host: &Host) -> Result<()> {
    host.up(&[])?;
    expect_failure(host, &["node", "out-of-service", "agent-1"], "is Ready")?;
    expect_failure(host, &["node", "out-of-service", " "], "blank")?;
    let ip = host.kubectl()?.run(&[
        "get",
        "node",
        "agent-1",
        "-o",
        "jsonpath={.status.addresses[?(@.type=='InternalIP')].address}",
    ])?;
    let kubelet = SocketAddr::new(ip.trim().parse()?, 10250);
    let reach = || {
        eventually(WAIT_TIMEOUT, "the kubelet accepts a connection", || {
            connect(host, kubelet).map(Some)
        })
    };
    for (fault, argument) in
        [("isolate", "--direction=inbound"), ("isolate", "--direction=outbound"), ("loss", "100%")]
    {
        host.kontiki(&["node", fault, "agent-1", argument])?;
        ensure!(connect(host, kubelet).is_err(), "{fault} {argument} has no effect");
        host.kontiki(&["node", "rejoin", "agent-1"])?;
        reach()?;
    }

    let mut connection = reach()?;
    host.kontiki(&["node", "kill", "agent-1", "--stay-down"])?;
    expect_failure(host, &["status"], "kontiki node start agent-1")?;
    ensure!(connect(host, kubelet).is_err(), "the node still responds");
    connection.set_nonblocking(true)?;
    let read = connection.read(&mut [0]).map_err(|error| error.kind());
    ensure!(read == Err(ErrorKind::WouldBlock), "the node closed its connection: {read:?}");
    host.kontiki(&["node", "start", "agent-1"])?;
    reach().map(drop)
}

fn scenario_file(host: &Host) -> Result<()> {
    const RUN: &[&str] = &["chaos", "run", "-f", "scenario.yaml"];
    let write = |fault: &str| {
        let probes = "[{http: 'http://web/hostname'}, {tcp: 'web:80'}, {dns: \
                      web.default.svc.cluster.local}]";
        host.write(
            "scenario.yaml",
            format!("settle: 0s\nprobes: {probes}\nfaults: [{{{fault}}}]\n"),
        )
    };
    let report = |name: &str| fs::read_to_string(host.directory().join("chaos-report").join(name));
    host.up(&[])?;
    let kubectl = host.kubectl()?;
    let serve = "mkdir /www; hostname >/www/hostname; exec httpd -f -h /www";
    kubectl.run(&[
        "create",
        "deployment",
        "web",
        "--image",
        TINY_IMAGE,
        "--",
        "sh",
        "-c",
        serve,
    ])?;
    kubectl.run(&["expose", "deployment", "web", "--port=80"])?;
    kubectl.run(&["rollout", "status", "deployment/web", "--timeout=120s"])?;

    write("kind: kill, target: {node: agent-7}")?;
    expect_failure(host, RUN, "scenario.yaml: faults[0].target")?;

    write("kind: agent-restart, target: leader, limits: {longestOutage: 1h}")?;
    host.kontiki(RUN)?;
    ensure!(
        report("junit.xml")?.contains("failures=\"0\"")
            && report("report.html")?.contains("agent-restart of server-1")
    );

    write("kind: isolate, target: {pod: app=web}, duration: 2s, limits: {failedShare: 0%}")?;
    expect_failure(host, RUN, "FAILED fault 1: failedShare of http://web/hostname")?;

    write("kind: power-cut, target: {node: agent-1}, duration: 5m")?;
    let marker = host.state().join("nodes/agent-1/stopped");
    let mut run = host.command(RUN).spawn()?;
    let cut = eventually(WAIT_TIMEOUT, "the power is cut", || Ok(marker.exists().then_some(())));
    let cut = cut.and_then(|()| expect_failure(host, RUN, "another scenario is running"));
    kill(Pid::from_raw(run.id().try_into()?), Signal::SIGHUP)?;
    let status = run.wait()?;
    cut?;
    ensure!(status.code() == Some(1) && report("junit.xml")?.contains("interrupted"), "{status}");
    ensure!(!marker.exists(), "the node is still stopped after the scenario was interrupted");
    let removed = host.kontiki(&["down"])?;
    ensure!(!host.state().exists(), "{removed}");
    Ok(())
}

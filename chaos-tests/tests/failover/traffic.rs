//! Tests that new connections avoid unreachable nodes and keep using all other nodes.

use std::{
    io::ErrorKind,
    net::{TcpStream, UdpSocket},
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    host::{Host, WAIT_TIMEOUT},
    suites::Test,
};
use nix::sys::signal::Signal;
use serde_json::json;

use super::{
    Fleet, SHORT_TIMEOUT, WEB, exchange, get, in_network, resolve, service, without_failures,
};
use crate::{
    network::drop_packets,
    safety::{apply, contains, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("every_kind_of_service_leaves_a_node_that_is_still_ready_and_returns", kinds_of_service),
    ("traffic_leaves_the_leader_and_then_a_node_without_a_quorum", without_quorum),
    ("a_node_without_its_agent_or_its_servers_keeps_its_traffic", alive),
    ("a_service_keeps_its_last_endpoints_and_a_flapping_node_returns_last", suspicion),
    ("a_dead_node_stays_avoided_after_a_blackout_a_restart_and_its_deletion", stays_avoided),
];

const STICKY: &str = "10.96.0.81:80";

/// The pods' UDP port is closed, so a `ConnectionRefused` error proves that the datagram reached a
/// pod.
fn reaches_a_pod(socket: &UdpSocket) -> Result<()> {
    socket.set_read_timeout(Some(SHORT_TIMEOUT))?;
    let result =
        socket.connect(WEB).and_then(|()| socket.send(b"?")).and_then(|_| socket.recv(&mut [0]));
    ensure!(
        result.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused),
        "{result:?}"
    );
    Ok(())
}

fn kinds_of_service(host: &Host) -> Result<()> {
    // Without resets, the established connection shows that steering leaves it alone.
    let fleet = Fleet::start(host, (1, "--reset-connections=false"), (2, ""))?;
    let client = fleet.machines[0].network()?;
    let sticky =
        service("sticky", json!({ "clusterIP": "10.96.0.81", "sessionAffinity": "ClientIP" }));
    apply(host, &[sticky, service("headless", json!({ "clusterIP": "None" }))])?;
    // With one endpoint, all these flows go to m2.
    fleet.serve(&[2])?;
    [WEB, STICKY].into_iter().try_for_each(|address| fleet.wait_for_backends(0, address, &[2]))?;
    let (established, datagrams) =
        in_network(&client, || Ok((TcpStream::connect(WEB)?, UdpSocket::bind("0.0.0.0:0")?)))?;
    wait("a datagram arrives", || reaches_a_pod(&datagrams))?;
    fleet.serve(&[1])?;
    fleet.wait_for_backends(0, WEB, &[1, 2])?;
    fleet.wait_for_backends(0, STICKY, &[2])?;
    in_network(&client, || wait("both are listed", || resolve("headless", 2)))?;

    drop_packets("ip saddr 192.0.2.12")?;
    contains(
        &in_network(&client, || get(STICKY, WAIT_TIMEOUT)).context("an unanswered connection")?,
        "m1",
    )?;
    for (client, address) in [(0, WEB), (1, WEB), (1, "192.0.2.10:30080"), (1, "192.0.2.10:80")] {
        fleet.wait_for_backends(client, address, &[1])?;
    }
    wait("the UDP flow moves", || reaches_a_pod(&datagrams))?;
    in_network(&client, || resolve("headless", 1))?;
    fleet.wait_unreachable(2)?;
    fleet.machines[0].fails("status", "node m2 is unreachable")?;
    wait("the LoadBalancer drops the address", || {
        let addresses =
            run(host, "get service web -o jsonpath={.status.loadBalancer.ingress[*].ip}")?;
        ensure!(addresses == "192.0.2.10 192.0.2.11", "{addresses}");
        Ok(())
    })?;
    ensure!(
        run(host, "get node m2 -o jsonpath={.spec.taints}")?.is_empty(),
        "the node is tainted although failover is not enabled"
    );

    drop_packets("ip saddr 192.0.2.99")?;
    contains(&exchange(established, WAIT_TIMEOUT).context("the established connection")?, "m2")?;
    fleet.wait_for_backends(0, WEB, &[1, 2])?;
    fleet.wait_for_backends(0, STICKY, &[1])?;
    wait("the cluster is healthy", || fleet.machines[0].kontiki("status")).map(drop)
}

fn without_quorum(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (3, ""), (0, ""))?;
    fleet.serve(&[0, 1, 2])?;
    let leader = wait("a server leads", || {
        let members = fleet.machines[0].kontiki("member list")?;
        let row = members.lines().find(|row| row.contains("leader")).context("no leader")?;
        fleet
            .machines
            .iter()
            .position(|machine| row.contains(&machine.address))
            .context("no such machine")
    })?;
    let second = (leader + 1) % 3;
    let last = (leader + 2) % 3;
    fleet.wait_for_backends(last, WEB, &[0, 1, 2])?;
    fleet.machines[leader].power_off()?;
    fleet.wait_for_backends(last, WEB, &[second, last])?;
    fleet.machines[second].power_off()?;
    fleet.wait_for_backends(last, WEB, &[last])?;
    // The failure detector's state survives a restart.
    fleet.machines[last].stop(Signal::SIGTERM)?;
    fleet.machines[last].shell("nft flush ruleset")?;
    fleet.machines[last].start(&fleet.commands[last])?;
    fleet.wait_for_backends(last, WEB, &[last])?;
    fleet.power_on(leader)?;
    fleet.wait_for_backends(last, WEB, &[leader, last])
}

/// The power cut comes last, so its detection proves that there was enough time to detect the
/// earlier faults.
fn alive(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, "--failover-after 1s"), (4, ""))?;
    fleet.serve(&[2, 3, 4])?;
    fleet.wait_for_backends(1, WEB, &[2, 3, 4])?;
    fleet.machines[2].stop(Signal::SIGKILL)?;
    drop_packets("ip saddr 192.0.2.13 ip daddr 192.0.2.10")?;
    fleet.wait_for_backends(0, WEB, &[2, 4])?;
    fleet.machines[4].power_off()?;
    fleet.wait_unreachable(4)?;
    fleet.wait_for_backends(1, WEB, &[2, 3])?;
    ensure!(
        (fleet.condition(2, "Unreachable")? + &fleet.condition(3, "Unreachable")?).is_empty(),
        "a running node is marked Unreachable"
    );
    Ok(())
}

/// Drops the failure detector's packets but not TCP, so that nodes are suspected while their pods
/// keep serving.
fn suspicion(host: &Host) -> Result<()> {
    let fleet = Fleet::start(host, (1, "--pod-network direct"), (2, ""))?;
    apply(
        host,
        &[service("last", json!({ "clusterIP": "10.96.0.81", "selector": { "node": "m2" } }))],
    )?;
    fleet.serve(&[0, 1, 2])?;
    let drop_probes =
        |macs: &str| drop_packets(&format!("ether saddr {{ {macs} }} ip protocol != tcp"));
    for (macs, backends) in
        [("2:0:0:0:0:c", &[0, 1][..]), ("2:0:0:0:0:c", &[0, 1]), ("2:0:0:0:0:b, 2:0:0:0:0:c", &[0])]
    {
        fleet.wait_for_backends(0, WEB, &[0, 1, 2])?;
        drop_probes(macs)?;
        fleet.wait_for_backends(0, WEB, backends)?;
        fleet.wait_for_backends(0, STICKY, &[2])?;
        drop_probes("2:0:0:0:0:0")?;
    }
    fleet.wait_for_backends(0, WEB, &[0, 1])?;
    fleet.wait_for_backends(0, WEB, &[0, 1, 2])?;
    ensure!(
        !run(host, "get events")?.contains("NodeUnreachable"),
        "a node that the server can reach was marked Unreachable"
    );
    Ok(())
}

fn stays_avoided(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, ""), (2, ""))?;
    apply(host, &[service("headless", json!({ "clusterIP": "None" }))])?;
    fleet.serve(&[1, 2])?;
    fleet.machines.iter_mut().try_for_each(|machine| machine.power_off())?;
    (0..2).try_for_each(|machine| fleet.power_on(machine))?;
    fleet.wait_unreachable(2)?;
    fleet.wait_for_backends(1, WEB, &[1])?;
    let network = fleet.machines[1].network()?;
    let inject_fault = || {
        fleet.restart(1, Signal::SIGTERM)?;
        in_network(&network, || resolve("headless", 1))?;
        let cidr = run(host, "get node m2 -o jsonpath={.spec.podCIDR}")?;
        run(host, "delete node m2")?;
        wait("the route is removed", || {
            fleet.machines[1].shell(&format!("[ -z \"$(ip route show {cidr})\" ]"))
        })?;
        fleet.wait_for_backends(1, WEB, &[1])
    };
    without_failures(&network, || resolve("headless", 1), inject_fault)
}

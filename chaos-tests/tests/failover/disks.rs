//! Tests of nodes whose data disk stalls, hangs or fails.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    disk,
    host::{Host, TINY_IMAGE},
    suites::Case,
};
use serde_json::{Value, json};

use super::{
    Fleet, SERVE, WEB,
    faulty_disk::{Ext4, FaultyDisk, Unresponsive, set_read_only},
    in_network, resolve, service,
};
use crate::{
    machines::wait_healthy,
    safety::{apply, claim, connect, contains, object, run, workload},
    wait,
};

const FAILOVER: &str = "--failover-after 2s";
const CONDITION: &str = "DataDiskFailed";
const TAINT: &str = "kontiki.io/data-disk-failed";
/// The longest stall of a disk that is only slow.
const STALL: Duration = Duration::from_secs(10);
const HANG: Duration = Duration::from_hours(1);
/// The host numbers of the addresses that the probes of [`probed_pods`] connect to.
const READINESS: u8 = 101;
const LIVENESS: u8 = 102;
const SIBLING_READINESS: u8 = 103;

/// Only `make test-release` runs the tests after the first, which each wait for several verdicts.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("disks::agent_outlasts_an_unresponsive_file_system", |host| {
            agent_disk(host, Unresponsive::new(host, 2)?)
        })
        .skip_if(disk::skip_reason()),
    ];
    if std::env::var_os("KONTIKI_TEST_FULL_SIZE").is_some() {
        cases.extend([
            Case::new("disks::agent_outlasts_a_frozen_disk_that_holds_its_logs", |host| {
                agent_disk(host, Ext4::new(host, "192.0.2.11")?)
            })
            .skip_if(Ext4::skip_reason()),
            Case::new("disks::server_reports_its_hung_or_broken_disk", server_disk)
                .skip_if(Ext4::skip_reason()),
            Case::new("disks::failover_stops_while_many_disks_have_failed", many_disks),
        ]);
    }
    cases
}

/// A Deployment behind [`WEB`]. It serves its node's name, and logs, so that its shim uses the
/// disk.
fn web() -> [Value; 2] {
    let mut deployment = workload("Deployment", "web", &json!({}));
    let container = &mut deployment["spec"]["template"]["spec"]["containers"][0];
    let script = format!("while :; do echo tick; sleep 1; done & {SERVE}");
    container["command"] = json!(["sh", "-c", script]);
    container["env"] =
        json!([{ "name": "NODE", "valueFrom": { "fieldRef": { "fieldPath": "spec.nodeName" } } }]);
    [deployment, service("web", json!({ "clusterIP": "10.96.0.80" }))]
}

/// Deployments that must not fail over: `writer` writes to a volume, and `pinned` fits only on m1.
fn immovable() -> [Value; 3] {
    let mut writer = workload("Deployment", "writer", &json!({}));
    let pod = &mut writer["spec"]["template"]["spec"];
    pod["volumes"] = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "files" } }]);
    pod["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    let pinned = workload("Deployment", "pinned", &json!({ "kubernetes.io/hostname": "m1" }));
    [claim("files"), writer, pinned]
}

fn container(name: &str) -> Value {
    json!({ "name": name, "image": TINY_IMAGE, "command": ["sleep", "86400"] })
}

fn pod_on_m1(name: &str, containers: &[Value]) -> Value {
    let spec = json!({
        "nodeName": "m1",
        "terminationGracePeriodSeconds": 1,
        "initContainers": [{ "name": "setup", "image": TINY_IMAGE, "command": ["sh", "-c", ":"] }],
        "containers": containers,
    });
    object("v1", "Pod", name, json!({ "metadata": { "labels": { "app": name } }, "spec": spec }))
}

/// Pods whose probes reach the kubelet's port on addresses that [`set_probe`] adds and removes.
fn probed_pods() -> [Value; 2] {
    let probed = |name: &str, kind: &str, number: u8| {
        let mut container = container(name);
        let socket = json!({ "host": format!("192.0.2.{number}"), "port": 10250 });
        container[kind] = json!({ "tcpSocket": socket, "periodSeconds": 1, "failureThreshold": 2 });
        container
    };
    let siblings =
        [probed("a", "livenessProbe", LIVENESS), probed("b", "readinessProbe", SIBLING_READINESS)];
    [
        pod_on_m1("probed", &[probed("main", "readinessProbe", READINESS)]),
        pod_on_m1("restarting", &siblings),
    ]
}

fn set_probe(fleet: &Fleet<'_>, number: u8, succeeds: bool) -> Result<()> {
    let verb = if succeeds { "add" } else { "delete" };
    fleet.machines[1].shell(&format!("ip address {verb} 192.0.2.{number}/32 dev lo")).map(drop)
}

fn field(host: &Host, object: &str, path: &str) -> Result<String> {
    Ok(run(host, &format!("get {object} -o jsonpath={{{path}}}"))?.trim().to_owned())
}

fn wait_for_field(host: &Host, object: &str, path: &str, expected: &str) -> Result<()> {
    wait(&format!("{path} of {object} is {expected:?}"), || {
        let actual = field(host, object, path)?;
        ensure!(actual == expected, "it is {actual:?}");
        Ok(())
    })
}

/// Waits until the nodes of an app's pods, including the terminating ones, are `nodes`.
fn wait_for_nodes(host: &Host, app: &str, nodes: &str) -> Result<()> {
    wait_for_field(host, &format!("pods -l app={app}"), ".items[*].spec.nodeName", nodes)
}

fn ensure_not_deleted(host: &Host, app: &str) -> Result<()> {
    let pods = format!("pods -l app={app}");
    ensure!(!field(host, &pods, ".items[*].metadata.name")?.contains(' '), "{app} was replaced");
    let deleted = field(host, &pods, ".items[*].metadata.deletionTimestamp")?;
    ensure!(deleted.is_empty(), "{app} was deleted");
    Ok(())
}

fn start_on(host: &Host, node: &str, objects: &[Value]) -> Result<()> {
    run(host, &format!("cordon -l kubernetes.io/hostname!={node}"))?;
    wait("the objects are created", || apply(host, objects))?;
    for object in objects.iter().filter(|object| object["kind"] == "Deployment") {
        let name = object["metadata"]["name"].as_str().context("no name")?;
        wait_for_field(host, &format!("deployment {name}"), ".status.readyReplicas", "1")?;
    }
    run(host, &format!("uncordon -l kubernetes.io/hostname!={node}")).map(drop)
}

/// Waits for the condition, with `cause` in its message, and for the taint.
fn wait_for_failure(host: &Host, node: &str, cause: &str) -> Result<()> {
    let node = format!("node {node}");
    let message = format!(".status.conditions[?(@.type==\"{CONDITION}\")].message");
    wait("the node reports its disk", || contains(&field(host, &node, &message)?, cause))?;
    wait("the node is tainted", || contains(&field(host, &node, ".spec.taints")?, TAINT))
}

fn wait_for_lease_renewal(host: &Host, node: &str) -> Result<()> {
    let renew_time = || field(host, &format!("lease {node} -n kube-node-lease"), ".spec.renewTime");
    let before = renew_time()?;
    wait("the node renews its Lease", || {
        ensure!(renew_time()? != before);
        Ok(())
    })
}

fn agent_disk(host: &Host, mut disk: impl FaultyDisk) -> Result<()> {
    let fleet = Fleet::start(host, (1, FAILOVER), (1, ""))?;
    let result = stall_hang_and_recover(host, &fleet, &mut disk);
    let result = result.with_context(|| fleet.machines[1].log());
    drop(disk);
    result
}

fn stall_hang_and_recover(
    host: &Host,
    fleet: &Fleet<'_>,
    disk: &mut impl FaultyDisk,
) -> Result<()> {
    let server = &fleet.machines[0];
    let agent = &fleet.machines[1];
    let wait_for_ready = |pod: &str, expected: &str| {
        wait_for_field(host, &format!("pod {pod}"), ".status.containerStatuses[*].ready", expected)
    };
    for number in [READINESS, LIVENESS, SIBLING_READINESS] {
        set_probe(fleet, number, true)?;
    }
    start_on(host, "m1", &[&web()[..], &immovable(), &probed_pods()].concat())?;
    wait_for_ready("probed", "true")?;
    wait_for_ready("restarting", "true true")?;

    disk.hang(agent, STALL)?;
    std::thread::sleep(STALL);
    disk.resume(agent)?;
    apply(host, &[pod_on_m1("after-stall", &[container("main")])])?;
    wait_for_ready("after-stall", "true")?;
    ensure!(!agent.log().contains("the data disk has failed"), "a stall counted as a failure");
    ensure_not_deleted(host, "web")?;

    disk.hang(agent, HANG)?;
    // The workers of these pods block before the failure is known, and outnumber the CPUs.
    let cpus = std::thread::available_parallelism()?.get().min(16);
    let early =
        (0..=cpus).map(|number| pod_on_m1(&format!("early-{number}"), &[container("main")]));
    apply(host, &early.collect::<Vec<_>>())?;
    set_probe(fleet, READINESS, false)?;
    wait_for_ready("probed", "false")?;
    set_probe(fleet, READINESS, true)?;
    wait_for_ready("probed", "true")?;
    // The restart of one container blocks the pod's worker, and the other's readiness still counts.
    set_probe(fleet, LIVENESS, false)?;
    wait_for_ready("restarting", "false true")?;
    set_probe(fleet, SIBLING_READINESS, false)?;
    wait_for_ready("restarting", "false false")?;

    wait_for_failure(host, "m1", "hangs")?;
    server.fails("status", "the data disk of m1 has failed")?;
    apply(host, &[pod_on_m1("late", &[container("main")]), service("late", json!({}))])?;
    wait("the new pod waits", || contains(&run(host, "get events")?, "waits for the node's data"))?;
    in_network(&agent.network()?, || wait("DNS has the new Service", || resolve("late", 1)))?;
    wait_for_lease_renewal(host, "m1")?;
    fleet.wait_for_backends(0, WEB, &[0])?;
    fleet.wait_for_backends(1, WEB, &[0])?;
    for reason in ["may still write to volume data", "No node with a working disk"] {
        wait("an event explains why a pod stays", || contains(&run(host, "get events")?, reason))?;
    }
    ensure_not_deleted(host, "writer")?;
    ensure_not_deleted(host, "pinned")?;

    set_probe(fleet, LIVENESS, true)?;
    set_probe(fleet, SIBLING_READINESS, true)?;
    disk.resume(agent)?;
    wait_for_field(host, "node m1", ".spec.taints", "")?;
    wait_for_nodes(host, "web", "m0")?;
    wait_for_ready("late", "true")?;
    wait_for_ready("restarting", "true true")?;
    wait_healthy(server, 1, 2)?;

    set_read_only(agent, true)?;
    wait_for_failure(host, "m1", "Read-only file system")
}

fn server_disk(host: &Host) -> Result<()> {
    let mut disk = Ext4::new(host, "192.0.2.10")?;
    let fleet = Fleet::start(host, (3, FAILOVER), (0, ""))?;
    let result = hang_and_break_server(host, &fleet, &mut disk);
    let result = result.with_context(|| fleet.machines[0].log());
    drop(disk);
    result
}

/// The disk belongs to m0, which has been the leader from the start.
fn hang_and_break_server(host: &Host, fleet: &Fleet<'_>, disk: &mut Ext4) -> Result<()> {
    let failing = &fleet.machines[0];
    let other = &fleet.machines[1];
    let check_failover = || {
        wait("status names the disk", || other.fails("status", "the data disk of m0 has failed"))?;
        fleet.wait_for_backends(1, WEB, &[1])?;
        fleet.wait_for_backends(0, WEB, &[1])?;
        wait_for_lease_renewal(host, "m0")
    };
    connect(host, other)?;
    start_on(host, "m0", &web())?;
    run(host, "cordon m2")?;
    disk.hang(failing, HANG)?;
    wait_for_failure(host, "m0", "hangs")?;
    check_failover()?;

    disk.resume(failing)?;
    wait_for_nodes(host, "web", "m1")?;
    run(host, "uncordon m2")?;
    wait_healthy(other, 3, 3)?;
    run(host, "delete deployment web")?;
    wait_for_nodes(host, "web", "")?;
    start_on(host, "m0", &web())?;
    run(host, "cordon m2")?;
    disk.abort()?;
    wait_for_failure(host, "m0", "fails")?;
    check_failover()
}

/// The disks of three of a zone's four nodes fail. A disk outside the zone fails later, so its
/// failover proves that the delay of the first three has expired.
fn many_disks(host: &Host) -> Result<()> {
    let fleet = Fleet::start(host, (1, FAILOVER), (5, ""))?;
    let kubectl = fleet.machines[0].kubectl()?;
    kubectl.run(&["label", "nodes", "m1", "m2", "m3", "m4", "topology.kubernetes.io/zone=a"])?;
    start_on(host, "m1", &[workload("Deployment", "inside", &json!({}))])?;
    start_on(host, "m5", &[workload("Deployment", "outside", &json!({}))])?;
    let wait_for_failover = |app: &str| {
        wait("the pod fails over", || {
            let events = run(host, "get events")?;
            let is_failover = |line: &str| line.contains(app) && line.contains("failed data disk");
            ensure!(events.lines().any(is_failover), "{events}");
            Ok(())
        })
    };
    [3, 2, 1].into_iter().try_for_each(|machine| set_read_only(&fleet.machines[machine], true))?;
    ["m1", "m2", "m3"]
        .into_iter()
        .try_for_each(|node| wait_for_failure(host, node, "Read-only"))?;
    set_read_only(&fleet.machines[5], true)?;
    wait_for_failover("outside")?;
    ensure_not_deleted(host, "inside")?;
    set_read_only(&fleet.machines[3], false)?;
    wait_for_failover("inside")
}

//! A claim has one writer at a time, and never starts empty in place of its data source.

use std::fs;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    host::{Host, TINY_IMAGE},
    suites::Test,
};
use serde_json::{Value, json};

use super::{apply, claim, contains, object, run};
use crate::wait;

pub const TESTS: &[(&str, Test)] = &[
    ("pod_waits_for_terminating_users_of_its_claim", pod_waits_for_terminating_users_of_its_claim),
    (
        "claim_with_unsupported_data_source_stays_pending",
        claim_with_unsupported_data_source_stays_pending,
    ),
];

const NODE: &str = "agent-1";

/// A pod on the claim `data` that repeats `step` until the file `end-NAME` appears there. As PID 1,
/// its shell ignores SIGTERM.
fn pod(name: &str, step: &str) -> Value {
    let script = format!("until rm /data/end-{name} 2>/dev/null; do {step}; sleep 0.1; done");
    let mounts = json!([{ "name": "data", "mountPath": "/data" }]);
    let spec = json!({
        "nodeSelector": { "kubernetes.io/hostname": NODE },
        "terminationGracePeriodSeconds": 3600,
        "containers": [{
            "name": "main",
            "image": TINY_IMAGE,
            "command": ["sh", "-c", script],
            "volumeMounts": mounts,
        }],
        "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }],
    });
    object("v1", "Pod", name, json!({ "spec": spec }))
}

/// A pod that keeps appending `line` to the journal. It is bound to the node, which may be
/// unreachable.
fn writer(name: &str, line: &str) -> Value {
    let mut writer = pod(name, &format!("echo {line} >>/data/journal"));
    writer["spec"]["nodeName"] = NODE.into();
    writer
}

fn container_status(host: &Host, pod: &str, field: &str) -> Result<String> {
    run(host, &format!("get pod {pod} -o jsonpath={{.status.containerStatuses[0].{field}}}"))
}

fn pod_waits_for_terminating_users_of_its_claim(host: &Host) -> Result<()> {
    host.up(&[])?;
    let kubectl = host.kubectl()?;
    // `peer` shares the claim on purpose, and runs throughout.
    apply(host, &[claim("data"), pod("peer", "true")])?;
    run(host, "wait pod/peer --for=condition=Ready --timeout=2m")?;
    let volume_name = run(host, "get pvc data -o jsonpath={.spec.volumeName}")?;
    let volume =
        host.state().join(format!("nodes/{NODE}/agent/kubelet/local-volumes/{volume_name}"));
    let writers = || -> Result<Vec<String>> {
        let mut lines: Vec<_> =
            fs::read_to_string(volume.join("journal"))?.lines().map(str::to_owned).collect();
        lines.dedup();
        Ok(lines)
    };
    let expect_writers = |expected: &[&str]| -> Result<()> {
        let newest = expected.last().context("no writer")?;
        wait(newest, || contains(&writers()?.join(" "), newest))?;
        // An earlier writer that is still running would append a line in this time.
        let size = || Ok::<_, anyhow::Error>(volume.join("journal").metadata()?.len());
        let before = size()?;
        wait("the journal grows", || (size()? > before + 50).then_some(()).context("it does not"))?;
        let writers = writers()?;
        ensure!(writers == expected, "the writers took these turns: {writers:?}");
        Ok(())
    };
    apply(host, &[writer("old", "first")])?;
    expect_writers(&["first"])?;

    // The node learns of the deletion and of the replacement at once.
    run(host, &format!("node isolate {NODE}"))?;
    run(host, "delete pod old --wait=false")?;
    apply(host, &[writer("new", "second")])?;
    run(host, &format!("node rejoin {NODE}"))?;
    let state = wait("the node reports the new pod", || {
        let state = container_status(host, "new", "state")?;
        ensure!(state.contains("message") || state.contains("running"), "{state}");
        Ok(state)
    })?;
    contains(&state, "waiting for the terminating pod old")?;
    wait("an event names the cause", || {
        contains(&kubectl.run(&["events", "--for=pod/new"])?, "VolumeInUse")
    })?;

    // The wait outlasts the agent, and delays neither a reader nor a restart.
    run(host, &format!("node crash {NODE}"))?;
    let mut reader = pod("reader", "true");
    reader["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = true.into();
    apply(host, &[reader])?;
    fs::write(volume.join("end-peer"), "")?;
    run(host, "wait pod/reader --for=condition=Ready --timeout=2m")?;
    wait("the peer restarts", || contains(&container_status(host, "peer", "restartCount")?, "1"))?;
    expect_writers(&["first"])?;
    fs::write(volume.join("end-old"), "")?;
    expect_writers(&["first", "second"])?;

    // A force-deleted pod is replaced under its own name, as in a StatefulSet.
    kubectl.run(&["delete", "pod", "new", "--force"])?;
    apply(host, &[writer("new", "third")])?;
    expect_writers(&["first", "second", "third"])?;

    // The restarted agent knows the force-deleted pod only from the runtime.
    run(host, &format!("node isolate {NODE}"))?;
    kubectl.run(&["delete", "pod", "new", "--force"])?;
    apply(host, &[writer("new", "fourth")])?;
    run(host, &format!("node crash {NODE}"))?;
    run(host, &format!("node rejoin {NODE}"))?;
    expect_writers(&["first", "second", "third", "fourth"])?;
    // The pods would otherwise use up their grace period when the cluster stops.
    kubectl.run(&["delete", "pods", "--all", "--force"]).map(drop)
}

fn claim_with_unsupported_data_source_stays_pending(host: &Host) -> Result<()> {
    run(host, "up --servers 1 --agents 0")?;
    let kubectl = host.kubectl()?;
    for (name, field, source) in [
        ("clone", "dataSource", json!({ "kind": "PersistentVolumeClaim", "name": "original" })),
        (
            "custom",
            "dataSource",
            json!({ "apiGroup": "example.test", "kind": "Backup", "name": "original" }),
        ),
        (
            "foreign",
            "dataSourceRef",
            json!({ "kind": "PersistentVolumeClaim", "name": "original", "namespace": "other" }),
        ),
    ] {
        let mut claim = claim(name);
        claim["spec"][field] = source;
        // The scheduler sets this annotation for the claim's first pod.
        claim["metadata"]["annotations"] =
            json!({ "volume.kubernetes.io/selected-node": "server-1" });
        apply(host, &[claim])?;
        let events = wait("the claim has an event", || {
            let events = kubectl.run(&["events", &format!("--for=pvc/{name}")])?;
            contains(&events, "Provisioning").map(|()| events)
        })?;
        contains(&events, "Warning").and(contains(&events, "data source"))?;
    }
    let phases = run(host, "get pvc,pv -o jsonpath={..status.phase}")?;
    ensure!(phases == "Pending Pending Pending", "{phases}");
    Ok(())
}

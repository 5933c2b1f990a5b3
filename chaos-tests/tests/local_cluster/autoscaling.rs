//! The HorizontalPodAutoscaler and the cluster autoscaler together, with the manifests of
//! examples/autoscaling.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{checked_stdout, eventually},
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
    kubectl::Kubectl,
};
use serde_json::json;

pub const TESTS: &[(&str, crate::Test)] =
    &[("load_adds_pods_and_nodes_and_both_shrink_again", load_adds_pods_and_nodes)];

/// Requests a cheap page ten times a second.
const PROBE: &str =
    "while :; do timeout 10 wget -qO- http://$WEB_SERVICE_HOST/ || echo failed; sleep 0.1; done";

fn example(name: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/autoscaling").join(name);
    Ok(fs::read_to_string(path)?.replace("busybox:1.36", TINY_IMAGE))
}

/// Waits until a command prints `expected`.
fn wait_for(expected: &str, mut command: impl FnMut() -> Result<String>) -> Result<()> {
    eventually(WAIT_TIMEOUT, expected, || {
        let output = command()?;
        ensure!(output.contains(expected), "{output}");
        Ok(Some(()))
    })
}

/// The number of responses that a client pod has logged; fails if it has logged anything else.
fn responses(kubectl: &Kubectl, pod: &str) -> Result<usize> {
    let log = kubectl.run(&["logs", pod])?;
    ensure!(
        log.lines().all(|line| line == "ok"),
        "a request of {pod} failed: {}",
        log.replace("ok\n", "")
    );
    Ok(log.lines().count())
}

fn load_adds_pods_and_nodes(host: &Host) -> Result<()> {
    let rejection = |arguments: &[&str]| {
        host.kontiki(arguments).err().map(|error| error.to_string()).context("it succeeded")
    };
    ensure!(
        rejection(&["up", "--agents", "2", "--max-agents", "1"])?
            .contains("--max-agents 1: must be 2")
    );
    let mut up = host.command(&["up", "--servers", "1", "--agents", "1", "--max-agents", "4"]);
    up.env("KONTIKI_SCAN_INTERVAL", "300ms").env("KONTIKI_SCALE_DOWN_UNNEEDED_TIME", "1s");
    checked_stdout(&up.env("KONTIKI_SCALE_DOWN_DELAY_AFTER_ADD", "0s").output()?)?;
    host.import_tiny()?;
    let kubectl = host.kubectl()?;
    let apply =
        |manifest: &str| kubectl.run_with(&["apply", "--validate=false", "-f", "-"], manifest);
    let events = || kubectl.run(&["get", "events", "-A"]);
    let has_size = |pods: usize| {
        let replicas = || {
            kubectl.run(&[
                "get",
                "deployment",
                "web",
                "-o",
                "jsonpath={.status.replicas}={.status.readyReplicas}.",
            ])
        };
        wait_for(&format!("{pods}={pods}."), replicas)?;
        wait_for(&format!("group    agents: {pods} Ready (min 1, max 4)"), || {
            host.kontiki(&["status"])
        })
    };

    // Create the HPA only after the load has started, because it syncs immediately and then only
    // every 15 seconds.
    let horizontal = example("horizontal.yaml")?;
    let (workload, autoscaler) = horizontal.rsplit_once("---\n").context("no HPA")?;
    apply(workload)?;
    has_size(2)?;
    wait_for("pod triggered scale-up: [{agents 1->2 (max: 4)}]", events)?;
    let on_server = json!({ "spec": { "nodeName": "server-1" } }).to_string();
    kubectl.run(&[
        "run",
        "probe",
        "--image",
        TINY_IMAGE,
        "--overrides",
        &on_server,
        "--",
        "sh",
        "-c",
        PROBE,
    ])?;
    apply(&example("load.yaml")?.replace("spec:\n", "spec:\n  nodeName: server-1\n"))?;
    eventually(WAIT_TIMEOUT, "the clients run", || {
        Ok((responses(&kubectl, "probe")?.min(responses(&kubectl, "load")?) > 10).then_some(()))
    })?;
    apply(autoscaler)?;
    has_size(4)?;
    responses(&kubectl, "load")?;
    kubectl.run(&["delete", "pod", "load"])?;

    kubectl.run(&[
        "run",
        "extra",
        "--image",
        TINY_IMAGE,
        "--labels",
        "app=web",
        "--overrides",
        r#"{"spec":{"nodeSelector":{"a":"b"}}}"#,
    ])?;
    wait_for(
        "pod didn't trigger scale-up: agents: node(s) didn't match Pod's node affinity/selector",
        events,
    )?;
    kubectl.run(&["delete", "pod", "extra"])?;
    wait_for("but is kept: pod default/web-", events)?;

    // Keep changing the HPA's spec, because each change triggers an immediate sync.
    let mut window = 0;
    eventually(WAIT_TIMEOUT, "the HPA scales down", || {
        window = 1 - window;
        let patch = json!({
            "spec": { "behavior": { "scaleDown": { "stabilizationWindowSeconds": window } } },
        })
        .to_string();
        let desired = kubectl.run(&[
            "patch",
            "hpa",
            "web",
            "--type=merge",
            "-p",
            &patch,
            "-o",
            "jsonpath={.status.desiredReplicas}",
        ])?;
        Ok((desired == "2").then_some(()))
    })?;
    has_size(2)?;

    // After a node is added manually, the last autoscaled node is drained. The manually added node
    // stays.
    let added = host.kontiki(&["node", "add"])?.replace(" is Ready\n", "");
    let nodes = || kubectl.run(&["get", "nodes", "-o", "jsonpath={.items[*].metadata.name}"]);
    wait_for(&format!("[agent-1 {added} server-1]"), || Ok(format!("[{}]", nodes()?)))?;
    has_size(2)?;
    wait_for("evicting the pod in order to remove node", events)?;
    responses(&kubectl, "probe")?;
    ensure!(
        fs::read_dir(host.state().join("nodes"))?.count() == 3,
        "a removed node has left files"
    );
    let tokens = host.kontiki(&["token", "list"])?;
    let metrics = kubectl.run(&["get", "--raw", "/metrics"])?;
    ensure!(!tokens.contains("(used)"), "{tokens}");
    for line in [
        "cluster_autoscaler_scaled_up_nodes_total 3",
        "cluster_autoscaler_node_group_max_count{node_group=\"agents\"} 4",
    ] {
        ensure!(metrics.lines().any(|found| found == line), "no metric {line}");
    }
    Ok(())
}

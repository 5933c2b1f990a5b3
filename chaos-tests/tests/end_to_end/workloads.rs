//! StatefulSets, DaemonSets, Jobs, CronJobs, PodDisruptionBudgets and rollbacks, through kubectl.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl};
use serde_json::Value;

use super::{Fixture, WAIT_TIMEOUT};

const NAMESPACE: &str = "workloads";
/// All workloads in one manifest, so that they start in parallel.
const MANIFEST: &str = include_str!("workloads.yaml");

fn get(kubectl: &Kubectl, arguments: &[&str]) -> Result<Value> {
    let text = kubectl.run(&[&["-n", NAMESPACE, "get", "-o", "json"], arguments].concat())?;
    serde_json::from_str(&text).context("parse what kubectl printed")
}

fn run(kubectl: &Kubectl, arguments: &[&str]) -> Result<String> {
    kubectl.run(&[&["-n", NAMESPACE], arguments].concat())
}

fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    object["status"]["conditions"]
        .as_array()?
        .iter()
        .find(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// Applies one workload of each kind, then checks each before and after a change.
pub fn every_workload_kind_is_reconciled(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run(&["create", "namespace", NAMESPACE])?;
    kubectl.run_with(&["-n", NAMESPACE, "apply", "-f", "-"], MANIFEST)?;
    jobs_finish(&kubectl)?;
    sets_roll_out(&kubectl)?;
    let volume_path = files_outlive_pods(fixture, &kubectl)?;
    disruption_budgets_and_endpoints_are_updated(&kubectl)?;
    a_failed_rollout_is_undone(&kubectl)?;
    kubectl.run(&["delete", "namespace", NAMESPACE, "--timeout=120s"])?;
    eventually(WAIT_TIMEOUT, "the folder of a claim that is gone goes too", || {
        Ok((!volume_path.exists()).then_some(()))
    })
}

/// A PVC without a StorageClass gets a local volume on its pod's node, and the data survives the
/// pod's replacement. Returns the volume's directory on the host.
fn files_outlive_pods(fixture: &Fixture, kubectl: &Kubectl) -> Result<PathBuf> {
    run(kubectl, &["exec", "web-0", "--", "sh", "-c", "echo kept > /data/file"])?;
    let before = get(kubectl, &["pod", "web-0"])?;
    // Do not wait: kubectl waits by name, and hangs if the replacement pod is created between
    // kubectl's get and list requests.
    run(kubectl, &["delete", "pod", "web-0", "--wait=false"])?;
    eventually(WAIT_TIMEOUT, "the next pod finds the file", || {
        let is_next = get(kubectl, &["pod", "web-0"])
            .is_ok_and(|now| now["metadata"]["uid"] != before["metadata"]["uid"]);
        let read = || run(kubectl, &["exec", "web-0", "--", "cat", "/data/file"]).ok();
        Ok(is_next.then(read).flatten().filter(|text| text.trim() == "kept"))
    })?;
    run(
        kubectl,
        &[
            "patch",
            "pvc",
            "data-web-0",
            "-p",
            r#"{"spec":{"resources":{"requests":{"storage":"2Gi"}}}}"#,
        ],
    )?;
    eventually(WAIT_TIMEOUT, "the claim is larger", || {
        Ok((get(kubectl, &["pvc", "data-web-0"])?["status"]["capacity"]["storage"] == "2Gi")
            .then_some(()))
    })?;
    let volume = get(kubectl, &["pvc", "data-web-0"])?["spec"]["volumeName"]
        .as_str()
        .context("no volume")?
        .to_owned();
    let path = run(kubectl, &["get", "pv", &volume, "-o", "jsonpath={.spec.local.path}"])?;
    let relative = path
        .strip_prefix("/var/lib/kubelet/")
        .with_context(|| format!("{path} is not the kubelet's"))?;
    let node = before["spec"]["nodeName"].as_str().context("no node")?;
    let directory = fixture.cluster.node_directory(node).join("agent/kubelet").join(relative);
    ensure!(directory.join("file").exists(), "{} has no file", directory.display());
    Ok(directory)
}

fn jobs_finish(kubectl: &Kubectl) -> Result<()> {
    run(kubectl, &["create", "job", "manual", "--from=cronjob/yearly"])?;
    run(
        kubectl,
        &["wait", "--for=condition=Complete", "job/indexed", "job/manual", "--timeout=120s"],
    )?;
    let indexed = get(kubectl, &["job", "indexed"])?;
    ensure!(
        indexed["status"]["completedIndexes"] == "0-2" && indexed["status"]["succeeded"] == 3,
        "{indexed}"
    );
    run(kubectl, &["wait", "--for=condition=Failed", "job/failing", "--timeout=120s"])?;
    let failing = get(kubectl, &["job", "failing"])?;
    let reason = condition(&failing, "FailureTarget").context("no reason")?;
    ensure!(
        reason["reason"] == "PodFailurePolicy"
            && reason["message"].to_string().contains("exit code 42"),
        "{reason}"
    );
    // The Job tracking finalizer is removed once a pod is counted.
    eventually(WAIT_TIMEOUT, "the pods of the jobs are let go", || {
        let pods = get(kubectl, &["pods", "-l", "batch.kubernetes.io/job-name"])?;
        let held = pods["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|pod| !pod["metadata"]["finalizers"].is_null())
            .count();
        Ok((held == 0).then_some(()))
    })
}

fn sets_roll_out(kubectl: &Kubectl) -> Result<()> {
    let annotate = r#"{"spec":{"template":{"metadata":{"annotations":{"version":"2"}}}}}"#;
    for (set, status) in
        [("statefulset/web", "complete"), ("daemonset/everywhere", "successfully rolled out")]
    {
        run(kubectl, &["rollout", "status", set, "--timeout=120s"])?;
        run(kubectl, &["patch", set, "-p", annotate])?;
        let output = run(kubectl, &["rollout", "status", set, "--timeout=120s"])?;
        ensure!(output.contains(status), "{output}");
        ensure!(
            run(kubectl, &["rollout", "history", set])?
                .lines()
                .filter(|line| line.starts_with(['1', '2']))
                .count()
                == 2
        );
    }
    let web = get(kubectl, &["pod", "web-1"])?;
    ensure!(
        web["metadata"]["labels"]["apps.kubernetes.io/pod-index"] == "1"
            && web["spec"]["hostname"] == "web-1",
        "{web}"
    );
    let everywhere = get(kubectl, &["daemonset", "everywhere"])?;
    let number = |name: &str| everywhere["status"][name].as_i64();
    ensure!(
        number("desiredNumberScheduled") == Some(2) && number("updatedNumberScheduled") == Some(2),
        "{everywhere}"
    );
    run(kubectl, &["rollout", "undo", "statefulset/web"])?;
    run(kubectl, &["rollout", "status", "statefulset/web", "--timeout=120s"]).map(drop)
}

fn disruption_budgets_and_endpoints_are_updated(kubectl: &Kubectl) -> Result<()> {
    eventually(WAIT_TIMEOUT, "one of two pods may be taken away", || {
        let budget = get(kubectl, &["poddisruptionbudget", "web"])?;
        let status = &budget["status"];
        Ok((status["disruptionsAllowed"] == 1 && status["currentHealthy"] == 2).then_some(()))
    })?;
    eventually(WAIT_TIMEOUT, "both pods are endpoints", || {
        let endpoints = get(kubectl, &["endpoints", "web"])?;
        let slices = get(kubectl, &["endpointslices", "-l", "kubernetes.io/service-name=web"])?;
        let addresses = endpoints["subsets"][0]["addresses"].as_array().map_or(0, Vec::len);
        let endpoints = slices["items"][0]["endpoints"].as_array().map_or(0, Vec::len);
        Ok((addresses == 2 && endpoints == 2).then_some(()))
    })
}

/// A failed rollout is rolled back automatically.
fn a_failed_rollout_is_undone(kubectl: &Kubectl) -> Result<()> {
    run(kubectl, &["rollout", "status", "deployment/careful", "--timeout=120s"])?;
    // Set the short deadline only after the first rollout, which may be slow on a busy machine.
    run(
        kubectl,
        &["patch", "deployment/careful", "-p", r#"{"spec":{"progressDeadlineSeconds":8}}"#],
    )?;
    run(kubectl, &["set", "image", "deployment/careful", "main=nowhere.example/nothing:1"])?;
    let rolled_back = eventually(WAIT_TIMEOUT, "the rollout is undone", || {
        let deployment = get(kubectl, &["deployment", "careful"])?;
        let is_reported = condition(&deployment, "RolledBack").is_some();
        Ok((is_reported && deployment["status"]["availableReplicas"] == 1).then_some(deployment))
    })?;
    ensure!(
        rolled_back["spec"]["template"]["spec"]["containers"][0]["image"] == "nginx:1.21",
        "{rolled_back}"
    );
    let events = run(kubectl, &["get", "events", "--field-selector=reason=RolledBack"])?;
    ensure!(events.contains("Rolled back from revision 2 to revision 1"), "{events}");
    Ok(())
}

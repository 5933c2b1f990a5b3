//! Tests of which pods are replaced when their node is lost.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{host::Host, suites::Test};
use serde_json::{Value, json};

use super::Fleet;
use crate::{
    safety::{apply, claim, contains, database, has_data, object, run, start_database, workload},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("the_flag_replaces_stateless_pods_and_others_wait_for_the_operator", flag),
    ("without_the_flag_only_annotated_workloads_fail_over", annotation),
    ("failover_stops_while_much_of_the_cluster_is_lost", many_nodes),
];

/// Builds a workload with an optional `kontiki.io/failover-after` annotation. The pseudo-kind
/// `Recreate` is a Deployment with that strategy.
fn annotated(kind: &str, name: &str, delay: Option<&str>) -> Value {
    let mut manifest =
        workload(if kind == "Recreate" { "Deployment" } else { kind }, name, &json!({}));
    let mut template = manifest["spec"]["template"].clone();
    template["spec"]["restartPolicy"] = "Never".into();
    match kind {
        "Recreate" => manifest["spec"]["strategy"] = json!({ "type": kind }),
        "Job" => {
            manifest = object("batch/v1", kind, name, json!({ "spec": { "template": template } }));
        }
        "Pod" => manifest = object("v1", kind, name, template),
        _ => {}
    }
    if let Some(delay) = delay {
        manifest["metadata"]["annotations"] = json!({ "kontiki.io/failover-after": delay });
    }
    manifest
}

/// Waits until the `app` labels of the pods that satisfy `matches` equal the space-separated set in
/// `expected`.
fn wait_for_apps(host: &Host, expected: &str, matches: impl Fn(&Value) -> bool) -> Result<()> {
    wait(&format!("the apps are {expected}"), || {
        let pods: Value = serde_json::from_str(&run(host, "get pods -o json")?)?;
        let pods = pods["items"].as_array().into_iter().flatten().filter(|pod| matches(pod));
        let apps: BTreeSet<_> =
            pods.filter_map(|pod| pod["metadata"]["labels"]["app"].as_str()).collect();
        ensure!(apps == expected.split_whitespace().collect(), "the matching apps are {apps:?}");
        Ok(())
    })
}

fn runs_on_m1(pod: &Value) -> bool {
    pod["spec"]["nodeName"] == "m1"
        && pod["status"]["phase"] == "Running"
        && pod["metadata"]["deletionTimestamp"].is_null()
}

fn runs_elsewhere(pod: &Value) -> bool {
    pod["spec"]["nodeName"] != "m1" && pod["status"]["phase"] == "Running"
}

fn start_on_m1(host: &Host, workloads: &[Value]) -> Result<()> {
    let names: Vec<_> =
        workloads.iter().filter_map(|workload| workload["metadata"]["name"].as_str()).collect();
    run(host, "cordon -l kubernetes.io/hostname!=m1")?;
    wait("the workloads are created", || apply(host, workloads))?;
    wait_for_apps(host, &names.join(" "), runs_on_m1)?;
    run(host, "uncordon -l kubernetes.io/hostname!=m1").map(drop)
}

fn flag(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, "--failover-after 2s"), (2, ""))?;
    let mut writer = annotated("Deployment", "writer", Some("1s"));
    let pod = &mut writer["spec"]["template"]["spec"];
    pod["volumes"] = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "files" } }]);
    pod["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    apply(host, &[claim("files")])?;
    let workloads = [
        annotated("Deployment", "web", None),
        annotated("Deployment", "never", Some("never")),
        annotated("Recreate", "recreate", None),
        annotated("Job", "job", None),
        annotated("Pod", "bare", None),
        annotated("StatefulSet", "member", Some("1s")),
        database(&json!({})),
        writer,
    ];
    start_on_m1(host, &workloads)?;
    start_database(host, &database(&json!({})))?;
    fleet.machines[0].fails("node out-of-service m1", "Ready")?;

    fleet.machines[1].power_off()?;
    wait_for_apps(host, "web", runs_elsewhere)?;
    fleet.wait_unreachable(1)?;
    wait_for_apps(host, "never recreate job bare member db writer", runs_on_m1)?;
    fleet.machines[0].fails("status", "default/db-0, default/member-0, default/writer-")?;
    fleet.machines[0].fails("status", "kontiki node out-of-service m1")?;
    wait("an event names the volume", || {
        contains(&run(host, "get events")?, "may still write to volume data")
    })?;

    fleet.machines[0].kontiki("node out-of-service m1")?;
    wait_for_apps(host, "web never recreate job member", runs_elsewhere)?;
    fleet.power_on(1)?;
    wait("status names the mark", || {
        fleet.machines[0].fails("status", "kontiki node out-of-service m1 --undo")
    })?;
    fleet.machines[0].kontiki("node out-of-service m1 --undo")?;
    has_data(host, "db-0")
}

fn annotation(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, "--disable-agent"), (2, ""))?;
    let workloads = [
        annotated("Deployment", "plain", None),
        annotated("Deployment", "typo", Some("5")),
        annotated("Deployment", "later", Some("1h")),
        annotated("Recreate", "recreate", Some("1s")),
        annotated("Job", "job", Some("1s")),
        annotated("Pod", "bare", Some("1s")),
    ];
    start_on_m1(host, &workloads)?;
    wait("an event names the typo", || {
        contains(&run(host, "get events")?, "\"5\" is neither a duration")
    })?;
    fleet.machines[1].power_off()?;
    wait_for_apps(host, "recreate job", runs_elsewhere)?;
    wait_for_apps(host, "plain typo later", runs_on_m1)?;
    fleet.power_on(1)?;
    wait_for_apps(host, "plain typo later", |pod| pod["spec"]["nodeName"] == "m1")?;
    wait("the taint is removed", || {
        ensure!(!run(host, "get node m1 -o jsonpath={.spec.taints}")?.contains("unreachable"));
        Ok(())
    })
}

/// Three of a zone's four nodes are lost. A node outside the zone fails later, so its failover
/// proves that the failover delay of the first three nodes has expired.
fn many_nodes(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, "--failover-after 4s"), (8, ""))?;
    let kubectl = fleet.machines[0].kubectl()?;
    kubectl.run(&["label", "nodes", "m1", "m2", "m3", "m4", "topology.kubernetes.io/zone=a"])?;
    start_on_m1(host, &[annotated("Deployment", "web", None)])?;
    apply(host, &[workload("Deployment", "other", &json!({ "kubernetes.io/hostname": "m5" }))])?;
    wait_for_apps(host, "other", runs_elsewhere)?;
    [3, 2, 1].into_iter().try_for_each(|machine| fleet.machines[machine].power_off())?;
    fleet.wait_unreachable(1)?;
    fleet.machines[5].power_off()?;
    wait_for_apps(host, "other", |pod| pod["metadata"]["deletionTimestamp"].is_string())?;
    fleet.power_on(3)?;
    wait_for_apps(host, "web other", runs_elsewhere)
}

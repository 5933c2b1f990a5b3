//! API extensions: custom resources as owners and dependents, and resource metrics without
//! metrics-server.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl};
use serde_json::Value;

use super::{Fixture, WAIT_TIMEOUT};

/// Allows for two kubelet scrapes and two autoscaler syncs.
const SCALING_TIMEOUT: Duration = Duration::from_secs(180);

const EXTENSIONS: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: extensions}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: busy, namespace: extensions}
spec:
  replicas: 1
  selector: {matchLabels: {app: busy}}
  template:
    metadata: {labels: {app: busy}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: c
        image: "nginx:1.21"
        command: [sh, -c, "while :; do :; done"]
        resources: {requests: {cpu: 20m}, limits: {cpu: 100m}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: busy, namespace: extensions}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: busy}
  maxReplicas: 2
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.extensions.example.com}
spec:
  group: extensions.example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
"#;

fn run(kubectl: &Kubectl, arguments: &[&str]) -> Result<String> {
    kubectl.run(&[&["-n", "extensions"], arguments].concat())
}

fn object(kind: &str, name: &str, owner: Option<&str>) -> String {
    let version = if kind == "Widget" { "extensions.example.com/v1" } else { "v1" };
    let owner_version = "extensions.example.com/v1";
    let owner = owner.map(|uid| {
        format!(
            r#", "ownerReferences": [{{"apiVersion": "{owner_version}", "kind": "Widget", "name": "owner", "uid": "{uid}", "blockOwnerDeletion": true}}]"#
        )
    });
    format!(
        r#"{{"apiVersion": "{version}", "kind": "{kind}", "metadata": {{"name": "{name}", "namespace": "extensions"{}}}}}"#,
        owner.unwrap_or_default()
    )
}

/// Custom resources take part in garbage collection and namespace deletion. `kubectl top` and the
/// HPA work without metrics-server.
pub fn custom_resources_and_metrics_api_work(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], EXTENSIONS)?;
    kubectl.run(&[
        "wait",
        "--for=condition=Established",
        "crd/widgets.extensions.example.com",
        "--timeout=120s",
    ])?;
    kubectl.run(&[
        "wait",
        "--for=condition=Available",
        "apiservice/v1.extensions.example.com",
        "--timeout=120s",
    ])?;
    custom_resources_own_and_are_owned(&kubectl)?;
    resource_metrics_are_served(&kubectl)?;
    kubectl.run(&["delete", "namespace", "extensions", "--timeout=120s"])?;
    kubectl.run(&["delete", "crd", "widgets.extensions.example.com", "--timeout=120s"]).map(drop)
}

fn custom_resources_own_and_are_owned(kubectl: &Kubectl) -> Result<()> {
    for (policy, remain) in [("background", false), ("foreground", false), ("orphan", true)] {
        let created = kubectl
            .run_with(&["create", "-o", "json", "-f", "-"], &object("Widget", "owner", None))?;
        let created: Value =
            serde_json::from_str(&created).context("parse what kubectl printed")?;
        let uid = created["metadata"]["uid"].as_str().context("no UID")?;
        for kind in ["Widget", "ConfigMap"] {
            kubectl.run_with(&["create", "-f", "-"], &object(kind, "owned", Some(uid)))?;
        }
        run(
            kubectl,
            &["delete", "widget", "owner", &format!("--cascade={policy}"), "--timeout=120s"],
        )?;
        let remaining = ["widget/owned", "configmap/owned"];
        eventually(WAIT_TIMEOUT, policy, || {
            let found = remaining.map(|name| run(kubectl, &["get", name, "-o", "json"]).ok());
            let is_expected = |found: &Option<String>| match (remain, found) {
                (true, Some(text)) => !text.contains("ownerReferences"),
                (remain, found) => remain == found.is_some(),
            };
            Ok(found.iter().all(is_expected).then_some(()))
        })?;
        if remain {
            run(kubectl, &["delete", remaining[0], remaining[1]])?;
        }
    }
    // Leave one Widget for the namespace deletion to remove.
    kubectl.run_with(&["create", "-f", "-"], &object("Widget", "last", None)).map(drop)
}

fn resource_metrics_are_served(kubectl: &Kubectl) -> Result<()> {
    run(kubectl, &["rollout", "status", "deployment/busy", "--timeout=120s"])?;
    let pods = eventually(WAIT_TIMEOUT, "the busy pod is measured", || {
        let Ok(pods) = run(kubectl, &["top", "pods", "--no-headers", "-l", "app=busy"]) else {
            return Ok(None);
        };
        let cpu = pods
            .split_whitespace()
            .nth(1)
            .and_then(|cpu| cpu.strip_suffix('m')?.parse::<u32>().ok());
        Ok(cpu.filter(|cpu| *cpu >= 20).map(|_| pods))
    })?;
    ensure!(pods.starts_with("busy-") && pods.contains("Mi"), "{pods}");
    let nodes = kubectl.run(&["top", "nodes", "--no-headers"])?;
    ensure!(nodes.lines().count() >= 2 && nodes.contains('%'), "{nodes}");
    eventually(SCALING_TIMEOUT, "the autoscaler scales", || {
        let replicas =
            run(kubectl, &["get", "deployment", "busy", "-o", "jsonpath={.spec.replicas}"])?;
        Ok((replicas == "2").then_some(()))
    })?;
    let columns = run(kubectl, &["get", "hpa", "busy", "--no-headers"])?;
    ensure!(columns.contains("%/50%"), "{columns}");
    Ok(())
}

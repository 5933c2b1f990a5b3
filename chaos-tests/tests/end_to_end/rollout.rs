//! Disruptions under load: a rolling update, and a node drain within a PodDisruptionBudget.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    api::{Api, version},
    cluster::eventually,
    history::Request,
    kubectl::Kubectl,
    workload::{Clock, requests::Requests, watches},
};
use serde_json::Value;

use super::{Fixture, WAIT_TIMEOUT};

const NAMESPACE: &str = "rollout";
const REPLICAS: usize = 3;
/// Request interval on each of two nodes: 50 requests per second in total.
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);
/// The same image under two names.
const IMAGES: [&str; 2] = ["nginx:1.21", "imported.example/nginx:1.21"];
/// Percentage of requests that may fail without a `preStop` hook.
const FAILED_PERCENT_MAX: usize = 5;
const WORKLOAD: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: steady, namespace: rollout}
spec:
  replicas: 3
  selector: {matchLabels: {app: steady}}
  template:
    metadata: {labels: {app: steady}}
    spec:
      containers:
        - name: main
          image: nginx:1.21
          imagePullPolicy: IfNotPresent
          readinessProbe: {httpGet: {port: 80}, periodSeconds: 1}
          lifecycle: {preStop: {sleep: {seconds: 2}}}
---
apiVersion: v1
kind: Service
metadata: {name: steady, namespace: rollout}
spec: {selector: {app: steady}, ports: [{port: 80}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: steady, namespace: rollout}
spec: {minAvailable: 2, selector: {matchLabels: {app: steady}}}
"#;

fn run(kubectl: &Kubectl, arguments: &[&str]) -> Result<String> {
    kubectl.run(&[&["-n", NAMESPACE], arguments].concat())
}

fn get(kubectl: &Kubectl, arguments: &[&str]) -> Result<Value> {
    serde_json::from_str(&run(kubectl, &[&["get", "-o", "json"], arguments].concat())?)
        .context("parse what kubectl printed")
}

/// Waits until the rollout is complete and exactly `REPLICAS` pods remain.
fn wait_for_rollout(kubectl: &Kubectl) -> Result<Vec<Value>> {
    run(kubectl, &["rollout", "status", "deployment/steady", "--timeout=120s"])?;
    eventually(WAIT_TIMEOUT, "only the new pods are there", || {
        let list = get(kubectl, &["pods", "-l", "app=steady"])?;
        let pods = list["items"].as_array().cloned().unwrap_or_default();
        Ok((pods.len() == REPLICAS).then_some(pods))
    })
}

/// Creates the workload and returns its ready pods.
fn deploy(kubectl: &Kubectl) -> Result<Vec<Value>> {
    kubectl.run(&["create", "namespace", NAMESPACE])?;
    kubectl.run_with(&["apply", "-f", "-"], WORKLOAD)?;
    wait_for_rollout(kubectl)
}

/// Changes the image under load and returns the outcome of each request.
fn change_image(
    fixture: &Fixture,
    kubectl: &Kubectl,
    service: SocketAddr,
    image: &str,
) -> Result<Vec<Request>> {
    let clock = Clock::start();
    let mut requests = Requests::new();
    for node in ["agent-1", "agent-2"] {
        requests.add_node(&fixture.cluster.handle(), clock, node, service, REQUEST_INTERVAL);
    }
    eventually(WAIT_TIMEOUT, "requests before the change", || {
        Ok((requests.record.count() > 20).then_some(()))
    })?;
    run(kubectl, &["set", "image", "deployment/steady", &format!("main={image}")])?;
    wait_for_rollout(kubectl)?;
    let sent = requests.record.count();
    eventually(WAIT_TIMEOUT, "requests after the change", || {
        Ok((requests.record.count() > sent + 20).then_some(()))
    })?;
    requests.stop();
    Ok(requests.record.entries())
}

fn failures(requests: &[Request]) -> Vec<&str> {
    requests.iter().filter_map(|request| request.failure.as_deref()).collect()
}

/// Sends 50 requests per second through the Service during a rolling update, each on a new
/// connection and without retries. With a 2 s `preStop` sleep, no request may fail. Without the
/// hook, a few failures are tolerated.
pub fn rolling_update_drops_no_request(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    fixture.cluster.import(&fixture.files.join("nginx.tar"))?;
    deploy(&kubectl)?;
    let address = get(&kubectl, &["service", "steady"])?["spec"]["clusterIP"]
        .as_str()
        .context("no address")?
        .to_owned();
    let service = SocketAddr::new(address.parse()?, 80);
    let requests = change_image(fixture, &kubectl, service, IMAGES[1])?;
    let failed = failures(&requests);
    ensure!(
        failed.is_empty(),
        "{} of {} requests failed: {failed:?}",
        failed.len(),
        requests.len()
    );
    println!("{} requests while the image changed, none failed", requests.len());
    let remove_hook = r#"[{"op": "remove", "path": "/spec/template/spec/containers/0/lifecycle"}]"#;
    run(&kubectl, &["patch", "deployment/steady", "--type=json", "-p", remove_hook])?;
    wait_for_rollout(&kubectl)?;
    let requests = change_image(fixture, &kubectl, service, IMAGES[0])?;
    let failed = failures(&requests);
    println!(
        "without a preStop hook {} of {} requests failed: {failed:?}",
        failed.len(),
        requests.len()
    );
    ensure!(failed.len() * 100 <= requests.len() * FAILED_PERCENT_MAX, "too many requests failed");
    Ok(())
}

/// `kubectl drain` empties a node without violating the PodDisruptionBudget, whose status is
/// watched throughout. An exhausted budget blocks eviction with the same message as in Kubernetes.
pub fn drain_respects_pod_disruption_budget(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let pods = deploy(&kubectl)?;
    let node = pods[0]["spec"]["nodeName"].as_str().context("no node")?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let api = Api::new(&fixture.cluster)?;
    let path = format!("/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets");
    let budgets =
        watches::start(runtime.handle(), &api, &path, version(&runtime.block_on(api.get(&path))?));
    let drain = |timeout: &str| {
        kubectl.run(&["drain", node, "--pod-selector=app=steady", &format!("--timeout={timeout}")])
    };
    let stricter = |count: usize| {
        run(
            &kubectl,
            &["patch", "pdb", "steady", "-p", &format!(r#"{{"spec":{{"minAvailable":{count}}}}}"#)],
        )
    };
    stricter(REPLICAS)?;
    eventually(WAIT_TIMEOUT, "nothing may go", || {
        let status = get(&kubectl, &["pdb", "steady"])?["status"].clone();
        Ok((status["disruptionsAllowed"] == 0 && status["desiredHealthy"] == REPLICAS)
            .then_some(()))
    })?;
    let refused = drain("10s").err().context("a drain against the budget")?.to_string();
    ensure!(
        refused.contains("Cannot evict pod as it would violate the pod's disruption budget."),
        "{refused}"
    );
    stricter(REPLICAS - 1)?;
    let output = drain("120s")?;
    ensure!(
        output.contains("evicted") && output.contains(&format!("node/{node} drained")),
        "{output}"
    );
    let pods = wait_for_rollout(&kubectl)?;
    ensure!(pods.iter().all(|pod| pod["spec"]["nodeName"] != node), "a pod is left on {node}");
    let listed = kubectl.run(&["get", "node", node])?;
    ensure!(listed.contains("Ready,SchedulingDisabled"), "{listed}");
    kubectl.run(&["uncordon", node])?;
    let healthy = |event: &kontiki_chaos_tests::history::Event| {
        event.object["status"]["currentHealthy"].as_u64()
    };
    let min_healthy = budgets
        .events
        .entries()
        .iter()
        .filter_map(healthy)
        .min()
        .context("the budget's status never changed")?;
    ensure!(min_healthy >= 2, "only {min_healthy} pods were healthy");
    drop(budgets);
    kubectl.run(&["delete", "namespace", NAMESPACE, "--timeout=120s"]).map(drop)
}

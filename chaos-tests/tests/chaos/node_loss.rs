//! Loss and return of a node, from the point of view of a Service's clients.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{Cluster, ClusterSize, eventually},
    footprint::{has_pod_cgroup, rules},
    kubectl::{Kubectl, program},
    node::init,
    workload::{Clock, requests::Requests},
};
use serde_json::Value;

/// One server is enough, because only an agent fails.
pub const SIZE: ClusterSize = ClusterSize { servers: 1, agents: 2 };
/// Shortens the node monitor grace period from the Kubernetes default of 50 s. Heartbeats are sent
/// every 10 s, and may be late on a busy machine.
pub const SETTINGS: [(&str, &str); 1] = [("KONTIKI_NODE_MONITOR_GRACE_PERIOD_SECONDS", "20")];
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const WORKLOAD: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: spread}
spec:
  replicas: 2
  selector: {matchLabels: {app: spread}}
  template:
    metadata: {labels: {app: spread}}
    spec:
      terminationGracePeriodSeconds: 1
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 3}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 3}
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: spread}}}
      containers:
        - {name: main, image: "nginx:1.21", readinessProbe: {httpGet: {port: 80}, periodSeconds: 1}}
---
apiVersion: v1
kind: Service
metadata: {name: spread}
spec: {selector: {app: spread}, ports: [{port: 80}]}
"#;

fn pods(kubectl: &Kubectl) -> Result<Vec<Value>> {
    Ok(kubectl.get(&["pods", "-l", "app=spread"])?["items"].as_array().cloned().unwrap_or_default())
}

fn pods_on<'a>(pods: &'a [Value], node: &str) -> Vec<&'a Value> {
    pods.iter().filter(|pod| pod["spec"]["nodeName"] == node).collect()
}

fn has_condition(object: &Value, condition: &str, status: &str) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|one| one["type"] == condition && one["status"] == status)
}

fn taints(node: &Value) -> Vec<(String, String)> {
    let text = |taint: &Value, field: &str| taint[field].as_str().unwrap_or_default().to_owned();
    node["spec"]["taints"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|taint| (text(taint, "key"), text(taint, "effect")))
        .collect()
}

/// Addresses of endpoints that are ready.
fn endpoints(kubectl: &Kubectl) -> Result<Vec<String>> {
    let slices = kubectl.get(&["endpointslices", "-l", "kubernetes.io/service-name=spread"])?;
    let all = slices["items"]
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|slice| slice["endpoints"].as_array().into_iter().flatten());
    let ready = all.filter(|endpoint| endpoint["conditions"]["ready"] == true);
    Ok(ready.filter_map(|endpoint| endpoint["addresses"][0].as_str().map(str::to_owned)).collect())
}

/// Isolates one of two agents until its pod is replaced, then checks that the agent removes the
/// evicted pod after rejoining. Requests from the other node may fail only until the lost endpoint
/// is removed.
pub fn lost_node_pods_are_replaced_and_cleaned_up_on_rejoin(cluster: &Cluster) -> Result<()> {
    let kubectl = Kubectl::new(&program()?, &cluster.kubeconfig);
    let handle = cluster.handle();
    eventually(WAIT_TIMEOUT, "a service account", || {
        kubectl.run(&["get", "serviceaccount", "default"]).map(Some)
    })?;
    kubectl.run_with(&["apply", "-f", "-"], WORKLOAD)?;
    kubectl.run(&["rollout", "status", "deployment/spread", "--timeout=120s"])?;
    let before = pods(&kubectl)?;
    let lost = "agent-2";
    let surviving = "agent-1";
    ensure!(
        pods_on(&before, lost).len() == 1 && pods_on(&before, surviving).len() == 1,
        "the pods are not spread"
    );
    let lost_pod = pods_on(&before, lost)[0].clone();
    let uid = lost_pod["metadata"]["uid"].as_str().context("no uid")?.to_owned();
    let address = lost_pod["status"]["podIP"].as_str().context("no address of the pod")?;
    let clock = Clock::start();
    let mut requests = Requests::new();
    let service = kubectl.get(&["service", "spread"])?["spec"]["clusterIP"]
        .as_str()
        .context("no address")?
        .to_owned();
    requests.add_node(
        &handle,
        clock,
        surviving,
        SocketAddr::new(service.parse()?, 80),
        Duration::from_millis(50),
    );

    cluster.node_command("isolate", lost)?;
    let started_at = Instant::now();
    let after = |description: &str| {
        println!(
            "{description} {:.1} s after the node was cut off",
            started_at.elapsed().as_secs_f64()
        );
    };
    let node = eventually(WAIT_TIMEOUT, "the node is not ready", || {
        let node = kubectl.get(&["node", lost])?;
        Ok((has_condition(&node, "Ready", "Unknown") && taints(&node).len() >= 2).then_some(node))
    })?;
    after("tainted");
    for effect in ["NoSchedule", "NoExecute"] {
        ensure!(
            taints(&node).contains(&("node.kubernetes.io/unreachable".into(), effect.into())),
            "{:?}",
            taints(&node)
        );
    }
    eventually(WAIT_TIMEOUT, "its endpoint is gone", || {
        Ok((!endpoints(&kubectl)?.iter().any(|endpoint| endpoint == address)).then_some(()))
    })?;
    after("out of the endpoints");
    eventually(WAIT_TIMEOUT, "the other node's rules forget it", || {
        Ok((!rules(&handle, surviving)?.contains(&format!("\"{address}\""))).then_some(()))
    })?;
    let isolated_at = clock.now();
    let mut milestones = vec![("forgotten", isolated_at)];
    eventually(WAIT_TIMEOUT, "another pod runs elsewhere", || {
        let now = pods(&kubectl)?;
        Ok((pods_on(&now, surviving)
            .iter()
            .filter(|pod| has_condition(pod, "Ready", "True"))
            .count()
            == 2)
            .then_some(()))
    })?;
    after("replaced");
    milestones.push(("replaced", clock.now()));
    let evicted =
        kubectl.get(&["pod", lost_pod["metadata"]["name"].as_str().unwrap_or_default()])?;
    ensure!(!evicted["metadata"]["deletionTimestamp"].is_null(), "{evicted}");
    ensure!(has_condition(&evicted, "DisruptionTarget", "True"), "{evicted}");
    ensure!(has_pod_cgroup(&handle, lost, &uid), "the pod terminated on an unreachable node");

    cluster.node_command("rejoin", lost)?;
    let started_at = Instant::now();
    eventually(WAIT_TIMEOUT, "the node is ready and takes pods again", || {
        let node = kubectl.get(&["node", lost])?;
        Ok((has_condition(&node, "Ready", "True") && taints(&node).is_empty()).then_some(()))
    })?;
    eventually(WAIT_TIMEOUT, "the evicted pod and its processes are gone", || {
        let listed = pods(&kubectl)?.iter().any(|pod| pod["metadata"]["uid"] == uid.as_str());
        let runs = has_pod_cgroup(&handle, lost, &uid);
        Ok((!listed && !runs).then_some(()))
    })?;
    println!("cleaned up {:.1} s after its return", started_at.elapsed().as_secs_f64());
    milestones.push(("cleaned up", clock.now()));
    kubectl.run(&["scale", "deployment/spread", "--replicas=4"])?;
    kubectl.run(&["rollout", "status", "deployment/spread", "--timeout=120s"])?;
    ensure!(
        !pods_on(&pods(&kubectl)?, lost).is_empty(),
        "no pod was scheduled on the rejoined node"
    );
    milestones.push(("scaled", clock.now()));
    requests.stop();
    let all = requests.record.entries();
    let late: Vec<_> = all
        .iter()
        .filter(|request| request.started_at > isolated_at && request.failure.is_some())
        .collect();
    let failed = all.iter().filter(|request| request.failure.is_some()).count();
    println!("{failed} of {} requests failed, all before the endpoint was gone", all.len());
    ensure!(
        late.is_empty(),
        "requests failed after the endpoint {address} was removed: {late:?} ({milestones:?})"
    );
    // Runs after the requests have stopped, because pausing a node that hosts endpoints would make
    // requests fail.
    pause_stop_and_kill(cluster, lost)
}

/// A paused node freezes, a stopped node stays down until started, and a killed node restarts
/// automatically.
fn pause_stop_and_kill(cluster: &Cluster, node: &str) -> Result<()> {
    let handle = cluster.handle();
    let before = init(&handle, node)?;
    let is_stopped = || -> Result<bool> {
        Ok(std::fs::read_to_string(format!("/proc/{before}/stat"))?.contains(") T "))
    };
    cluster.node_command("pause", node)?;
    eventually(WAIT_TIMEOUT, "the node stands still", || Ok(is_stopped()?.then_some(())))?;
    cluster.node_command("resume", node)?;
    eventually(WAIT_TIMEOUT, "the node goes on", || Ok((!is_stopped()?).then_some(())))?;
    cluster.node_command("kill", node)?;
    eventually(WAIT_TIMEOUT, "the node is back", || {
        Ok(init(&handle, node).ok().filter(|now| *now != before))
    })?;
    cluster.node_command("stop", node)?;
    ensure!(init(&handle, node).is_err(), "{node} still runs");
    cluster.node_command("start", node)?;
    eventually(WAIT_TIMEOUT, "the node runs again", || Ok(init(&handle, node).ok()))?;
    let unknown = cluster
        .node_command("stop", "nobody")
        .err()
        .context("a node that is not there was stopped")?
        .to_string();
    ensure!(unknown.contains("has no node nobody; it has server-1, agent-1, agent-2"), "{unknown}");
    Ok(())
}

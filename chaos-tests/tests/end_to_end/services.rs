//! Services, DNS and scheduling in a real cluster, confirming the unit tests of the proxy and the
//! scheduler.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl};
use serde_json::Value;

use super::{
    Fixture, WAIT_TIMEOUT,
    pods::{get, items, name},
};

const MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: asker}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: "nginx:1.21", command: [sleep, "100000"]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: echo}
spec:
  replicas: 2
  selector: {matchLabels: {app: echo}}
  template:
    metadata: {labels: {app: echo}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: c, image: "nginx:1.21", ports: [{containerPort: 80}]}]
---
apiVersion: v1
kind: Service
metadata: {name: echo}
spec: {selector: {app: echo}, ports: [{name: http, port: 8080, targetPort: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: each}
spec: {clusterIP: None, selector: {app: echo}, ports: [{name: http, port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: alias}
spec: {type: ExternalName, externalName: echo.default.svc.cluster.local}
---
apiVersion: v1
kind: Service
metadata: {name: nobody}
spec: {selector: {app: nobody}, ports: [{port: 80}]}
"#;

/// Tests the API server's pod and Service proxy, ExternalName and headless DNS, session affinity,
/// and that a Service without endpoints refuses connections.
pub fn services_resolve_and_route_to_their_endpoints(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], MANIFEST)?;
    kubectl.run(&["rollout", "status", "deployment/echo", "--timeout=120s"])?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/asker", "--timeout=120s"])?;
    let pods = get(&kubectl, &["pods", "-l", "app=echo"])?;
    let first = items(&pods).next().context("no pod")?;
    let pod = format!("/api/v1/namespaces/default/pods/{}:80/proxy/", name(first));
    for path in [
        "/api/v1/namespaces/default/services/echo:http/proxy/",
        "/api/v1/namespaces/default/services/echo:8080/proxy/",
        &pod,
    ] {
        let page =
            eventually(WAIT_TIMEOUT, path, || Ok(kubectl.run(&["get", "--raw", path]).ok()))?;
        ensure!(page.contains("Welcome to nginx!"), "{path}: {page}");
    }
    let refused =
        kubectl.run(&["get", "--raw", "/api/v1/namespaces/default/services/nobody/proxy/"]);
    let refused = refused.err().context("a Service without endpoints responded")?.to_string();
    ensure!(refused.contains("no endpoints available for service \"nobody\""), "{refused}");
    let page = kubectl.run(&["exec", "asker", "--", "wget", "-qO-", "http://alias:8080"])?;
    ensure!(page.contains("Welcome to nginx!"), "{page}");
    let output =
        kubectl.run(&["exec", "asker", "--", "nslookup", "each.default.svc.cluster.local"])?;
    for pod in items(&pods) {
        let address = pod["status"]["podIP"].as_str().context("no address")?;
        ensure!(output.contains(address), "{address}: {output}");
    }
    let output = kubectl.run(&[
        "exec",
        "asker",
        "--",
        "sh",
        "-c",
        "wget -qO- http://nobody 2>&1 || true",
    ])?;
    ensure!(output.contains("refused"), "{output}");
    pods_reach_themselves(&kubectl, &pods)?;
    zones_get_endpoints(&kubectl)?;
    kubectl.run(&[
        "patch",
        "service",
        "echo",
        "-p",
        r#"{"spec":{"sessionAffinity":"ClientIP"}}"#,
    ])?;
    let mut round = 0;
    eventually(WAIT_TIMEOUT, "one replica alone has a client's requests", || {
        round += 1;
        let path = format!("stay-{round}-");
        let script = format!(
            "for n in 1 2 3 4 5 6 7 8; do wget -qO- http://echo:8080/?{path} >/dev/null; done"
        );
        kubectl.run(&["exec", "asker", "--", "sh", "-c", &script])?;
        let mut backends = BTreeSet::new();
        for pod in items(&pods) {
            let log = kubectl.run(&["logs", name(pod), "--tail=8"])?;
            let own_requests = log.lines().rev().take_while(|line| line.contains(&path)).count();
            if own_requests == 8 {
                backends.insert(name(pod));
            }
        }
        Ok((backends.len() == 1).then_some(()))
    })?;
    kubectl
        .run(&[
            "delete",
            "deployment/echo",
            "service/echo",
            "service/each",
            "service/alias",
            "service/nobody",
            "pod/asker",
            "--wait=false",
        ])
        .map(drop)
}

/// With topology-aware routing, the EndpointSlice hints assign one of the two replicas to each of
/// the two zones, regardless of where the replicas run. Removing the annotation removes the hints.
fn zones_get_endpoints(kubectl: &Kubectl) -> Result<()> {
    const ZONE: &str = "topology.kubernetes.io/zone";
    const MODE: &str = "service.kubernetes.io/topology-mode";
    for (node, zone) in [("agent-1", "east"), ("agent-2", "west")] {
        kubectl.run(&["label", "node", node, &format!("{ZONE}={zone}")])?;
    }
    let served = |expected: &[&str]| {
        eventually(WAIT_TIMEOUT, &format!("endpoints for {expected:?}"), || {
            let slices =
                get(kubectl, &["endpointslices", "-l", "kubernetes.io/service-name=echo"])?;
            let endpoints = items(&slices)
                .flat_map(|slice| slice["endpoints"].as_array().into_iter().flatten());
            let zones: BTreeSet<_> = endpoints
                .filter_map(|endpoint| endpoint["hints"]["forZones"][0]["name"].as_str())
                .collect();
            Ok(zones.iter().eq(expected).then_some(()))
        })
    };
    kubectl.run(&["annotate", "service", "echo", &format!("{MODE}=Auto")])?;
    served(&["east", "west"])?;
    kubectl.run(&["annotate", "service", "echo", &format!("{MODE}-")])?;
    served(&[])?;
    kubectl.run(&["label", "node", "agent-1", "agent-2", &format!("{ZONE}-")]).map(drop)
}

/// Hairpin traffic: twenty requests through the Service all succeed, and at least one reaches the
/// pod that sent it.
fn pods_reach_themselves(kubectl: &Kubectl, pods: &Value) -> Result<()> {
    for pod in items(pods).map(name) {
        let script = format!(
            "n=0; while [ $n -lt 20 ]; do n=$((n+1)); wget -qO- http://echo:8080/?from-{pod} \
             >/dev/null || exit 1; done"
        );
        kubectl.run(&["exec", pod, "--", "sh", "-c", &script])?;
        let log = kubectl.run(&["logs", pod])?;
        ensure!(log.contains(&format!("?from-{pod}")), "no hairpin request reached {pod}: {log}");
    }
    Ok(())
}

const ANTI_AFFINITY: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: apart}
spec:
  replicas: 3
  selector: {matchLabels: {app: apart}}
  template:
    metadata: {labels: {app: apart}}
    spec:
      terminationGracePeriodSeconds: 0
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: apart}}}]
      containers: [{name: c, image: "nginx:1.21"}]
"#;

fn port_holder(pod: &str, node: &str, class: &str) -> String {
    format!(
        r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"name":"{pod}"}},"spec":{{"priorityClassName":"{class}",
        "terminationGracePeriodSeconds":0,"nodeSelector":{{"kubernetes.io/hostname":"{node}"}},
        "containers":[{{"name":"c","image":"nginx:1.21","ports":[{{"containerPort":80,"hostPort":31987}}]}}]}}}}"#
    )
}

/// Tests anti-affinity with three replicas on two workers, and preemption with two pods that need
/// the same hostPort.
pub fn anti_affinity_and_preemption_work(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], ANTI_AFFINITY)?;
    eventually(WAIT_TIMEOUT, "two pods apart and one that waits", || {
        let pods = get(&kubectl, &["pods", "-l", "app=apart"])?;
        let nodes: BTreeSet<&str> =
            items(&pods).filter_map(|pod| pod["spec"]["nodeName"].as_str()).collect();
        let messages =
            items(&pods).filter_map(|pod| pod["status"]["conditions"][0]["message"].as_str());
        let expected = "2 node(s) didn't match pod anti-affinity rules";
        Ok((nodes.len() == 2 && messages.into_iter().any(|message| message.contains(expected)))
            .then_some(()))
    })?;
    kubectl.run(&["delete", "deployment/apart", "--wait=false"])?;
    let nodes = get(&kubectl, &["nodes", "-l", "!node-role.kubernetes.io/control-plane"])?;
    let node = name(items(&nodes).next().context("no worker")?).to_owned();
    for (class, value) in [("lesser", "10"), ("greater", "1000")] {
        kubectl.run(&["create", "priorityclass", class, "--value", value])?;
    }
    kubectl.run_with(&["create", "-f", "-"], &port_holder("holder", &node, "lesser"))?;
    kubectl.run(&["wait", "--for=condition=PodScheduled", "pod/holder", "--timeout=120s"])?;
    kubectl.run_with(&["create", "-f", "-"], &port_holder("taker", &node, "greater"))?;
    kubectl.run(&["wait", "--for=condition=PodScheduled", "pod/taker", "--timeout=120s"])?;
    ensure!(
        kubectl.run(&["get", "pod", "holder"]).is_err(),
        "the lower-priority pod was not preempted"
    );
    let events = kubectl.run(&["get", "events", "--field-selector=reason=Preempted"])?;
    ensure!(events.contains("Preempted by pod") && events.contains(&node), "{events}");
    kubectl
        .run(&[
            "delete",
            "pod/taker",
            "priorityclass/lesser",
            "priorityclass/greater",
            "--wait=false",
        ])
        .map(drop)
}

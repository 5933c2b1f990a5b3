//! NetworkPolicies: which connections are allowed and which are denied.

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl};

use super::{Fixture, WAIT_TIMEOUT};

/// A web server and two clients.
const PODS: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: fenced}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: fenced, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: "nginx:1.21", ports: [{name: http, containerPort: 80}]}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: fenced}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: friend, namespace: fenced, labels: {role: friend}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: "nginx:1.21", command: [sleep, "100000"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: stranger, namespace: fenced}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: "nginx:1.21", command: [sleep, "100000"]}]
"#;

const DENY_INGRESS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: nobody, namespace: fenced}
spec: {podSelector: {}, policyTypes: [Ingress]}
"#;

const ALLOW_FRIENDS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: friends, namespace: fenced}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {role: friend}}}], ports: [{port: http}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: silence, namespace: fenced}
spec: {podSelector: {matchLabels: {may: nothing}}, policyTypes: [Egress]}
"#;

/// A pod with all egress denied, which logs whether its first request succeeded. Kubelet probes
/// still reach it.
const EGRESS_DENIED_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: silent, namespace: fenced, labels: {role: friend, may: nothing}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: c
      image: nginx:1.21
      command: [sh, -c, "curl -sf -m 2 -o /dev/null http://web && echo heard || echo silence; exec nginx -g 'daemon off;'"]
      readinessProbe: {httpGet: {port: 80, path: /}, periodSeconds: 1}
"#;

fn is_reachable(kubectl: &Kubectl, client: &str) -> bool {
    kubectl
        .run(&[
            "exec",
            "-n",
            "fenced",
            client,
            "--",
            "curl",
            "-sf",
            "-m",
            "1",
            "-o",
            "/dev/null",
            "http://web",
        ])
        .is_ok()
}

fn wait_for_reachability(kubectl: &Kubectl, client: &str, reachable: bool) -> Result<()> {
    let description =
        format!("{client} {} an answer", if reachable { "gets" } else { "no longer gets" });
    eventually(WAIT_TIMEOUT, &description, || {
        Ok((is_reachable(kubectl, client) == reachable).then_some(()))
    })
}

/// NetworkPolicies allow only the selected clients, and apply from the moment a pod starts. Tests
/// two clients of a Service as policies are added and removed, and a pod that connects immediately
/// on startup.
pub fn network_policies_allow_only_selected_clients(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], PODS)?;
    kubectl.run(&[
        "wait",
        "-n",
        "fenced",
        "--for=condition=Ready",
        "pod",
        "--all",
        "--timeout=120s",
    ])?;
    wait_for_reachability(&kubectl, "friend", true)?;
    wait_for_reachability(&kubectl, "stranger", true)?;
    kubectl.run_with(&["apply", "-f", "-"], DENY_INGRESS)?;
    wait_for_reachability(&kubectl, "friend", false)?;
    kubectl.run_with(&["apply", "-f", "-"], ALLOW_FRIENDS)?;
    wait_for_reachability(&kubectl, "friend", true)?;
    ensure!(
        !is_reachable(&kubectl, "stranger"),
        "a client that no policy allows can reach the Service"
    );
    kubectl.run_with(&["apply", "-f", "-"], EGRESS_DENIED_POD)?;
    kubectl.run(&[
        "wait",
        "-n",
        "fenced",
        "--for=condition=Ready",
        "pod/silent",
        "--timeout=120s",
    ])?;
    let output = kubectl.run(&["logs", "-n", "fenced", "silent"])?;
    ensure!(output.lines().next().context("it said nothing")? == "silence", "{output}");
    kubectl.run(&["delete", "networkpolicy", "-n", "fenced", "--all"])?;
    wait_for_reachability(&kubectl, "stranger", true)?;
    kubectl.run(&["delete", "namespace", "fenced", "--wait=false"]).map(drop)
}

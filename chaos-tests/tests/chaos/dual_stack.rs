//! Pod connectivity in a dual-stack cluster.

use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    cluster::{Cluster, ClusterSize, eventually},
    kubectl::{Kubectl, program},
};

/// Two nodes, to test cross-node traffic.
pub const SIZE: ClusterSize = ClusterSize { servers: 1, agents: 1 };
/// Equivalent to `kontiki up --ip-family dual`.
pub const SETTINGS: [(&str, &str); 1] = [("KONTIKI_IP_FAMILY", "dual")];
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the nodes to pull the image.
const PULL_TIMEOUT: Duration = Duration::from_secs(120);

/// A web server on one node and a client on the other.
const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: agent-1
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: "nginx:1.21", ports: [{containerPort: 80, hostPort: 8080}]}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: asker}
spec:
  nodeName: server-1
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: "nginx:1.21", command: [sleep, "100000"]}]
"#;

const DENY_INGRESS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: nobody}
spec: {podSelector: {matchLabels: {app: web}}, policyTypes: [Ingress]}
"#;

/// Returns the values that a JSONPath expression selects from an object.
fn lines(kubectl: &Kubectl, object: &str, template: &str) -> Result<Vec<String>> {
    let output = kubectl.run(&[
        "get",
        object,
        "-o",
        &format!("jsonpath={{range {template}}}{{@}}{{\"\\n\"}}{{end}}"),
    ])?;
    Ok(output.lines().map(str::to_owned).collect())
}

/// A pod can reach a pod on another node over IPv6 by pod IP, NodePort and hostPort, and over both
/// IP families by Service name. A NetworkPolicy applies to both families.
pub fn pods_communicate_over_ipv4_and_ipv6(cluster: &Cluster) -> Result<()> {
    let kubectl = Kubectl::new(&program()?, &cluster.kubeconfig);
    kubectl.run_with(&["apply", "-f", "-"], PODS)?;
    let wait = ["wait", "--for=condition=Ready", "pod", "--all", "--timeout=10s"];
    eventually(PULL_TIMEOUT, "both pods are ready", || kubectl.run(&wait).map(Some))?;
    let pod = lines(&kubectl, "pod/web", ".status.podIPs[*].ip")?;
    let node =
        lines(&kubectl, "node/agent-1", ".status.addresses[?(@.type==\"InternalIP\")].address")?;
    ensure!(
        pod.len() == 2 && node.len() == 2 && pod[1].contains(':') && node[1].contains(':'),
        "{pod:?} on {node:?}"
    );
    let is_reachable = |family: &str, url: &str| {
        kubectl
            .run(&[
                "exec",
                "asker",
                "--",
                "curl",
                "-gsf",
                "-m",
                "1",
                family,
                "-o",
                "/dev/null",
                url,
            ])
            .is_ok()
    };
    let pod = &pod[1];
    let node = &node[1];
    for url in [
        format!("http://[{pod}]"),
        format!("http://[{node}]:30080"),
        format!("http://[{node}]:8080"),
        "http://web".into(),
    ] {
        eventually(WAIT_TIMEOUT, &format!("{url} answers over IPv6"), || {
            Ok(is_reachable("-6", &url).then_some(()))
        })?;
    }
    eventually(WAIT_TIMEOUT, "http://web answers over IPv4", || {
        Ok(is_reachable("-4", "http://web").then_some(()))
    })?;
    kubectl.run_with(&["apply", "-f", "-"], DENY_INGRESS)?;
    for family in ["-4", "-6"] {
        eventually(WAIT_TIMEOUT, "the policy holds", || {
            Ok((!is_reachable(family, "http://web")).then_some(()))
        })?;
    }
    Ok(())
}

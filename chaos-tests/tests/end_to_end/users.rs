//! Pods with user namespaces, and pod-level resources.

use std::{fs, os::unix::fs::PermissionsExt};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_chaos_tests::{cluster::eventually, registry};

use super::{Fixture, WAIT_TIMEOUT, features::USER_NAMESPACES};

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: nobody}
spec:
  hostUsers: false
  shareProcessNamespace: true
  terminationGracePeriodSeconds: 1
  resources: {limits: {cpu: 500m, memory: 64Mi}}
  containers:
    - name: main
      image: nginx:1.21
      command: [sh, -c, "echo said > /data/file && echo said > /own && sleep 100000"]
      securityContext: {procMount: Unmasked}
      readinessProbe: {exec: {command: [cat, /own]}}
      volumeMounts: [{name: data, mountPath: /data}, {name: map, mountPath: /map}]
    - {name: other, image: "nginx:1.21", command: [sleep, "100000"]}
  volumes: [{name: data, emptyDir: {}}, {name: map, configMap: {name: kube-root-ca.crt}}]
"#;

/// With `hostUsers: false`, root owns the pod's files and volumes but maps to an unprivileged UID
/// on the host. Containers inherit the pod-level limits.
pub fn user_namespace_maps_root_to_unprivileged_uid(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], POD)?;
    if USER_NAMESPACES.is_refused(&kubectl, "nobody")? {
        return kubectl.run(&["delete", "pod", "nobody"]).map(drop);
    }
    kubectl.run(&["wait", "--for=condition=Ready", "pod/nobody", "--timeout=120s"])?;
    let exec =
        |script: &str| kubectl.run(&["exec", "nobody", "-c", "main", "--", "sh", "-c", script]);
    let owners = exec("busybox stat -c %u /data/file /own /etc/passwd /map/ca.crt /data /map /")?;
    ensure!(
        owners.split_whitespace().all(|owner| owner == "0"),
        "root does not own all of the pod's files: {owners:?}"
    );
    let map = exec("cat /proc/self/uid_map")?;
    let numbers: Vec<u32> =
        map.split_whitespace().filter_map(|number| number.parse().ok()).collect();
    let [0, first, 65_536] = numbers[..] else { anyhow::bail!("unexpected users: {map:?}") };
    ensure!(
        first >= 65_536 && first % 65_536 == 0,
        "the pod's UID range is misaligned or overlaps the node's UIDs: {map:?}"
    );
    let running = processes_of(first)?;
    ensure!(
        running.iter().filter(|command| command.contains("sleep 100000")).count() >= 2,
        "expected both containers to run as host UID {first}, found {running:?}"
    );
    let limit = exec(
        "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || \
         true",
    )?;
    ensure!(limit.trim() == (64 << 20).to_string(), "unexpected container memory limit: {limit:?}");
    let class = kubectl.run(&[
        "get",
        "pod",
        "nobody",
        "-o",
        "jsonpath={.status.qosClass} {.spec.resources.requests.memory}",
    ])?;
    ensure!(class == "Guaranteed 64Mi", "{class}");
    for (node, directory) in [("agent-1", "agent"), ("server-2", "store")] {
        let directory = fixture.cluster.node_directory(node).join(directory);
        let mode = fs::metadata(&directory)
            .with_context(|| format!("look at {}", directory.display()))?
            .permissions()
            .mode()
            & 0o777;
        ensure!(
            mode == 0o700,
            "other users of the machine may look into {}: {mode:o}",
            directory.display()
        );
    }
    kubectl.run(&["delete", "pod", "nobody"]).map(drop)
}

/// A ServiceAccount that may pull private images, and RBAC that lets nodes request tokens for the
/// `registry` audience.
const PULLER: &str = r#"
apiVersion: v1
kind: ServiceAccount
metadata: {name: puller, annotations: {PULLS: "yes"}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: registry-tokens}
rules: [{verbs: [request-serviceaccounts-token-audience], apiGroups: [""], resources: [registry]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: registry-tokens}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: registry-tokens}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: Group, name: "system:nodes"}]
"#;

/// A private image requires credentials even if it is already cached on the node. They can come
/// from a pull secret, from the pod's ServiceAccount, or from the node's credential provider, which
/// covers all pods.
pub fn cached_private_image_requires_credentials(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let host = registry::private_host();
    let user = registry::USER;
    let password = registry::PASSWORD;
    let auth = BASE64_STANDARD.encode(format!("{user}:{password}"));
    let secret = format!(r#"{{"auths":{{"{host}":{{"auth":"{auth}"}}}}}}"#);
    let secret = format!("--from-literal=.dockerconfigjson={secret}");
    kubectl.run(&[
        "create",
        "secret",
        "generic",
        "pull",
        "--type=kubernetes.io/dockerconfigjson",
        &secret,
    ])?;
    let pod = |name: &str, secrets: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: agent-2, \
             terminationGracePeriodSeconds: 1, imagePullSecrets: [{secrets}], containers: [{{name: \
             main, image: \"{host}/library/nginx:1.21\", command: [sleep, \"1000\"]}}]}}}}"
        )
    };
    kubectl.run_with(&["create", "-f", "-"], &pod("knows", "{name: pull}"))?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/knows", "--timeout=120s"])?;
    kubectl.run_with(&["create", "-f", "-"], &pod("guesses", ""))?;
    eventually(WAIT_TIMEOUT, "a pod without the password is refused", || {
        let reason = "jsonpath={.status.containerStatuses[0].state.waiting.reason}";
        let reason = kubectl.run(&["get", "pod", "guesses", "-o", reason])?;
        ensure!(
            matches!(
                reason.as_str(),
                "" | "ContainerCreating" | "ErrImagePull" | "ImagePullBackOff"
            ),
            "{reason}"
        );
        Ok(reason.contains("Pull").then_some(()))
    })?;
    let records = fs::read_to_string(
        fixture.cluster.node_directory("agent-2").join("agent/kubelet/image_access.json"),
    )?;
    let prefix = &records[records.find("sha256:").context("no pull is recorded")?..][..19];
    let by_prefix = pod("abbreviates", "").replace(&format!("{host}/library/nginx:1.21"), prefix);
    kubectl.run_with(
        &["create", "-f", "-"],
        &by_prefix.replace("command:", "imagePullPolicy: Never, command:"),
    )?;
    eventually(WAIT_TIMEOUT, "a pod that names a prefix of the image's ID is refused", || {
        let state = kubectl.run(&[
            "get",
            "pod",
            "abbreviates",
            "-o",
            "jsonpath={.status.containerStatuses[0].state}",
        ])?;
        ensure!(state.contains("ErrImageNeverPull"), "{state}");
        Ok(Some(()))
    })?;
    kubectl.run_with(&["apply", "-f", "-"], &PULLER.replace("PULLS", registry::PULL_ANNOTATION))?;
    let with_service_account = pod("accounted", "")
        .replace("agent-2", "agent-1")
        .replace("imagePull", "serviceAccountName: puller, imagePull");
    kubectl.run_with(&["create", "-f", "-"], &with_service_account)?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/accounted", "--timeout=120s"])?;
    fs::write(fixture.cluster.directory().join(registry::ALLOW_NODES_FILE), "")?;
    kubectl.run_with(&["create", "-f", "-"], &pod("trusted", "").replace("agent-2", "agent-1"))?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/trusted", "--timeout=120s"])?;
    kubectl
        .run_with(&["delete", "-f", "-"], &PULLER.replace("PULLS", registry::PULL_ANNOTATION))?;
    kubectl
        .run(&["delete", "pod/knows", "pod/guesses", "pod/accounted", "pod/trusted", "secret/pull"])
        .map(drop)
}

const UNKNOWN_HANDLER_POD: &str = r#"
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: fenced}
handler: gvisor
---
apiVersion: v1
kind: Pod
metadata: {name: fenced}
spec:
  runtimeClassName: fenced
  containers: [{name: c, image: "nginx:1.21"}]
"#;

/// A pod whose RuntimeClass handler is not configured stays Pending with an event, instead of
/// running unsandboxed.
pub fn pod_with_unknown_runtime_handler_stays_pending(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], UNKNOWN_HANDLER_POD)?;
    let expected = "no runtime for \"gvisor\" is configured";
    eventually(WAIT_TIMEOUT, "the node says what it lacks", || {
        Ok(kubectl.run(&["events", "--for=pod/fenced"])?.contains(expected).then_some(()))
    })?;
    let phase = kubectl.run(&["get", "pod", "fenced", "-o", "jsonpath={.status.phase}"])?;
    ensure!(phase == "Pending", "the pod is {phase} instead of Pending");
    kubectl.run(&["delete", "pod/fenced", "runtimeclass/fenced"]).map(drop)
}

/// Returns the command lines of the host processes with this UID.
fn processes_of(user: u32) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for process in
        fs::read_dir("/proc").context("list processes")?.flatten().map(|entry| entry.path())
    {
        // The process may have exited.
        let Ok(status) = fs::read_to_string(process.join("status")) else { continue };
        let owner = status.lines().find_map(|line| {
            line.strip_prefix("Uid:")?.split_whitespace().next()?.parse::<u32>().ok()
        });
        if owner == Some(user) {
            found.push(
                fs::read_to_string(process.join("cmdline")).unwrap_or_default().replace('\0', " "),
            );
        }
    }
    Ok(found)
}

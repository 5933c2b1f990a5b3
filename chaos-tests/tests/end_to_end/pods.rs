//! Tests of pods that run real containers behind a Service, driven through kubectl.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use super::{DEPLOYMENT, Fixture, WAIT_TIMEOUT};

/// Replica count of the example Deployment.
const REPLICAS: usize = 3;

pub(super) fn get(kubectl: &Kubectl, arguments: &[&str]) -> Result<Value> {
    let text = kubectl.run(&[&["get", "-o", "json"], arguments].concat())?;
    serde_json::from_str(&text).context("parse what kubectl printed")
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

pub(super) fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions
        .into_iter()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Waits until the example has exactly `count` pods, all ready, and returns them.
fn ready(kubectl: &Kubectl, count: usize) -> Result<Vec<Value>> {
    eventually(WAIT_TIMEOUT, &format!("{count} ready pods"), || {
        let list = get(kubectl, &["pods", "-l", "app=nginx"])?;
        let pods: Vec<Value> = items(&list).cloned().collect();
        let all = pods.len() == count
            && pods
                .iter()
                .all(|pod| is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null());
        Ok(all.then_some(pods))
    })
}

/// Creates the example's Deployment and waits for its pods.
fn deploy(kubectl: &Kubectl) -> Result<()> {
    kubectl.run_with(&["apply", "-f", "-"], DEPLOYMENT)?;
    ready(kubectl, REPLICAS).map(drop)
}

/// Starts a long-running pod to send requests from.
fn client(kubectl: &Kubectl) -> Result<()> {
    kubectl.run(&[
        "run",
        "client",
        "--image=nginx:1.21",
        "--restart=Never",
        "--command",
        "--",
        "sleep",
        "100000",
    ])?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/client", "--timeout=120s"]).map(drop)
}

/// Exposes the example and sends requests to the Service's DNS name until every replica has logged
/// one. The registry log confirms that each node pulled the image.
pub fn nginx_runs_behind_a_service(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], DEPLOYMENT)?;
    let output = kubectl.run(&["rollout", "status", "deployment/nginx", "--timeout=120s"])?;
    ensure!(output.contains("successfully rolled out"), "{output}");
    let pods = ready(&kubectl, REPLICAS)?;
    let used: BTreeSet<&str> =
        pods.iter().filter_map(|pod| pod["status"]["hostIP"].as_str()).collect();
    let pulled = fixture.registry.pulled_by()?;
    ensure!(
        used.len() == 2 && used.iter().all(|node| pulled.iter().any(|from| from == node)),
        "{used:?} run it, {pulled:?} pulled it"
    );
    kubectl.run(&["expose", "deployment", "nginx", "--port=80"])?;
    client(&kubectl)?;
    let address = get(&kubectl, &["pod", "client"])?["status"]["podIP"]
        .as_str()
        .context("no address")?
        .to_owned();
    eventually(WAIT_TIMEOUT, "each replica logs a request of the client", || {
        let page = kubectl.run(&["exec", "client", "--", "wget", "-qO-", "http://nginx"])?;
        ensure!(page.contains("Welcome to nginx!"), "{page}");
        for pod in &pods {
            let log = kubectl.run(&["logs", name(pod)])?;
            if !log.lines().any(|line| line.starts_with(&address) && line.contains("GET / ")) {
                return Ok(None);
            }
        }
        Ok(Some(()))
    })?;
    names_resolve(&kubectl)?;
    check_external_access(&kubectl)
}

fn names_resolve(kubectl: &Kubectl) -> Result<()> {
    let cluster_ip = get(kubectl, &["service", "nginx"])?["spec"]["clusterIP"]
        .as_str()
        .context("no address")?
        .to_owned();
    for (query_name, expected) in [
        ("nginx.default.svc.cluster.local", cluster_ip.as_str()),
        ("kubernetes.default.svc.cluster.local", "10.96.0.1"),
    ] {
        let output = kubectl.run(&["exec", "client", "--", "nslookup", query_name])?;
        ensure!(output.contains(expected), "{query_name}: {output}");
    }
    let secret = kubectl.run(&[
        "exec",
        "client",
        "--",
        "cat",
        "/var/run/secrets/kubernetes.io/serviceaccount/namespace",
    ])?;
    ensure!(secret.trim() == "default", "{secret}");
    Ok(())
}

/// The host can reach a NodePort on 127.0.0.1, and a LoadBalancer Service at its ingress IP.
fn check_external_access(kubectl: &Kubectl) -> Result<()> {
    kubectl.run(&[
        "expose",
        "deployment",
        "nginx",
        "--name=nginx-outside",
        "--port=80",
        "--type=LoadBalancer",
    ])?;
    let address = eventually(WAIT_TIMEOUT, "an address of the load balancer", || {
        let service = get(kubectl, &["service", "nginx-outside"])?;
        Ok(service["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().map(str::to_owned))
    })?;
    let service = get(kubectl, &["service", "nginx-outside"])?;
    let port = service["spec"]["ports"][0]["nodePort"]
        .as_u64()
        .and_then(|port| u16::try_from(port).ok())
        .context("no node port")?;
    for at in [("127.0.0.1", port), (address.as_str(), 80)] {
        eventually(WAIT_TIMEOUT, &format!("an answer at {at:?}"), || {
            let mut stream = TcpStream::connect(at)?;
            stream.set_read_timeout(Some(Duration::from_secs(2)))?;
            stream.write_all(b"GET / HTTP/1.1\r\nHost: nginx\r\nConnection: close\r\n\r\n")?;
            let mut page = String::new();
            stream.read_to_string(&mut page)?;
            Ok(page.contains("Welcome to nginx!").then_some(()))
        })?;
    }
    kubectl.run(&["delete", "service", "nginx-outside"]).map(drop)
}

/// Half-CPU pods fill both workers. Further pods are unschedulable, with the same message as in
/// Kubernetes.
pub fn scaling_fills_the_workers(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    deploy(&kubectl)?;
    let nodes = get(&kubectl, &["nodes", "-l", "!node-role.kubernetes.io/control-plane"])?;
    let cpus: usize = items(&nodes)
        .filter_map(|node| node["status"]["allocatable"]["cpu"].as_str()?.parse::<usize>().ok())
        .sum();
    let fit = cpus * 2;
    kubectl.run(&["scale", "deployment/nginx", &format!("--replicas={fit}")])?;
    ready(&kubectl, fit)?;
    kubectl.run(&["scale", "deployment/nginx", &format!("--replicas={}", fit + 2)])?;
    let expected = "0/5 nodes are available: 2 Insufficient cpu, 3 node(s) had untolerated \
                  taint(s). no new claims to deallocate, preemption: 0/5 nodes are available: 2 No \
                  preemption victims found for incoming pod, 3 Preemption is not helpful for \
                  scheduling.";
    eventually(WAIT_TIMEOUT, "two pods that fit nowhere", || {
        let list =
            get(&kubectl, &["pods", "-l", "app=nginx", "--field-selector=status.phase=Pending"])?;
        let unschedulable = items(&list)
            .filter(|pod| pod["status"]["conditions"][0]["message"] == expected)
            .count();
        ensure!(
            unschedulable == 2,
            "{unschedulable} pods have the expected unschedulable message: {list}"
        );
        Ok(Some(()))
    })?;
    let events = kubectl.run(&["get", "events", "--field-selector=reason=FailedScheduling"])?;
    ensure!(events.contains(expected), "{events}");
    kubectl.run(&["scale", "deployment/nginx", &format!("--replicas={REPLICAS}")])?;
    ready(&kubectl, REPLICAS).map(drop)
}

/// A template change rolls out new pods and can be undone. The memory limit is set on the pod's
/// cgroup.
pub fn a_rollout_replaces_pods_within_its_limits(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    deploy(&kubectl)?;
    let before = ready(&kubectl, REPLICAS)?;
    kubectl.run(&["set", "env", "deployment/nginx", "COLOR=green"])?;
    let output = kubectl.run(&["rollout", "status", "deployment/nginx", "--timeout=120s"])?;
    ensure!(output.contains("successfully rolled out"), "{output}");
    let after = ready(&kubectl, REPLICAS)?;
    ensure!(
        after.iter().all(|pod| before.iter().all(|old| name(old) != name(pod))),
        "an old pod is still there"
    );
    let color = kubectl.run(&["exec", name(&after[0]), "--", "sh", "-c", "echo $COLOR"])?;
    ensure!(color.trim() == "green", "{color}");
    let sets = get(&kubectl, &["replicasets", "-l", "app=nginx"])?;
    let sizes: BTreeSet<u64> =
        items(&sets).filter_map(|set| set["spec"]["replicas"].as_u64()).collect();
    ensure!(sizes == BTreeSet::from([0, 3]), "{sizes:?}");
    kubectl.run(&["rollout", "undo", "deployment/nginx"])?;
    kubectl.run(&["rollout", "status", "deployment/nginx", "--timeout=120s"])?;
    let history = kubectl.run(&["rollout", "history", "deployment/nginx"])?;
    ensure!(history.contains("2 ") && history.contains("3 "), "{history}");
    let pod = &ready(&kubectl, REPLICAS)?[0];
    let uid = pod["metadata"]["uid"].as_str().context("no uid")?;
    let node = pod["spec"]["nodeName"].as_str().context("no node")?;
    let group = format!("kontiki/{}/{node}/kubepods/pod{uid}", fixture.cluster.name);
    let read = |file: String| std::fs::read_to_string(file).ok();
    let limit = read(format!("/sys/fs/cgroup/memory/{group}/memory.limit_in_bytes"))
        .or(read(format!("/sys/fs/cgroup/{group}/memory.max")));
    ensure!(limit.as_deref().map(str::trim) == Some("536870912"), "{group}: {limit:?}");
    Ok(())
}

/// A deleted pod is replaced, `logs -f` streams, and exec returns the output and exit code.
pub fn pods_are_replaced_and_serve_logs_and_exec(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    deploy(&kubectl)?;
    client(&kubectl)?;
    let before = ready(&kubectl, REPLICAS)?;
    kubectl.run(&["delete", "pod", name(&before[0])])?;
    let after = ready(&kubectl, REPLICAS)?;
    ensure!(
        after.iter().all(|pod| name(pod) != name(&before[0])),
        "the deleted pod is still there"
    );
    let described = kubectl.run(&["describe", "pod", name(&after[0])])?;
    ensure!(
        described.contains("Container started")
            && described.contains("QoS Class:                   Guaranteed"),
        "{described}"
    );
    let tail = kubectl.run(&["logs", "-l", "app=nginx", "--tail=1", "--prefix"])?;
    ensure!(tail.lines().count() <= REPLICAS, "{tail}");
    let output =
        kubectl.run(&["exec", "client", "--", "sh", "-c", "echo out; echo err >&2; exit 3"]);
    let error = output.err().context("a command that fails must not succeed")?.to_string();
    ensure!(error.contains("out") && error.contains("exit code 3"), "{error}");
    let missing = kubectl
        .run(&["logs", "client", "-c", "other"])
        .err()
        .context("a container that is not there has no log")?;
    ensure!(
        missing.to_string().contains("container other is not valid for pod client"),
        "{missing}"
    );
    let manifest = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"counter"},"spec":{"restartPolicy":"Never","containers":[
        {"name":"c","image":"nginx:1.21","command":["sh","-c","for i in 1 2 3; do echo line $i; sleep 1; done"]}]}}"#;
    kubectl.run_with(&["create", "--validate=false", "-f", "-"], manifest)?;
    eventually(WAIT_TIMEOUT, "the counter runs", || {
        let phase = get(&kubectl, &["pod", "counter"])?["status"]["phase"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        Ok((phase != "Pending").then_some(()))
    })?;
    let followed = kubectl.run(&["logs", "-f", "counter"])?;
    ensure!(followed == "line 1\nline 2\nline 3\n", "{followed:?}");
    eventually(WAIT_TIMEOUT, "the counter has succeeded", || {
        Ok((get(&kubectl, &["pod", "counter"])?["status"]["phase"] == "Succeeded").then_some(()))
    })
}

const CONFIGURED_PODS: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {color: blue, file.txt: from the map}
---
apiVersion: v1
kind: Secret
metadata: {name: hidden}
stringData: {password: s3cret}
---
apiVersion: v1
kind: Pod
metadata: {name: fed}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  initContainers:
    - {name: first, image: "nginx:1.21", command: [sh, -c, "echo prepared > /shared/note"], volumeMounts: [{name: shared, mountPath: /shared}]}
  containers:
    - name: main
      image: nginx:1.21
      command: [sh, -c, "echo $(COLOR) $PASSWORD $NAME; cat /shared/note /map/file.txt; id -u; sleep 1000"]
      securityContext: {runAsUser: 33}
      env:
        - {name: COLOR, valueFrom: {configMapKeyRef: {name: settings, key: color}}}
        - {name: PASSWORD, valueFrom: {secretKeyRef: {name: hidden, key: password}}}
        - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
      volumeMounts: [{name: shared, mountPath: /shared}, {name: map, mountPath: /map, readOnly: true}]
      readinessProbe: {exec: {command: [cat, /tmp/ready]}, periodSeconds: 1}
  volumes: [{name: shared, emptyDir: {}}, {name: map, configMap: {name: settings}}]
---
apiVersion: v1
kind: Pod
metadata: {name: crashing}
spec:
  containers: [{name: c, image: "nginx:1.21", command: [sh, -c, "exit 7"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: no-image}
spec:
  containers: [{name: c, image: "nothing:1"}]
---
apiVersion: v1
kind: Pod
metadata: {name: unhealthy}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: c
      image: nginx:1.21
      command: [sleep, "1000"]
      livenessProbe: {httpGet: {path: /, port: 80}, periodSeconds: 1, failureThreshold: 1}
"#;

/// Tests environment variables, volumes and probes, and the status reported for crashes and missing
/// images.
pub fn pods_are_configured_probed_and_restarted(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], CONFIGURED_PODS)?;
    eventually(WAIT_TIMEOUT, "the fed pod's output", || {
        let log = kubectl.run(&["logs", "fed"])?;
        Ok((log == "blue s3cret fed\nprepared\nfrom the map33\n").then_some(()))
            .map_err(|_: std::convert::Infallible| anyhow::anyhow!(log))
    })?;
    ensure!(
        !is_ready(&get(&kubectl, &["pod", "fed"])?),
        "the pod is ready although its readiness probe fails"
    );
    kubectl.run(&["exec", "fed", "--", "sh", "-c", "echo > /tmp/ready"])?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/fed", "--timeout=120s"])?;
    let state = |pod: &str| -> Result<Value> {
        Ok(get(&kubectl, &["pod", pod])?["status"]["containerStatuses"][0].clone())
    };
    eventually(WAIT_TIMEOUT, "back-off of a container that fails", || {
        let status = state("crashing")?;
        let is_waiting = status["state"]["waiting"]["reason"] == "CrashLoopBackOff"
            && status["lastState"]["terminated"]["exitCode"] == 7;
        Ok((is_waiting && status["restartCount"].as_u64() >= Some(1)).then_some(()))
    })?;
    // containerd reports only the failure of the default endpoint, which the test's network cannot
    // reach.
    let cause = if state("fed")?["containerID"]
        .as_str()
        .is_some_and(|id| id.starts_with("containerd://"))
    {
        r#"failed to resolve reference "docker.io/library/nothing:1""#
    } else {
        "docker.io/library/nothing:1: not found"
    };
    eventually(WAIT_TIMEOUT, "an image that is not there", || {
        let waiting = state("no-image")?["state"]["waiting"].clone();
        let reason = waiting["reason"].as_str().unwrap_or_default();
        let is_reported = waiting["message"].as_str().unwrap_or_default().contains(cause);
        Ok((["ErrImagePull", "ImagePullBackOff"].contains(&reason) && is_reported).then_some(()))
    })?;
    eventually(WAIT_TIMEOUT, "a restart after a failed liveness probe", || {
        Ok((state("unhealthy")?["restartCount"].as_u64() >= Some(1)).then_some(()))
    })?;
    let events =
        kubectl.run(&["get", "events", "--field-selector=involvedObject.name=unhealthy"])?;
    ensure!(
        events.contains("Liveness probe failed") && events.contains("will be restarted"),
        "{events}"
    );
    kubectl.run(&["delete", "pod", "fed", "crashing", "no-image", "unhealthy"]).map(drop)
}

/// A pod that keeps running after SIGTERM, but starts failing its readiness probe.
const DRAINING: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: draining}
spec:
  containers:
    - name: main
      image: nginx:1.21
      command: [sh, -c, "trap 'echo false > /tmp/ready' TERM QUIT; echo true > /tmp/ready; while :; do sleep 1; done"]
      readinessProbe: {exec: {command: [sh, /tmp/ready]}, periodSeconds: 1, failureThreshold: 1}
"#;

/// A terminating pod that is still draining becomes unready when its probe fails.
pub fn terminating_pod_becomes_unready_when_probe_fails(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], DRAINING)?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/draining", "--timeout=120s"])?;
    kubectl.run(&["delete", "pod", "draining", "--grace-period=600", "--wait=false"])?;
    eventually(WAIT_TIMEOUT, "a pod that ends is not ready", || {
        let pod = get(&kubectl, &["pod", "draining"])?;
        let runs = !pod["status"]["containerStatuses"][0]["state"]["running"].is_null();
        Ok((runs && !pod["metadata"]["deletionTimestamp"].is_null() && !is_ready(&pod))
            .then_some(()))
    })?;
    kubectl.run(&["delete", "pod", "draining", "--grace-period=1"]).map(drop)
}

/// An imported image archive is available on the nodes without a registry.
pub fn an_imported_image_runs(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    fixture.cluster.import(&fixture.files.join("nginx.tar"))?;
    let run = [
        "run",
        "imported",
        "--image=imported.example/nginx:1.21",
        "--restart=Never",
        "--image-pull-policy=Never",
        "--command",
        "--",
        "sh",
        "-c",
        "exit 0",
    ];
    kubectl.run(&run)?;
    eventually(WAIT_TIMEOUT, "the imported image has run", || {
        Ok((get(&kubectl, &["pod", "imported"])?["status"]["phase"] == "Succeeded").then_some(()))
    })?;
    kubectl.run(&["delete", "pod", "imported"]).map(drop)
}

/// Containers keep running when every agent is killed with SIGKILL, and new containers can be
/// created afterwards.
pub fn containers_outlive_the_agent(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    deploy(&kubectl)?;
    kubectl.run(&["expose", "deployment", "nginx", "--port=80"])?;
    client(&kubectl)?;
    let identity = |pods: &[Value]| -> BTreeSet<String> {
        pods.iter()
            .map(|pod| pod["status"]["containerStatuses"][0]["containerID"].to_string())
            .collect()
    };
    let before = identity(&ready(&kubectl, REPLICAS)?);
    for node in ["agent-1", "agent-2"] {
        let running = fixture.cluster.processes(node, "agent")?;
        ensure!(running.len() == 1, "expected one agent process on {node}, found {running:?}");
        kill(Pid::from_raw(running[0]), Signal::SIGKILL)?;
        eventually(WAIT_TIMEOUT, "the agent comes back", || {
            let now = fixture.cluster.processes(node, "agent")?;
            Ok((now.len() == 1 && now != running).then_some(()))
        })?;
    }
    let page = eventually(WAIT_TIMEOUT, "an answer after the restart", || {
        kubectl.run(&["exec", "client", "--", "wget", "-qO-", "http://nginx"]).map(Some)
    })?;
    ensure!(page.contains("Welcome to nginx!"), "{page}");
    let after = identity(&ready(&kubectl, REPLICAS)?);
    ensure!(before == after, "the containers were replaced: before {before:?}, after {after:?}");
    let pods = ready(&kubectl, REPLICAS)?;
    kubectl.run(&["delete", "pod", name(&pods[0])])?;
    ready(&kubectl, REPLICAS).map(drop)
}

/// Deleting a namespace deletes its contents, and deleting an owner deletes its dependents.
pub fn namespace_and_owner_deletion_cascades(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    deploy(&kubectl)?;
    kubectl.run_with(
        &["create", "-f", "-"],
        "{apiVersion: v1, kind: Namespace, metadata: {name: short}}",
    )?;
    eventually(WAIT_TIMEOUT, "a service account for the namespace", || {
        kubectl
            .run(&["-n", "short", "get", "serviceaccount/default", "configmap/kube-root-ca.crt"])
            .map(Some)
            .or(Ok(None))
    })?;
    kubectl.run_with(&["-n", "short", "apply", "-f", "-"], DEPLOYMENT)?;
    eventually(WAIT_TIMEOUT, "a pod in the namespace", || {
        Ok((items(&get(&kubectl, &["-n", "short", "pods"])?).count() == REPLICAS).then_some(()))
    })?;
    kubectl.run(&["delete", "namespace", "short", "--timeout=120s"])?;
    kubectl.run(&["delete", "deployment", "nginx"])?;
    eventually(WAIT_TIMEOUT, "pods without their deployment are gone", || {
        let pods = get(&kubectl, &["pods", "-l", "app=nginx"])?;
        let sets = get(&kubectl, &["replicasets"])?;
        if items(&pods).count() + items(&sets).count() > 0 {
            bail!("{pods} {sets}");
        }
        Ok(Some(()))
    })
}

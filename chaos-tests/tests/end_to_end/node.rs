//! Node features for pods: volume updates, streaming sessions and in-place resize.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::eventually,
    kubectl::{Kubectl, versions},
};
use serde_json::Value;

use super::{Fixture, WAIT_TIMEOUT, features::IMAGE_VOLUMES};

/// The node that one test labels with a zone.
const NODE: &str = "agent-1";

const PODS: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: changing}
data: {color: blue}
---
apiVersion: v1
kind: Pod
metadata: {name: volumes, labels: {stage: first}}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {fsGroup: 4000}
  hostname: harbour
  subdomain: bay
  setHostnameAsFQDN: true
  hostAliases: [{ip: 10.1.2.3, hostnames: [lighthouse]}]
  containers:
    - name: main
      image: nginx:1.21
      command: [sleep, "100000"]
      env: [{name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
      volumeMounts:
        - {name: map, mountPath: /map}
        - {name: labels, mountPath: /labels}
        - {name: empty, mountPath: /empty}
        - {name: memory, mountPath: /memory}
        - {name: empty, mountPath: /own, subPathExpr: $(NAME)/x}
        - {name: image, mountPath: /image}
  volumes:
    - {name: map, configMap: {name: changing, defaultMode: 0400}}
    - {name: labels, downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}}
    - {name: empty, emptyDir: {}}
    - {name: memory, emptyDir: {medium: Memory, sizeLimit: 8Mi}}
    - {name: image, image: {reference: "nginx:1.21"}}
---
apiVersion: v1
kind: Pod
metadata: {name: no-root}
spec:
  securityContext: {runAsNonRoot: true}
  containers: [{name: c, image: "nginx:1.21"}]
---
apiVersion: v1
kind: Pod
metadata: {name: forbidden}
spec:
  securityContext: {sysctls: [{name: kernel.msgmax, value: "1"}]}
  containers: [{name: c, image: "nginx:1.21"}]
"#;

/// Two containers that share a PID namespace.
const SHARED: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: shared}
spec:
  terminationGracePeriodSeconds: 1
  shareProcessNamespace: true
  restartPolicy: OnFailure
  containers:
    - name: web
      image: nginx:1.21
      command: [busybox, httpd, -f, -p, "8080", -h, /usr/share/nginx/html]
      ports: [{containerPort: 8080, hostPort: 31999}]
      resources: {requests: {cpu: 20m, memory: 30Mi}, limits: {cpu: 40m, memory: 60Mi}}
    - {name: other, image: "nginx:1.21", command: [sleep, "100000"]}
"#;

fn start_shared_pod(kubectl: &Kubectl) -> Result<()> {
    kubectl.run_with(&["apply", "-f", "-"], SHARED)?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/shared", "--timeout=120s"]).map(drop)
}

fn status(kubectl: &Kubectl, pod: &str) -> Result<Value> {
    let text = kubectl.run(&["get", "pod", pod, "-o", "json"])?;
    Ok(serde_json::from_str::<Value>(&text).context("parse what kubectl printed")?["status"]
        .clone())
}

/// Volumes have the same modes and owners as in Kubernetes, and are updated when their sources
/// change. A pod that the kubelet refuses to run reports the reason in its status.
pub fn volumes_update_when_their_sources_change(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], PODS)?;
    let image_file = if IMAGE_VOLUMES.is_refused(&kubectl, "volumes")? {
        kubectl.run(&["delete", "pod", "volumes"])?;
        let without_image: Vec<&str> =
            PODS.lines().filter(|line| !line.contains("{name: image,")).collect();
        kubectl.run_with(&["apply", "-f", "-"], &without_image.join("\n"))?;
        "/etc/passwd"
    } else {
        "/image/etc/passwd"
    };
    kubectl.run(&["wait", "--for=condition=Ready", "pod/volumes", "--timeout=120s"])?;
    let sh = |script: &str| kubectl.run(&["exec", "volumes", "--", "sh", "-c", script]);
    let modes = sh("busybox stat -L -c '%a %g' /empty /memory /map/color")?;
    ensure!(modes == "2777 4000\n3777 4000\n440 4000\n", "{modes}");
    let found =
        sh("busybox hostname; busybox grep lighthouse /etc/hosts; busybox df -k /memory | \
                    busybox tail -1")?;
    ensure!(
        found.contains("harbour.bay.default.svc.cluster.local")
            && found.contains("10.1.2.3\tlighthouse"),
        "{found}"
    );
    ensure!(found.contains("8192"), "the memory-backed emptyDir has the wrong size limit: {found}");
    sh(&format!("echo here > /own/note; cat /empty/volumes/x/note {image_file}")).and_then(
        |text| {
            ensure!(text.starts_with("here\n") && text.contains("root:x:0:0"), "{text}");
            Ok(())
        },
    )?;
    for path in ["/image/etc/passwd", "/map/own", "/labels/own"] {
        ensure!(
            sh(&format!("echo x > {path}")).is_err(),
            "the container can write to the read-only path {path}"
        );
    }
    let token_filesystem =
        sh("busybox stat -f -c %T /var/run/secrets/kubernetes.io/serviceaccount/")?;
    ensure!(token_filesystem == "tmpfs\n", "a token was written to the disk: {token_filesystem}");
    kubectl.run(&["patch", "configmap", "changing", "-p", r#"{"data":{"color":"green"}}"#])?;
    kubectl.run(&["label", "--overwrite", "pod", "volumes", "stage=second"])?;
    eventually(WAIT_TIMEOUT, "volumes that show what has changed", || {
        let contents = sh("cat /map/color; echo; cat /labels/labels")?;
        ensure!(
            contents.starts_with("green\n") && contents.contains("stage=\"second\""),
            "{contents}"
        );
        Ok(Some(()))
    })?;
    eventually(WAIT_TIMEOUT, "refusals", || {
        let waiting =
            status(&kubectl, "no-root")?["containerStatuses"][0]["state"]["waiting"].clone();
        ensure!(waiting["reason"] == "CreateContainerConfigError", "{waiting}");
        ensure!(
            waiting["message"].as_str().unwrap_or_default().contains("image will run as root"),
            "{waiting}"
        );
        let refused = status(&kubectl, "forbidden")?;
        ensure!(
            refused["phase"] == "Failed" && refused["reason"] == "SysctlForbidden",
            "{refused}"
        );
        Ok(Some(()))
    })?;
    kubectl.run(&["delete", "pod", "volumes", "no-root", "forbidden"]).map(drop)
}

/// Pods must not reach the nodes' image pull proxy, because the proxy can connect to the host's
/// 127.0.0.1.
pub fn pods_cannot_reach_the_image_pull_proxy(fixture: &Fixture) -> Result<()> {
    start_shared_pod(&fixture.kubectl()?)?;
    let connect =
        ["exec", "shared", "-c", "other", "--", "busybox", "nc", "-w", "5", "10.89.0.1", "3128"];
    let refused = fixture.kubectl()?.run(&connect).err().context("a pod was answered")?.to_string();
    ensure!(refused.contains("Connection refused"), "{refused}");
    Ok(())
}

/// Tests exec, attach and port-forward with each kubectl version, then cp and debug. Versions
/// before 1.30 use SPDY; later ones use WebSocket.
pub fn exec_attach_port_forward_cp_and_debug_work(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    start_shared_pod(&kubectl)?;
    for version in versions()? {
        let kubectl = &Kubectl::new(&version, &fixture.cluster.kubeconfig);
        let program = kubectl.program.display();
        let output = kubectl.run_with(
            &["exec", "-i", "shared", "-c", "other", "--", "sh", "-c", "cat; exit 4"],
            "through\n",
        );
        let error = output.err().context("a command that fails must not succeed")?.to_string();
        ensure!(error.contains("through") && error.contains("exit code 4"), "{program}: {error}");
        check_port_forward(kubectl).with_context(|| format!("{program} port-forward"))?;
        let attached = [
            "run",
            "attached",
            "--rm",
            "-i",
            "--image=nginx:1.21",
            "--restart=Never",
            "--command",
            "--",
            "busybox",
            "tac",
        ];
        let output = kubectl
            .run_with(&attached, "one\ntwo\n")
            .with_context(|| format!("{program} attach"))?;
        ensure!(output.contains("two\none\n"), "{program}: {output}");
    }
    let file = fixture.cluster.directory().join("carried");
    std::fs::write(&file, "over there")?;
    // `kubectl cp` runs tar in the container.
    kubectl.run(&[
        "exec",
        "shared",
        "-c",
        "other",
        "--",
        "busybox",
        "ln",
        "-s",
        "/bin/busybox",
        "/usr/local/bin/tar",
    ])?;
    kubectl.run(&["cp", file.to_str().context("a name")?, "shared:/tmp/carried", "-c", "other"])?;
    let copied = kubectl.run(&["exec", "shared", "-c", "other", "--", "cat", "/tmp/carried"])?;
    ensure!(copied == "over there", "{copied}");
    let processes = kubectl.run(&["exec", "shared", "-c", "other", "--", "busybox", "ps"])?;
    ensure!(
        processes.contains("httpd"),
        "the other container's process is not visible: {processes}"
    );
    let debug = [
        "debug",
        "shared",
        "--image=nginx:1.21",
        "--container=look",
        "--target=web",
        "--",
        "sh",
        "-c",
        "echo looked",
    ];
    kubectl.run(&debug)?;
    eventually(WAIT_TIMEOUT, "what an ephemeral container printed", || {
        let log = kubectl.run(&["logs", "shared", "-c", "look"])?;
        ensure!(log == "looked\n", "{log}");
        let state = status(&kubectl, "shared")?["ephemeralContainerStatuses"][0]["state"].clone();
        ensure!(state["terminated"]["reason"] == "Completed", "{state}");
        Ok(Some(()))
    })
}

/// Fetches a page from the pod's web server through `kubectl port-forward`.
fn check_port_forward(kubectl: &Kubectl) -> Result<()> {
    let mut child =
        kubectl.command(&["port-forward", "pod/shared", ":8080"]).stdout(Stdio::piped()).spawn()?;
    let result = (|| {
        let mut line = String::new();
        // Keep the pipe open: kubectl prints a line per connection and would exit on a broken pipe.
        let mut output = BufReader::new(child.stdout.take().context("no output")?);
        output.read_line(&mut line)?;
        // Example line: `Forwarding from 127.0.0.1:40000 -> 8080`
        let port = line
            .split(':')
            .nth(1)
            .and_then(|rest| rest.split(' ').next())
            .and_then(|port| port.parse::<u16>().ok());
        let port = port.with_context(|| format!("no port in {line:?}"))?;
        for _ in 0..2 {
            let mut stream = TcpStream::connect(("127.0.0.1", port))?;
            stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
            stream.write_all(b"GET / HTTP/1.1\r\nHost: nginx\r\nConnection: close\r\n\r\n")?;
            let mut page = String::new();
            stream.read_to_string(&mut page)?;
            ensure!(page.contains("Welcome to nginx!"), "{page}");
        }
        drop(output);
        Ok(())
    })();
    // kubectl runs under `timeout`, which forwards the signal.
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(i32::try_from(child.id())?),
        nix::sys::signal::Signal::SIGTERM,
    )?;
    child.wait()?;
    result
}

const POD_LEVEL_RESOURCES: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: whole}
spec:
  terminationGracePeriodSeconds: 1
  nodeSelector: {topology.kubernetes.io/zone: here}
  resources: {requests: {cpu: 20m, memory: 32Mi}, limits: {cpu: 50m, memory: 64Mi}}
  containers: [{name: main, image: "nginx:1.21", command: [sleep, "100000"]}]
"#;

/// Pod-level resources are resized in place. Also checks the pod's topology label and the kubelet's
/// `/statusz`.
pub fn pod_level_resources_are_resized_in_place(fixture: &Fixture) -> Result<()> {
    const ZONE: &str = "topology.kubernetes.io/zone";
    let kubectl = fixture.kubectl()?;
    kubectl.run(&["label", "node", NODE, &format!("{ZONE}=here")])?;
    kubectl.run_with(&["create", "-f", "-"], POD_LEVEL_RESOURCES)?;
    kubectl.run(&["wait", "--for=condition=Ready", "--timeout=120s", "pod/whole"])?;
    let pod: Value = serde_json::from_str(&kubectl.run(&["get", "pod", "whole", "-o", "json"])?)?;
    ensure!(pod["metadata"]["labels"][ZONE] == "here", "{pod}");
    ensure!(pod["status"]["allocatedResources"]["cpu"] == "20m", "{pod}");
    let patch = r#"{"spec":{"resources":{"requests":{"cpu":"30m"},"limits":{"cpu":"80m"}}}}"#;
    kubectl.run(&["patch", "pod", "whole", "--subresource=resize", "-p", patch])?;
    eventually(WAIT_TIMEOUT, "limits that have changed", || {
        let now = status(&kubectl, "whole")?;
        ensure!(
            now["resources"]["limits"]["cpu"] == "80m" && now["allocatedResources"]["cpu"] == "30m",
            "{now}"
        );
        ensure!(now["containerStatuses"][0]["restartCount"] == 0, "{now}");
        let quota = kubectl.run(&["exec", "whole", "--", "sh", "-c", QUOTA])?;
        ensure!(quota.starts_with("8000"), "{quota}");
        Ok(Some(()))
    })?;
    let statusz = kubectl.run(&["get", "--raw", &format!("/api/v1/nodes/{NODE}/proxy/statusz")])?;
    ensure!(statusz.contains("kubelet statusz"), "{statusz}");
    kubectl.run(&["delete", "pod", "whole"])?;
    kubectl.run(&["label", "node", NODE, &format!("{ZONE}-")]).map(drop)
}

/// Prints the container's CPU quota in microseconds, on cgroup v1 or v2.
const QUOTA: &str =
    "cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us 2>/dev/null || cat /sys/fs/cgroup/cpu.max";

/// A container's limits are resized without a restart, and its hostPort is reachable.
pub fn a_running_pod_is_resized(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    start_shared_pod(&kubectl)?;
    let before = status(&kubectl, "shared")?;
    ensure!(before["containerStatuses"][1]["resources"]["limits"]["cpu"] == "40m", "{before}");
    let patch = r#"{"spec":{"containers":[{"name":"web","resources":{"requests":{"cpu":"30m"},"limits":{"cpu":"50m"}}}]}}"#;
    kubectl.run(&["patch", "pod", "shared", "--subresource=resize", "-p", patch])?;
    eventually(WAIT_TIMEOUT, "limits that have changed", || {
        let now = status(&kubectl, "shared")?;
        let web = &now["containerStatuses"][1];
        ensure!(
            web["resources"]["limits"]["cpu"] == "50m" && web["allocatedResources"]["cpu"] == "30m",
            "{web}"
        );
        ensure!(
            web["restartCount"] == 0
                && web["containerID"] == before["containerStatuses"][1]["containerID"],
            "{web}"
        );
        let quota = kubectl.run(&["exec", "shared", "-c", "web", "--", "sh", "-c", QUOTA])?;
        ensure!(quota.starts_with("5000"), "{quota}");
        Ok(Some(()))
    })?;
    let refused = r#"{"spec":{"containers":[{"name":"web","resources":{"requests":{"cpu":"900"},"limits":{"cpu":"900"}}}]}}"#;
    let refused = kubectl.run(&["patch", "pod", "shared", "--subresource=resize", "-p", refused]);
    let message = refused.err().map(|error| format!("{error:#}")).unwrap_or_default();
    ensure!(message.contains("node didn't have enough allocatable resources: cpu"), "{message}");
    let node = status(&kubectl, "shared")?["hostIP"].as_str().context("no address")?.to_owned();
    let pid = fixture.cluster.processes("server-1", "server")?[0];
    let enter = [
        "-t",
        &pid.to_string(),
        "-n",
        "curl",
        "-sS",
        "--max-time",
        "60",
        &format!("http://{node}:31999/"),
    ]
    .map(str::to_owned);
    let page = Command::new("nsenter").args(enter).output().context("run nsenter")?;
    let page = kontiki_chaos_tests::cluster::checked_stdout(&page)?;
    ensure!(page.contains("Welcome to nginx!"), "{page}");
    kubectl.run(&["delete", "pod", "shared"]).map(drop)
}

//! Kubelet features: logs, seccomp and graceful node shutdown.

use std::fs;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use super::{Fixture, WAIT_TIMEOUT};

/// The node whose settings are changed.
const NODE: &str = "agent-2";
/// A script that prints numbered lines forever, pausing after every 200.
const WRITER: &str =
    "i=0; while true; do i=$((i+1)); echo line-$i; [ $((i % 200)) -gt 0 ] || sleep 0.3; done";

fn get(kubectl: &Kubectl, arguments: &[&str]) -> Result<Value> {
    let text = kubectl.run(&[&["get"], arguments, &["-o", "json"]].concat())?;
    serde_json::from_str(&text).context("parse what kubectl printed")
}

fn pod(name: &str, script: &str, more: &Value) -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "terminationGracePeriodSeconds": 3, "nodeName": NODE, "restartPolicy": "Never",
            "containers": [{"name": "c", "image": "nginx:1.21", "command": ["sh", "-c", script]}],
        },
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod
}

fn apply(kubectl: &Kubectl, pods: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods});
    kubectl.run_with(&["apply", "-f", "-"], &list.to_string()).map(drop)
}

/// Appends to the node's KubeletConfiguration and restarts its agent. Containers keep running.
fn append_settings(fixture: &Fixture, lines: &str) -> Result<()> {
    let before = fs::read_to_string(fixture.cluster.node_directory(NODE).join("etc/kubelet.yaml"))
        .context("read the kubelet's settings")?;
    replace_settings(fixture, NODE, &format!("{before}{lines}"))
}

fn replace_settings(fixture: &Fixture, node: &str, text: &str) -> Result<()> {
    fs::write(fixture.cluster.node_directory(node).join("etc/kubelet.yaml"), text)
        .context("change the kubelet's settings")?;
    let running = fixture.cluster.processes(node, "agent")?;
    running.iter().try_for_each(|pid| kill(Pid::from_raw(*pid), Signal::SIGKILL))?;
    eventually(WAIT_TIMEOUT, "the agent comes back", || {
        let now = fixture.cluster.processes(node, "agent")?;
        Ok((!now.is_empty() && now.iter().all(|pid| !running.contains(pid))).then_some(()))
    })
}

/// The kubelet restores `Ready` as soon as it observes that its node was marked `Unknown`. The test
/// patches the status as the node lifecycle controller would.
pub fn node_marked_unknown_becomes_ready_again(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let unknown_status = r#"{"status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]}}"#;
    kubectl.run(&[
        "patch",
        "node",
        NODE,
        "--subresource=status",
        "--type=strategic",
        "-p",
        unknown_status,
    ])?;
    kubectl.run(&["wait", "--for=condition=Ready", "node", NODE, "--timeout=120s"]).map(drop)
}

/// Nodes that start concurrently do not conflict: no init log shows a failure to create an
/// interface.
pub fn nodes_start_together(fixture: &Fixture) -> Result<()> {
    let handle = fixture.cluster.handle();
    for node in handle.nodes() {
        let log = fs::read_to_string(handle.node_directory(&node).join("init.log"))
            .context("read what a node's init said")?;
        ensure!(
            !log.contains("create interface"),
            "{node} did not start on the first attempt: {log}"
        );
    }
    Ok(())
}

/// A `RestartAllContainers` rule restarts the whole pod once, in place, including a running
/// container and a completed init container.
pub fn restart_all_containers_rule_restarts_the_pod(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let container = |name: &str, script: &str| {
        let mounts = json!([{"name": "kept", "mountPath": "/kept"}]);
        json!({
            "name": name,
            "image": "nginx:1.21",
            "command": ["sh", "-c", script],
            "volumeMounts": mounts,
        })
    };
    let mut source = container("source", "[ -f /kept/once ] && sleep 600; : > /kept/once; exit 42");
    source["restartPolicy"] = json!("Never");
    source["restartPolicyRules"] = json!([{
        "action": "RestartAllContainers",
        "exitCodes": {"operator": "In", "values": [42]},
    }]);
    let containers = json!([source, container("other", "sleep 600")]);
    let more = json!({"initContainers": [container("first", "true")], "containers": containers,
        "volumes": [{"name": "kept", "emptyDir": {}}]});
    apply(&kubectl, &[pod("anew", "", &more)])?;
    let pod = eventually(WAIT_TIMEOUT, "all containers restart", || {
        let pod = get(&kubectl, &["pod", "anew"])?;
        let statuses =
            ["initContainerStatuses", "containerStatuses"].map(|list| pod["status"][list].clone());
        let mut all = statuses.iter().flat_map(|list| list.as_array().into_iter().flatten());
        let is_ready = pod["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        Ok((is_ready && all.all(|status| status["restartCount"] == 1)).then_some(pod))
    })?;
    let condition = pod["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|condition| condition["type"] == "AllContainersRestarting");
    ensure!(condition.is_some_and(|condition| condition["status"] == "False"), "{condition:?}");
    kubectl.run(&["delete", "pod", "anew", "--wait=false"]).map(drop)
}

/// Runs a pod that finds its own log in `/var/log/containers`, as log collectors do.
fn collect_logs(kubectl: &Kubectl) -> Result<()> {
    let search = "echo said; until busybox grep -q said \
                  /var/log/containers/collector_default_c-*.log; do sleep 0.2; done";
    let volumes = json!({"volumes": [{"name": "logs", "hostPath": {"path": "/var/log"}}]});
    let mut collector = pod("collector", search, &volumes);
    collector["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "logs", "mountPath": "/var/log", "readOnly": true}]);
    apply(kubectl, &[collector])?;
    kubectl.run(&[
        "wait",
        "--for=jsonpath={.status.phase}=Succeeded",
        "pod/collector",
        "--timeout=120s",
    ])?;
    kubectl.run(&["delete", "pod", "collector"]).map(drop)
}

/// Log collectors find container logs, and `kubectl logs -f` loses no lines across rotation. Uses
/// small log files and numbered lines.
pub fn log_rotation_loses_no_lines(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    collect_logs(&kubectl)?;
    apply(&kubectl, &[pod("writer", WRITER, &json!({}))])?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/writer", "--timeout=120s"])?;
    append_settings(
        fixture,
        "containerLogMaxSize: 32Ki\ncontainerLogMaxFiles: 3\ncontainerLogMonitorInterval: 3s\n",
    )?;
    eventually(WAIT_TIMEOUT, "the kubelet answers again", || {
        kubectl.run(&["logs", "writer", "--tail=1"]).map(Some)
    })?;
    let mut log_stream =
        kubectl.command(&["logs", "-f", "writer"]).stdout(std::process::Stdio::piped()).spawn()?;
    let output = log_stream.stdout.take().context("no output")?;
    let followed = std::thread::spawn(move || std::io::read_to_string(output));
    let uid = get(&kubectl, &["pod", "writer"])?["metadata"]["uid"]
        .as_str()
        .context("no UID")?
        .to_owned();
    let directory =
        fixture.cluster.node_directory(NODE).join(format!("log/pods/default_writer_{uid}/c"));
    let names = || -> Result<Vec<String>> {
        let entries = fs::read_dir(&directory)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        entries.collect()
    };
    eventually(WAIT_TIMEOUT, "files that went before, packed and not", || {
        let names = names()?;
        let compressed = names.iter().filter(|name| name.ends_with(".gz")).count();
        Ok((names.len() == 3 && compressed == 1).then_some(()))
    })?;
    let newest = kubectl.run(&["logs", "writer", "--tail=1"])?;
    kubectl.run(&["delete", "pod", "writer", "--grace-period=1"])?;
    log_stream.wait()?;
    let followed = followed.join().map_err(|_| anyhow::anyhow!("the reader panicked"))??;
    let numbers: Vec<u64> = followed
        .lines()
        .filter_map(|line| line.strip_prefix("line-").and_then(|number| number.parse().ok()))
        .collect();
    let gap = numbers.windows(2).find(|pair| pair[1] != pair[0] + 1);
    ensure!(gap.is_none() && !numbers.is_empty(), "lines are missing: {gap:?}");
    ensure!(followed.contains(&newest), "kubectl logs -f stopped before {newest}");
    Ok(())
}

/// `systemReserved` is subtracted from allocatable memory, and `podPidsLimit` stops a pod that
/// forks too many processes.
pub fn system_reserved_and_pod_pids_limit_apply(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    append_settings(fixture, "systemReserved: {memory: 1Mi}\npodPidsLimit: 200\n")?;
    eventually(WAIT_TIMEOUT, "the node says what it keeps", || {
        let status = get(&kubectl, &["node", NODE])?["status"].clone();
        let kibibytes = |arguments: &str| {
            status[arguments]["memory"].as_str()?.strip_suffix("Ki")?.parse::<u64>().ok()
        };
        let reserved =
            kibibytes("capacity").zip(kibibytes("allocatable")).map(|(all, left)| all - left);
        // Includes the 100Mi hard eviction threshold.
        ensure!(reserved == Some(101 << 10), "unexpected reserved memory: {reserved:?} Ki");
        Ok(Some(()))
    })?;
    let fork_script = "i=0; while [ $i -lt 300 ]; do sleep 600 & i=$((i+1)); done; echo all";
    apply(&kubectl, &[pod("many", fork_script, &json!({}))])?;
    kubectl.run(&[
        "wait",
        "--for=jsonpath={.status.phase}=Failed",
        "pod/many",
        "--timeout=120s",
    ])?;
    kubectl.run(&["delete", "pod", "many"]).map(drop)
}

/// With the static CPU manager policy, a container that requests a whole CPU gets it exclusively.
/// That CPU is removed from an already running pod's cpuset until the exclusive container is
/// deleted.
pub fn static_cpu_policy_assigns_exclusive_cpu(fixture: &Fixture) -> Result<()> {
    append_settings(fixture, "cpuManagerPolicy: static\nkubeReserved: {cpu: 1}\n")?;
    check_exclusive_cpu(&fixture.kubectl()?)
}

fn check_exclusive_cpu(kubectl: &Kubectl) -> Result<()> {
    let mut exclusive = pod("alone", "sleep 100000", &json!({}));
    exclusive["spec"]["containers"][0]["resources"] =
        json!({"limits": {"cpu": "1", "memory": "32Mi"}});
    let cpus = |name: &str| -> Result<String> {
        let found = kubectl.run(&[
            "exec",
            name,
            "--",
            "sh",
            "-c",
            "busybox grep Cpus_allowed_list /proc/1/status",
        ])?;
        Ok(found.split_whitespace().last().unwrap_or_default().to_owned())
    };
    apply(kubectl, &[pod("shares", "sleep 100000", &json!({}))])?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/shares", "--timeout=120s"])?;
    let all = cpus("shares")?;
    apply(kubectl, &[exclusive])?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/alone", "--timeout=120s"])?;
    let exclusive_cpus = cpus("alone")?;
    let shared_cpus = cpus("shares")?;
    ensure!(
        exclusive_cpus.parse::<u32>().is_ok()
            && shared_cpus != all
            && !shared_cpus.split([',', '-']).any(|cpu| cpu == exclusive_cpus),
        "exclusive CPU: {exclusive_cpus}, all CPUs: {all}, shared CPUs: {shared_cpus}"
    );
    kubectl.run(&["delete", "pod", "alone"])?;
    eventually(WAIT_TIMEOUT, "the CPU returns to the shared pool", || {
        Ok((cpus("shares")? == all).then_some(()))
    })?;
    kubectl.run(&["delete", "pod", "shares"]).map(drop)
}

/// Seccomp profiles apply to containers and exec processes, without affecting capabilities or
/// `NoNewPrivs`.
pub fn seccomp_profiles_block_system_calls(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let directory = fixture.cluster.node_directory(NODE).join("agent/kubelet/seccomp");
    fs::create_dir_all(&directory)?;
    let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
        {"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28},
    ]});
    fs::write(directory.join("own.json"), profile.to_string())?;
    let pod_with_profile = |name: &str, profile: Value, more: Value| {
        let mut pod =
            pod(name, "sleep 100000", &json!({"securityContext": {"seccompProfile": profile}}));
        pod["spec"]["containers"][0]["securityContext"] = more;
        pod
    };
    let localhost_profile = json!({"type": "Localhost", "localhostProfile": "own.json"});
    let pods = [
        pod_with_profile("seccomp-default", json!({"type": "RuntimeDefault"}), json!({})),
        pod_with_profile(
            "seccomp-user",
            json!({"type": "RuntimeDefault"}),
            json!({"runAsUser": 1000, "allowPrivilegeEscalation": false}),
        ),
        pod_with_profile("seccomp-own", localhost_profile.clone(), json!({})),
        pod_with_profile("seccomp-none", json!({"type": "Unconfined"}), json!({})),
        pod_with_profile("seccomp-privileged", localhost_profile, json!({"privileged": true})),
        pod_with_profile(
            "seccomp-missing",
            json!({"type": "Localhost", "localhostProfile": "none.json"}),
            json!({}),
        ),
    ];
    apply(&kubectl, &pods)?;
    let ready =
        ["seccomp-default", "seccomp-user", "seccomp-own", "seccomp-none", "seccomp-privileged"];
    for name in ready {
        kubectl.run(&["wait", "--for=condition=Ready", "pod", name, "--timeout=120s"])?;
    }
    let sh = |pod: &str, script: &str| kubectl.run(&["exec", pod, "--", "sh", "-c", script]);
    let modes = "for at in 1 self; do busybox grep -E '^(Seccomp|NoNewPrivs|CapEff):' \
                 /proc/$at/status; done";
    let outside = fs::read_to_string("/proc/self/status")
        .context("read the own status")?
        .contains("Seccomp:\t2");
    for (name, filtered) in ready.iter().zip([true, true, true, false, false]) {
        let found = sh(name, modes)?;
        let expected_status = if filtered || outside { "Seccomp:\t2" } else { "Seccomp:\t0" };
        ensure!(found.matches(expected_status).count() == 2, "{name}: {found}");
        let bits: Vec<_> =
            found.lines().filter_map(|line| line.strip_prefix("CapEff:")).map(str::trim).collect();
        let admin = bits
            .iter()
            .any(|bits| u64::from_str_radix(bits, 16).is_ok_and(|bits| bits & (1 << 21) != 0));
        ensure!(
            admin == (*name == "seccomp-privileged"),
            "only the privileged pod should have CAP_SYS_ADMIN; {name}: {found}"
        );
        ensure!(found.contains("NoNewPrivs:\t1") == (*name == "seccomp-user"), "{name}: {found}");
    }
    ensure!(
        sh("seccomp-default", "busybox unshare -U true").is_err(),
        "the RuntimeDefault profile allowed creating a user namespace"
    );
    let refused = sh("seccomp-own", "busybox mkdir /new")
        .err()
        .context("the own profile refuses nothing")?
        .to_string();
    ensure!(refused.contains("No space left"), "{refused}");
    sh("seccomp-privileged", "busybox mkdir /new")
        .context("a privileged container has no profile")?;
    eventually(WAIT_TIMEOUT, "a profile that is missing", || {
        let pod = get(&kubectl, &["pod", "seccomp-missing"])?;
        let waiting = &pod["status"]["containerStatuses"][0]["state"]["waiting"];
        ensure!(waiting["reason"] == "CreateContainerError", "{waiting}");
        ensure!(
            waiting["message"].as_str().unwrap_or_default().contains("cannot load seccomp profile"),
            "{waiting}"
        );
        Ok(Some(()))
    })?;
    let names = pods.iter().filter_map(|pod| pod["metadata"]["name"].as_str());
    kubectl
        .run(&["delete", "pod", "--grace-period=1"].into_iter().chain(names).collect::<Vec<_>>())
        .map(drop)
}

/// `node stop` terminates the pods that have a controller and reports their status, and the node
/// recovers on restart. One pod exits on SIGTERM; the other ignores it.
pub fn graceful_node_shutdown_terminates_pods(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let exits_on_sigterm =
        "trap 'echo leaving; exit 0' TERM QUIT; echo waiting; while true; do sleep 0.1; done";
    let ignores_sigterm = "trap '' TERM QUIT; echo waiting; while true; do sleep 0.1; done";
    let always = json!({"restartPolicy": "Always"});
    let uid =
        kubectl.run(&["create", "configmap", "shutdown-owner", "-o=jsonpath={.metadata.uid}"])?;
    let mut pods =
        [pod("leaves", exits_on_sigterm, &always), pod("stays", ignores_sigterm, &always)];
    for pod in &mut pods {
        pod["metadata"]["ownerReferences"] = json!([{
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "name": "shutdown-owner",
            "uid": uid,
            "controller": true,
        }]);
    }
    apply(&kubectl, &pods)?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/leaves", "pod/stays", "--timeout=120s"])?;
    for name in ["leaves", "stays"] {
        // The trap is installed once the script prints "waiting".
        eventually(WAIT_TIMEOUT, "the program waits for its signal", || {
            Ok(kubectl.run(&["logs", name])?.contains("waiting").then_some(()))
        })?;
    }
    fixture.cluster.node_command("stop", NODE)?;
    for name in ["leaves", "stays"] {
        let pod = get(&kubectl, &["pod", name])?;
        let status = &pod["status"];
        // A pod that exits with code 0 on SIGTERM is `Succeeded`.
        let expected = "Pod was terminated in response to imminent node shutdown.";
        let expected_status = if name == "leaves" {
            ("Succeeded", "", "")
        } else {
            ("Failed", "Terminated", expected)
        };
        let text = |field: &str| status[field].as_str().unwrap_or_default();
        ensure!(
            (text("phase"), text("reason"), text("message")) == expected_status,
            "{name}: {status}"
        );
        let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
        ensure!(conditions.iter().any(
            |one| one["type"] == "DisruptionTarget" && one["reason"] == "TerminationByKubelet"
        ));
        let code = &status["containerStatuses"][0]["state"]["terminated"]["exitCode"];
        ensure!(*code == if name == "leaves" { 0 } else { 137 }, "{name}: {status}");
    }
    let node = get(&kubectl, &["node", NODE])?;
    let conditions = node["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let ready = conditions.iter().find(|one| one["type"] == "Ready").context("no condition")?;
    ensure!(ready["status"] == "False" && ready["message"] == "node is shutting down", "{ready}");
    fixture.cluster.node_command("start", NODE)?;
    kubectl.run(&["wait", "--for=condition=Ready", "node", NODE, "--timeout=120s"])?;
    eventually(WAIT_TIMEOUT, "the node takes pods again", || {
        let node = get(&kubectl, &["node", NODE])?;
        Ok(node["spec"]["taints"].is_null().then_some(()))
    })?;
    kubectl.run(&["delete", "pod/leaves", "pod/stays", "configmap/shutdown-owner"]).map(drop)
}

/// A manifest file starts a static pod, and changing the file replaces the pod. Deleting the mirror
/// pod does not restart the static pod.
pub fn static_pods_run_and_have_mirror_pods(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let file = fixture.cluster.node_directory(NODE).join("etc/manifests/fixed.yaml");
    let name = format!("fixed-{NODE}");
    let always = json!({"restartPolicy": "Always"});
    let write = |output_line: &str| {
        let text = pod("fixed", &format!("echo {output_line}; sleep 100000"), &always).to_string();
        // Replace the file atomically.
        fs::write(file.with_file_name(".fixed"), text)?;
        fs::rename(file.with_file_name(".fixed"), &file)
    };
    let running = |output_line: &str| {
        eventually(WAIT_TIMEOUT, "the static pod runs and is shown", || {
            let observed = get(&kubectl, &["pod", &name])?;
            ensure!(
                observed["status"]["phase"] == "Running"
                    && observed["metadata"]["deletionTimestamp"].is_null(),
                "{observed}"
            );
            ensure!(kubectl.run(&["logs", &name])? == format!("{output_line}\n"));
            Ok(Some(observed))
        })
    };
    let container =
        |observed: &Value| observed["status"]["containerStatuses"][0]["containerID"].to_string();
    write("first")?;
    let first = running("first")?;
    let annotations = &first["metadata"]["annotations"];
    ensure!(
        annotations["kubernetes.io/config.mirror"] == annotations["kubernetes.io/config.hash"],
        "{annotations}"
    );
    ensure!(annotations["kubernetes.io/config.source"] == "file", "{annotations}");
    ensure!(first["metadata"]["ownerReferences"][0]["kind"] == "Node", "{first}");
    // Do not wait: kubectl waits by name, and the mirror pod is recreated immediately.
    kubectl.run(&["delete", "pod", &name, "--grace-period=1", "--wait=false"])?;
    let recreated = eventually(WAIT_TIMEOUT, "the mirror is made again", || {
        let recreated = running("first")?;
        Ok((recreated["metadata"]["uid"] != first["metadata"]["uid"]).then_some(recreated))
    })?;
    ensure!(
        container(&recreated) == container(&first),
        "deleting the mirror pod restarted the container"
    );
    write("second")?;
    // The old mirror pod remains until the old static pod has terminated, so the new pod's logs can
    // appear shortly before its status.
    eventually(WAIT_TIMEOUT, "another text is another pod", || {
        Ok((container(&running("second")?) != container(&first)).then_some(()))
    })?;
    fs::remove_file(&file)?;
    eventually(WAIT_TIMEOUT, "the static pod is gone", || {
        Ok(kubectl
            .run(&["get", "pod", &name])
            .is_err_and(|error| error.to_string().contains("not found"))
            .then_some(()))
    })
}

/// Pods that exceed their ephemeral storage limits are evicted, with the same messages as
/// Kubernetes.
pub fn pods_over_ephemeral_storage_limit_are_evicted(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let volume = json!({
        "volumes": [{"name": "cache", "emptyDir": {"sizeLimit": "1Mi"}}],
    });
    let mut directory =
        pod("too-much", "busybox dd if=/dev/zero of=/cache/x bs=1M count=2; sleep 100000", &volume);
    directory["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "cache", "mountPath": "/cache"}]);
    let mut layer = pod(
        "too-much-alone",
        "busybox dd if=/dev/zero of=/x bs=1M count=2; sleep 100000",
        &json!({}),
    );
    layer["spec"]["containers"][0]["resources"] = json!({"limits": {"ephemeral-storage": "1Mi"}});
    apply(&kubectl, &[directory, layer])?;
    let messages = [
        ("too-much", "Usage of EmptyDir volume \"cache\" exceeds the limit \"1Mi\". "),
        (
            "too-much-alone",
            "Pod ephemeral local storage usage exceeds the total limit of containers 1Mi. ",
        ),
    ];
    for (name, expected_status) in messages {
        eventually(WAIT_TIMEOUT, "an eviction", || {
            let status = get(&kubectl, &["pod", name])?["status"].clone();
            ensure!(
                status["phase"] == "Failed" && status["reason"] == "Evicted",
                "{name}: {status}"
            );
            ensure!(status["message"] == expected_status, "{name}: {status}");
            Ok(Some(()))
        })?;
    }
    kubectl.run(&["delete", "pod", "too-much", "too-much-alone"]).map(drop)
}

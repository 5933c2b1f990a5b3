//! Pods with the RuntimeClass handler `process`, which run executables installed on the node.

use std::{fs, os::unix::net::UnixListener};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::eventually,
    host::{Host, WAIT_TIMEOUT},
    kubectl::Kubectl,
    tiny_image::busybox,
};
use serde_json::{Value, json};

pub const TESTS: &[(&str, crate::Test)] =
    &[("programs_of_the_node_run_as_pods", programs_of_the_node_run_as_pods)];

const EXAMPLE: &str = include_str!("../../../examples/process.yaml");
const ENABLE: &str = "--enable-process-runtime";
const VIOLATION: &str = r#"plain processes (RuntimeClass "native" has the handler "process""#;

fn programs_of_the_node_run_as_pods(host: &Host) -> Result<()> {
    let shared = host.write("shared/note", "from the node\n")?.with_file_name("");
    let _socket = UnixListener::bind(shared.join("socket"))?;
    let mounts = json!([
        { "hostPath": shared, "containerPath": "/opt/my app" },
        { "hostPath": busybox()?, "containerPath": "/opt/busybox", "readOnly": true },
    ]);
    let nodes = json!([{ "role": "control-plane", "extraMounts": mounts }]);
    host.write(
        "kind.yaml",
        json!({ "kind": "Cluster", "apiVersion": "kind.x-k8s.io/v1alpha4", "nodes": nodes })
            .to_string(),
    )?;
    host.kontiki(&["up", "--config", "kind.yaml"])?;
    let kubectl = host.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], EXAMPLE)?;
    wait_for(
        &kubectl,
        &["events"],
        "this node does not run plain processes; start its agent with --enable-process-runtime",
    )?;
    pod_security_checks_the_handler(&kubectl)?;
    fails(host.kontiki(&["up", ENABLE]), "is running with --enable-process-runtime=false")?;
    host.kontiki(&["down", "--keep-data"])?;
    host.kontiki(&["up", ENABLE])?;

    kubectl.run_with(&["create", "-f", "-"], &pod("no-command", "process").to_string())?;
    kubectl.run(&["rollout", "status", "deployment/site", "--timeout=120s"])?;
    let fetch = "import urllib.request; print(urllib.request.urlopen('http://site', \
                 timeout=5).read().decode(), end='')";
    let page = eventually(WAIT_TIMEOUT, "the Service answers", || {
        kubectl.run(&["exec", "deployment/site", "--", "/usr/bin/python3", "-c", fetch]).map(Some)
    })?;
    ensure!(page == "Hello from a plain process\n", "{page}");
    wait_for(&kubectl, &["logs", "deployment/site"], "\"GET / HTTP/1.1\" 200")?;
    let status =
        &kubectl.get(&["pods", "-l", "app=site"])?["items"][0]["status"]["containerStatuses"][0];
    ensure!(status["image"] == "none", "{status}");
    let user =
        kubectl.run(&["exec", "deployment/site", "--", "sh", "-c", "test ! -w /tmp && id -u"])?;
    ensure!(user == "65534\n", "{user}");
    wait_for(&kubectl, &["events", "--for=pod/no-command"], "set the container's `command`")?;
    let events = kubectl.run(&["events"])?;
    ensure!(!events.contains("Pull"), "{events}");

    let greedy = json!({
        "spec": {
            "template": {
                "spec": { "containers": [{ "name": "web", "command": ["tail", "/dev/zero"] }] },
            },
        },
    });
    kubectl.run(&["patch", "deployment/site", "-p", &greedy.to_string()])?;
    wait_for(&kubectl, &["get", "pods", "-l", "app=site", "-o", "json"], "OOMKilled")?;
    kubectl.run(&["delete", "deployment/site", "--wait=false"])?;

    the_node_is_visible_and_unchanged(host)?;
    ensure!(
        fs::read_to_string(shared.join("note"))? == "from the node\n"
            && !shared.join("volume").exists()
    );
    Ok(())
}

fn the_node_is_visible_and_unchanged(host: &Host) -> Result<()> {
    let volumes = json!([{ "name": "scratch", "emptyDir": {} }]);
    let mounts = json!(
        ["/opt/my app/volume", "/usr/new/volume"]
            .map(|path| json!({ "name": "scratch", "mountPath": path }))
    );
    let shared_volume = "echo a > /usr/new/volume/file; test -e '/opt/my app/volume/file'";
    let script = format!(
        r#"cd '/opt/my app'; /opt/busybox cat note; echo changed > note; touch /usr/bin/new /tmp/new; {shared_volume}
        for hidden in '{}' /var/lib/kubelet /var/log/pods /run/kontiki; do test ! -e "$hidden"; done
        test -e /var/run/secrets/kubernetes.io/serviceaccount/token
        python3 -c 'import socket; print(socket.socket(socket.AF_UNIX).connect_ex("socket") != 0)'"#,
        host.state().display()
    );
    let output =
        run(host, &script, json!({ "volumes": volumes }), json!({ "volumeMounts": mounts }))?;
    ensure!(output == "from the node\nTrue\n", "{output}");

    let script = format!(
        "test ! -e /usr/bin/new; test ! -w /usr/bin; test ! -w /etc; test ! -w /opt/busybox; \
         {shared_volume}"
    );
    let container =
        json!({ "volumeMounts": mounts, "securityContext": { "readOnlyRootFilesystem": true } });
    run(host, &script, json!({ "volumes": volumes }), container).context("a read-only root")?;

    let script = format!("test ! -w /usr/bin; touch /tmp/new /run/new; {shared_volume}");
    let output = run(
        host,
        &script,
        json!({ "volumes": volumes, "hostUsers": false }),
        json!({ "volumeMounts": mounts }),
    );
    output.map(drop).context("a user namespace")
}

/// Pod Security must check the RuntimeClass's handler rather than its name, even if the class was
/// only just created.
fn pod_security_checks_the_handler(kubectl: &Kubectl) -> Result<()> {
    let create = |object: &Value| {
        kubectl.run_with(
            &["create", "-n", "strict", "--warnings-as-errors", "-f", "-"],
            &object.to_string(),
        )
    };
    let unscheduled = |name: &str| {
        let mut pod = pod(name, "native");
        pod["spec"]["schedulerName"] = json!("none");
        pod
    };
    kubectl.run(&["create", "namespace", "strict"])?;
    create(&class("process"))?;
    eventually(WAIT_TIMEOUT, "the namespace admits pods", || {
        create(&unscheduled("early")).map(Some)
    })?;
    let label = ["label", "namespace", "strict", "pod-security.kubernetes.io/enforce=baseline"];
    fails(
        kubectl.run(&[&label[..], &["--dry-run=server", "--warnings-as-errors"]].concat()),
        "early: plain processes",
    )?;
    kubectl.run(&label)?;
    fails(
        create(&unscheduled("late")),
        &format!("violates PodSecurity \"baseline:latest\": {VIOLATION}"),
    )?;
    let template = json!({ "spec": unscheduled("")["spec"] });
    let template = json!({
        "apiVersion": "v1",
        "kind": "PodTemplate",
        "metadata": { "name": "warned" },
        "template": template,
    });
    fails(
        create(&template),
        &format!("would violate PodSecurity \"baseline:latest\": {VIOLATION}"),
    )?;
    let debug = || {
        kubectl.run(&[
            "debug",
            "-n",
            "strict",
            "early",
            "--image=none",
            "--profile=baseline",
            "--",
            "true",
        ])
    };
    fails(debug(), VIOLATION)?;
    kubectl.run(&["delete", "runtimeclass", "native"])?;
    fails(debug(), r#"RuntimeClass "native" does not exist"#)?;
    create(&class("runc"))?;
    create(&unscheduled("container")).map(drop)
}

fn class(handler: &str) -> Value {
    json!({
        "apiVersion": "node.k8s.io/v1",
        "kind": "RuntimeClass",
        "metadata": { "name": "native" },
        "handler": handler,
    })
}

fn pod(name: &str, class: &str) -> Value {
    let spec =
        json!({ "runtimeClassName": class, "containers": [{ "name": "main", "image": "none" }] });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec })
}

/// Runs a script with the node's shell, and returns its output.
fn run(host: &Host, script: &str, mut pod: Value, mut container: Value) -> Result<String> {
    (pod["runtimeClassName"], container["image"]) = (json!("process"), json!("none"));
    host.run_pod(script, &pod, &container)
}

fn wait_for(kubectl: &Kubectl, command: &[&str], expected: &str) -> Result<()> {
    eventually(WAIT_TIMEOUT, expected, || {
        let output = kubectl.run(command)?;
        ensure!(output.contains(expected), "{output}");
        Ok(Some(()))
    })
}

fn fails(result: Result<String>, expected: &str) -> Result<()> {
    ensure!(
        result.as_ref().is_err_and(|error| error.to_string().contains(expected)),
        "expected {expected}: {result:?}"
    );
    Ok(())
}

//! `--profile hardened`, and the server's files that a `process` pod must not see.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    cluster::{checked_stdout, eventually},
    host::{Host, WAIT_TIMEOUT},
};
use serde_json::json;

/// Runs as root. The server's static tokens and the note are in the same directory.
const INSPECT: &str =
    "cat /opt/files/note; test ! -e /opt/files/tokens.csv; test ! -e /var/log/kontiki
    grep -q '^Seccomp:.2' /proc/self/status";

pub fn hardened_cluster(host: &Host) -> Result<()> {
    host.write("files/tokens.csv", "static-token,tester,1\n")?;
    let files = host.write("files/note", "visible\n")?.with_file_name("");
    let server = json!({
        "role": "control-plane",
        "extraMounts": [{ "hostPath": files, "containerPath": "/opt/files" }],
    });
    let nodes = json!([server, { "role": "worker" }]);
    host.write(
        "kind.yaml",
        json!({ "kind": "Cluster", "apiVersion": "kind.x-k8s.io/v1alpha4", "nodes": nodes })
            .to_string(),
    )?;
    let mut up = host.command(&[
        "up",
        "--config",
        "kind.yaml",
        "--profile",
        "hardened",
        "--enable-process-runtime",
    ]);
    checked_stdout(&up.env("KONTIKI_TOKEN_AUTH_FILE", "/opt/files/tokens.csv").output()?)?;
    fails(host.kontiki(&["up", "--profile", "default"]), "is running with --profile=hardened")?;
    eventually(WAIT_TIMEOUT, "the cluster is healthy", || host.kontiki(&["status"]).map(Some))?;

    let kubectl = host.kubectl()?;
    let url = kubectl.run(&[
        "config",
        "view",
        "--minify",
        "-o",
        "jsonpath={.clusters[0].cluster.server}",
    ])?;
    let version = |credentials: &[&str]| -> Result<String> {
        let mut command = Command::new(&kubectl.program);
        command.args([
            "--kubeconfig=/dev/null",
            "--insecure-skip-tls-verify",
            "--server",
            url.trim(),
            "get",
            "--raw",
            "/version",
        ]);
        checked_stdout(&command.args(credentials).output()?)
    };
    version(&["--token=static-token"])?;
    // kubectl prompts without credentials. The server ignores basic authentication, so this request
    // is anonymous.
    fails(version(&["--username=none", "--password=none"]), "You must be logged in")?;

    let admit = |namespace: &str| {
        kubectl.run(&["run", "root", "--image=none", "--dry-run=server", "-n", namespace])
    };
    eventually(WAIT_TIMEOUT, "kube-system admits any pod", || admit("kube-system").map(Some))?;
    eventually(WAIT_TIMEOUT, "default is restricted", || {
        fails(admit("default"), "violates PodSecurity \"restricted").map(Some)
    })?;
    kubectl.run(&[
        "label",
        "namespace",
        "default",
        "pod-security.kubernetes.io/enforce=privileged",
    ])?;
    eventually(WAIT_TIMEOUT, "the label overrides the profile", || admit("default").map(Some))?;

    let class = json!({
        "apiVersion": "node.k8s.io/v1",
        "kind": "RuntimeClass",
        "metadata": { "name": "process" },
        "handler": "process",
    });
    kubectl.run_with(&["create", "-f", "-"], &class.to_string())?;
    let pod = json!({ "runtimeClassName": "process", "nodeName": "server-1" });
    let output = host.run_pod(INSPECT, &pod, &json!({ "image": "none" }))?;
    ensure!(output == "visible\n", "{output}");

    eventually(WAIT_TIMEOUT, "the audit log has the static token's request", || {
        let log = fs::read_to_string(host.state().join("nodes/server-1/log/kontiki/audit.log"))?;
        Ok(log.contains("\"tester\"").then_some(()))
    })
}

fn fails(result: Result<String>, expected: &str) -> Result<()> {
    ensure!(
        result.as_ref().is_err_and(|error| error.to_string().contains(expected)),
        "expected {expected}: {result:?}"
    );
    Ok(())
}

//! A standalone API server on a real three-member etcd.

use std::{path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{binary, checked_stdout, eventually},
    kubectl::{Kubectl, program},
    process::ChildGuard,
};

use super::Fixture;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const MAP: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}, data: {step: STEP}}";

fn member(files: &Path, directory: &Path, ports: &[u16], index: usize) -> Result<ChildGuard> {
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let client = url(ports[index]);
    let peer = url(ports[index] + 10);
    let all = ports.iter().enumerate().map(|(index, port)| format!("m{index}={}", url(port + 10)));
    let mut command = Command::new(files.join("tools/usr/bin/etcd"));
    command
        .arg("--data-dir")
        .arg(directory.join(format!("m{index}")))
        .args(["--name", &format!("m{index}")]);
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    ChildGuard::start_quietly(
        command.args(["--initial-cluster", &all.collect::<Vec<_>>().join(",")]),
    )
}

/// `kontiki apiserver` serves kubectl from an external etcd with kube-apiserver's key layout, and
/// survives the loss of a member. Uses a custom key prefix and static token authentication.
pub fn standalone_api_server_works_on_etcd(fixture: &Fixture) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let port = fixture.cluster.port() + 100;
    let ports = [port + 1, port + 2, port + 3];
    let mut members = Vec::new();
    for index in 0..ports.len() {
        members.push(member(&fixture.files, directory.path(), &ports, index)?);
    }
    let urls = ports.map(|port| format!("http://127.0.0.1:{port}")).join(",");
    let pki = fixture.cluster.state().join(&fixture.cluster.name).join("pki");
    let certificates = directory.path().join("certificates");
    let mut command = Command::new(binary().context("no binary")?);
    command.args([
        "apiserver",
        "--bind-address=127.0.0.1",
        "--service-cluster-ip-range=10.96.0.0/16",
    ]);
    command.arg(format!("--etcd-servers={urls}")).arg(format!("--secure-port={port}"));
    command.arg("--service-account-issuer=https://kubernetes.default.svc.cluster.local");
    command.arg("--etcd-prefix=/tenant");
    let certificate = certificates.join("apiserver.crt");
    let tokens = directory.path().join("tokens.csv");
    std::fs::write(&tokens, "secret,ann,1,system:masters\n")?;
    for (flag, file) in [
        ("cert-dir", certificates),
        ("token-auth-file", tokens),
        ("service-account-signing-key-file", pki.join("service-account.key")),
    ] {
        command.arg(format!("--{flag}={}", file.display()));
    }
    let _server = ChildGuard::start_quietly(&mut command)?;

    let kubeconfig = directory.path().join("kubeconfig");
    std::fs::copy(&fixture.cluster.kubeconfig, &kubeconfig)?;
    let kubectl = Kubectl::new(&program()?, &kubeconfig);
    eventually(WAIT_TIMEOUT, "the server makes a certificate", || {
        Ok(certificate.exists().then_some(()))
    })?;
    let ca_flag = format!("--certificate-authority={}", certificate.display());
    let server = format!("--server=https://127.0.0.1:{port}");
    let current = kubectl.run(&["config", "current-context"])?;
    kubectl.run(&["config", "set-cluster", current.trim(), &server, &ca_flag, "--embed-certs"])?;
    kubectl.run(&["config", "set-credentials", "ann", "--token=secret"])?;
    kubectl.run(&["config", "set-context", "--current", "--user=ann"])?;
    eventually(WAIT_TIMEOUT, "the server is ready", || {
        Ok(kubectl.run(&["get", "--raw", "/readyz"]).ok())
    })?;

    let apply = |step: &str| kubectl.run_with(&["apply", "-f", "-"], &MAP.replace("STEP", step));
    ensure!(apply("one")?.contains("configmap/a created"));
    let mut etcdctl = Command::new(fixture.files.join("tools/usr/bin/etcdctl"));
    etcdctl.env("ETCDCTL_API", "3").args([
        "--endpoints",
        &urls,
        "get",
        "--prefix",
        "--keys-only",
        "/tenant/configmaps/default/",
    ]);
    let keys = checked_stdout(&etcdctl.output()?)?;
    ensure!(keys.trim() == "/tenant/configmaps/default/a", "{keys}");
    // Kill each member in turn, since the server may be connected to any of them.
    for index in 0..ports.len() {
        drop(members.remove(index));
        let step = format!("without-{index}");
        eventually(WAIT_TIMEOUT, "a change is made without a member", || Ok(apply(&step).ok()))?;
        let stored = kubectl.run(&["get", "configmap", "a", "-o", "jsonpath={.data.step}"])?;
        ensure!(stored == step, "read {stored} after writing {step}");
        members.insert(index, member(&fixture.files, directory.path(), &ports, index)?);
    }
    Ok(())
}

//! Revocation of certificates and deletion of a ServiceAccount, on the servers and the kubelets of
//! a local cluster.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_chaos_tests::{
    cluster::checked_stdout,
    host::{Host, TINY_IMAGE},
    kubectl::{Kubectl, program},
    process::ChildGuard,
};
use serde_json::{Value, json};

use crate::wait;

/// How kubectl reports a 401.
const UNAUTHORIZED: &str = "You must be logged in";
const IDLE: &str = "echo started; sleep 1000";

pub fn revocation(host: &Host) -> Result<()> {
    let run = |line: &str| host.kontiki(&split_arguments(line));
    let up = || run("up --servers 2 --agents 0");
    up()?;
    host.import_tiny()?;
    let admin = host.kubectl()?;
    let overrides = r#"{"spec":{"nodeName":"server-1","terminationGracePeriodSeconds":0}}"#;
    let pod = format!("run idle --image={TINY_IMAGE} --overrides={overrides} --command -- sh -c");
    wait("the pod is created", || admin.run(&[split_arguments(&pod), vec![IDLE]].concat()))?;
    admin.run(&split_arguments(
        "create clusterrolebinding carol --clusterrole=cluster-admin --user=carol",
    ))?;
    let create =
        |user: &str, file: &str| host.write(file, run(&format!("kubeconfig create {user}"))?);
    let carol = create("carol", "carol")?;
    let dave = create("dave", "dave")?;
    fails(run("kubeconfig revoke carol --kubeconfig dave"), "cannot post path")?;
    fails(run("kubeconfig revoke system:kontiki:supervisor"), "own identities")?;
    fails(run("kubeconfig revoke system:node:server-1"), "member remove")?;

    let mut endpoints: Vec<String> = Vec::new();
    for node in ["server-1", "server-2"] {
        let address = admin.run(&[
            "get",
            "node",
            node,
            "-o",
            "jsonpath={.status.addresses[?(@.type=='InternalIP')].address}",
        ])?;
        endpoints.extend([6443, 10250].map(|port| format!("https://{}:{port}", address.trim())));
    }
    let check_access = |file: &Path| {
        endpoints.iter().try_for_each(|endpoint| probe(host, file, endpoint).map(drop))
    };
    let is_refused = |file: &Path, endpoints: &[String]| {
        wait("the certificate is refused", || {
            endpoints.iter().try_for_each(|one| fails(probe(host, file, one), UNAUTHORIZED))
        })
    };
    check_access(&carol)?;
    admin.run(&split_arguments("wait pod/idle --for=condition=Ready --timeout=120s"))?;
    let mut streams = open_streams(host, &carol, &endpoints[1])?;
    let robot_streams =
        open_streams(host, &service_account_kubeconfig(host, &dave)?, &endpoints[1])?;
    admin.run(&split_arguments("delete serviceaccount robot"))?;
    wait_for_exits(robot_streams)?;
    for (name, stream) in &mut streams {
        ensure!(stream.0.try_wait()?.is_none(), "{name} ended with another user's token");
    }
    run("kubeconfig revoke carol")?;
    let new_carol = create("carol", "carol-again")?;
    check_access(&new_carol)?;
    is_refused(&carol, &endpoints)?;
    wait_for_exits(streams)?;
    probe(host, &dave, &endpoints[0])?;
    let list = run("kubeconfig list")?;
    let revoked: Vec<bool> = list
        .lines()
        .filter(|row| row.starts_with("carol "))
        .map(|row| row.contains("revoked"))
        .collect();
    ensure!(revoked == [true, false], "{list}");

    let admin_kubeconfig = host.directory().join("kubeconfig");
    let server_kubeconfig = host.state().join("nodes/server-1/etc/admin.kubeconfig");
    for kubeconfig in [&admin_kubeconfig, &server_kubeconfig, &host.directory().join("dave")] {
        let view = ["config", "view", "--raw", "-o", "jsonpath={.users[0].user.client-key-data}"];
        let key =
            BASE64_STANDARD.decode(Kubectl::new(&program()?, kubeconfig).run(&view)?.trim())?;
        ensure!(
            key.starts_with(b"-----BEGIN EC PRIVATE KEY-----"),
            "fabric8 cannot load the key in {}",
            kubeconfig.display()
        );
    }
    let copy = host.write("copy", fs::read(&admin_kubeconfig)?)?;
    let server_kubeconfig_copy = host.write("copy-of-server", fs::read(&server_kubeconfig)?)?;
    run("kubeconfig revoke kubernetes-admin")?;
    is_refused(&copy, &endpoints)?;
    is_refused(&server_kubeconfig_copy, &endpoints)?;
    check_access(&server_kubeconfig)?;
    up()?;
    check_access(&admin_kubeconfig)?;
    wait("the servers and the supervisor keep their access", || run("status"))?;

    // Without a quorum, the restarted server and kubelet have only their saved lists.
    let before_restart = fs::read(&server_kubeconfig)?;
    run("node kill server-2 --stay-down")?;
    run("node crash server-1")?;
    wait("the server restarts", || {
        (fs::read(&server_kubeconfig)? != before_restart).then_some(()).context("no new kubeconfig")
    })?;
    for endpoint in &endpoints[..2] {
        wait("the new admin kubeconfig works", || probe(host, &server_kubeconfig, endpoint))?;
        fails(probe(host, &copy, endpoint), UNAUTHORIZED)?;
    }
    fails(probe(host, &new_carol, &endpoints[0]), "ServiceUnavailable")
}

/// Creates the ServiceAccount `robot` as a cluster administrator, and returns a copy of a
/// kubeconfig with its token.
fn service_account_kubeconfig(host: &Host, template: &Path) -> Result<PathBuf> {
    let admin = host.kubectl()?;
    admin.run(&split_arguments("create serviceaccount robot"))?;
    admin.run(&split_arguments(
        "create clusterrolebinding robot --clusterrole=cluster-admin \
         --serviceaccount=default:robot",
    ))?;
    let mut config: Value = serde_json::from_str(
        &Kubectl::new(&program()?, template).run(&split_arguments("config view --raw -o json"))?,
    )?;
    config["users"][0]["user"] =
        json!({ "token": admin.run(&split_arguments("create token robot"))?.trim() });
    host.write("robot", config.to_string())
}

fn wait_for_exits(streams: Vec<(String, ChildGuard)>) -> Result<()> {
    for (name, mut stream) in streams {
        wait(&format!("{name} ends"), || stream.0.try_wait()?.context("it still runs"))?;
    }
    Ok(())
}

fn split_arguments(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn fails(result: Result<String>, expected: &str) -> Result<()> {
    let error = format!(
        "{:#}",
        result.err().with_context(|| format!("succeeded instead of failing with {expected:?}"))?
    );
    ensure!(error.contains(expected), "{error}");
    Ok(())
}

/// Sends a request that needs no quorum to a server or a kubelet, from the nodes' network.
fn probe(host: &Host, kubeconfig: &Path, endpoint: &str) -> Result<String> {
    let path = if endpoint.ends_with(":6443") { "/version" } else { "/healthz" };
    let mut command = get_raw(host, endpoint, path)?;
    checked_stdout(&command.arg("--request-timeout=60s").env("KUBECONFIG", kubeconfig).output()?)
        .with_context(|| endpoint.to_owned())
}

fn get_raw(host: &Host, endpoint: &str, path: &str) -> Result<Command> {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/kontiki-{}", host.name)).arg(program()?);
    command.args(["--server", endpoint, "get", "--raw", path]).env("NO_PROXY", "*");
    Ok(command)
}

/// Starts long-running requests over REST, over gRPC and to the pod's kubelet, and waits for the
/// first output of each.
fn open_streams(
    host: &Host,
    kubeconfig: &Path,
    kubelet: &str,
) -> Result<Vec<(String, ChildGuard)>> {
    let kubectl = Kubectl::new(&program()?, kubeconfig);
    let watch = ["get", "pods", "--watch"];
    let exec = ["exec", "idle", "--", "sh", "-c", IDLE];
    let logs = "/containerLogs/default/idle/idle?follow=true";
    let mut streams = Vec::new();
    for (name, mut command) in [
        ("rest-watch", kubectl.command(&watch)),
        ("rest-exec", kubectl.command(&exec)),
        ("rest-port-forward", kubectl.command(&["port-forward", "idle", ":80"])),
        ("rest-logs", kubectl.command(&["logs", "--follow", "idle"])),
        (
            "rest-proxy",
            kubectl.command(&["get", "--raw", &format!("/api/v1/nodes/server-1/proxy{logs}")]),
        ),
        ("kubelet-logs", get_raw(host, kubelet, logs)?),
        ("grpc-logs", host.command(&["logs", "--follow", "idle"])),
        ("grpc-watch", host.command(&watch)),
        ("grpc-exec", host.command(&exec)),
    ] {
        let name = format!("{name}-of-{}", kubeconfig.file_name().unwrap_or_default().display());
        let log = host.directory().join(&name);
        command
            .env("KUBECONFIG", kubeconfig)
            .stdout(File::create(&log)?)
            .stderr(File::create(log.with_extension("err"))?);
        let mut stream = ChildGuard::start(&mut command)?;
        wait(&format!("{name} starts"), || {
            (!fs::read(&log)?.is_empty()).then_some(()).context("no output")
        })?;
        ensure!(stream.0.try_wait()?.is_none(), "{name} ended before the revocation");
        streams.push((name, stream));
    }
    Ok(streams)
}

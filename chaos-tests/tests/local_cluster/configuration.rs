//! The files and flags that configure `kontiki up`.

use std::{
    fs::{self, File},
    net::{SocketAddr, UdpSocket},
    os::unix::fs::MetadataExt,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_chaos_tests::{
    cluster::{checked_stdout, eventually},
    host::{Host, WAIT_TIMEOUT},
};
use serde_json::json;

pub const TESTS: &[(&str, crate::Test)] = &[
    (
        "invalid_files_are_refused_before_anything_is_written",
        invalid_files_are_refused_before_anything_is_written,
    ),
    (
        "a_kind_file_configures_a_single_node_that_restarts_without_it",
        a_kind_file_configures_a_single_node_that_restarts_without_it,
    ),
];

const HEAD: &str = "kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4\n";

const SINGLE_NODE: &str = r#"
networking:
  apiServerAddress: 127.0.0.7
  podSubnet: 172.20.0.0/16
  serviceSubnet: 172.21.0.0/24
  dnsSearch: [corp.test]
containerdConfigPatches:
- |
  [plugins."io.containerd.grpc.v1.cri".registry.mirrors."shop.test"]
    endpoint = ["http://localhost:5001"]
nodes:
- role: control-plane
  labels: {node-role.kubernetes.io/ingress: ""}
  extraMounts:
  - {hostPath: ./policy.yaml, containerPath: /var/log/policy.yaml}
  - {hostPath: ./created, containerPath: /var/log/created}
  extraPortMappings:
  - {containerPort: 5353, protocol: UDP, listenAddress: 127.0.0.1}
  kubeadmConfigPatches:
  - |
    kind: InitConfiguration
    nodeRegistration:
      kubeletExtraArgs: {node-labels: ingress-ready=true, max-pods: "33", register-with-taints: "soft=yes:PreferNoSchedule"}
  - |
    kind: ClusterConfiguration
    networking: {dnsDomain: dev.test}
    apiServer:
      certSANs: [api.test]
      extraArgs: {audit-policy-file: /var/log/policy.yaml, audit-log-path: /var/log/kubernetes/audit.log}
"#;

/// Runs a command that must fail with an error that contains all of `parts`.
fn expect_failure(host: &Host, arguments: &[&str], parts: &[&str]) -> Result<()> {
    let Err(error) = host.kontiki(arguments) else { bail!("{arguments:?} succeeded") };
    let error = format!("{error:#}");
    ensure!(
        parts.iter().all(|part| error.contains(part)),
        "the error of {arguments:?} should contain {parts:?}: {error}"
    );
    Ok(())
}

fn invalid_files_are_refused_before_anything_is_written(host: &Host) -> Result<()> {
    host.write(
        "good.yaml",
        format!("{HEAD}nodes: [{{extraMounts: [{{hostPath: created, containerPath: /a}}]}}]"),
    )?;
    host.write("typo.yaml", "mirrors: {shop.test: {endpoints: ['https://mirror.test']}}")?;
    host.write("ipv6.yaml", format!("{HEAD}networking: {{ipFamily: ipv6}}"))?;
    let patch = "{kind: ClusterConfiguration, apiServer: {extraArgs: {event-ttl: soon}}}";
    host.write("flag.yaml", format!("{HEAD}kubeadmConfigPatches: ['{patch}']"))?;
    expect_failure(
        host,
        &["up", "--config", "good.yaml", "--registries", "typo.yaml"],
        &["typo.yaml", "endpoints"],
    )?;
    expect_failure(host, &["up", "--config", "ipv6.yaml"], &["ipv6.yaml", "ipFamily"])?;
    expect_failure(host, &["up", "--config", "flag.yaml"], &["flag.yaml", "event-ttl"])?;
    expect_failure(host, &["up", "--config", "absent.yaml"], &["absent.yaml"])?;
    ensure!(
        !host.state().exists() && !host.directory().join("created").exists(),
        "a rejected `up` created files"
    );
    Ok(())
}

fn a_kind_file_configures_a_single_node_that_restarts_without_it(host: &Host) -> Result<()> {
    let file = host.write("kind.yaml", format!("{HEAD}{SINGLE_NODE}"))?;
    host.write(
        "policy.yaml",
        "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata, verbs: [create]}]}",
    )?;
    let output =
        checked_stdout(&host.command(&["up", "--config", "-"]).stdin(File::open(file)?).output()?)?;
    let mapped = output
        .lines()
        .find_map(|line| line.strip_prefix("port 5353/udp of server-1 is at "))
        .context("no host port")?;
    ensure!(host.directory().join("created").is_dir(), "the missing hostPath was not created");
    check_node(host)?;
    host.import_tiny()?;
    check_pod_network(host)?;
    check_udp_mapping(host, mapped.parse()?)?;
    let node = host.state().join("nodes/server-1");
    ensure!(
        fs::read_to_string(node.join("log/kubernetes/audit.log"))?.contains("\"pods\""),
        "no pod in the audit log"
    );

    expect_failure(host, &["up", "--agents", "2"], &["--agents 0, not 2"])?;
    expect_failure(host, &["up", "--offline"], &["is running", "--keep-data"])?;
    ensure!(
        host.kontiki(&["up", "--config", "kind.yaml"])?.contains(mapped),
        "the host port changed"
    );
    host.kontiki(&["down", "--keep-data"])?;
    let kubelet = node.join("etc/kubelet.yaml");
    let valid = fs::read_to_string(&kubelet)?;
    fs::write(&kubelet, format!("{valid}maxPod: 1\n"))?;
    expect_failure(host, &["up"], &["server-1/etc/kubelet.yaml", "maxPod"])?;
    fs::write(&kubelet, valid)?;
    ensure!(host.kontiki(&["up", "--offline"])?.contains(mapped), "the host port changed");
    check_node(host)?;
    let registries = node.join("etc/registries.yaml");
    ensure!(fs::read_to_string(&registries)?.contains("localhost:5001"), "the mirror is lost");
    ensure!(
        fs::metadata(&registries)?.mode() & 0o777 == 0o600,
        "registries.yaml does not have mode 0600"
    );
    Ok(())
}

fn check_node(host: &Host) -> Result<()> {
    let kubectl = host.kubectl()?;
    let row = kubectl.run(&[
        "get",
        "nodes",
        "-l",
        "ingress-ready=true",
        "--no-headers",
        "--tls-server-name",
        "api.test",
    ])?;
    ensure!(row.contains("control-plane,ingress"), "{row}");
    let node = kubectl.get(&["node", "server-1"])?;
    ensure!(node["status"]["capacity"]["pods"] == "33", "{node}");
    ensure!(
        node["spec"]["taints"]
            .as_array()
            .is_some_and(|all| all.iter().any(|taint| taint["key"] == "soft")),
        "{node}"
    );
    Ok(())
}

fn check_pod_network(host: &Host) -> Result<()> {
    let script =
        "cat /etc/resolv.conf /etc/hosts; nslookup -type=a kubernetes.default.svc.dev.test.";
    let log = host.run_pod(script, &json!({}), &json!({}))?;
    for part in [
        "nameserver 172.21.0.10",
        "svc.dev.test dev.test corp.test",
        "172.20.0.",
        "Address: 172.21.0.1\n",
    ] {
        ensure!(log.contains(part), "{part:?} is not in: {log}");
    }
    Ok(())
}

/// Sends a datagram to the mapped port, and answers it from the node's network namespace.
fn check_udp_mapping(host: &Host, mapped: SocketAddr) -> Result<()> {
    let init = fs::read_to_string(host.state().join("nodes/server-1/init.pid"))?;
    let namespace = File::open(format!("/proc/{}/ns/net", init.trim()))?;
    let bind = std::thread::spawn(move || {
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET)?;
        anyhow::Ok(UdpSocket::bind("0.0.0.0:5353")?)
    });
    let server = bind.join().ok().context("the thread panicked")??;
    let client = UdpSocket::bind("127.0.0.1:0")?;
    server.set_read_timeout(Some(Duration::from_secs(1)))?;
    client.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let mut buffer = [0; 4];
    let (_, sender) = eventually(WAIT_TIMEOUT, "the datagram reaches the node", || {
        client.send_to(b"ping", mapped)?;
        Ok(server.recv_from(&mut buffer).ok())
    })?;
    server.send_to(b"pong", sender)?;
    client.recv(&mut buffer)?;
    ensure!(&buffer == b"pong", "{buffer:?}");
    Ok(())
}

//! Tests of CNI plugins in the embedded runtime, and of the flags that disable the built-in Service
//! proxy, NetworkPolicy enforcement and DNS.

mod chained;

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{ClusterHandle, ClusterSize, checked_stdout, eventually},
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
    kubectl::Kubectl,
    node,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

pub const TESTS: &[(&str, crate::Test)] = &[
    ("plugins_connect_two_nodes_and_leak_nothing", plugins_connect_two_nodes_and_leak_nothing),
    ("plugins_chain_onto_the_built_in_network", chained::run),
];

const KIND: &str = "
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
networking: {disableDefaultCNI: true}
nodes: [{role: control-plane}, {role: worker}]
";
/// `BRIDGED` is the node that uses the `bridge` plugin and receives the injected faults. `ROUTED`
/// uses the `ptp` plugin.
const BRIDGED: &str = "agent-1";
const ROUTED: &str = "server-1";
const CONFIGURATION: &str = "etc/cni/net.d/10-test.conflist";
/// A wrapper around the `portmap` plugin that injects the fault named in `/tmp/fault`.
const FAULTY: &str = r#"#!/bin/sh
echo "$CNI_COMMAND $CNI_ARGS" >> /tmp/calls
case "$(cat /tmp/fault 2> /dev/null) $CNI_COMMAND" in
  "hang ADD") sleep 600 & echo $! >> /tmp/hanging; wait ;;
  "hang CHECK" | fail*) echo '{"code": 100, "msg": "injected fault"}'; exit 1 ;;
esac
exec /opt/cni/bin/portmap
"#;

struct Cluster<'a> {
    host: &'a Host,
    kubectl: Kubectl,
    handle: ClusterHandle,
}

fn plugins_connect_two_nodes_and_leak_nothing(host: &Host) -> Result<()> {
    host.write("kind.yaml", KIND)?;
    let mut up = host.command(&["up", "--config", "kind.yaml"]);
    let output = checked_stdout(&up.env("KONTIKI_CNI_TIMEOUT", "4s").output()?)?;
    ensure!(output.contains("NotReady until it has a CNI network"), "{output}");
    host.import_tiny()?;
    let handle = ClusterHandle {
        name: host.name.clone(),
        root: host.state(),
        size: ClusterSize { servers: 1, agents: 1 },
    };
    let cluster = Cluster { host, kubectl: host.kubectl()?, handle };
    nodes_are_ready_once_a_network_is_installed(&cluster).context("install a network")?;
    pods_reach_each_other_and_services(&cluster).context("traffic")?;
    a_failing_plugin_leaks_nothing(&cluster).context("a failing plugin")?;
    a_hanging_plugin_leaks_nothing(&cluster).context("a hanging plugin")?;
    the_proxy_policies_and_dns_are_switched_off(&cluster).context("switches")?;
    addresses_are_released_after_a_reboot_without_the_configuration(&cluster).context("reboot")
}

fn nodes_are_ready_once_a_network_is_installed(cluster: &Cluster) -> Result<()> {
    cluster.wait_for_node(
        BRIDGED,
        "cni plugin not initialized: no network configuration in /etc/cni/net.d",
    )?;
    for (name, node) in [("near", BRIDGED), ("web", BRIDGED), ("far", ROUTED)] {
        cluster.create_pod(name, node)?;
    }
    let ipam = json!({ "type": "host-local", "routes": [{ "dst": "0.0.0.0/0" }] });
    let ranges = json!({ "ipRanges": true });
    let bridged = json!({
        "cniVersion": "1.0.0",
        "name": "test",
        "plugins": [
            {
                "type": "bridge",
                "isGateway": true,
                "hairpinMode": true,
                "ipam": ipam,
                "capabilities": ranges,
            },
            { "type": "faulty", "capabilities": { "portMappings": true } },
            { "type": "bandwidth", "capabilities": { "bandwidth": true } },
        ],
    });
    // Install the configuration through a hostPath volume, as a CNI provider's DaemonSet does.
    let volumes =
        json!([{ "name": "cni", "hostPath": { "path": "/etc/cni/net.d", "type": "Directory" } }]);
    let pod = json!({ "nodeName": BRIDGED, "hostNetwork": true, "volumes": volumes });
    let container = json!({ "volumeMounts": [{ "name": "cni", "mountPath": "/etc/cni/net.d" }] });
    cluster.host.run_pod(&format!("echo '{bridged}' > /{CONFIGURATION}"), &pod, &container)?;
    fs::write(cluster.path(ROUTED, "etc/cni/net.d/10-test.conf")?, "{")?;
    cluster.wait_for_node(BRIDGED, "failed to find plugin")?;
    cluster.wait_for_node(ROUTED, "10-test.conf: invalid JSON")?;

    let plugins = plugins()?;
    for node in [BRIDGED, ROUTED] {
        for name in ["host-local", "portmap", "bandwidth", "ptp", "bridge"] {
            install(
                &cluster.path(node, "opt/cni/bin")?.join(name),
                &fs::read(plugins.join(name))?,
            )?;
        }
    }
    install(&cluster.path(BRIDGED, "opt/cni/bin/faulty")?, FAULTY.as_bytes())?;
    let routed = json!({
        "cniVersion": "0.3.1",
        "name": "test",
        "type": "ptp",
        "ipam": ipam,
        "capabilities": ranges,
    });
    fs::write(cluster.path(ROUTED, "etc/cni/net.d/10-test.conf")?, routed.to_string())?;
    cluster.kubectl.run(&["wait", "--for=condition=Ready", "--timeout=120s", "nodes", "--all"])?;
    cluster.kubectl.run(&[
        "wait",
        "--for=condition=Ready",
        "--timeout=120s",
        "pods",
        "near",
        "web",
        "far",
    ])?;
    let calls = fs::read_to_string(cluster.path(BRIDGED, "tmp/calls")?)?;
    ensure!(
        calls.contains("ADD IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web;"),
        "{calls}"
    );
    Ok(())
}

/// The directory of Debian's plugins.
fn plugins() -> Result<PathBuf> {
    // `make end-to-end` has already downloaded the tools; this thread has no network access.
    let tools = checked_stdout(
        &Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/container-tools.sh"))
            .output()?,
    )?;
    Ok(Path::new(tools.trim()).join("usr/lib/cni"))
}

fn install(path: &Path, program: &[u8]) -> Result<()> {
    fs::write(path, program)?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

fn pods_reach_each_other_and_services(cluster: &Cluster) -> Result<()> {
    for (node, other, address) in
        [(BRIDGED, ROUTED, "10.89.0.11"), (ROUTED, BRIDGED, "10.89.0.101")]
    {
        let other = cluster.kubectl.get(&["node", other])?;
        let cidr = other["spec"]["podCIDR"].as_str().context("no pod CIDR")?;
        // Adding routes is the CNI provider's job. This fails if Kontiki has already added the
        // route.
        cluster.run(node, &["ip", "route", "add", cidr, "via", address])?;
    }
    cluster.kubectl.run(&["expose", "pod", "web", "--port=8000", "--target-port=80"])?;
    cluster.wait_for_reply("far", &cluster.address("web")?, "web")?;
    cluster.wait_for_reply("web", &cluster.address("far")?, "far")?;
    for client in ["far", "near", "web"] {
        cluster.wait_for_reply(client, "web.default.svc.cluster.local:8000", "web")?;
    }
    // On the bridged node, `portmap` forwards the hostPort. On the other node no plugin declares
    // the `portMappings` capability, so Kontiki forwards it.
    cluster.wait_for_reply("far", "10.89.0.101:8080", "web")?;
    cluster.wait_for_reply("web", "10.89.0.11:8080", "far")?;
    ensure!(
        !cluster.run(BRIDGED, &["nft", "list", "tables"])?.contains("kontiki-host-ports"),
        "the host port is mapped twice"
    );
    let queues = cluster.run(BRIDGED, &["tc", "qdisc", "show"])?;
    ensure!(queues.contains("rate 10Mbit"), "{queues}");
    Ok(())
}

fn a_failing_plugin_leaks_nothing(cluster: &Cluster) -> Result<()> {
    fs::write(cluster.path(BRIDGED, "tmp/fault")?, "fail")?;
    cluster.create_pod("failing", BRIDGED)?;
    cluster.wait_for_event("failing", r#"plugin type="faulty" failed (add): injected fault"#)?;
    cluster.wait_for_event("failing", "clean up after the previous attempt")?;
    // The pod's IP and network namespace are released even though DEL also fails. Its attachment
    // record remains, so that DEL can be retried.
    cluster.wait_for_resources(2, 3)?;
    fs::remove_file(cluster.path(BRIDGED, "tmp/fault")?)?;
    cluster.kubectl.run(&["wait", "--for=condition=Ready", "--timeout=120s", "pod", "failing"])?;
    cluster.wait_for_resources(3, 3)?;
    cluster.kubectl.run(&["delete", "pod", "failing"])?;
    cluster.wait_for_resources(2, 2)
}

fn a_hanging_plugin_leaks_nothing(cluster: &Cluster) -> Result<()> {
    fs::write(cluster.path(BRIDGED, "tmp/fault")?, "hang")?;
    cluster.create_pod("hanging", BRIDGED)?;
    cluster
        .wait_for_event("hanging", r#"plugin type="faulty" failed (add): timed out after 4s"#)?;
    let hanging = || -> Result<Vec<bool>> {
        let list = fs::read_to_string(cluster.path(BRIDGED, "tmp/hanging")?)?;
        let processes = cluster.path(BRIDGED, "proc")?;
        Ok(list.lines().map(|pid| processes.join(pid).exists()).collect())
    };
    eventually(WAIT_TIMEOUT, "the first plugin is killed and the next one runs", || {
        Ok(matches!(hanging()?.as_slice(), [false, .., true]).then_some(()))
    })?;
    // The agent crashes during ADD, and the pod is deleted while the agent restarts.
    let address = cluster.address("web")?;
    cluster.restart_agent(BRIDGED)?;
    cluster.kubectl.run(&["delete", "pod", "hanging", "--force"])?;
    cluster.wait_for_event("web", r#"plugin type="faulty" failed (check): injected fault"#)?;
    cluster.wait_for_resources(2, 2)?;
    eventually(WAIT_TIMEOUT, "no plugin runs", || Ok((!hanging()?.contains(&true)).then_some(())))?;
    fs::remove_file(cluster.path(BRIDGED, "tmp/fault")?)?;
    cluster.wait_for_reply("far", &address, "web")
}

fn the_proxy_policies_and_dns_are_switched_off(cluster: &Cluster) -> Result<()> {
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": { "name": "deny" },
        "spec": { "podSelector": { "matchLabels": { "app": "web" } } },
    });
    cluster.kubectl.run_with(&["create", "--validate=false", "-f", "-"], &policy.to_string())?;
    let web = cluster.address("web")?;
    cluster.configure(BRIDGED, &json!({ "disable-network-policy": false }))?;
    // With the built-in DNS server disabled, the cluster DNS IP is proxied like any other Service
    // IP.
    cluster.configure(ROUTED, &json!({ "disable-cluster-dns": true }))?;
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "addressType": "IPv4",
        "metadata": {
            "name": "dns",
            "namespace": "kube-system",
            "labels": { "kubernetes.io/service-name": "kube-dns" },
        },
        "ports": [{ "name": "dns-tcp", "port": 80 }],
        "endpoints": [{ "addresses": [cluster.address("near")?] }],
    });
    cluster.kubectl.run_with(&["create", "--validate=false", "-f", "-"], &slice.to_string())?;
    cluster.wait_for_reply("far", "10.96.0.10:53", "near")?;
    eventually(WAIT_TIMEOUT, "the policy isolates pods on one bridge", || {
        let output =
            cluster.exec("near", &format!("timeout 2 wget -qO- http://{web}/ || echo blocked"))?;
        Ok(output.contains("blocked").then_some(()))
    })?;

    cluster.configure(
        BRIDGED,
        &json!({ "disable-network-policy": true, "disable-service-proxy": true }),
    )?;
    eventually(WAIT_TIMEOUT, "the tables of Services and policies are deleted", || {
        let tables = cluster.run(BRIDGED, &["nft", "list", "tables"])?;
        ensure!(!tables.contains("kontiki\n") && !tables.contains("kontiki-policies"), "{tables}");
        Ok(Some(()))
    })?;
    cluster.wait_for_reply("near", &web, "web")?;
    eventually(WAIT_TIMEOUT, "DNS works without the proxy", || {
        Ok(cluster
            .exec("near", "nslookup -type=a kubernetes.default.svc.cluster.local.")?
            .contains("10.96.0.1\n")
            .then_some(()))
    })?;
    Ok(())
}

fn addresses_are_released_after_a_reboot_without_the_configuration(
    cluster: &Cluster,
) -> Result<()> {
    fs::remove_file(cluster.path(BRIDGED, CONFIGURATION)?)?;
    cluster.wait_for_node(BRIDGED, "no network configuration")?;
    cluster.kubectl.run(&["delete", "pod", "near"])?;
    cluster.wait_for_resources(1, 1)?;
    cluster.host.kontiki(&["node", "kill", BRIDGED])?;
    cluster.wait_for_resources(0, 0)
}

impl Cluster<'_> {
    /// A path in a node's file system.
    fn path(&self, node: &str, path: &str) -> Result<PathBuf> {
        Ok(Path::new(&format!("/proc/{}/root", node::init(&self.handle, node)?)).join(path))
    }

    fn run(&self, node: &str, command: &[&str]) -> Result<String> {
        node::in_network(&self.handle, node, command, "")
    }

    fn exec(&self, pod: &str, script: &str) -> Result<String> {
        self.kubectl.run(&["exec", pod, "--", "sh", "-c", script])
    }

    /// Creates a pod that serves its name over HTTP. `web` and `far` have the host port 8080.
    fn create_pod(&self, name: &str, node: &str) -> Result<()> {
        let script = format!("echo {name} > /tmp/index.html; exec httpd -f -h /tmp");
        let port = json!({
            "containerPort": 80,
            "hostPort": matches!(name, "web" | "far").then_some(8080),
        });
        let container = json!({
            "name": "main",
            "image": TINY_IMAGE,
            "command": ["sh", "-c", script],
            "ports": [port],
        });
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": name,
                "labels": { "app": name },
                "annotations": { "kubernetes.io/ingress-bandwidth": "10M" },
            },
            "spec": {
                "nodeName": node,
                "terminationGracePeriodSeconds": 0,
                "containers": [container],
            },
        });
        self.kubectl
            .run_with(&["create", "--validate=false", "-f", "-"], &pod.to_string())
            .map(drop)
    }

    fn address(&self, pod: &str) -> Result<String> {
        self.kubectl.run(&["get", "pod", pod, "-o", "jsonpath={.status.podIP}"])
    }

    /// Kills a node's agent, so that the node's init restarts it.
    fn restart_agent(&self, node: &str) -> Result<()> {
        let pid = eventually(WAIT_TIMEOUT, "the agent runs", || {
            Ok(self.handle.processes(node, "agent")?.into_iter().min())
        })?;
        node::signal(pid, Signal::SIGKILL)
    }

    /// Restarts a node's agent with changed flags.
    fn configure(&self, node: &str, flags: &Value) -> Result<()> {
        let path = self.handle.node_directory(node).join("etc/agent.yaml");
        let flags = flags.as_object().context("no flags")?;
        let before = fs::read_to_string(&path)?;
        let unchanged = before
            .lines()
            .filter(|line| !flags.keys().any(|flag| line.starts_with(&format!("{flag}:"))));
        let lines: Vec<String> = unchanged
            .map(str::to_owned)
            .chain(flags.iter().map(|(flag, value)| format!("{flag}: {value}")))
            .collect();
        fs::write(&path, lines.join("\n"))?;
        self.restart_agent(node)
    }

    fn wait_for_reply(&self, client: &str, address: &str, expected: &str) -> Result<()> {
        eventually(WAIT_TIMEOUT, &format!("{client} reaches {address}"), || {
            Ok((self.exec(client, &format!("timeout 2 wget -qO- http://{address}/"))?.trim()
                == expected)
                .then_some(()))
        })
    }

    fn wait_for_node(&self, node: &str, message: &str) -> Result<()> {
        eventually(WAIT_TIMEOUT, &format!("{node} is NotReady with {message:?}"), || {
            let ready = self.kubectl.run(&[
                "get",
                "node",
                node,
                "-o",
                "jsonpath={.status.conditions[?(@.type=='Ready')]}",
            ])?;
            ensure!(
                ["\"False\"", "NetworkPluginNotReady", message]
                    .iter()
                    .all(|part| ready.contains(part)),
                "{ready}"
            );
            Ok(Some(()))
        })
    }

    fn wait_for_event(&self, pod: &str, message: &str) -> Result<()> {
        eventually(WAIT_TIMEOUT, &format!("{pod} has the event {message:?}"), || {
            let events = self.kubectl.run(&[
                "get",
                "events",
                &format!("--field-selector=involvedObject.name={pod}"),
            ])?;
            ensure!(events.contains(message), "{events}");
            Ok(Some(()))
        })
    }

    /// Waits until the bridged node has one IP, network namespace and interface for each of `pods`
    /// pods, and `attachments` stored CNI attachment records.
    fn wait_for_resources(&self, pods: usize, attachments: usize) -> Result<()> {
        let count = |directory: PathBuf, prefix: &str| -> Result<usize> {
            let entries = fs::read_dir(&directory)
                .with_context(|| directory.display().to_string())?
                .flatten();
            Ok(entries
                .filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
                .count())
        };
        eventually(
            WAIT_TIMEOUT,
            &format!("the node has the resources of {pods} pods and {attachments} attachments"),
            || {
                let found = [
                    count(self.path(BRIDGED, "var/lib/cni/networks/test")?, "10.")?,
                    count(self.path(BRIDGED, "run/netns")?, "cni-")?,
                    self.run(BRIDGED, &["ip", "-oneline", "link"])?.matches("master cni0").count(),
                    count(self.handle.node_directory(BRIDGED).join("agent/cni"), "")?,
                ];
                ensure!(
                    found == [pods, pods, pods, attachments],
                    "addresses, namespaces, interfaces, attachments: {found:?}"
                );
                Ok(Some(()))
            },
        )
    }
}

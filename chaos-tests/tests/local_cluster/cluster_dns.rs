//! Tests of the cluster DNS ConfigMap, access to LoadBalancer addresses from pods, agent startup
//! logs, and container status after a node failure.

use std::{
    fs::{self, File},
    net::UdpSocket,
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_chaos_tests::{
    cluster::eventually,
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
    kubectl::Kubectl,
};
use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};

pub const TESTS: &[(&str, crate::Test)] = &[("load_balancers_dns_settings_and_node_failure", all)];

const SERVER: &str = "server-1";
const AGENT: &str = "agent-1";
/// Pods that act as clients: the Service's own endpoint, a hostPort pod on the same node, a pod on
/// the other node, and a `hostNetwork` pod on each node.
const CLIENTS: [&str; 5] = ["web", "host-port", "remote", "near-node", "far-node"];

/// The steps share one cluster, because starting it takes most of the time.
fn all(host: &Host) -> Result<()> {
    host.up(&[])?;
    let cluster = Cluster { host, kubectl: host.kubectl()? };
    cluster.start_pods()?;
    cluster.agents_logged_no_startup_warnings().context("agent logs")?;
    cluster.load_balancer_answers_from_pods().context("LoadBalancer")?;
    cluster.config_map_configures_dns().context("DNS ConfigMap")?;
    cluster.killed_node_reports_finish_times_and_keeps_dns_settings().context("node kill")
}

struct Cluster<'a> {
    host: &'a Host,
    kubectl: Kubectl,
}

impl Cluster<'_> {
    fn apply(&self, object: &Value) -> Result<()> {
        self.kubectl
            .run_with(&["apply", "--validate=false", "-f", "-"], &object.to_string())
            .map(drop)
    }

    /// Runs a script in a pod until its output, errors included, contains `expected`.
    fn expect(&self, pod: &str, script: &str, expected: &str) -> Result<()> {
        eventually(WAIT_TIMEOUT, &format!("`{script}` in {pod} prints {expected:?}"), || {
            let output = self.kubectl.run(&[
                "exec",
                pod,
                "--",
                "sh",
                "-c",
                &format!("({script}) 2>&1; true"),
            ])?;
            ensure!(output.contains(expected), "{output}");
            Ok(Some(()))
        })
    }

    fn expect_address(&self, pod: &str, name: &str, expected: &str) -> Result<()> {
        self.expect(pod, &format!("nslookup -type=a {name}."), expected)
    }

    /// Each pod serves its name on port 8080.
    fn start_pods(&self) -> Result<()> {
        let mut items = Vec::new();
        for (name, node) in CLIENTS.into_iter().zip([AGENT, AGENT, SERVER, AGENT, SERVER]) {
            let script = format!(
                "echo I am {name} > /tmp/index.html; exec httpd -f -p 8080 -h /tmp -r {}-{name}",
                self.host.name
            );
            let ports = if name == "host-port" {
                json!([{"containerPort": 8080, "hostPort": 80}])
            } else {
                json!([])
            };
            let container = json!({
                "name": "main",
                "image": TINY_IMAGE,
                "command": ["sh", "-ec", script],
                "ports": ports,
            });
            let spec = json!({
                "nodeName": node,
                "hostNetwork": name.ends_with("-node"),
                "containers": [container],
            });
            items.push(json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"name": name, "labels": {"app": name}},
                "spec": spec,
            }));
        }
        let ports = json!([
            {"name": "http", "port": 80, "targetPort": 8080},
            {"name": "dns", "port": 53, "protocol": "UDP"},
        ]);
        let spec = json!({"type": "LoadBalancer", "selector": {"app": "web"}, "ports": ports});
        items.push(json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "web"},
            "spec": spec,
        }));
        self.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}))?;
        self.kubectl.run(&["wait", "--for=condition=Ready", "--timeout=120s", "pods", "--all"])?;
        CLIENTS.iter().try_for_each(|pod| {
            self.expect(pod, "wget -qO- 127.0.0.1:8080", &format!("I am {pod}"))
        })?;
        self.serve_dns(53, [192, 0, 2, 1])?;
        self.serve_dns(5353, [192, 0, 2, 2])
    }

    /// Runs a fake DNS server on a UDP port of the pod `web`. It responds to every query with one A
    /// record, and exits after an idle timeout.
    fn serve_dns(&self, port: u16, address: [u8; 4]) -> Result<()> {
        let marker = format!("{}-web", self.host.name);
        let mut processes = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
        let process = processes.find(|path| {
            fs::read_to_string(path.join("cmdline")).is_ok_and(|line| line.contains(&marker))
        });
        let namespace = File::open(process.context("the pod has no process")?.join("ns/net"))?;
        let bind = thread::spawn(move || {
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            UdpSocket::bind(("0.0.0.0", port))
        });
        let socket = bind.join().map_err(|_| anyhow!("the thread panicked"))??;
        socket.set_read_timeout(Some(WAIT_TIMEOUT * 2))?;
        thread::spawn(move || {
            let mut query = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut query) {
                // BusyBox sends a header and a question only. The record points to the question's
                // name and has a TTL of 600 s.
                let header = b"\x81\x80\0\x01\0\x01\0\0\0\0";
                let record = b"\xc0\x0c\0\x01\0\x01\0\0\x02\x58\0\x04";
                let _ = socket.send_to(
                    &[&query[..2], header, &query[12..length], record, &address].concat(),
                    client,
                );
            }
        });
        Ok(())
    }

    fn agent_log(&self, node: &str) -> Result<String> {
        let path = self.host.state().join("nodes").join(node).join("agent.log");
        fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    fn agents_logged_no_startup_warnings(&self) -> Result<()> {
        for node in [SERVER, AGENT] {
            let log = self.agent_log(node)?;
            ensure!(
                log.contains("registered") && !log.contains("cannot register the node"),
                "{log}"
            );
        }
        Ok(())
    }

    fn load_balancer_answers_from_pods(&self) -> Result<()> {
        let address = eventually(WAIT_TIMEOUT, "the Service has an address", || {
            Ok(self.kubectl.get(&["service", "web"])?["status"]["loadBalancer"]["ingress"][0]["ip"]
                .as_str()
                .map(str::to_owned))
        })?;
        ensure!(address.starts_with("127."), "{address}");
        for pod in CLIENTS {
            self.expect(pod, &format!("timeout 2 wget -qO- {address}"), "I am web")?;
            self.expect(pod, &format!("nslookup -type=a udp.example. {address}"), "192.0.2.1")?;
            // These ports must be closed on the LoadBalancer address, although the kubelet and the
            // `hostNetwork` pods listen on them on all node addresses.
            self.expect(pod, &format!("timeout 2 wget -qO- {address}:8080"), "refused")?;
            self.expect(pod, &format!("timeout 2 wget -qO- {address}:10250"), "refused")?;
        }
        self.expect("near-node", "wget -qO- 127.0.0.1:10248/healthz", "ok")?;
        for pod in ["web", "host-port"] {
            self.expect(pod, "wget -qO- 127.0.0.1:10248/healthz", "refused")?;
            self.expect(pod, &format!("timeout 2 wget -qO- {address}:10248/healthz"), "refused")?;
        }

        // The allowed client is on the other node, so the policy only matches if its source address
        // is preserved.
        let app = |name: &str| json!({"matchLabels": {"app": name}});
        let spec = json!({
            "podSelector": app("web"),
            "ingress": [{"from": [{"podSelector": app("remote")}]}],
        });
        self.apply(&json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": "web"},
            "spec": spec,
        }))?;
        self.expect(
            "host-port",
            &format!("timeout 1 wget -qO- {address} || echo blocked"),
            "blocked",
        )?;
        self.expect("remote", &format!("timeout 2 wget -qO- {address}"), "I am web")?;
        self.kubectl.run(&["delete", "networkpolicy", "web"]).map(drop)
    }

    fn configure_dns(&self, data: &Value) -> Result<()> {
        let metadata = json!({"name": "kube-dns", "namespace": "kube-system"});
        self.apply(
            &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}),
        )
    }

    fn config_map_configures_dns(&self) -> Result<()> {
        let service =
            self.kubectl.run(&["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"])?;
        let pod = self.kubectl.run(&["get", "pod", "web", "-o", "jsonpath={.status.podIP}"])?;
        self.configure_dns(&json!({
            "stubDomains": json!({"corp.example": [service.trim()]}).to_string(),
            "upstreamNameservers": json!([format!("{}:5353", pod.trim())]).to_string(),
            "hosts": "192.0.2.3 db.corp.example\n",
        }))?;
        for client in ["host-port", "remote"] {
            self.expect_address(client, "git.corp.example", "192.0.2.1")?;
            self.expect_address(client, "other.example", "192.0.2.2")?;
            self.expect_address(client, "db.corp.example", "192.0.2.3")?;
        }
        self.kubectl.run(&["delete", "configmap", "-n", "kube-system", "kube-dns"])?;
        self.expect_address("remote", "db.corp.example", "can't find")?;
        self.expect_address("remote", "other.example", "can't find")?;

        self.configure_dns(&json!({"hosts": "192.0.2.4 db.corp.example"}))?;
        self.expect_address("host-port", "db.corp.example", "192.0.2.4")?;
        self.configure_dns(
            &json!({"hosts": "192.0.2.5 db.corp.example", "upstreamNameservers": "[\"nonsense\"]"}),
        )?;
        eventually(WAIT_TIMEOUT, "the ConfigMap has a Warning event from each node", || {
            let description =
                self.kubectl.run(&["describe", "configmap", "-n", "kube-system", "kube-dns"])?;
            let is_warning = |line: &&str| {
                ["Warning", "upstreamNameservers: \"nonsense\""]
                    .iter()
                    .all(|part| line.contains(part))
            };
            ensure!(description.lines().filter(is_warning).count() == 2, "{description}");
            Ok(Some(()))
        })?;
        ensure!(
            self.agent_log(AGENT)?.contains("nonsense"),
            "the agent did not log the invalid value"
        );
        self.expect_address("host-port", "db.corp.example", "192.0.2.4")?;

        let user = format!("--as=system:node:{AGENT}");
        let as_node = |target| {
            self.kubectl.run(&[
                "get",
                target,
                "-n",
                "kube-system",
                &user,
                "--as-group=system:nodes",
            ])
        };
        as_node("configmap/kube-dns")?;
        for target in ["configmaps", "configmap/extension-apiserver-authentication"] {
            ensure!(
                as_node(target).is_err_and(|error| format!("{error:#}").contains("Forbidden")),
                "a node can read {target}"
            );
        }
        Ok(())
    }

    /// Relies on the invalid ConfigMap left by the previous step.
    fn killed_node_reports_finish_times_and_keeps_dns_settings(&self) -> Result<()> {
        self.host.kontiki(&["node", "kill", AGENT])?;
        let end = eventually(WAIT_TIMEOUT, "the container restarts", || {
            let mut status =
                self.kubectl.get(&["pod", "web"])?["status"]["containerStatuses"][0].take();
            Ok((status["restartCount"] == 1).then(|| status["lastState"]["terminated"].take()))
        })?;
        ensure!(
            end["startedAt"].is_string() && end["finishedAt"].as_str() > end["startedAt"].as_str(),
            "{end}"
        );
        self.expect_address("web", "db.corp.example", "192.0.2.4")
    }
}

//! The pod network and the service proxy on joined machines, across network topologies and
//! configuration changes.

mod addresses;
mod modes;
mod rules;
mod topologies;

use std::process::Command;

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    cluster::checked_stdout,
    host::Host,
    machine::Machine,
    suites::{self, Case},
};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::{
    machines::init,
    safety::{apply, connect, import, object, run, workload},
    wait,
};

/// A script that serves the two files that [`Pair::fetch`] downloads, and creates a marker file on
/// the node on SIGTERM.
const WEB: &str = "mkdir /www; echo >/www/small; dd if=/dev/zero of=/www/large bs=1000 count=200; \
                   httpd -h /www; trap 'touch /node/terminated; exit' TERM; sleep 86400 & wait";

pub fn cases() -> Vec<Case> {
    let modules =
        [("addresses", addresses::TESTS), ("modes", modes::TESTS), ("rules", rules::TESTS)];
    suites::from_modules(&modules).into_iter().chain(topologies::cases()).collect()
}

/// Runs a script in the test's own network namespace, which is the machines' switch and router.
fn on_router(script: &str) -> Result<String> {
    checked_stdout(&Command::new("sh").args(["-ec", script]).output()?)
}

/// Makes the switch drop matching packets, replacing any previous drop rule.
pub fn drop_packets(matching: &str) -> Result<()> {
    let chain =
        format!("chain ports {{ type filter hook prerouting priority 0; {matching} drop; }}");
    on_router(&format!("nft flush ruleset bridge; nft 'table bridge switch {{ {chain}; }}'"))
        .map(drop)
}

/// Two nodes, each with a pod and a Service named after the node.
struct Pair<'a> {
    host: &'a Host,
    server: Machine<'a>,
    agent: Machine<'a>,
    join: String,
}

impl<'a> Pair<'a> {
    fn boot(host: &'a Host) -> Result<Self> {
        Ok(Self {
            host,
            server: Machine::new(host, "server", 1)?,
            agent: Machine::new(host, "agent", 2)?,
            join: String::new(),
        })
    }

    fn start(mut self, server_flags: &str, agent_flags: &str) -> Result<Self> {
        self.join = init(&mut self.server, server_flags)?.1;
        self.agent.start(&format!("{} {agent_flags}", self.join))?;
        connect(self.host, &self.server)?;
        wait("the nodes are Ready", || {
            run(self.host, "wait --for=condition=Ready node/server node/agent")
        })?;
        for machine in [&self.server, &self.agent] {
            import(self.host, machine)?;
            let name = machine.name.as_str();
            let mut pod = workload("Pod", name, &json!({}))["spec"]["template"].take();
            pod["spec"]["nodeName"] = name.into();
            pod["spec"]["volumes"] =
                json!([{ "name": "node", "hostPath": { "path": "/var/log" } }]);
            let container = &mut pod["spec"]["containers"][0];
            container["command"] = json!(["sh", "-c", WEB]);
            container["ports"] = json!([{ "containerPort": 80, "hostPort": 8080 }]);
            container["volumeMounts"] = json!([{ "name": "node", "mountPath": "/node" }]);
            let kind = if name == "agent" { "LoadBalancer" } else { "ClusterIP" };
            let service = json!({
                "spec": { "type": kind, "selector": { "app": name }, "ports": [{ "port": 80 }] },
            });
            let objects = [object("v1", "Pod", name, pod), object("v1", "Service", name, service)];
            wait("the pod is created", || apply(self.host, &objects))?;
        }
        run(self.host, "wait --for=condition=Ready pods --all --timeout=2m")?;
        Ok(self)
    }

    fn restart_server(&mut self, flags: &str) -> Result<()> {
        self.server.stop(Signal::SIGTERM)?;
        self.server.start(&format!("server --cluster-init {flags}"))
    }

    fn pod_address(&self, pod: &str) -> Result<String> {
        run(self.host, &format!("get pod {pod} -o jsonpath={{.status.podIP}}"))
    }

    /// Fetches a small and a large file from inside a pod.
    fn fetch(&self, pod: &str, target: &str) -> Result<()> {
        let files = run(
            self.host,
            &format!(
                "exec {pod} -- timeout 3 wget -qO- http://{target}/small http://{target}/large"
            ),
        )?;
        ensure!(files.len() == 200_001, "{pod} received {} bytes from {target}", files.len());
        Ok(())
    }

    /// Waits until small and large transfers succeed from pods and nodes to the other node's pod,
    /// and from outside through the LoadBalancer.
    fn check_traffic(&self) -> Result<()> {
        for (from, to) in [(&self.server, "agent"), (&self.agent, "server")] {
            wait(&format!("a pod reaches pod {to}"), || {
                self.fetch(&from.name, &self.pod_address(to)?)
            })?;
            wait(&format!("a pod reaches Service {to}"), || self.fetch(&from.name, to))?;
            let service =
                run(self.host, &format!("get service {to} -o jsonpath={{.spec.clusterIP}}"))?;
            wait(&format!("a node reaches Service {to}"), || from.shell(&curl(&service)))?;
        }
        wait("the LoadBalancer responds", || on_router(&curl(&self.server.address))).map(drop)
    }

    fn wait_healthy(&self) -> Result<()> {
        wait("the cluster is healthy", || self.server.kontiki("status")).map(drop)
    }

    fn wait_for_problem(&self, text: &str) -> Result<()> {
        wait("status names the problem", || self.server.fails("status", text))
    }
}

/// Returns a curl command whose request and response both span several packets.
fn curl(target: &str) -> String {
    let headers = format!("-H 'a: {:0900}' ", 0).repeat(4);
    format!(
        "curl --noproxy '*' --fail --silent --show-error --max-time 3 -o /dev/null {headers} \
         http://{target}/large"
    )
}

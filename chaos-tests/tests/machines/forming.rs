//! Forms a cluster of three servers and two agents with one command each, and checks its default
//! features.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    host::Host,
    kubectl::{Kubectl, program},
    machine::Machine,
    registry::test_files,
};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::{init, wait_healthy};
use crate::wait;

const NGINX: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/nginx.yaml");
const SECRET: &str = "a-value-that-must-not-be-on-disk";

pub fn five_machines(host: &Host) -> Result<()> {
    let names = ["server-1", "server-2", "server-3", "agent-1", "agent-2"];
    let mut machines: Vec<_> = names
        .iter()
        .zip(1..)
        .map(|(name, number)| Machine::new(host, name, number))
        .collect::<Result<_>>()?;
    let image = test_files().context("no test files")?.join("nginx.tar");
    for machine in &machines {
        // Mimic Docker's firewall policy.
        machine.shell("iptables -P FORWARD DROP")?;
        machine.kontiki(&format!(
            "image import --tag nginx:1.21 --data-dir /var/lib/kontiki/agent {}",
            image.display()
        ))?;
    }
    // Mimic ufw with the documented ports open.
    machines[3].shell(
        "iptables -P INPUT DROP; iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -p tcp --dport 10250 -j ACCEPT
        iptables -A INPUT -p udp --dport 4790 -j ACCEPT; iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
    )?;
    let [first, second, third, early_agent, late_agent] = &mut machines[..] else { unreachable!() };
    let (join_server, join_agent) = init(first, "")?;
    ensure!(fs::metadata(first.kubeconfig())?.permissions().mode() & 0o777 == 0o600);
    // This agent joins a single-server cluster, so it must discover the other servers later.
    early_agent.start(&join_agent)?;
    wait_healthy(first, 1, 2)?;
    second.start(&join_server)?;
    third.start(&join_server)?;
    let token = first.kontiki("token create")?;
    ensure!(token.lines().count() == 1, "{token}");
    fs::write(host.directory().join("token"), token.replace('\n', "\r\n"))?;
    let join_with_file =
        format!("agent --join {} --token-file {}/token", first.url(), host.directory().display());
    late_agent.start(&join_with_file)?;
    wait_healthy(first, 3, 5)?;

    let kubectl = second.kubectl()?;
    kubectl.run(&["apply", "-f", NGINX])?;
    kubectl.run(&["expose", "deployment", "nginx", "--port=80", "--type=LoadBalancer"])?;
    kubectl.run(&["rollout", "status", "deployment/nginx", "--timeout=120s"])?;
    let pods = kubectl.get(&["pods", "-l", "app=nginx"])?;
    let pods = pods["items"].as_array().context("no pods")?;
    ensure!(
        pods.iter().any(|pod| pod["spec"]["nodeName"] != pods[0]["spec"]["nodeName"]),
        "all pods are on one node"
    );
    run_on(&kubectl, "client", "agent-1")?;
    for target in pods.iter().filter_map(|pod| pod["status"]["podIP"].as_str()).chain(["nginx"]) {
        wait(target, || {
            is_nginx(&kubectl.run(&[
                "exec",
                "client",
                "--",
                "curl",
                "-sS",
                "-m2",
                &format!("http://{target}"),
            ])?)
        })?;
    }
    load_balancer_answers_on_every_node(&kubectl)?;
    has_the_defaults(&kubectl, second)?;
    manifests_are_kept_applied(&kubectl, third)?;
    a_colleague_gets_a_kubeconfig(host, second)?;
    let flags = kubectl.run(&["get", "--raw", "/flagz"])?;
    ensure!(flags.contains("join") && !flags.contains("K1."), "{flags}");

    wait("the agent has stored all servers", || {
        let state: Value = serde_json::from_slice(&fs::read(early_agent.data("agent/node.json"))?)?;
        ensure!(state["servers"].as_array().is_some_and(|servers| servers.len() == 3), "{state}");
        Ok(())
    })?;
    first.power_off()?;
    early_agent.power_off()?;
    early_agent.boot()?;
    // The same command line must work although the server in `--join` is down.
    early_agent.start(&join_agent)?;
    fs::remove_file(host.directory().join("token"))?;
    late_agent.stop(Signal::SIGTERM)?;
    late_agent.start(&join_with_file)?;
    for agent in ["agent-1", "agent-2"] {
        run_on(&kubectl, &format!("after-{agent}"), agent)?;
    }
    second.fails("status", "server server-1 is unreachable")?;
    first.boot()?;
    first.start("server --cluster-init")?;
    wait_healthy(first, 3, 5)?;
    ensure!(
        first.log().matches("kontiki agent --join").count() == 1,
        "a later start printed tokens again"
    );
    Ok(())
}

fn is_nginx(page: &str) -> Result<()> {
    ensure!(page.contains("Welcome to nginx!"), "{page}");
    Ok(())
}

/// Starts a pod on a node and waits until it is ready.
fn run_on(kubectl: &Kubectl, name: &str, node: &str) -> Result<()> {
    let overrides = format!(r#"--overrides={{"spec":{{"nodeName":"{node}"}}}}"#);
    wait("the pod is created", || {
        kubectl
            .get(&["pod", name])
            .map(drop)
            .or_else(|_| kubectl.run(&["run", name, "--image=nginx:1.21", &overrides]).map(drop))
    })?;
    kubectl.run(&["wait", "--for=condition=Ready", "--timeout=120s", "pod", name]).map(drop)
}

fn load_balancer_answers_on_every_node(kubectl: &Kubectl) -> Result<()> {
    let addresses = wait("the Service has the nodes' addresses", || {
        let addresses = kubectl.run(&[
            "get",
            "service",
            "nginx",
            "-o=jsonpath={.status.loadBalancer.ingress[*].ip}",
        ])?;
        ensure!(addresses.split(' ').count() == 5, "{addresses}");
        Ok(addresses)
    })?;
    for address in addresses.split(' ') {
        wait(address, || {
            let mut stream = TcpStream::connect_timeout(
                &format!("{address}:80").parse()?,
                Duration::from_secs(2),
            )?;
            stream.set_read_timeout(Some(Duration::from_secs(5)))?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
            let mut page = String::new();
            stream.read_to_string(&mut page)?;
            is_nginx(&page)
        })?;
    }
    kubectl.run(&[
        "expose",
        "deployment",
        "nginx",
        "--name=greedy",
        "--port=6443",
        "--type=LoadBalancer",
    ])?;
    wait("the Service says why it has no address", || {
        let status = kubectl.get(&["service", "greedy"])?["status"].take();
        ensure!(
            status["conditions"][0]["reason"] == "PortInUse"
                && status["loadBalancer"]["ingress"].is_null(),
            "{status}"
        );
        Ok(())
    })?;
    // A pending Service would keep `kontiki status` from reporting a healthy cluster.
    kubectl.run(&["delete", "service", "greedy"]).map(drop)
}

fn has_the_defaults(kubectl: &Kubectl, server: &Machine<'_>) -> Result<()> {
    ensure!(kubectl.run(&["get", "storageclass"])?.contains("standard (default)"));
    wait("the servers' Nodes have their role", || {
        let roles = kubectl.run(&[
            "get",
            "nodes",
            "-l",
            "node-role.kubernetes.io/control-plane",
            "-o",
            "name",
        ])?;
        ensure!(roles == "node/server-1\nnode/server-2\nnode/server-3\n", "{roles}");
        Ok(())
    })?;
    wait("metrics are served", || kubectl.run(&["top", "node", "agent-2"]))?;
    kubectl.run(&[
        "create",
        "secret",
        "generic",
        "hidden",
        &format!("--from-literal=key={SECRET}"),
    ])?;
    // `YS12YWx1ZS10aGF0` is the start of the value in base64. The ConfigMap proves that the search
    // finds plaintext.
    kubectl.run(&["create", "configmap", "visible", "--from-literal=key=a-value-in-the-clear"])?;
    let search = |patterns: &str| {
        server.shell(&format!("grep -rl {patterns} /var/lib/kontiki/server/store"))
    };
    wait("the ConfigMap is on this server's disk", || search("a-value-in-the-clear"))?;
    ensure!(
        search(&format!("-e {SECRET} -e YS12YWx1ZS10aGF0")).is_err(),
        "the Secret is stored in the clear"
    );
    Ok(())
}

fn manifests_are_kept_applied(kubectl: &Kubectl, server: &Machine<'_>) -> Result<()> {
    let manifest = "apiVersion: v1\n\
                    kind: ConfigMap\n\
                    metadata: {name: kept, namespace: addons}\n\
                    data: {key: value}\n\
                    ---\n\
                    apiVersion: v1\n\
                    kind: Namespace\n\
                    metadata: {name: addons}\n";
    fs::write(server.data("server/manifests/addon.yaml"), manifest)?;
    fs::write(
        server.data("server/manifests/broken.yaml"),
        "apiVersion: v1\nkind: Nothing\nmetadata: {name: a}\n",
    )?;
    wait("the manifest is applied", || kubectl.get(&["configmap", "kept", "-n", "addons"]))?;
    kubectl.run(&["delete", "configmap", "kept", "-n", "addons"])?;
    wait("the object is restored", || kubectl.get(&["configmap", "kept", "-n", "addons"]))?;
    wait("status names the file", || {
        server.fails("status", "broken.yaml: document 1: the cluster has no kind Nothing in v1")
    })?;
    Ok(fs::remove_file(server.data("server/manifests/broken.yaml"))?)
}

fn a_colleague_gets_a_kubeconfig(host: &Host, server: &Machine<'_>) -> Result<()> {
    let path = host.write(
        "carol.kubeconfig",
        server.kontiki("kubeconfig create carol --group dev --group ops --ttl 1h")?,
    )?;
    let carol = Kubectl::new(&program()?, &path);
    let user = carol.run(&[
        "auth",
        "whoami",
        "-o=jsonpath={.status.userInfo.username} {.status.userInfo.groups}",
    ])?;
    ensure!(user == r#"carol ["dev","ops","system:authenticated"]"#, "{user}");
    for command in ["token create", "member list", "member remove server-3"] {
        server.fails(&format!("{command} --kubeconfig {}", path.display()), "\"carol\" cannot")?;
    }
    Ok(())
}

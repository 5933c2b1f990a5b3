//! A second namespace tries to take the host names and ports that the first one, or a program of
//! the machine, is served with.

use std::net::TcpListener;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
    suites::Test,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{Fleet, get, in_network, service, web_pod};
use crate::{
    safety::{apply, contains, object, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("hosts_and_ports_stay_with_their_first_owner_until_released", first_owner),
    ("localhost_ports_stay_with_their_first_owner_over_a_restart", on_localhost),
];

const NODE: &str = "192.0.2.10";

fn in_team(mut object: Value) -> Value {
    object["metadata"]["namespace"] = "team".into();
    object
}

/// A pod on the machine that responds with its name.
fn pod(name: &str) -> Value {
    let mut pod = web_pod(name);
    pod["spec"]["nodeName"] = "m0".into();
    pod
}

/// Serves the requests for `host`, or all if it is empty.
fn ingress(host: &str) -> Value {
    let path = json!({
        "path": "/",
        "pathType": "Prefix",
        "backend": { "service": { "name": "web", "port": { "number": 80 } } },
    });
    let spec = json!({
        "ingressClassName": "kontiki",
        "rules": [{ "host": host, "http": { "paths": [path] } }],
    });
    object("networking.k8s.io/v1", "Ingress", "web", json!({ "spec": spec }))
}

fn load_balancer(name: &str, port: u16) -> Value {
    service(name, json!({ "type": "LoadBalancer", "ports": [{ "port": port, "targetPort": 80 }] }))
}

fn receives(port: u16, expected: &str) -> Result<()> {
    contains(&get(&format!("{NODE}:{port}"), WAIT_TIMEOUT)?, expected)
}

fn has_event(host: &Host, namespace: &str, name: &str, expected: &str) -> Result<()> {
    let command = format!(
        "get events -n {namespace} --field-selector involvedObject.name={name} -o \
         jsonpath={{.items[*].message}}"
    );
    wait(&format!("{name} has an event"), || contains(&run(host, &command)?, expected))
}

fn first_owner(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, ""), (0, ""))?;
    let program =
        in_network(&fleet.machines[0].network()?, || Ok(TcpListener::bind("0.0.0.0:9000")?))?;
    // The second namespace's objects are the older ones.
    let team = [
        pod("blog"),
        service("web", json!({})),
        ingress("blog.test"),
        load_balancer("edited", 8081),
    ]
    .map(in_team);
    apply(host, &[object("v1", "Namespace", "team", json!({}))])?;
    wait("the second namespace's objects are created", || apply(host, &team))?;
    wait("its Service is served", || receives(8081, "blog"))?;
    let node_port =
        service("web", json!({ "type": "NodePort", "ports": [{ "port": 80, "nodePort": 30080 }] }));
    wait("the owner's objects are created", || {
        apply(host, &[pod("shop"), node_port.clone(), ingress(""), load_balancer("tcp", 8080)])
    })?;
    let is_served = || [80, 8080, 30080].into_iter().try_for_each(|port| receives(port, "shop"));
    wait("the owner is served", is_served)?;

    let mut host_port = pod("host-port");
    host_port["spec"]["containers"][0]["ports"] = json!([{ "containerPort": 80, "hostPort": 80 }]);
    let external_ip = service(
        "external-ip",
        json!({ "externalIPs": [NODE], "ports": [{ "port": 30080, "targetPort": 80 }] }),
    );
    let attempts = [
        (ingress(""), "belongs to Ingress default/web"),
        (load_balancer("edited", 8080), "port 8080/TCP is used by the Service default/tcp"),
        (load_balancer("http", 80), "port 80/TCP is used by the ingress proxy"),
        (load_balancer("program", 9000), "port 9000/TCP is used by a program of the machine"),
        (external_ip, "port 30080/TCP is used by Service default/web"),
        (host_port, "host port 80/TCP is used by the ingress proxy"),
    ];
    for (attempt, event) in attempts {
        apply(host, &[in_team(attempt.clone())])?;
        has_event(host, "team", attempt["metadata"]["name"].as_str().unwrap_or_default(), event)?;
        is_served()?;
    }

    fleet.restart(0, Signal::SIGKILL)?;
    // Once a new Service is served, the restarted controllers and agent have decided on all ports.
    wait("the server is back", || apply(host, &[in_team(load_balancer("free", 8082))]))?;
    wait("a free port is served", || receives(8082, "blog"))?;
    is_served()?;
    program.set_nonblocking(true)?;
    let _connection = std::net::TcpStream::connect((NODE, 9000))?;
    wait("the program gets its connection", || Ok(program.accept()?))?;
    let address =
        run(host, "get service program -n team -o jsonpath={.status.loadBalancer.ingress}")?;
    ensure!(address.is_empty(), "the Service has the program's address: {address}");

    run(host, "delete service web tcp")?;
    wait("the released ports are served", || receives(8080, "blog").and(receives(30080, "blog")))
}

fn on_localhost(host: &Host) -> Result<()> {
    let responds = |port: u16, expected: &str| {
        wait(&format!("{expected} has port {port}"), || {
            contains(&get(&format!("127.0.0.1:{port}"), WAIT_TIMEOUT)?, expected)
        })
    };
    let local_pod = |name: &str| {
        let mut pod = pod(name);
        pod["spec"]["nodeName"] = "server-1".into();
        pod
    };
    let published = |name: &str, port: u16, node_port: u16| {
        let ports = json!([{ "port": port, "targetPort": 80, "nodePort": node_port }]);
        let mut service = service(name, json!({ "type": "NodePort", "ports": ports }));
        service["metadata"]["annotations"] = json!({ "kontiki.io/localhost": "true" });
        service
    };
    host.up(&[])?;
    run(host, "create namespace team")?;
    let first = [
        local_pod("first"),
        service("web", json!({})),
        ingress(""),
        published("admin", 8123, 30_020),
    ];
    wait("the first application is created", || apply(host, &first))?;
    responds(80, "first")?;
    responds(8123, "first")?;

    let second =
        [local_pod("second"), published("web", 80, 30_010), published("admin", 8123, 30_011)]
            .map(in_team);
    wait("the second application is created", || apply(host, &second))?;
    let first_keeps_its_ports = || {
        responds(30_010, "second")?;
        responds(80, "first")?;
        responds(8123, "first")
    };
    first_keeps_its_ports()?;
    wait("both losers have an event", || {
        let events = run(host, "get events -n team --field-selector reason=PortInUse")?;
        contains(&events, "the routes of another namespace")?;
        contains(&events, "a Service in the namespace default")
    })?;
    host.write(
        "compose.yaml",
        format!("services: {{web: {{image: '{TINY_IMAGE}', ports: ['80:80']}}}}"),
    )?;
    let rejection =
        run(host, "compose up -p third").err().context("a project took the ingress's port")?;
    contains(&format!("{rejection:#}"), "port 80 is in use")?;

    run(host, "down --keep-data --stop-timeout 1s")?;
    run(host, "up")?;
    first_keeps_its_ports()?;
    run(host, "delete ingress/web service/admin")?;
    responds(80, "second")?;
    responds(8123, "second")
}

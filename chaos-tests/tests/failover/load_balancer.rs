//! Tests of the addresses that outside clients use: those of the pool, the VIP and the nodes'.

use std::{fs::File, io::ErrorKind, net::TcpStream};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    host::{Host, WAIT_TIMEOUT, ip},
    machine::Machine,
    suites::Test,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{Fleet, SHORT_TIMEOUT, get, service, web_pod, without_failures};
use crate::{
    machines::{init, wait_healthy},
    safety::{apply, connect, contains, import, object, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("pool_address_has_one_holder_through_restarts_partitions_and_quorum_loss", pool),
    ("without_a_pool_the_vip_serves_and_the_ingress_drops_a_dead_node", without_pool),
];

/// No machine is on the last address' subnet at first.
const POOL: &str = "192.0.2.200-192.0.2.203,2001:db8::200/126,198.51.100.200";
/// The first address of the pool belongs to a machine outside the cluster.
const WEB: &str = "192.0.2.201";
const WEB_V6: &str = "2001:db8::200";
const INGRESS: &str = "192.0.2.202";
const LOCAL: &str = "192.0.2.203";

fn load_balancer(name: &str, mut spec: Value) -> Value {
    spec["type"] = "LoadBalancer".into();
    service(name, spec)
}

fn ingress() -> Value {
    let backend = json!({ "service": { "name": "web", "port": { "name": "http" } } });
    let spec = json!({ "ingressClassName": "kontiki", "defaultBackend": backend });
    object("networking.k8s.io/v1", "Ingress", "web", json!({ "spec": spec }))
}

fn wait_for_addresses(host: &Host, object: &str, expected: &str) -> Result<()> {
    wait(&format!("{object} has the addresses {expected:?}"), || {
        let addresses =
            run(host, &format!("get {object} -o jsonpath={{.status.loadBalancer.ingress[*].ip}}"))?;
        ensure!(addresses == expected, "{addresses}");
        Ok(())
    })
}

/// Waits for a pending Service's warning.
fn wait_for_warning(host: &Host, name: &str, expected: &str) -> Result<()> {
    let events = format!("get events --field-selector type=Warning,involvedObject.name={name}");
    wait("the Service has a warning", || contains(&run(host, &events)?, expected))?;
    wait_for_addresses(host, &format!("service/{name}"), "")
}

fn wait_for_response(address: &str, expected: &str) -> Result<()> {
    wait(&format!("{address} responds"), || contains(&get(address, SHORT_TIMEOUT)?, expected))
}

fn ensure_refused(address: &str) -> Result<()> {
    let result = TcpStream::connect_timeout(&address.parse()?, WAIT_TIMEOUT);
    let is_refused =
        result.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
    ensure!(is_refused, "{address}: {result:?}");
    Ok(())
}

/// The running machines that have the address on an interface.
fn holders(fleet: &Fleet<'_>, address: &str) -> Vec<usize> {
    let has_address = |machine: &usize| {
        let listing = fleet.machines[*machine].shell(&format!("ip -o address show to {address}"));
        listing.is_ok_and(|listing| !listing.is_empty())
    };
    (0..fleet.machines.len()).filter(has_address).collect()
}

fn wait_for_holders(fleet: &Fleet<'_>, address: &str, count: usize) -> Result<Vec<usize>> {
    wait(&format!("{address} has {count} holders"), || {
        let holders = holders(fleet, address);
        ensure!(holders.len() == count, "{holders:?}");
        Ok(holders)
    })
}

/// The switch's port to which the machine is connected.
fn switch_port(machine: &Machine<'_>) -> Result<String> {
    let link: Value = serde_json::from_str(&machine.shell("ip -json link show eth0")?)?;
    let ports: Vec<Value> = serde_json::from_str(&ip("-json link")?)?;
    let port = ports.iter().find(|port| port["ifindex"] == link[0]["link_index"]);
    Ok(port.and_then(|port| port["ifname"].as_str()).context("no port")?.to_owned())
}

/// Three dual-stack servers, each with a pod.
fn start_with_pool(host: &Host) -> Result<Fleet<'_>> {
    let mut machines = Vec::new();
    let mut commands = Vec::new();
    let mut join = String::new();
    for number in 0..3 {
        let mut machine = Machine::new(host, &format!("m{number}"), 10 + number)?;
        machine.shell(&format!("ip address add 2001:db8::1{number}/64 dev eth0 nodad"))?;
        let flags = format!(
            "--node-monitor-grace-period-seconds 3600 --node-ip {},2001:db8::1{number}",
            machine.address
        );
        if number == 0 {
            machine
                .fails("server --cluster-init --load-balancer-pool 10.244.9.0/24", "overlaps")?;
            let flags = format!(
                "{flags} --cluster-cidr 10.244.0.0/16,fd00:10:244::/56 --service-cluster-ip-range \
                 10.96.0.0/16,fd00:10:96::/112 --load-balancer-pool {POOL}"
            );
            join = init(&mut machine, &flags)?.0;
            commands.push(format!("server --cluster-init {flags}"));
        } else {
            let command = format!("{join} {flags}");
            machine.start(&command)?;
            commands.push(command);
        }
        machines.push(machine);
    }
    ip("address add 2001:db8::fe/64 dev lan nodad")?;
    ip("address add 198.51.100.254/24 dev lan")?;
    wait_healthy(&machines[0], 3, 3)?;
    connect(host, &machines[0])?;
    machines.iter().try_for_each(|machine| import(host, machine))?;
    wait("the pods are created", || apply(host, &["m0", "m1", "m2"].map(web_pod)))?;
    Ok(Fleet { host, machines, commands })
}

fn pool(host: &Host) -> Result<()> {
    let other = Machine::new(host, "other", 200)?;
    let mut fleet = start_with_pool(host)?;
    let ports = json!([{ "name": "http", "port": 80 }]);
    let web = json!({ "ipFamilyPolicy": "RequireDualStack", "ports": ports });
    apply(host, &[load_balancer("web", web)])?;
    wait_for_addresses(host, "service/web", &format!("{WEB} {WEB_V6}"))?;
    ensure!(holders(&fleet, &other.address).is_empty(), "another machine's address was taken");
    // Another tenant's claim on a held address must not take port 80 from the holder's ingress.
    let spec = json!({ "externalIPs": [WEB], "ports": [{ "port": 80 }] });
    let mut claimant = object("v1", "Service", "claimant", json!({ "spec": spec }));
    claimant["metadata"]["namespace"] = "kube-public".into();
    apply(host, &[claimant])?;
    run(host, "wait --for=condition=Ready pods --all --timeout=2m")?;
    apply(host, &[ingress()])?;
    wait_for_addresses(host, "ingress/web", &format!("{INGRESS} 2001:db8::201"))?;
    wait_for_all_addresses()?;
    for machine in &fleet.machines {
        wait_for_response(&format!("{}:80", machine.address), "m")?;
    }

    local_policy_follows_the_endpoint(&fleet)?;
    only_a_node_on_the_subnet_holds(&fleet)?;
    tenant_gets_no_other_address(&fleet)?;
    restart_keeps_the_address(&mut fleet)?;
    one_holder_remains_after_a_partition(&fleet)?;

    // The second power cut leaves no quorum.
    for _ in 0..2 {
        let holder = wait_for_holders(&fleet, WEB, 1)?[0];
        fleet.machines[holder].power_off()?;
        wait_for_all_addresses()?;
    }
    Ok(())
}

fn wait_for_all_addresses() -> Result<()> {
    [format!("{WEB}:80"), format!("[{WEB_V6}]:80"), format!("{INGRESS}:80")]
        .iter()
        .try_for_each(|address| wait_for_response(address, "m"))
}

fn local_policy_follows_the_endpoint(fleet: &Fleet<'_>) -> Result<()> {
    for machine in [1, 2] {
        let node = format!("m{machine}");
        let spec = json!({
            "externalTrafficPolicy": "Local",
            "loadBalancerIP": LOCAL,
            "selector": { "node": node },
        });
        apply(fleet.host, &[load_balancer("local", spec)])?;
        wait_for_response(&format!("{LOCAL}:80"), &node)?;
        ensure!(wait_for_holders(fleet, LOCAL, 1)? == [machine]);
    }
    Ok(())
}

fn only_a_node_on_the_subnet_holds(fleet: &Fleet<'_>) -> Result<()> {
    let host = fleet.host;
    apply(host, &[load_balancer("remote", json!({ "loadBalancerIP": "198.51.100.200" }))])?;
    wait_for_warning(host, "remote", "no node can announce 198.51.100.200")?;
    fleet.machines[1].shell("ip address add 198.51.100.1/24 dev eth0")?;
    wait_for_response("198.51.100.200:80", "m")?;
    ensure!(holders(fleet, "198.51.100.200") == [1]);
    Ok(())
}

fn tenant_gets_no_other_address(fleet: &Fleet<'_>) -> Result<()> {
    let host = fleet.host;
    let refused = [
        ("in-use", "192.0.2.200", "another machine (02:00:00:00:00:c8) answers"),
        ("outside", "192.0.2.99", "is outside the pool"),
        ("taken", WEB, "belongs to another Service"),
        ("exhausted", "", "has no free IPv4 address"),
    ];
    for (name, address, warning) in refused {
        apply(host, &[load_balancer(name, json!({ "loadBalancerIP": address }))])?;
        wait_for_warning(host, name, warning)?;
    }
    run(host, "delete service exhausted taken outside in-use")?;

    let holder = wait_for_holders(fleet, WEB, 1)?[0];
    let node = &fleet.machines[holder].address;
    let ports = json!([{ "port": 81, "targetPort": 80, "nodePort": 30081 }]);
    let external = json!({ "type": "NodePort", "externalIPs": [WEB], "ports": ports });
    let mut pod = web_pod(&format!("m{holder}"));
    pod["metadata"] = json!({ "name": "host-port" });
    pod["spec"]["containers"][0]["ports"] = json!([{ "containerPort": 80, "hostPort": 82 }]);
    apply(host, &[service("external", external), pod])?;
    for port in [30081, 82] {
        wait_for_response(&format!("{node}:{port}"), "m")?;
    }
    [81, 30081, 82, 6443].iter().try_for_each(|port| ensure_refused(&format!("{WEB}:{port}")))
}

fn restart_keeps_the_address(fleet: &mut Fleet<'_>) -> Result<()> {
    let holder = wait_for_holders(fleet, WEB, 1)?[0];
    let count_moves = |fleet: &Fleet<'_>| -> usize {
        let logs = fleet.machines.iter().map(Machine::log);
        logs.map(|log| log.matches("a load balancer address").count()).sum()
    };
    let moves = count_moves(fleet);
    let annotation = "kontiki.io/load-balancer-addresses";
    let request = || get(&format!("{WEB}:80"), WAIT_TIMEOUT).map(drop);
    without_failures(&File::open("/proc/thread-self/ns/net")?, request, || {
        fleet.machines[holder].stop(Signal::SIGTERM)?;
        // The next agent restores the annotation once it has adopted its addresses.
        let kubectl = fleet.machines[(holder + 1) % 3].kubectl()?;
        let node = format!("m{holder}");
        wait("a server responds", || {
            kubectl.run(&["annotate", "node", &node, &format!("{annotation}-")])
        })?;
        fleet.machines[holder].start(&fleet.commands[holder])?;
        wait("the agent reports the address", || {
            let node = kubectl.get(&["node", &node])?;
            contains(node["metadata"]["annotations"][annotation].as_str().unwrap_or_default(), WEB)
        })?;
        wait_healthy(&fleet.machines[0], 3, 3)
    })?;
    ensure!(holders(fleet, WEB) == [holder] && count_moves(fleet) == moves, "an address moved");
    Ok(())
}

fn one_holder_remains_after_a_partition(fleet: &Fleet<'_>) -> Result<()> {
    let port = switch_port(&fleet.machines[wait_for_holders(fleet, WEB, 1)?[0]])?;
    ip(&format!("link set {port} nomaster"))?;
    for address in [WEB, WEB_V6] {
        wait_for_holders(fleet, address, 2)?;
    }
    wait_for_all_addresses()?;
    ip(&format!("link set {port} master lan"))?;
    for address in [WEB, WEB_V6, INGRESS] {
        wait_for_holders(fleet, address, 1)?;
    }
    wait_for_all_addresses()?;
    wait_healthy(&fleet.machines[0], 3, 3)?;
    wait_for_addresses(fleet.host, "service/web", &format!("{WEB} {WEB_V6}"))
}

fn without_pool(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (1, "--control-plane-vip 192.0.2.100"), (1, ""))?;
    let with_port =
        |port: u16| json!({ "ports": [{ "name": "http", "port": port, "targetPort": 80 }] });
    let objects = [
        web_pod("m1"),
        load_balancer("web", with_port(8081)),
        load_balancer("api", with_port(6443)),
        ingress(),
    ];
    wait("the objects are created", || apply(host, &objects))?;
    wait_for_addresses(host, "service/web", "192.0.2.100 192.0.2.10 192.0.2.11")?;
    wait_for_response("192.0.2.100:8081", "m1")?;
    // These commands reach the API at the VIP.
    wait_for_warning(host, "api", "port 6443/TCP is used by the nodes themselves")?;
    wait_for_addresses(host, "ingress/web", "192.0.2.10 192.0.2.11")?;

    fleet.machines[1].power_off()?;
    wait_for_addresses(host, "service/web", "192.0.2.100 192.0.2.10")?;
    wait_for_addresses(host, "ingress/web", "192.0.2.10")?;
    contains(&fleet.condition(1, "Ready")?, "True")
}

//! Who gets a port on the node's addresses.
#![allow(clippy::unwrap_used)]

use std::net::IpAddr;

use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    claims::{self, Port, Scope},
    *,
};
use crate::model::Service;

const NODE_ADDRESS: [u8; 4] = [192, 0, 2, 1];

fn service(namespace: &str, spec: Value, status: Value) -> Vec<Claim> {
    let service =
        json!({"metadata": {"namespace": namespace, "name": "s"}, "spec": spec, "status": status});
    claims::service_claims(&Service::deserialize(service).unwrap(), &[NODE_ADDRESS.into()])
}

fn external_ip(namespace: &str, address: &str) -> Vec<Claim> {
    service(
        namespace,
        json!({"externalIPs": [address], "ports": [{"protocol": "TCP", "port": 80}]}),
        json!({}),
    )
}

fn node_port(namespace: &str) -> Vec<Claim> {
    service(
        namespace,
        json!({"ports": [{"protocol": "TCP", "port": 1, "nodePort": 80}]}),
        json!({}),
    )
}

fn load_balancer(namespace: &str, granted_port: u16) -> Vec<Claim> {
    let ingress =
        json!([{"ip": "192.0.2.9", "ports": [{"protocol": "TCP", "port": granted_port}]}]);
    let status = json!({
        "loadBalancer": {"ingress": ingress},
        "conditions": [{"type": kontiki_routes::LOAD_BALANCER_CONDITION}],
    });
    service(
        namespace,
        json!({"type": "LoadBalancer", "ports": [{"protocol": "TCP", "port": 80}]}),
        status,
    )
}

fn pod(namespace: &str, has_host_network: bool) -> Vec<Claim> {
    let spec = json!({
        "hostNetwork": has_host_network,
        "containers": [{"ports": [{"containerPort": 80, "hostPort": 80}]}],
    });
    PodClaims::deserialize(json!({"metadata": {"namespace": namespace, "name": "p"}, "spec": spec}))
        .unwrap()
        .0
}

fn program(address: &str) -> Vec<Claim> {
    vec![Claim::for_program(
        Port::new("TCP", 80),
        Scope::from_address(address.parse::<IpAddr>().unwrap()),
    )]
}

fn ingress(namespaces: &[&str]) -> Vec<Claim> {
    claims::ingress_claims(namespaces.iter().map(|namespace| (80, *namespace)))
}

fn decide(previous: &Ledger, claims: &[&[Claim]], now: Instant) -> Ledger {
    Ledger::decide(Some(previous), claims.concat(), now)
}

/// The ledger after `first` and then `second` have appeared.
fn in_order(first: &[Claim], second: &[Claim]) -> Ledger {
    let now = Instant::now();
    decide(&decide(&Ledger::default(), &[first], now), &[second, first], now)
}

#[test]
fn first_owner_keeps_a_port_through_a_restart_of_the_agent() {
    let kinds = |namespace| {
        let services = [
            external_ip(namespace, "192.0.2.1"),
            node_port(namespace),
            load_balancer(namespace, 80),
        ];
        services.into_iter().chain([
            pod(namespace, false),
            pod(namespace, true),
            ingress(&[namespace]),
        ])
    };
    for first in kinds("a").chain([program("0.0.0.0")]) {
        for second in kinds("b").filter(|second| second[0].owner() != first[0].owner()) {
            let stored =
                serde_json::from_value(json!(in_order(&first, &second).to_stored())).unwrap();
            let ledger = decide(
                &Ledger::from_stored(stored, Instant::now()),
                &[&second, &first],
                Instant::now(),
            );
            assert!(
                ledger.permits(&first[0]) && !ledger.permits(&second[0]),
                "{first:?} {second:?}"
            );
            assert_eq!(
                ledger.conflicts,
                [Conflict { loser: second[0].clone(), holder: first[0].clone() }]
            );
        }
    }
}

#[test]
fn other_addresses_and_the_owners_own_objects_do_not_conflict() {
    for (first, second) in [
        (program("127.0.0.53"), load_balancer("a", 80)),
        (program("127.0.0.1"), node_port("a")),
        (external_ip("a", "192.0.2.2"), load_balancer("b", 80)),
        (pod("a", false), load_balancer("a", 80)),
        (load_balancer("a", 80), program("0.0.0.0")),
    ] {
        let ledger = in_order(&first, &second);
        let is_served = |claim: &Claim| claim.kind == ClaimKind::Program || ledger.permits(claim);
        assert!(
            ledger.conflicts.is_empty() && first.iter().chain(&second).all(is_served),
            "{ledger:?}"
        );
    }
    let now = Instant::now();
    let host_network = decide(&Ledger::default(), &[&pod("a", true)], now);
    let ledger =
        decide(&host_network, &[&pod("a", true), &program("::"), &load_balancer("a", 80)], now);
    assert!(ledger.conflicts.is_empty(), "the socket is the pod's: {ledger:?}");
}

#[test]
fn ingress_yields_only_to_the_namespace_of_all_its_routes() {
    let service_claims = load_balancer("a", 80);
    assert!(in_order(&ingress(&["a"]), &service_claims).permits(&service_claims[0]));
    assert!(in_order(&ingress(&["a", "b"]), &service_claims).is_held_by_ingress(80));
}

#[test]
fn restarting_program_or_pod_keeps_its_port_for_a_limited_time() {
    let waiting = node_port("b");
    for first in [program("0.0.0.0"), pod("a", false)] {
        let held = in_order(&first, &waiting);
        let now = Instant::now();
        let closed = decide(&held, &[&waiting], now);
        assert!(!closed.permits(&waiting[0]));
        assert!(
            decide(&closed, &[&waiting, &first], now + Duration::from_secs(60)).permits(&first[0])
        );
        assert!(decide(&closed, &[&waiting], now + Duration::from_secs(60)).permits(&waiting[0]));
    }
}

#[test]
fn port_that_the_load_balancer_has_not_granted_is_only_reported() {
    let edited = load_balancer("b", 81);
    assert!(!in_order(&[], &edited).permits(&edited[0]));
    let expected = json!([{
        "namespace": "b",
        "protocol": "TCP",
        "port": 80,
        "holder": "a program of the machine",
    }]);
    assert_eq!(report::annotation(&in_order(&program("0.0.0.0"), &edited)), expected.to_string());
}

#[test]
fn upgraded_node_keeps_the_ports_as_they_were_served() {
    let directory = tempfile::tempdir().unwrap();
    assert!(Ports::load(directory.path()).current().is_some());
    fs::write(directory.path().join(NODE_CHECKPOINT), "[]").unwrap();
    assert!(Ports::load(directory.path()).current().is_none());
    for served in [
        pod("a", false),
        pod("a", true),
        external_ip("a", "192.0.2.1"),
        node_port("a"),
        load_balancer("a", 80),
    ] {
        let ledger = Ledger::decide(
            None,
            [ingress(&["b"]), program("0.0.0.0"), served.clone()].concat(),
            Instant::now(),
        );
        assert!(ledger.permits(&served[0]) && !ledger.is_held_by_ingress(80), "{served:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn pod_is_admitted_only_to_a_host_port_that_its_namespace_holds() {
    let ports = Ports::default();
    let admit =
        async |claims| ports.admit(&PodClaims(claims)).await.map_err(|error| error.to_string());
    ports.ledger.send_replace(Some(Arc::new(in_order(
        &pod("a", false),
        &[pod("b", false), pod("b", true)].concat(),
    ))));
    assert_eq!(admit(pod("a", false)).await, Ok(()));
    assert_eq!(admit(pod("b", false)).await, Err("host port 80/TCP is used by pod a/p".to_owned()));
    assert_eq!(admit(pod("b", true)).await, Ok(()));
    assert_eq!(admit(pod("c", false)).await, Err(AdmissionError::Undecided.to_string()));
}

#[test]
fn load_balancer_does_not_take_the_vip_port_of_another_namespace() {
    let vip = IpAddr::from([192, 0, 2, 200]);
    let service = |namespace: &str, spec: Value, status: Value| {
        let mut service = json!({"metadata": {"namespace": namespace}, "spec": spec});
        service["spec"]["ports"] = json!([{"protocol": "TCP", "port": 80}]);
        service["status"] = status;
        Service::deserialize(service).unwrap()
    };
    let external = service("a", json!({"externalIPs": [vip]}), json!({}));
    let external = claims::service_claims(&external, &[]);
    let status = json!({
        "loadBalancer": {"ingress": [{"ip": vip}]},
        "conditions": [{"type": kontiki_routes::LOAD_BALANCER_CONDITION}],
    });
    let listed = claims::vip_claims(&service("b", json!({}), status), vip);
    let ledger = in_order(&external, &listed);
    assert!(ledger.permits(&external[0]) && !ledger.permits(&listed[0]));
    assert_eq!(report::annotation(&ledger), "", "the Service would lose the node's address too");
    assert!(!in_order(&listed, &external).permits(&external[0]));
}

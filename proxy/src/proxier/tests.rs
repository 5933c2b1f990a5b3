//! Tests of the proxier's conntrack cleanup and of its recovery of lost rules.
#![allow(clippy::unwrap_used)]
use serde_json::{Value, json};

use super::*;
use crate::{
    index::tests::{index, key, slice},
    nft::tests::{assert_restored_after_flush, in_network_namespace},
};

fn proxier(index: Index) -> Proxier {
    Proxier {
        unreachable: watch::channel(Arc::default()).1,
        failures: Failures::default(),
        reserved: ReservedPorts::default(),
        all_node_addresses: watch::channel(Arc::default()).1,
        index: Arc::new(RwLock::new(index)),
        pending: Arc::default(),
        services: Reflector::fixed([]),
        slices: Reflector::fixed([]),
        node: Reflector::fixed([]),
        node_name: "a".to_owned(),
        node_addresses: vec!["192.168.7.1".parse().unwrap()],
        pod_cidr: "10.244.0.0/16".to_owned(),
        proxies_services: true,
        routes_pods: true,
        dns_address: "10.96.0.10".parse().ok(),
        loopback_load_balancers: None,
    }
}

#[test]
#[ignore = "needs root"]
fn flushed_service_rules_are_restored() {
    in_network_namespace(|| async {
        assert_restored_after_flush(
            "ip kontiki",
            proxier(Index::default()).sync_loop(Duration::from_hours(1)),
        )
        .await;
    });
}

/// Returns a UDP Service and a slice with its single endpoint.
fn web(spec: &[(&str, &str)], endpoint: &str) -> (Value, Value) {
    let ports = json!([{"name": "talk", "protocol": "UDP", "port": 80}]);
    let mut service = json!({
        "metadata": {"name": "web", "namespace": "n"},
        "spec": {"clusterIP": "10.96.0.7", "ports": ports},
    });
    for (name, value) in spec {
        service["spec"][name] = json!(value);
    }
    (service, json!({"ports": ports, "endpoints": [{"addresses": [endpoint]}]}))
}

#[test]
fn conntrack_cleanup_of_a_conflicting_address_uses_the_owning_service() {
    let (owner, owner_slice) = web(&[], "10.244.0.2");
    let mut other = owner.clone();
    other["metadata"]["name"] = json!("a");
    other["spec"]["clusterIP"] = json!("10.96.0.8");
    other["spec"]["externalIPs"] = json!(["10.96.0.7"]);
    let proxier =
        proxier(index(&[owner, other], &[("web", owner_slice), ("a", web(&[], "10.244.0.9").1)]));
    let mut table = Table::new(Family::V4);
    let context = proxier.node_context();
    let mut stale_frontends = |proxier: &Proxier, name| {
        table.apply_changes(vec![(key(name), proxier.fragment(&key(name), &context, Family::V4))]);
        let stale_frontends = std::mem::take(&mut table.stale_frontends);
        stale_frontends
            .into_iter()
            .map(|((_, address, _), to)| (address.unwrap().to_string(), to.len()))
            .collect::<Vec<_>>()
    };
    let at = |address: &str| (address.to_owned(), 1);
    assert_eq!(stale_frontends(&proxier, "web"), [at("10.96.0.7")]);
    assert_eq!(stale_frontends(&proxier, "a"), [at("10.96.0.8")]);
    let moved = slice("a", web(&[], "10.244.0.10").1);
    proxier.index.write().set_slice(
        "1",
        Some(&slice("a", web(&[], "10.244.0.9").1)),
        Some(Arc::new(moved)),
    );
    assert_eq!(stale_frontends(&proxier, "a"), [at("10.96.0.8")]);
    // Once the owner is deleted, the other Service takes over the address.
    proxier.index.write().set_service(&key("web"), None);
    assert_eq!(stale_frontends(&proxier, "web"), [at("10.96.0.7")]);
}

#[test]
fn conntrack_cleanup_of_a_shared_external_ip_uses_the_service_with_endpoints() {
    let service_named = |name: &str, endpoint: &str| {
        let (mut service, slice) =
            web(&[("clusterIP", &format!("10.96.0.{}", name.len()))], endpoint);
        service["metadata"]["name"] = json!(name);
        service["spec"]["externalIPs"] = json!(["198.51.100.1"]);
        (service, slice)
    };
    let (idle, _) = service_named("a", "");
    let (busy, first) = service_named("busy", "10.244.0.2");
    let (_, second) = service_named("busy", "10.244.0.3");
    let proxier = proxier(index(&[idle, busy], &[("busy", first.clone())]));
    let mut table = Table::new(Family::V4);
    let context = proxier.node_context();
    let mut change = |name| {
        table.apply_changes(vec![(key(name), proxier.fragment(&key(name), &context, Family::V4))])
    };
    change("a");
    change("busy");
    proxier.index.write().set_slice(
        "0",
        Some(&slice("busy", first)),
        Some(Arc::new(slice("busy", second))),
    );
    change("busy");
    let external = table
        .stale_frontends
        .into_iter()
        .filter(|((_, address, _), _)| *address == "198.51.100.1".parse().ok());
    let endpoints: Vec<_> = external
        .flat_map(|(_, endpoints)| endpoints)
        .map(|(address, _)| address.to_string())
        .collect();
    assert_eq!(endpoints, ["10.244.0.3"]);
}

#[test]
#[ignore = "needs root"]
fn conntrack_cleanup_waits_until_the_rules_are_applied() {
    in_network_namespace(|| async {
        let (service, first) = web(&[], "10.244.0.2");
        let (_, second) = web(&[], "10.244.0.3");
        let proxier = proxier(index(&[service], &[("web", first.clone())]));
        let mut table = Table::new(Family::V4);
        let context = proxier.node_context();
        assert!(proxier.update(&mut table, &[key("web")].into(), &context).await);
        proxier.index.write().set_slice(
            "0",
            Some(&slice("web", first)),
            Some(Arc::new(slice("web", second))),
        );
        // After a flush, the kernel rejects the incremental update.
        nft::run(&["flush", "ruleset"], "").await.unwrap();
        assert!(!proxier.update(&mut table, &[key("web")].into(), &context).await);
        assert!(!table.stale_frontends.is_empty());
        assert!(proxier.update(&mut table, &BTreeSet::new(), &context).await);
        assert!(table.stale_frontends.is_empty());
    });
}

#[test]
#[ignore = "needs root"]
fn session_affinity_survives_a_proxy_restart() {
    in_network_namespace(|| async {
        let (service, slice) = web(&[("sessionAffinity", "ClientIP")], "10.244.0.2");
        let proxier = proxier(index(&[service], &[("web", slice)]));
        let start = async || {
            let mut table = Table::new(Family::V4);
            assert!(
                proxier.update(&mut table, &[key("web")].into(), &proxier.node_context()).await
            );
            table.state.fragment(&key("web")).unwrap().sets.keys().next().unwrap().clone()
        };
        let set = start().await;
        nft::apply(&format!("add element ip kontiki {set} {{ 10.244.0.9 timeout 600s }}"))
            .await
            .unwrap();
        start().await;
        let clients = nft::run(&["list", "set", "ip", "kontiki", &set], "").await.unwrap();
        assert!(clients.contains("10.244.0.9"), "{clients}");
    });
}

//! Tests of the names, addresses and validation of a spec.
#![allow(clippy::unwrap_used)]
use super::*;

fn spec(servers: u8, agents: u8) -> ClusterSpec {
    ClusterSpec::new("dev", servers, agents, 6443)
}

#[test]
fn node_addresses_are_unique() {
    let nodes = spec(SERVERS_MAX, AGENTS_MAX).nodes();
    let mut addresses: Vec<_> = nodes.iter().map(|node| node.address).collect();
    addresses.sort();
    addresses.dedup();
    assert_eq!(addresses.len(), usize::from(SERVERS_MAX + AGENTS_MAX));
    assert!(!addresses.contains(&LINK_ADDRESS));
}

#[test]
fn ipv4_and_ipv6_link_addresses_share_the_host_part() {
    let address = Ipv4Addr::new(10, 89, 0, 101);
    assert_eq!(IpFamily::Ipv4.link_addresses(address), [IpAddr::V4(address)]);
    assert_eq!(
        IpFamily::Dual.link_addresses(address),
        [IpAddr::V4(address), "fd00:10:89::65".parse().unwrap()]
    );
}

#[test]
fn load_balancer_pool_must_be_on_the_link_and_free_of_nodes() {
    for (pool, is_valid) in [
        ("10.89.0.201-10.89.0.254", true),
        ("none", true),
        ("10.89.0.200-10.89.0.210", false),
        ("10.89.0.240/28", false),
        ("192.0.2.201", false),
        ("fd00::/64", false),
    ] {
        let spec = ClusterSpec { load_balancer_pool: pool.parse().unwrap(), ..spec(3, 2) };
        assert_eq!(spec.validate().is_ok(), is_valid, "{pool}");
    }
}

#[test]
fn initial_cluster_names_every_server() {
    assert_eq!(
        spec(2, 1).initial_cluster(),
        "server-1=https://10.89.0.11:2380,server-2=https://10.89.0.12:2380"
    );
}

#[test]
fn single_node_has_control_plane_label_but_no_taint() {
    let single = spec(1, 0);
    let pair = spec(1, 1);
    let server = &single.nodes()[0];
    assert!(single.taints(server).is_empty());
    assert_eq!(single.labels(server).into_keys().collect::<Vec<_>>(), [CONTROL_PLANE]);
    assert_eq!(pair.taints(server), ["node-role.kubernetes.io/control-plane=:NoSchedule"]);
    assert!(pair.taints(&pair.nodes()[1]).is_empty());
}

#[test]
fn cluster_name_may_contain_dots_but_not_start_with_one_or_be_too_long() {
    check_name("integration-tests-for-k8s-v1.36.0").unwrap();
    assert!(
        [".hidden", &"a".repeat(NAME_LENGTH_MAX + 1)].iter().all(|name| check_name(name).is_err())
    );
}

#[test]
fn validation_reports_all_errors() {
    let wrong = ClusterSpec { name: "-X".into(), servers: 0, port: 0, ..spec(0, 0) };
    let text = wrong.validate().unwrap_err().to_string();
    assert!(["--name", "--servers", "--port"].iter().all(|flag| text.contains(flag)), "{text}");
}

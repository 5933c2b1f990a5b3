//! Tests of cluster IP and node port allocation for Services, and of the errors when it fails.

use super::*;
use crate::{addresses::ServiceNetworks, service::Options};

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn service(name: &str, spec: Value) -> Value {
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec })
}

fn node_port(port: Option<u64>) -> Value {
    let mut entry = json!({ "port": 80 });
    if let Some(port) = port {
        entry["nodePort"] = json!(port);
    }
    json!({ "type": "NodePort", "ports": [entry] })
}

#[tokio::test]
async fn allocated_port_or_ip_is_rejected_if_requested_and_otherwise_skipped() {
    let handle = testing::server().await;
    let first = post(&handle, SERVICES, &service("a", node_port(Some(30_080)))).await.json();
    assert_eq!(first["spec"]["ports"][0]["nodePort"], 30_080);
    let rejected = post(&handle, SERVICES, &service("b", node_port(Some(30_080)))).await;
    let expected = "Service \"b\" is invalid: spec.ports[0].nodePort: Invalid value: 30080: \
                  provided port is already allocated";
    assert_eq!(
        (rejected.code.as_u16(), rejected.json()["message"].as_str()),
        (422, Some(expected))
    );
    let other = post(&handle, SERVICES, &service("b", node_port(None))).await.json();
    assert_ne!(other["spec"]["ports"][0]["nodePort"], 30_080);
    // An update that requests the port is rejected too.
    let mut moved = other.clone();
    moved["spec"]["ports"][0]["nodePort"] = json!(30_080);
    let media = [("content-type", "application/json")];
    let rejected =
        testing::send(&handle, Method::PUT, &format!("{SERVICES}/b"), &media, moved.to_string())
            .await;
    assert_eq!(
        (rejected.code.as_u16(), rejected.json()["message"].as_str()),
        (422, Some(expected))
    );
    let address = first["spec"]["clusterIP"].as_str().unwrap();
    let mut same = service("c", node_port(None));
    same["spec"]["clusterIP"] = json!(address);
    let rejected = post(&handle, SERVICES, &same).await.json();
    let expected = format!(
        "Service \"c\" is invalid: spec.clusterIPs: Invalid value: [\"{address}\"]: failed to \
         allocate IP {address}: provided IP is already allocated"
    );
    assert_eq!(rejected["message"], expected);
    // A released port can be allocated again.
    testing::send(&handle, Method::DELETE, &format!("{SERVICES}/a"), &[], "").await;
    assert_eq!(
        post(&handle, SERVICES, &service("d", node_port(Some(30_080)))).await.code,
        StatusCode::CREATED
    );
}

#[tokio::test]
async fn health_check_node_port_is_kept_while_traffic_policy_is_local() {
    let handle = testing::server().await;
    let spec = json!({
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "ports": [{ "port": 80 }],
    });
    let created = post(&handle, SERVICES, &service("a", spec.clone())).await.json();
    let port = created["spec"]["healthCheckNodePort"].as_u64().unwrap();
    assert!((30_000..=32_767).contains(&port), "{created}");
    let media = [("content-type", "application/merge-patch+json")];
    let patch = async |patch: Value| {
        testing::send(&handle, Method::PATCH, &format!("{SERVICES}/a"), &media, patch.to_string())
            .await
    };
    let retained = patch(json!({"spec": {"healthCheckNodePort": null}})).await.json();
    assert_eq!(retained["spec"]["healthCheckNodePort"], port);
    let changed = patch(json!({"spec": {"healthCheckNodePort": 30_001}})).await.json();
    assert_eq!(
        changed["message"],
        "Service \"a\" is invalid: spec.healthCheckNodePort: Forbidden: field is immutable"
    );
    let cluster = patch(json!({"spec": {"externalTrafficPolicy": "Cluster"}})).await.json();
    assert_eq!(cluster["spec"].get("healthCheckNodePort"), None, "{cluster}");
    let new_service = |name: &str| {
        service(name, json!({ "type": "NodePort", "ports": [{ "port": 80, "nodePort": port }] }))
    };
    assert_eq!(
        post(&handle, SERVICES, &new_service("b")).await.code,
        StatusCode::CREATED,
        "the health check node port was released"
    );
}

#[tokio::test]
async fn dual_stack_service_allocates_and_releases_one_ip_per_family() {
    let service_networks =
        ServiceNetworks::parse("10.96.0.0/16,fd00::/112", [10, 0, 0, 1].into()).unwrap();
    let handle = testing::server_with(Options { service_networks, ..testing::options() }).await;
    let media = [("content-type", "application/merge-patch+json")];
    let patch = async |patch: Value| {
        testing::send(&handle, Method::PATCH, &format!("{SERVICES}/a"), &media, patch.to_string())
            .await
    };
    let address = async |address: &Value| {
        let path = format!("/apis/networking.k8s.io/v1/ipaddresses/{}", address.as_str().unwrap());
        testing::send(&handle, Method::GET, &path, &[], "").await
    };
    let spec = json!({ "ipFamilyPolicy": "PreferDualStack", "ports": [{ "port": 80 }] });
    let dual_stack = post(&handle, SERVICES, &service("a", spec)).await.json();
    assert_eq!(dual_stack["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]), "{dual_stack}");
    let ipv4 = &dual_stack["spec"]["clusterIPs"][0];
    let ipv6 = &dual_stack["spec"]["clusterIPs"][1];
    assert_eq!(ipv4, &dual_stack["spec"]["clusterIP"]);
    for (ip, family) in [(ipv4, "IPv4"), (ipv6, "IPv6")] {
        let object = address(ip).await.json();
        assert_eq!(
            object["metadata"]["labels"]["ipaddress.kubernetes.io/ip-family"], family,
            "{object}"
        );
        assert_eq!(object["spec"]["parentRef"]["name"], "a");
    }
    // Another Service cannot claim the IPv6 address.
    let same = json!({ "clusterIP": ipv6, "ports": [{ "port": 80 }] });
    let rejected = post(&handle, SERVICES, &service("b", same.clone())).await.json();
    assert!(
        rejected["message"].as_str().unwrap().ends_with("provided IP is already allocated"),
        "{rejected}"
    );
    let rejected =
        patch(json!({"spec": {"ipFamilies": ["IPv4"], "clusterIPs": [ipv4]}})).await.json();
    let expected = "must be 'SingleStack' to release the secondary cluster IP";
    assert!(rejected["message"].as_str().unwrap().contains(expected), "{rejected}");
    let single_stack = patch(json!({"spec": {"ipFamilyPolicy": "SingleStack"}})).await.json();
    assert_eq!(
        (&single_stack["spec"]["clusterIPs"], &single_stack["spec"]["ipFamilies"]),
        (&json!([ipv4]), &json!(["IPv4"]))
    );
    assert_eq!(
        (address(ipv4).await.code, address(ipv6).await.code),
        (StatusCode::OK, StatusCode::NOT_FOUND)
    );
    assert_eq!(
        post(&handle, SERVICES, &service("b", same)).await.code,
        StatusCode::CREATED,
        "the IPv6 address was released"
    );
    let restored = patch(json!({"spec": {"ipFamilyPolicy": "RequireDualStack"}})).await.json();
    assert_eq!(restored["spec"]["clusterIPs"][0], *ipv4);
    let ipv6 = restored["spec"]["clusterIPs"][1].clone();
    testing::send(&handle, Method::DELETE, &format!("{SERVICES}/a"), &[], "").await;
    assert_eq!(
        (address(ipv4).await.code, address(&ipv6).await.code),
        (StatusCode::NOT_FOUND, StatusCode::NOT_FOUND)
    );
}

#[tokio::test]
async fn cluster_ip_can_come_from_an_added_service_cidr() {
    let handle = testing::server().await;
    let path = "/apis/networking.k8s.io/v1/servicecidrs";
    let cidr = json!({ "metadata": { "name": "more" }, "spec": { "cidrs": ["203.0.113.0/24"] } });
    assert_eq!(post(&handle, path, &cidr).await.code, StatusCode::CREATED);
    let requested = service("a", json!({ "clusterIP": "203.0.113.10", "ports": [{ "port": 80 }] }));
    // The ServiceCIDR has no Ready condition yet.
    assert_eq!(
        post(&handle, SERVICES, &requested).await.json()["spec"]["clusterIPs"],
        json!(["203.0.113.10"])
    );
}

/// A Service with `count` ports. If `first` is set, they request consecutive node ports starting at
/// `first`.
fn with_ports(name: &str, count: u64, first: Option<u64>) -> Value {
    let port = |port: u64| {
        json!({
            "name": format!("p{port}"),
            "port": 1 + port,
            "nodePort": first.map(|first| first + port),
        })
    };
    service(name, json!({ "type": "NodePort", "ports": (0..count).map(port).collect::<Vec<_>>() }))
}

#[tokio::test]
async fn service_with_hundreds_of_node_ports_is_created_updated_and_deleted() {
    let handle = testing::server().await;
    let created = post(&handle, SERVICES, &with_ports("a", 200, Some(30_000))).await;
    assert_eq!(created.code, StatusCode::CREATED, "{}", created.json());
    let path = format!("{SERVICES}/a");
    let media = [("content-type", "application/merge-patch+json")];
    let grown = testing::send(
        &handle,
        Method::PATCH,
        &path,
        &media,
        with_ports("a", 400, Some(30_000)).to_string(),
    )
    .await;
    assert_eq!(grown.code, StatusCode::OK, "{}", grown.json());
    let rejected = post(&handle, SERVICES, &with_ports("b", 200, Some(30_399))).await.json();
    let expected = "Service \"b\" is invalid: spec.ports[0].nodePort: Invalid value: 30399: \
                  provided port is already allocated";
    assert_eq!(rejected["message"], expected);
    let rest = post(&handle, SERVICES, &with_ports("b", 2368, None)).await.json();
    let ports = rest["spec"]["ports"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|port| port["nodePort"].as_u64());
    assert!(ports.collect::<std::collections::BTreeSet<_>>().into_iter().eq(30_400..=32_767));
    let deleted = testing::send(&handle, Method::DELETE, &path, &[], "").await;
    assert_eq!(deleted.code, StatusCode::OK, "{}", deleted.json());
    assert_eq!(
        post(&handle, SERVICES, &with_ports("c", 400, None)).await.code,
        StatusCode::CREATED
    );
}

#[tokio::test]
async fn dry_run_reports_port_conflicts_and_allocates_nothing() {
    let handle = testing::server().await;
    let dry = format!("{SERVICES}?dryRun=All");
    let new_service = |name| service(name, node_port(Some(30_080)));
    assert_eq!(post(&handle, &dry, &new_service("a")).await.code, StatusCode::CREATED);
    assert_eq!(post(&handle, SERVICES, &new_service("a")).await.code, StatusCode::CREATED);
    let expected = "Service \"b\" is invalid: spec.ports[0].nodePort: Invalid value: 30080: \
                  provided port is already allocated";
    assert_eq!(post(&handle, &dry, &new_service("b")).await.json()["message"], expected);
}

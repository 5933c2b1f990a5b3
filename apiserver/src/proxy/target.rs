//! Resolves the name in a proxy path to a backend address, using API objects.

use std::net::IpAddr;

use kontiki_api::{
    object::{Pointer, text},
    registry,
    resources::{ENDPOINT_SLICES, NODES, PODS, ResourceKey, SERVICES},
    selector::{LabelSelector, Requirement},
    status::Status,
};
use serde_json::Value;

use crate::{kubelet, service::ApiServer, storage::ListOptions};

/// The backend of a proxied request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// An IP address.
    pub host: String,
    pub port: u16,
    pub tls: bool,
    /// Whether this is the kubelet port, which requires the API server's client certificate.
    pub kubelet: bool,
}

/// Splits `name`, `name:port` or `scheme:name:port` into scheme, name and port.
fn split(id: &str) -> Option<(&str, &str, &str)> {
    let parts: Vec<&str> = id.split(':').collect();
    let (scheme, name, port) = match parts.as_slice() {
        [name] => ("", *name, ""),
        [name, port] => ("", *name, *port),
        [scheme, name, port] => (*scheme, *name, *port),
        _ => return None,
    };
    (!name.is_empty() && ["", "http", "https"].contains(&scheme)).then_some((scheme, name, port))
}

async fn fetch(
    server: &ApiServer,
    key: &ResourceKey,
    namespace: &str,
    name: &str,
) -> Result<Value, Status> {
    let resource = registry::find_by_key(key).ok_or_else(Status::no_such_path)?;
    Ok(server.storage.get(resource, namespace, name).await?.encoded.value())
}

fn items<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> {
    value.at(pointer).and_then(Value::as_array).into_iter().flatten()
}

/// Resolves a pod to its IP. The port defaults to the first declared container port.
pub async fn pod(server: &ApiServer, namespace: &str, id: &str) -> Result<Target, Status> {
    let (scheme, name, port) =
        split(id).ok_or_else(|| Status::bad_request(format!("invalid pod request {id:?}")))?;
    pod_target(&fetch(server, &PODS, namespace, name).await?, scheme, port)
}

fn pod_target(pod: &Value, scheme: &str, port: &str) -> Result<Target, Status> {
    let declared = || {
        items(pod, "/spec/containers")
            .find_map(|container| items(container, "/ports").next()?["containerPort"].as_u64())
    };
    let default_port = if scheme == "https" { 443 } else { 80 };
    let port_number = if port.is_empty() {
        u16::try_from(declared().unwrap_or(default_port))
            .map_err(|_| Status::bad_request("invalid port"))?
    } else {
        port.parse().map_err(|_| {
            Status::service_unavailable(format!(
                "error trying to reach service: unknown port {port:?}"
            ))
        })?
    };
    let address = text(pod, "/status/podIP");
    if !is_allowed_address(address) {
        return Err(Status::bad_request("address not allowed"));
    }
    Ok(Target {
        host: address.to_owned(),
        port: port_number,
        tls: scheme == "https",
        kubelet: false,
    })
}

/// Whether the address may be proxied to: a unicast IP that is not loopback, link-local or
/// unspecified.
fn is_allowed_address(address: &str) -> bool {
    let Ok(address) = address.parse::<IpAddr>() else { return false };
    // An IPv4-mapped IPv6 address reaches the same host as the IPv4 address.
    let address = address.to_canonical();
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !address.is_loopback() && !address.is_unspecified() && !address.is_multicast() && !link_local
}

/// Resolves a Service port, given by name or number, to a random ready endpoint.
pub async fn service(server: &ApiServer, namespace: &str, id: &str) -> Result<Target, Status> {
    let (scheme, name, port) =
        split(id).ok_or_else(|| Status::bad_request(format!("invalid service request {id:?}")))?;
    let service = fetch(server, &SERVICES, namespace, name).await?;
    let port = port_name(&service, name, port)?;
    let resource = registry::find_by_key(&ENDPOINT_SLICES).ok_or_else(Status::no_such_path)?;
    let requirement =
        Requirement::In("kubernetes.io/service-name".to_owned(), vec![name.to_owned()]);
    let options = ListOptions {
        namespace: namespace.to_owned(),
        labels: LabelSelector::new(vec![requirement]),
        ..ListOptions::default()
    };
    let page = server.storage.list(resource, &options).await?;
    let slices: Vec<Value> = page.objects.iter().map(|object| object.encoded.value()).collect();
    let mut candidates = endpoints(&slices, namespace, &port);
    let pods = registry::find_by_key(&PODS).ok_or_else(Status::no_such_path)?;
    // An EndpointSlice can contain any address, so only accept one that belongs to the referenced
    // pod.
    let belongs_to_pod = |endpoint: &Endpoint<'_>| {
        let pod = server.storage.get_cached(pods, namespace, endpoint.pod);
        pod.is_ok_and(|pod| has_address(&pod.encoded.value(), endpoint.address))
    };
    while !candidates.is_empty() {
        let endpoint = candidates.swap_remove(rand::random_range(0..candidates.len()));
        if belongs_to_pod(&endpoint) {
            return Ok(Target {
                host: endpoint.address.to_owned(),
                port: endpoint.port,
                tls: scheme == "https",
                kubelet: false,
            });
        }
    }
    let text = if has_endpoints(&slices) { id } else { name };
    Err(Status::service_unavailable(format!("no endpoints available for service {text:?}")))
}

fn has_address(pod: &Value, address: &str) -> bool {
    items(pod, "/status/podIPs").any(|entry| entry["ip"] == address)
}

/// Maps a Service port number to its name. A name is returned unchanged.
fn port_name(service: &Value, name: &str, port: &str) -> Result<String, Status> {
    let Ok(port_number) = port.parse::<u64>() else { return Ok(port.to_owned()) };
    let found =
        items(service, "/spec/ports").find(|port| port["port"].as_u64() == Some(port_number));
    let missing = || {
        Status::service_unavailable(format!(
            "no service port {port_number} found for service {name:?}"
        ))
    };
    Ok(found.ok_or_else(missing)?["name"].as_str().unwrap_or_default().to_owned())
}

fn has_endpoints(slices: &[Value]) -> bool {
    slices.iter().any(|slice| items(slice, "/endpoints").next().is_some())
}

/// A pod's address according to an EndpointSlice, not yet verified against the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Endpoint<'a> {
    pod: &'a str,
    address: &'a str,
    port: u16,
}

/// Returns the ready endpoints whose `targetRef` is a pod in the namespace.
fn endpoints<'a>(slices: &'a [Value], namespace: &str, port: &str) -> Vec<Endpoint<'a>> {
    let mut found = Vec::new();
    for slice in slices {
        let slice_port =
            items(slice, "/ports").find(|entry| entry["name"].as_str().unwrap_or_default() == port);
        let Some(port) = slice_port.and_then(|port| u16::try_from(port["port"].as_u64()?).ok())
        else {
            continue;
        };
        for endpoint in items(slice, "/endpoints") {
            let ready = endpoint.at("/conditions/ready").and_then(Value::as_bool).unwrap_or(true);
            let target = &endpoint["targetRef"];
            let is_pod = target["kind"] == "Pod" && target["namespace"] == namespace;
            let address =
                endpoint["addresses"][0].as_str().filter(|address| is_allowed_address(address));
            if let Some(address) = address.filter(|_| ready && is_pod) {
                found.push(Endpoint { pod: text(target, "/name"), address, port });
            }
        }
    }
    found
}

/// Resolves a node to its kubelet, or to another port on the node.
pub async fn node(server: &ApiServer, id: &str) -> Result<Target, Status> {
    let (scheme, name, port) =
        split(id).ok_or_else(|| Status::bad_request(format!("invalid node request {id:?}")))?;
    let node = fetch(server, &NODES, "", name).await?;
    kubelet_target(kubelet_ip(&node, &server.options.settings.kubelet_address_types), scheme, port)
}

/// Returns the kubelet's IP and port, using the first address type in `types` that has an allowed
/// IP. Hostnames are skipped.
fn kubelet_ip(node: &Value, types: &[String]) -> Option<(String, u16)> {
    types
        .iter()
        .filter_map(|address_type| kubelet::address_of(node, std::slice::from_ref(address_type)))
        .find(|(address, _)| is_allowed_address(address))
}

/// `kubelet` is the address and port of the node's kubelet.
fn kubelet_target(
    kubelet: Option<(String, u16)>,
    scheme: &str,
    port: &str,
) -> Result<Target, Status> {
    let address = kubelet.filter(|(address, _)| is_allowed_address(address));
    let (host, kubelet_port) = address.ok_or_else(|| Status::bad_request("address not allowed"))?;
    let port_number = if port.is_empty() {
        kubelet_port
    } else {
        port.parse().map_err(|_| Status::bad_request("invalid port"))?
    };
    let kubelet = port_number == kubelet_port;
    Ok(Target { host, port: port_number, tls: kubelet || scheme == "https", kubelet })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::{auth::UserInfo, testing};

    #[test]
    fn target_name_is_split_into_scheme_name_and_port() {
        assert_eq!(split("web"), Some(("", "web", "")));
        assert_eq!(split("web:http"), Some(("", "web", "http")));
        assert_eq!(split("https:web:8443"), Some(("https", "web", "8443")));
        assert_eq!(split("https:web:"), Some(("https", "web", "")));
        for bad in ["", ":80", "ftp:web:1", "a:b:c:d"] {
            assert_eq!(split(bad), None, "{bad}");
        }
    }

    #[test]
    fn node_resolves_to_ip_not_hostname() {
        let addresses =
            [("Hostname", "one"), ("InternalIP", "10.0.0.5"), ("ExternalIP", "192.0.2.5")];
        let addresses = addresses.map(|(kind, address)| json!({"type": kind, "address": address}));
        let node = json!({"status": {"addresses": addresses}});
        let found = |types: &[&str]| {
            kubelet_ip(&node, &types.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap().0
        };
        assert_eq!(found(&["Hostname", "InternalDNS", "InternalIP", "ExternalIP"]), "10.0.0.5");
        assert_eq!(found(&["ExternalIP", "InternalIP"]), "192.0.2.5");
    }

    #[test]
    fn pod_port_defaults_to_first_declared_port() {
        let mut pod = json!({
            "spec": {
                "containers": [{"name": "a"}, {"name": "b", "ports": [{"containerPort": 8080}]}],
            },
            "status": {"podIP": "10.244.0.2"},
        });
        assert_eq!(pod_target(&pod, "", "").unwrap().port, 8080);
        assert_eq!(
            pod_target(&pod, "https", "443").unwrap(),
            Target { host: "10.244.0.2".into(), port: 443, tls: true, kubelet: false }
        );
        for address in ["", "127.0.0.1", "169.254.0.1", "224.0.0.1", "::ffff:127.0.0.1"] {
            pod["status"]["podIP"] = json!(address);
            assert_eq!(
                pod_target(&pod, "", "").unwrap_err().message,
                "address not allowed",
                "{address}"
            );
        }
    }

    #[test]
    fn service_resolves_to_ready_pods_by_port_name() {
        let service = json!({
            "spec": {"ports": [{"name": "http", "port": 80}, {"name": "https", "port": 443}]},
        });
        assert_eq!(port_name(&service, "web", "443").unwrap(), "https");
        assert_eq!(port_name(&service, "web", "other").unwrap(), "other");
        assert_eq!(
            port_name(&service, "web", "81").unwrap_err().message,
            "no service port 81 found for service \"web\""
        );
        let pod = json!({"kind": "Pod", "namespace": "a", "name": "p"});
        let slice = json!({
            "ports": [{"name": "https", "port": 8443}],
            "endpoints": [
                {"addresses": ["10.244.0.2"], "targetRef": pod},
                {"addresses": ["10.244.0.3"], "targetRef": pod, "conditions": {"ready": false}},
                {"addresses": ["10.244.0.4"]},
                {"addresses": ["::ffff:169.254.169.254"], "targetRef": pod},
            ],
        });
        let slices = [slice];
        assert_eq!(
            endpoints(&slices, "a", "https"),
            [Endpoint { pod: "p", address: "10.244.0.2", port: 8443 }]
        );
        assert!(
            endpoints(&slices, "a", "http").is_empty()
                && endpoints(&slices, "b", "https").is_empty()
        );
    }

    #[tokio::test]
    async fn endpoint_address_must_belong_to_referenced_pod() {
        let handle = testing::server().await;
        let post = async |path: &str, object: Value| {
            let (code, body) =
                testing::call(&handle, &UserInfo::apiserver(), Method::POST, path, &object).await;
            assert_eq!(code, 201, "{body}");
        };
        post(
            "/api/v1/namespaces/default/serviceaccounts",
            json!({"metadata": {"name": "default"}}),
        )
        .await;
        let pod = json!({
            "metadata": {"name": "p"},
            "spec": {"containers": [{"name": "c", "image": "a"}]},
        });
        post("/api/v1/namespaces/default/pods", pod).await;
        let status = json!({"status": {"podIP": "10.244.0.2", "podIPs": [{"ip": "10.244.0.2"}]}});
        let path = "/api/v1/namespaces/default/pods/p/status";
        let (code, body) =
            testing::call(&handle, &UserInfo::apiserver(), Method::PATCH, path, &status).await;
        assert_eq!(code, 200, "{body}");
        for (name, pod, address) in
            [("own", "p", "10.244.0.2"), ("other", "p", "10.1.0.5"), ("nobody", "q", "10.244.0.2")]
        {
            let exposed = json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}});
            post("/api/v1/namespaces/default/services", exposed).await;
            let target = json!({"kind": "Pod", "namespace": "default", "name": pod});
            let slice = json!({
                "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
                "addressType": "IPv4",
                "ports": [{"name": "", "port": 8080}],
                "endpoints": [{"addresses": [address], "targetRef": target}],
            });
            post("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice).await;
            let found =
                service(handle.server(), "default", name).await.map(|target| target.host).ok();
            assert_eq!(found.as_deref(), (name == "own").then_some("10.244.0.2"), "{name}");
        }
    }

    #[test]
    fn node_port_defaults_to_kubelet_port() {
        let target = |scheme: &str, port: &str| {
            kubelet_target(Some(("10.1.0.5".to_owned(), 10250)), scheme, port)
        };
        let kubelet = Target { host: "10.1.0.5".into(), port: 10250, tls: true, kubelet: true };
        assert_eq!(target("", "").unwrap(), kubelet);
        assert_eq!(target("", "10250").unwrap(), kubelet);
        assert_eq!(
            target("", "9100").unwrap(),
            Target { port: 9100, tls: false, kubelet: false, ..kubelet }
        );
    }
}

//! Resolves a Service name to the addresses of its endpoints.

use std::net::SocketAddr;

use anyhow::{Context, anyhow, bail};
use kontiki_api::{
    registry,
    resources::{ENDPOINT_SLICES, SERVICES},
    selector::{LabelSelector, Requirement},
};
use serde_json::Value;

use super::Target;
use crate::storage::{Storage, keys};

/// The EndpointSlice label that holds the Service's name.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Returns the ready endpoint addresses for one port of a Service.
pub fn endpoints(service: &Value, slices: &[Value], port: u16) -> anyhow::Result<Vec<SocketAddr>> {
    let name = service["metadata"]["name"].as_str().unwrap_or_default();

    let ports = service["spec"]["ports"].as_array().into_iter().flatten();
    let mut service_port = ports.filter(|entry| entry["port"].as_u64() == Some(u64::from(port)));
    let service_port = service_port
        .next()
        .with_context(|| format!("no service port {port} found for service {name:?}"))?;
    let port_name = service_port["name"].as_str().unwrap_or_default();
    let mut resolved = Vec::new();
    for slice in slices {
        let ports = slice["ports"].as_array().into_iter().flatten();
        let mut ports =
            ports.filter(|entry| entry["name"].as_str().unwrap_or_default() == port_name);
        let Some(endpoint_port) = ports
            .next()
            .and_then(|entry| entry["port"].as_u64())
            .and_then(|port| u16::try_from(port).ok())
        else {
            continue;
        };
        let endpoints = slice["endpoints"].as_array().into_iter().flatten();
        for endpoint in endpoints.filter(|endpoint| endpoint["conditions"]["ready"] != false) {
            let addresses =
                endpoint["addresses"].as_array().into_iter().flatten().filter_map(Value::as_str);
            resolved.extend(
                addresses
                    .filter_map(|address| address.parse().ok())
                    .map(|address| SocketAddr::new(address, endpoint_port)),
            );
        }
    }
    if resolved.is_empty() {
        bail!("no endpoints available for service {name:?}");
    }
    Ok(resolved)
}

/// Resolves a target to `IP:PORT` or `HOST:PORT` addresses.
pub async fn resolve_addresses(storage: &Storage, target: &Target) -> anyhow::Result<Vec<String>> {
    let Some((namespace, name)) = &target.service else {
        return Ok(vec![target.authority()]);
    };
    let missing = || anyhow!("service {name:?} not found");
    let services = registry::find_by_key(&SERVICES).ok_or_else(missing)?;
    let service = match storage.get_cached(services, namespace, name) {
        Ok(service) => service,
        // The Service may not have reached this server's cache yet.
        Err(_) => {
            storage.catch_up().await.map_err(|status| anyhow!(status.message))?;
            storage.get_cached(services, namespace, name).map_err(|_| missing())?
        }
    };
    let service = service.encoded.value();
    if service["spec"]["type"] == "ExternalName" {
        let host = service["spec"]["externalName"].as_str().unwrap_or_default();
        return Ok(vec![format!("{host}:{}", target.port)]);
    }
    let resolved = endpoints(&service, &endpoint_slices(storage, namespace, name), target.port)?;
    Ok(resolved.iter().map(ToString::to_string).collect())
}

/// The cached EndpointSlices of a Service.
#[must_use]
pub fn endpoint_slices(storage: &Storage, namespace: &str, service: &str) -> Vec<Value> {
    let Some((resource, cache)) = registry::find_by_key(&ENDPOINT_SLICES)
        .and_then(|slices| Some((slices, storage.caches.get(slices)?)))
    else {
        return Vec::new();
    };
    let snapshot = cache.snapshot();
    let selector = LabelSelector::new(vec![Requirement::In(
        SERVICE_NAME_LABEL.to_owned(),
        vec![service.to_owned()],
    )]);
    snapshot
        .matching_labels(&keys::collection(resource, namespace), &selector)
        .map(|slice| slice.encoded.value())
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn service_resolves_to_its_ready_endpoints() {
        let service = json!({
            "metadata": {"name": "s"},
            "spec": {"ports": [{"name": "a", "port": 443}, {"name": "b", "port": 80}]},
        });
        let slice = json!({
            "ports": [{"name": "a", "port": 8443}],
            "endpoints": [
                {"addresses": ["10.0.0.1"], "conditions": {"ready": false}},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": true}},
            ],
        });
        assert_eq!(
            endpoints(&service, std::slice::from_ref(&slice), 443).unwrap(),
            ["10.0.0.2:8443".parse().unwrap()]
        );
        assert_eq!(
            endpoints(&service, &[], 443).unwrap_err().to_string(),
            "no endpoints available for service \"s\""
        );
        assert_eq!(
            endpoints(&service, &[slice], 1).unwrap_err().to_string(),
            "no service port 1 found for service \"s\""
        );
    }
}

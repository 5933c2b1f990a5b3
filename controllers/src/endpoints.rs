//! The Endpoints controller: publishes the addresses of each Service's pods in the legacy Endpoints
//! API.
//!
//! Reads Services and their pods; writes one Endpoints object for each Service that has a selector.
//! <https://kubernetes.io/docs/concepts/services-networking/service/#endpoints>

use std::{collections::BTreeMap, sync::Arc};

use futures::future::BoxFuture;
use kontiki_api::resources::{ENDPOINTS, SERVICES};
use kontiki_client::{DeleteOptions, events::EventType, reflector::ObjectKey};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    endpoint_slice::{
        self, LAST_CHANGE_TRIGGER_TIME, Service, ServiceType,
        endpoint::{self, address_type},
    },
    model::{Labels, Meta, PartialObjectMetadata, Pod, objects},
    pod_control::reference,
    run::{self, ReconcileResult, ignore_not_found, wait_for_cache},
};

context!(Context reads endpoints, services, pods);

/// Label on the Endpoints that this controller manages.
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const CONTROLLER_NAME: &str = "endpoint-controller";
/// Maximum number of addresses per object. Any excess is dropped, and the `OVER_CAPACITY`
/// annotation is set.
const ADDRESSES_MAX: usize = 1000;
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Endpoints {
    pub metadata: Meta,
    /// Addresses and ports.
    pub subsets: Value,
}

objects!(Endpoints);

#[derive(Default)]
struct Subset {
    ready: Vec<Value>,
    unready: Vec<Value>,
}

fn address(service: &Service, pod: &Pod, ip: &str) -> Value {
    let mut address = json!({ "ip": ip, "targetRef": endpoint::target_reference(pod) });
    if !pod.spec.node_name.is_empty() {
        address["nodeName"] = json!(pod.spec.node_name);
    }
    if !pod.spec.hostname.is_empty() && pod.spec.subdomain == service.metadata.name {
        address["hostname"] = json!(pod.spec.hostname);
    }
    address
}

pub struct DesiredSubsets {
    pub subsets: Vec<Value>,
    /// Whether addresses were dropped to stay within `ADDRESSES_MAX`.
    pub truncated: bool,
}

/// Computes a Service's subsets. `pods` are the pods in its namespace.
#[must_use]
pub fn desired_subsets(service: &Service, pods: &[Arc<Pod>]) -> DesiredSubsets {
    let family = service.spec.ip_families.first().map_or("IPv4", String::as_str);
    let mut by_ports: BTreeMap<String, (Vec<Value>, Subset)> = BTreeMap::new();
    let publish_not_ready = service.spec.publish_not_ready_addresses;
    let selected = pods.iter().filter(|pod| {
        service.selects(&pod.metadata.labels) && endpoint::is_endpoint_candidate(pod)
    });
    for pod in selected.filter(|pod| publish_not_ready || !pod.metadata.is_terminating()) {
        let mut ips = pod.status.pod_ips.iter().map(|ip| ip.ip.as_str());
        let Some(ip) = ips.find(|ip| address_type(ip) == family) else { continue };
        let port = |port: &endpoint_slice::ServicePort| {
            let mut entry = json!({
                "port": endpoint::resolve_target_port(port, pod)?,
                "protocol": port.protocol,
            });
            if !port.name.is_empty() {
                entry["name"] = json!(port.name);
            }
            if let Some(protocol) = &port.app_protocol {
                entry["appProtocol"] = json!(protocol);
            }
            Some(entry)
        };
        let ports: Vec<Value> = service.spec.ports.iter().filter_map(port).collect();
        if ports.is_empty() && !service.spec.ports.is_empty() {
            continue;
        }
        let (_, subset) =
            by_ports.entry(json!(ports).to_string()).or_insert_with(|| (ports, Subset::default()));
        let list = if publish_not_ready || pod.is_ready() {
            &mut subset.ready
        } else {
            &mut subset.unready
        };
        list.push(address(service, pod, ip));
    }
    let (ports, mut by_ports): (Vec<Vec<Value>>, Vec<Subset>) = by_ports.into_values().unzip();
    // Ready addresses take priority.
    let ready =
        truncate(by_ports.iter_mut().map(|subset| &mut subset.ready).collect(), ADDRESSES_MAX);
    let unready = truncate(
        by_ports.iter_mut().map(|subset| &mut subset.unready).collect(),
        ADDRESSES_MAX.saturating_sub(ready),
    );
    let truncated = ready + unready > ADDRESSES_MAX;
    let mut subsets = Vec::new();
    for (ports, subset) in ports.into_iter().zip(by_ports) {
        // The API server rejects a subset without addresses.
        if subset.ready.is_empty() && subset.unready.is_empty() {
            continue;
        }
        let mut object = json!({});
        for (name, list) in
            [("addresses", subset.ready), ("notReadyAddresses", subset.unready), ("ports", ports)]
        {
            if !list.is_empty() {
                object[name] = json!(list);
            }
        }
        subsets.push(object);
    }
    DesiredSubsets { subsets, truncated }
}

/// Sorts the lists and cuts them to `capacity` addresses in total. Returns their total before the
/// cut.
///
/// Each list keeps its proportional share. Short lists are rounded up first, so that each keeps an
/// address if there is capacity.
fn truncate(mut lists: Vec<&mut Vec<Value>>, mut capacity: usize) -> usize {
    let total: usize = lists.iter().map(|list| list.len()).sum();
    let mut remaining = total;
    lists.sort_by_key(|list| list.len());
    for list in lists.into_iter().filter(|list| !list.is_empty()) {
        let share = (list.len() * capacity).div_ceil(remaining);
        remaining -= list.len();
        list.sort_by_cached_key(|address| address["ip"].as_str().unwrap_or_default().to_owned());
        list.truncate(share);
        capacity -= list.len();
    }
    total
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("endpoint");
    run::enqueue_changed(&context.services, &queue);
    let handler_queue = Arc::clone(&queue);
    let pods = Arc::clone(&context.pods);
    let enqueue = move |key| handler_queue.add_after(key, run::batch_period(pods.count()));
    endpoint_slice::on_pod_endpoint_change(&context.services, &context.pods, enqueue.clone());
    context.endpoints.on_old_and_new(move |endpoints| {
        if endpoints.metadata.label(MANAGED_BY) == CONTROLLER_NAME {
            enqueue(endpoints.metadata.key());
        }
    });
    run::controller(context, &queue, "endpoint", cancel, reconcile)
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let existing = context.endpoints.get(&key.namespace, &key.name);
    let Some(service) = context.services.get(&key.namespace, &key.name) else {
        // Endpoints are deleted with their Service, even if they are user-managed.
        let Some(existing) = existing else { return Ok(None) };
        let options = DeleteOptions::with_uid(&existing.metadata.uid);
        return ignore_not_found(
            context.client().delete(ENDPOINTS, &key.namespace, &key.name, &options).await,
        )
        .map(|()| None);
    };
    if service.spec.selector.is_empty() || service.spec.r#type == ServiceType::ExternalName {
        return Ok(None);
    }
    let pods = context.pods.candidates(&key.namespace, &service.spec.selector);
    let DesiredSubsets { subsets, truncated } = desired_subsets(&service, &pods);
    let mut labels = endpoint_slice::labels(&service);
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER_NAME.to_owned());
    if let Some(existing) = &existing {
        let existing_subsets = existing.subsets.as_array().map_or(&[][..], Vec::as_slice);
        let is_over_capacity = existing.metadata.annotations.contains_key(OVER_CAPACITY);
        if existing_subsets == subsets
            && *existing.metadata.labels == labels
            && is_over_capacity == truncated
        {
            return Ok(None);
        }
    }
    let mut annotations = existing
        .as_ref()
        .map_or_else(Labels::new, |existing| Labels::clone(&existing.metadata.annotations));
    annotations.remove(OVER_CAPACITY);
    if truncated {
        annotations.insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
    }
    if let Some(at) = endpoint::last_change_trigger_time(&service, &pods) {
        annotations.insert(LAST_CHANGE_TRIGGER_TIME.to_owned(), at.to_string());
    }
    let mut body = json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": {
            "name": key.name,
            "namespace": key.namespace,
            "labels": labels,
            "annotations": annotations,
        },
        "subsets": subsets,
    });
    let client = context.client();
    let written: Result<PartialObjectMetadata, _> = match &existing {
        Some(existing) => {
            body["metadata"]["resourceVersion"] = json!(existing.metadata.resource_version);
            // Without the UID, the update would recreate Endpoints that were just deleted with
            // their Service.
            body["metadata"]["uid"] = json!(existing.metadata.uid);
            // Preserve the fields that other clients manage.
            body["metadata"]["finalizers"] = json!(existing.metadata.finalizers);
            body["metadata"]["ownerReferences"] = json!(existing.metadata.owner_references);
            client.update(ENDPOINTS, &key.namespace, &key.name, &body).await
        }
        None => client.create(ENDPOINTS, &key.namespace, &body).await,
    };
    match written {
        Ok(written) => {
            let version = written.metadata.resource_version;
            let before = existing.map(|existing| existing.metadata.resource_version.clone());
            let cached_version = || {
                context
                    .endpoints
                    .get(&key.namespace, &key.name)
                    .map(|cached_version| cached_version.metadata.resource_version.clone())
            };
            wait_for_cache(|| {
                cached_version().is_some_and(|cached_version| {
                    cached_version == version || Some(cached_version) != before
                })
            })
            .await;
            Ok(None)
        }
        Err(error) => {
            if !error.is_conflict()
                && !error.is_namespace_terminating()
                && !error.is_already_exists()
            {
                let verb = if existing.is_some() { "update" } else { "create" };
                let reason = if existing.is_some() {
                    "FailedToUpdateEndpoint"
                } else {
                    "FailedToCreateEndpoint"
                };
                let message = format!("Failed to {verb} endpoint {key}: {error}");
                context.recorder.for_component("endpoint-controller").event(
                    &reference(&service.metadata, SERVICES),
                    EventType::Warning,
                    reason,
                    message,
                );
            }
            Err(error)
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing;

    fn service(extra: Value) -> Service {
        let mut spec = json!({
            "selector": {"app": "web"},
            "ports": [{"name": "http", "protocol": "TCP", "port": 80, "targetPort": 8080}],
        });
        for (key, value) in extra.as_object().unwrap() {
            spec[key] = value.clone();
        }
        serde_json::from_value(json!({"metadata": {"name": "web", "namespace": "n"}, "spec": spec}))
            .unwrap()
    }

    fn pod(index: usize, ready: &str) -> Arc<Pod> {
        pod_with(index, ready, &json!({"nodeName": "x"}))
    }

    fn pod_with(index: usize, ready: &str, spec: &Value) -> Arc<Pod> {
        let meta = json!({
            "name": format!("p{index}"),
            "namespace": "n",
            "uid": format!("u{index}"),
            "labels": {"app": "web"},
        });
        let status = json!({
            "phase": "Running",
            "podIPs": [{"ip": format!("10.0.{}.{}", index / 250, index % 250)}],
            "conditions": [{"type": "Ready", "status": ready}],
        });
        Arc::new(
            serde_json::from_value(json!({"metadata": meta, "spec": spec, "status": status}))
                .unwrap(),
        )
    }

    #[test]
    fn ready_and_unready_addresses_share_a_subset() {
        let DesiredSubsets { subsets: actual, truncated } = desired_subsets(
            &service(json!({})),
            &[pod(2, "True"), pod(1, "True"), pod(3, "False")],
        );
        let ips = |list: &str| {
            actual[0][list]
                .as_array()
                .unwrap()
                .iter()
                .map(|address| address["ip"].as_str().unwrap())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (ips("addresses"), ips("notReadyAddresses"), truncated),
            (vec!["10.0.0.1", "10.0.0.2"], vec!["10.0.0.3"], false)
        );
        assert_eq!(actual[0]["ports"], json!([{"name": "http", "port": 8080, "protocol": "TCP"}]));
        assert_eq!(
            actual[0]["addresses"][0]["targetRef"],
            json!({"kind": "Pod", "namespace": "n", "name": "p1", "uid": "u1"})
        );
        assert!(desired_subsets(&service(json!({})), &[]).subsets.is_empty());
    }

    #[test]
    fn addresses_are_truncated_at_1000() {
        let pods: Vec<_> = (0..1001).map(|index| pod(index, "True")).collect();
        let DesiredSubsets { subsets: actual, truncated } =
            desired_subsets(&service(json!({})), &pods);
        assert_eq!((actual[0]["addresses"].as_array().unwrap().len(), truncated), (1000, true));
    }

    #[test]
    fn truncation_prefers_ready_addresses_and_leaves_no_subset_empty() {
        let service =
            service(json!({"ports": [{"protocol": "TCP", "port": 80, "targetPort": "http"}]}));
        // Each group of pods resolves the named port to another number. Returns the ready and
        // unready addresses of each subset.
        let published = |groups: &[(usize, &str)]| {
            let mut pods = Vec::new();
            for (port, (count, ready)) in (8080..).zip(groups) {
                let spec = json!({
                    "containers": [{
                        "ports": [{"name": "http", "protocol": "TCP", "containerPort": port}],
                    }],
                });
                for _ in 0..*count {
                    pods.push(pod_with(pods.len(), ready, &spec));
                }
            }
            let length = |list: &Value| list.as_array().map_or(0, Vec::len);
            let DesiredSubsets { subsets: actual, truncated } = desired_subsets(&service, &pods);
            assert!(truncated);
            actual
                .iter()
                .map(|subset| (length(&subset["addresses"]), length(&subset["notReadyAddresses"])))
                .collect::<Vec<_>>()
        };
        assert_eq!(published(&[(1005, "True"), (2, "True")]), [(998, 0), (2, 0)]);
        assert_eq!(published(&[(1500, "True"), (500, "True")]), [(750, 0), (250, 0)]);
        assert_eq!(published(&[(1005, "False"), (2, "True")]), [(0, 998), (2, 0)]);
        assert_eq!(published(&[(1000, "True"), (2, "False")]), [(1000, 0)]);
    }

    #[test]
    fn headless_service_without_ports_publishes_not_ready_addresses() {
        let DesiredSubsets { subsets: actual, .. } = desired_subsets(
            &service(json!({"ports": [], "clusterIP": "None", "publishNotReadyAddresses": true})),
            &[pod(1, "False")],
        );
        assert_eq!(
            (actual[0]["addresses"].as_array().unwrap().len(), actual[0].get("ports")),
            (1, None)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn terminating_service_drops_stale_addresses_but_keeps_finalizers_and_owners() {
        let metadata =
            json!({"name": "web", "namespace": "n", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": metadata,
            "spec": {"selector": {"app": "web"}},
        });
        let metadata = json!({
            "name": "web",
            "namespace": "n",
            "finalizers": ["a.io/b"],
            "ownerReferences": [{"uid": "o"}],
        });
        let subsets = json!([{"addresses": [{"ip": "10.0.0.9"}]}]);
        let endpoints = json!({
            "apiVersion": "v1",
            "kind": "Endpoints",
            "metadata": metadata,
            "subsets": subsets,
        });
        let is_expected = |endpoints: &Value| {
            let meta = &endpoints["metadata"];
            endpoints["subsets"][0].is_null()
                && meta["finalizers"][0] == "a.io/b"
                && meta["ownerReferences"][0]["uid"] == "o"
        };
        testing::run_until_object_matches(
            &[start],
            [service, endpoints],
            [],
            ("v1/endpoints", "n/web"),
            is_expected,
        )
        .await;
    }
}

//! The EndpointSlice mirroring controller: copies the user-managed Endpoints of Services without a
//! selector to EndpointSlices.
//!
//! <https://kubernetes.io/docs/concepts/services-networking/endpoint-slices/#endpointslice-mirroring>

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use futures::future::BoxFuture;
use kontiki_api::resources::ENDPOINTS;
use kontiki_client::{events::EventType, reflector::ObjectKey};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    endpoint_slice::{
        LAST_CHANGE_TRIGGER_TIME, MANAGED_BY, SERVICE_NAME, SliceTemplate, apply_plan,
        endpoint::address_type,
        partition_by_owner,
        plan::{self, EndpointGroup},
    },
    endpoints::Endpoints,
    pod_control::Owner,
    run::{self, ReconcileResult},
};

context!(Context reads endpoint_slices, endpoints, services);

const CONTROLLER_NAME: &str = "endpointslicemirroring-controller.k8s.io";
/// Label of Endpoints that are not mirrored.
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Annotation of Endpoints that are used as a leader election lock.
const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
/// Maximum number of addresses mirrored per subset.
const ADDRESSES_MAX: usize = 1000;

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Canonicalizes an IP address. IPv6 addresses have several spellings, and slices use only the
/// canonical one.
fn canonical_ip(address: &str) -> String {
    address
        .parse::<IpAddr>()
        .map_or_else(|_| address.to_owned(), |parsed| parsed.to_canonical().to_string())
}

fn endpoint(address: &Value, ip: &str, ready: bool) -> Value {
    let mut endpoint = json!({ "addresses": [ip], "conditions": { "ready": ready } });
    for field in ["hostname", "nodeName", "targetRef"] {
        if !address[field].is_null() {
            endpoint[field] = address[field].clone();
        }
    }
    endpoint
}

/// An address's deduplication key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AddressKey<'a> {
    ip: &'a str,
    target_uid: &'a str,
    hostname: &'a str,
}

/// The readiness of each address.
type Addresses<'a> = BTreeMap<AddressKey<'a>, bool>;

/// A set of ports, and the addresses that serve them.
struct Subset<'a> {
    ports: Vec<&'a Value>,
    /// Each address with its readiness, ready ones first.
    addresses: Vec<(&'a Value, bool)>,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Repacks subsets as Kubernetes does: ports served by the same addresses are grouped, and an
/// address listed as both ready and not ready counts as not ready.
fn repack_subsets(endpoints: &Endpoints) -> Vec<Subset<'_>> {
    let mut by_key: BTreeMap<AddressKey<'_>, &Value> = BTreeMap::new();
    let mut by_port: Vec<(Option<&Value>, Addresses<'_>)> = Vec::new();
    for subset in items(&endpoints.subsets) {
        let mut ports: Vec<Option<&Value>> = items(&subset["ports"]).map(Some).collect();
        if ports.is_empty() {
            ports.push(None);
        }
        for port in ports {
            let index =
                by_port.iter().position(|(other, _)| *other == port).unwrap_or(by_port.len());
            if index == by_port.len() {
                by_port.push((port, Addresses::new()));
            }
            let ready = items(&subset["addresses"]).map(|address| (address, true));
            let unready = items(&subset["notReadyAddresses"]).map(|address| (address, false));
            for (address, ready) in ready.chain(unready) {
                let key = AddressKey {
                    ip: text(&address["ip"]),
                    target_uid: text(&address["targetRef"]["uid"]),
                    hostname: text(&address["hostname"]),
                };
                by_key.entry(key).or_insert(address);
                by_port[index]
                    .1
                    .entry(key)
                    .and_modify(|is_ready| *is_ready &= ready)
                    .or_insert(ready);
            }
        }
    }
    let mut subsets: BTreeMap<Addresses<'_>, Vec<&Value>> = BTreeMap::new();
    for (port, addresses) in by_port {
        subsets.entry(addresses).or_default().extend(port);
    }
    let packed = subsets.into_iter().map(|(addresses, ports)| {
        let mut addresses: Vec<_> =
            addresses.into_iter().map(|(key, ready)| (by_key[&key], ready)).collect();
        addresses.sort_by_key(|(_, ready)| !ready);
        Subset { ports, addresses }
    });
    packed.collect()
}

/// Converts an Endpoints object to groups of slice endpoints.
pub fn mirror(endpoints: &Endpoints) -> Vec<EndpointGroup> {
    let mut groups: BTreeMap<(String, String), EndpointGroup> = BTreeMap::new();
    for Subset { ports, addresses } in repack_subsets(endpoints) {
        let ports: Vec<Value> = ports
            .into_iter()
            .map(|port| {
                let mut port = port.clone();
                // An endpoint slice's port always has a name.
                if port["name"].is_null() {
                    port["name"] = json!("");
                }
                port
            })
            .collect();
        for (address, ready) in addresses.into_iter().take(ADDRESSES_MAX) {
            let ip = canonical_ip(text(&address["ip"]));
            let family = address_type(&ip);
            let group =
                groups.entry((family.to_owned(), json!(ports).to_string())).or_insert_with(|| {
                    EndpointGroup {
                        address_type: family.to_owned(),
                        ports: json!(ports),
                        endpoints: Vec::new(),
                    }
                });
            group.endpoints.push(endpoint(address, &ip, ready));
        }
    }
    groups.into_values().collect()
}

/// How many addresses are not mirrored, because their subsets have too many.
fn count_skipped(endpoints: &Endpoints) -> usize {
    repack_subsets(endpoints)
        .iter()
        .map(|subset| subset.addresses.len().saturating_sub(ADDRESSES_MAX))
        .sum()
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("endpoint_slice_mirroring");
    run::enqueue_changed(&context.endpoints, &queue);
    run::enqueue_changed(&context.services, &queue);
    let handler_queue = Arc::clone(&queue);
    context.endpoint_slices.on_old_and_new(move |slice| {
        let meta = &slice.metadata;
        if meta.label(MANAGED_BY) == CONTROLLER_NAME {
            handler_queue.add(ObjectKey::new(meta.namespace.clone(), meta.label(SERVICE_NAME)));
        }
    });
    run::controller(context, &queue, "endpoint_slice_mirroring", cancel, reconcile)
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let existing = context.endpoint_slices.by_service(&key.namespace, &key.name);
    let existing: Vec<_> = existing
        .into_iter()
        .filter(|slice| slice.metadata.label(MANAGED_BY) == CONTROLLER_NAME)
        .collect();
    let endpoints = context.endpoints.get(&key.namespace, &key.name);
    let has_no_selector = context
        .services
        .get(&key.namespace, &key.name)
        .is_some_and(|service| service.spec.selector.is_empty());
    let mirrored = endpoints.as_ref().filter(|endpoints| {
        let meta = &endpoints.metadata;
        has_no_selector
            && !meta.is_terminating()
            && meta.label(SKIP_MIRROR_LABEL) != "true"
            && !meta.annotations.contains_key(LEADER_ANNOTATION)
    });
    let Some(endpoints) = mirrored else {
        let plan = plan::Plan { delete: existing, ..Default::default() };
        let meta = crate::model::Meta { namespace: key.namespace.clone(), ..Default::default() };
        let owner = Owner { key: ENDPOINTS, meta: &meta };
        let template = SliceTemplate {
            owner,
            labels: Default::default(),
            annotations: Default::default(),
            is_mirror: true,
            on_write: |_| {},
        };
        return apply_plan(&context, &context.endpoint_slices, &template, plan)
            .await
            .map(|()| None);
    };
    let meta = &endpoints.metadata;
    let mut labels = (*meta.labels).clone();
    labels.insert(SERVICE_NAME.to_owned(), key.name.clone());
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER_NAME.to_owned());
    let mut annotations = (*meta.annotations).clone();
    annotations.remove(LAST_CHANGE_TRIGGER_TIME);
    let template = SliceTemplate {
        owner: Owner { key: ENDPOINTS, meta },
        labels,
        annotations,
        is_mirror: true,
        on_write: |_| {},
    };
    let skipped = count_skipped(endpoints);
    if skipped > 0 {
        let message = format!(
            "A max of {ADDRESSES_MAX} addresses can be mirrored to EndpointSlices per Endpoints \
             subset. {skipped} addresses were skipped"
        );
        template.owner.record_event(
            &context,
            EventType::Warning,
            "TooManyAddressesToMirror",
            message,
        );
    }
    let (existing, stale) = partition_by_owner(existing, meta);
    let mut plan = plan::plan(&existing, mirror(endpoints));
    plan.delete.extend(stale);
    apply_plan(&context, &context.endpoint_slices, &template, plan).await.map(|()| None)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn subsets_become_groups_by_family_and_ports() {
        let subsets = json!([
            {
                "addresses": [{"ip": "10.0.0.1", "nodeName": "x"}, {"ip": "FD00:0::1"}],
                "ports": [{"port": 80, "protocol": "TCP"}],
            },
            {"notReadyAddresses": [{"ip": "10.0.0.2"}], "ports": [{"port": 80, "protocol": "TCP"}]},
            {
                "addresses": [{"ip": "10.0.0.3"}],
                "ports": [{"name": "b", "port": 81, "protocol": "UDP"}],
            },
        ]);
        let groups = mirror(&Endpoints { subsets, ..Endpoints::default() });
        let summary: Vec<_> = groups
            .iter()
            .map(|group| {
                (
                    group.address_type.as_str(),
                    group.endpoints.len(),
                    group.ports[0]["port"].as_i64().unwrap(),
                )
            })
            .collect();
        assert_eq!(summary, [("IPv4", 2, 80), ("IPv4", 1, 81), ("IPv6", 1, 80)]);
        assert_eq!(
            groups[0].endpoints[1],
            json!({"addresses": ["10.0.0.2"], "conditions": {"ready": false}})
        );
        assert_eq!(groups[2].endpoints[0]["addresses"], json!(["fd00::1"]));
        assert!(mirror(&Endpoints::default()).is_empty());
    }

    #[test]
    fn ports_of_the_same_addresses_share_a_slice() {
        let subset = |name: &str, ready: Value, unready: Value| {
            json!({
                "addresses": ready,
                "notReadyAddresses": unready,
                "ports": [{"name": name, "port": 80}],
            })
        };
        let a = json!({"ip": "10.0.0.1"});
        let b = json!({"ip": "10.0.0.2"});
        let subsets = json!([
            subset("x", json!([a]), json!([])),
            subset("y", json!([a]), json!([])),
            subset("z", json!([a, b]), json!([a]))
        ]);
        let summary = |group: &EndpointGroup| {
            let ready = group
                .endpoints
                .iter()
                .map(|endpoint| json!([endpoint["addresses"][0], endpoint["conditions"]["ready"]]));
            (group.ports.as_array().map_or(0, Vec::len), ready.collect::<Value>())
        };
        let groups = mirror(&Endpoints { subsets, ..Endpoints::default() });
        let both = [
            (2, json!([["10.0.0.1", true]])),
            (1, json!([["10.0.0.2", true], ["10.0.0.1", false]])),
        ];
        assert_eq!(groups.iter().map(summary).collect::<Vec<_>>(), both);
    }

    #[tokio::test(start_paused = true)]
    async fn too_many_addresses_record_an_event() {
        let addresses: Vec<_> = (0..1002)
            .map(|index| json!({"ip": format!("10.0.{}.{}", index / 200, index % 200)}))
            .collect();
        let meta = json!({"name": "s", "namespace": "n"});
        let subsets = json!([{"addresses": addresses, "ports": [{"port": 80}]}]);
        let endpoints =
            json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": meta, "subsets": subsets});
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": meta,
            "spec": {"ports": [{"port": 80}]},
        });
        let message = "A max of 1000 addresses can be mirrored to EndpointSlices per Endpoints \
                     subset. 2 addresses were skipped";
        assert!(crate::testing::records_event(&[start], [endpoints, service], message).await);
    }

    #[tokio::test(start_paused = true)]
    async fn annotation_removed_from_endpoints_is_removed_from_slices() {
        let build_object = |kind: &str, rest: Value| {
            let mut object = json!({
                "apiVersion": "v1",
                "kind": kind,
                "metadata": {"name": "s", "namespace": "n", "uid": kind},
            });
            object.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
            object
        };
        let ports = json!([{"port": 80, "protocol": "TCP", "name": ""}]);
        let objects = [
            build_object("Service", json!({"spec": {"ports": [{"port": 80}]}})),
            build_object(
                "Endpoints",
                json!({"subsets": [{"addresses": [{"ip": "10.0.0.1"}], "ports": ports}]}),
            ),
            json!({
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "addressType": "IPv4",
                "ports": ports,
                "endpoints": [{"addresses": ["10.0.0.1"], "conditions": {"ready": true}}],
                "metadata": {
                    "name": "s-1",
                    "namespace": "n",
                    "labels": {SERVICE_NAME: "s", MANAGED_BY: CONTROLLER_NAME},
                    "ownerReferences": [{"uid": "Endpoints"}],
                    "annotations": {"old": "yes"},
                },
            }),
        ];
        let slice = ("discovery.k8s.io/v1/endpointslices", "n/s-1");
        let is_removed = |slice: &Value| slice["metadata"]["annotations"]["old"].is_null();
        crate::testing::run_until_object_matches(&[start], objects, [], slice, is_removed).await;
    }
}

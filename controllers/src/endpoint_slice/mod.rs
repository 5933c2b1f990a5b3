//! The EndpointSlice controller: publishes the addresses of each Service's pods.
//!
//! Reads Services, their pods and the pods' nodes; writes EndpointSlices. [`endpoint`] builds the
//! endpoints and [`arrange`] distributes them over slices, also for
//! [`crate::endpoint_slice_mirroring`].
//! <https://kubernetes.io/docs/concepts/services-networking/endpoint-slices/>

pub mod arrange;
pub mod endpoint;
pub mod metrics;
#[cfg(test)]
mod tests;
pub mod topology;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::BoxFuture;
use kontiki_api::resources::{ENDPOINT_SLICES, SERVICES};
use kontiki_client::{
    DeleteOptions, Error, Patch, events::EventType, queue::WorkQueue, reflector::ObjectKey,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::arrange::{Arrangement, Group};
use crate::{
    context::{BaseContext, context},
    model::{Bare, IntOrString, Labels, Meta, Pod, objects, open_enum, or_default},
    node_lifecycle::Node,
    pod_control::{Owner, reference},
    run::{self, Reconciled, batch_period, ignore_not_found, wait_for_cache},
    shared_informer::SharedInformer,
};

context!(Context reads endpoint_slices, services, nodes, pods);

/// Label that names a slice's Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Label that names the controller that manages a slice.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Annotation with the time of the last Pod or Service change that triggered an update.
pub const TRIGGERED: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// Label on the Endpoints and EndpointSlices of a headless Service.
pub const HEADLESS: &str = "service.kubernetes.io/headless";
const MANAGER: &str = "endpointslice-controller.k8s.io";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Service {
    pub metadata: Meta,
    pub spec: ServiceSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceSpec {
    /// An empty selector matches no pods.
    pub selector: Labels,
    pub ports: Vec<ServicePort>,
    /// The string `None` for a headless Service.
    #[serde(rename = "clusterIP")]
    pub cluster_ip: String,
    /// One address per IP family.
    #[serde(rename = "clusterIPs")]
    pub cluster_ips: Vec<String>,
    pub ip_families: Vec<String>,
    pub r#type: ServiceType,
    /// Whether pods that are not ready are published too.
    pub publish_not_ready_addresses: bool,
    pub traffic_distribution: TrafficDistribution,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServicePort {
    pub name: String,
    pub protocol: String,
    pub port: u16,
    /// Number or name of the container port.
    #[serde(deserialize_with = "or_default")]
    pub target_port: Option<IntOrString>,
    pub app_protocol: Option<String>,
    /// 0 for none.
    pub node_port: u16,
}

open_enum! {
    ServiceType { ClusterIP, NodePort, LoadBalancer, ExternalName }
}

open_enum! {
    /// A Service's routing preference. `PreferClose` is the deprecated name of `PreferSameZone`.
    TrafficDistribution { PreferClose, PreferSameZone, PreferSameNode }
}

impl Service {
    #[must_use]
    pub fn is_headless(&self) -> bool {
        self.spec.cluster_ip == "None"
    }

    /// Whether the selector matches a pod with these labels.
    pub fn selects(&self, labels: &Labels) -> bool {
        let selector = &self.spec.selector;
        !selector.is_empty() && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    }
}

/// An EndpointSlice.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Slice {
    pub metadata: Meta,
    /// `IPv4`, `IPv6` or `FQDN`.
    pub address_type: String,
    pub endpoints: Value,
    pub ports: Value,
}

objects!(Service, Slice);

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("endpoint_slice");
    run::enqueue_changed(&context.services, &queue);
    let add = Arc::clone(&queue);
    let nodes = Arc::clone(&context.nodes);
    // Each write is sent to every node.
    let enqueue = move |key| add.add_after(key, batch_period(nodes.count()));
    on_services_of_pods(&context.services, &context.pods, enqueue.clone());
    enqueue_topology_aware(context, &queue);
    context.endpoint_slices.on_version(move |slice| {
        let meta = &slice.metadata;
        if meta.label(MANAGED_BY) == MANAGER {
            enqueue(ObjectKey::new(meta.namespace.clone(), meta.label(SERVICE_NAME)));
        }
    });
    let work = run::controller(context, &queue, "endpoint_slice", cancel, reconcile_with_metrics);
    Box::pin(async move {
        work.await;
        metrics::forget_all();
    })
}

/// Calls `enqueue` for the Services of each pod whose endpoint changes.
pub fn on_services_of_pods(
    services: &Arc<SharedInformer<Service>>,
    pods: &SharedInformer<Pod>,
    enqueue: impl Fn(ObjectKey) + Send + Sync + 'static,
) {
    let all = Arc::clone(services);
    pods.on_change(move |change| {
        let project = |pod: &Pod| {
            let meta = &pod.metadata;
            endpoint::counts(pod).then(|| {
                (
                    meta.labels.clone(),
                    meta.is_deleted(),
                    pod.is_ready(),
                    pod.status.pod_ips.clone(),
                    pod.spec.node_name.clone(),
                )
            })
        };
        if change.old.as_deref().and_then(project) == change.new.as_deref().and_then(project) {
            return;
        }
        let services = all.in_namespace(&change.key.namespace);
        for pod in change.old.iter().chain(&change.new) {
            let selecting = services.iter().filter(|service| service.selects(&pod.metadata.labels));
            selecting.for_each(|service| enqueue(service.metadata.key()));
        }
    });
}

/// Enqueues the Services that use topology aware routing whenever a zone's allocatable CPU changes.
fn enqueue_topology_aware(context: &Arc<Context>, queue: &Arc<WorkQueue<ObjectKey>>) {
    let all = Arc::clone(context);
    let add = Arc::clone(queue);
    context.nodes.on_change(move |change| {
        let part = |node: &Option<Arc<Node>>| {
            node.as_deref()
                .and_then(topology::zone_and_cpu)
                .map(|(zone, own)| (zone.to_owned(), own))
        };
        if part(&change.old) != part(&change.new) {
            let services = all.services.list();
            services
                .iter()
                .filter(|service| topology::is_enabled(&service.metadata))
                .for_each(|service| add.add(service.metadata.key()));
        }
    });
}

/// Labels for a Service's Endpoints and slices: the Service's own, plus the headless label if it
/// applies.
pub fn labels(service: &Service) -> Labels {
    let mut labels = Labels::clone(&service.metadata.labels);
    labels.remove(HEADLESS);
    if service.is_headless() {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels
}

async fn reconcile_with_metrics(context: Arc<Context>, key: ObjectKey) -> Reconciled {
    let result = reconcile(context, key).await;
    metrics::synced(result.is_ok());
    result
}

/// Whether this controller manages the Service's endpoints.
fn has_endpoints(service: &Service) -> bool {
    let spec = &service.spec;
    !spec.selector.is_empty() && spec.r#type != ServiceType::ExternalName
}

/// Partitions slices by whether they reference the UID of `owner`. The second list is left over
/// from a deleted owner with the same name.
pub fn of_owner(slices: Vec<Arc<Slice>>, owner: &Meta) -> (Vec<Arc<Slice>>, Vec<Arc<Slice>>) {
    slices.into_iter().partition(|slice| {
        slice.metadata.owner_references.iter().any(|known| known.uid == owner.uid)
    })
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> Reconciled {
    let Some(service) =
        context.services.get(&key.namespace, &key.name).filter(|service| has_endpoints(service))
    else {
        metrics::forget(key);
        return Ok(None);
    };
    let pods = context.pods.candidates(&key.namespace, &service.spec.selector);
    let mut groups = endpoint::wanted(&service, &pods, &|name| context.nodes.get("", name));
    let existing = context.endpoint_slices.of_service(&key.namespace, &key.name);
    let existing =
        existing.into_iter().filter(|slice| slice.metadata.label(MANAGED_BY) == MANAGER).collect();
    let (existing, others) = of_owner(existing, &service.metadata);
    if topology::is_enabled(&service.metadata) {
        apply_topology_hints(&context, &service, &mut groups, &existing);
    }
    let least = metrics::min_slices(&groups);
    let mut arrangement = arrange::arrange(&existing, groups);
    if service.metadata.is_deleted() {
        // A terminating Service still routes to its pods, but new slices would block its deletion.
        arrangement.create.clear();
    } else {
        arrangement.delete.extend(others);
    }
    metrics::arranged(key.clone(), &arrangement, least);
    let mut labels = labels(&service);
    labels.insert(SERVICE_NAME.to_owned(), key.name.clone());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    let mut annotations = Labels::new();
    if let Some(at) = endpoint::triggered(&service, &pods) {
        annotations.insert(TRIGGERED.to_owned(), at.to_string());
    }
    let owner = Owner { key: SERVICES, meta: &service.metadata };
    let frame =
        SliceTemplate { owner, labels, annotations, is_mirror: false, changed: metrics::changed };
    if let Err(error) = write(&context, &context.endpoint_slices, &frame, arrangement).await {
        if !error.is_namespace_terminating() && !error.is_conflict() {
            let words = format!("Error updating Endpoint Slices for Service {key}: {error}");
            context.recorder.by("endpoint-slice-controller").event(
                &reference(&service.metadata, SERVICES),
                EventType::Warning,
                "FailedToUpdateEndpointSlices",
                words,
            );
        }
        return Err(error);
    }
    Ok(None)
}

/// Sets zone hints in proportion to each zone's CPU. Records an event when hints become enabled or
/// cannot be set.
fn apply_topology_hints(
    context: &Context,
    service: &Service,
    groups: &mut [Group],
    existing: &[Arc<Slice>],
) {
    let shares = topology::shares(&context.nodes.list());
    let tell = |type_, reason, words: String| {
        context.recorder.by("endpoint-slice-controller").event(
            &reference(&service.metadata, SERVICES),
            type_,
            reason,
            words,
        );
    };
    let mut had_hints = !topology::hinted(existing).is_empty();
    let types: BTreeSet<String> = groups.iter().map(|group| group.address_type.clone()).collect();
    for address_type in types {
        match topology::hint(groups, &address_type, shares.as_ref(), existing) {
            Ok(()) if had_hints => {}
            Ok(()) => {
                let words =
                    format!("Topology Aware Hints has been enabled, addressType: {address_type}");
                tell(EventType::Normal, "TopologyAwareHintsEnabled", words);
                had_hints = true;
            }
            Err(error) => {
                tell(
                    EventType::Warning,
                    "TopologyAwareHintsDisabled",
                    format!("{error}, addressType: {address_type}"),
                );
            }
        }
    }
}

/// Metadata and settings shared by all slices of one owner.
pub struct SliceTemplate<'a> {
    pub owner: Owner<'a>,
    pub labels: Labels,
    pub annotations: Labels,
    /// Whether annotations are replaced instead of merged, so that removals from the mirrored
    /// Endpoints propagate.
    pub is_mirror: bool,
    /// Called after each slice write with `create`, `update` or `delete`.
    pub changed: fn(&'static str),
}

/// Compares two lists, treating an absent list as empty.
fn same(have: &Value, want: &[Value]) -> bool {
    have.as_array().map_or(&[][..], Vec::as_slice) == want
}

/// Builds the merge patch that turns the map `have` into `want`.
fn replacing(have: &Labels, want: &Labels) -> Value {
    let gone = have
        .keys()
        .filter(|name| !want.contains_key(*name))
        .map(|name| (name.clone(), Value::Null));
    gone.chain(want.iter().map(|(name, value)| (name.clone(), json!(value))))
        .collect::<serde_json::Map<_, _>>()
        .into()
}

/// Creates, updates and deletes slices to match the arrangement. Skips unchanged slices.
pub async fn write(
    context: &BaseContext,
    cache: &SharedInformer<Slice>,
    frame: &SliceTemplate<'_>,
    arrangement: Arrangement,
) -> Result<(), Error> {
    let namespace = &frame.owner.meta.namespace;
    let client = context.client();
    for (slice, endpoints) in arrangement.keep {
        let meta = &slice.metadata;
        // A change of the trigger time alone does not justify a write.
        let others = |annotations: &Labels| {
            annotations
                .iter()
                .filter(|(name, _)| *name != TRIGGERED)
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect::<Labels>()
        };
        let is_annotated =
            !frame.is_mirror || others(&meta.annotations) == others(&frame.annotations);
        if same(&slice.endpoints, &endpoints) && *meta.labels == frame.labels && is_annotated {
            continue;
        }
        let labels = replacing(&meta.labels, &frame.labels);
        let annotations = if frame.is_mirror {
            replacing(&meta.annotations, &frame.annotations)
        } else {
            json!(frame.annotations)
        };
        let patch = json!({
            "metadata": {
                "resourceVersion": meta.resource_version,
                "labels": labels,
                "annotations": annotations,
            },
            "endpoints": endpoints,
        });
        let written = client
            .patch::<Bare>(ENDPOINT_SLICES, namespace, &meta.name, None, Patch::Merge(patch))
            .await;
        match written {
            Ok(slice) => {
                (frame.changed)("update");
                let version = slice.metadata.resource_version;
                let shown = |now: &Slice| {
                    now.metadata.resource_version != meta.resource_version
                        || now.metadata.resource_version == version
                };
                wait_for_cache(|| cache.get(namespace, &meta.name).is_none_or(|now| shown(&now)))
                    .await;
            }
            Err(error) => ignore_not_found(Err(error))?,
        }
    }
    for Group { address_type, ports, endpoints } in arrangement.create {
        let body = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "generateName": format!("{}-", frame.owner.meta.name),
                "labels": frame.labels,
                "annotations": frame.annotations,
                "ownerReferences": [frame.owner.controller()],
            },
            "addressType": address_type,
            "endpoints": endpoints,
            "ports": ports,
        });
        let made: Bare = client.create(ENDPOINT_SLICES, namespace, &body).await?;
        (frame.changed)("create");
        // Wait for the cache, or the next reconcile would create the slice again.
        wait_for_cache(|| cache.get(namespace, &made.metadata.name).is_some()).await;
    }
    for slice in arrangement.delete {
        let meta = &slice.metadata;
        ignore_not_found(
            client
                .delete(ENDPOINT_SLICES, namespace, &meta.name, &DeleteOptions::with_uid(&meta.uid))
                .await,
        )?;
        (frame.changed)("delete");
    }
    Ok(())
}

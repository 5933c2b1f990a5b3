//! Fetches the related objects that a description shows. Resources that the user may not list are
//! omitted.

use anyhow::Result;
use kontiki_api::{
    resources::{
        ENDPOINT_SLICES, EVENTS, LEASES, LIMIT_RANGES, PODS, REPLICA_SETS, RESOURCE_QUOTAS,
        ResourceKey,
    },
    selector::LabelSelector,
};
use serde_json::Value;

use crate::{
    discovery::ResourceType,
    error,
    object::{Object, text},
    session::Session,
    targets::Target,
};

/// The objects related to one object. `None` means that they are not needed, or that listing them
/// is forbidden.
#[derive(Default)]
pub struct Related {
    pub events: Option<Vec<Value>>,
    /// Pods that match a workload's selector, run on a node, or share a claim's namespace.
    pub pods: Option<Vec<Value>>,
    pub replica_sets: Vec<Value>,
    pub endpoint_slices: Vec<Value>,
    pub quotas: Option<Vec<Value>>,
    pub limit_ranges: Option<Vec<Value>>,
    /// A node's Lease, or why it cannot be read.
    pub lease: Option<Result<Value>>,
}

impl Related {
    /// Fetches the related objects needed to describe the object's kind.
    pub async fn read(session: &Session, object: &Object, show_events: bool) -> Result<Self> {
        let name = object.name();
        let namespace = object.namespace();
        let selector = || LabelSelector::from_value(&object.value["spec"]["selector"]).to_string();
        let mut related = Self::default();
        let mut has_events = show_events;
        // A static pod's events refer to its kubelet-assigned UID, which is in the mirror
        // annotation.
        let mirrored =
            object.value["metadata"]["annotations"]["kubernetes.io/config.mirror"].as_str();
        let mut involved = format!("involvedObject.uid={}", mirrored.unwrap_or(object.uid()));
        match (text(&object.value["apiVersion"]), text(&object.value["kind"])) {
            ("apps/v1", "Deployment") => {
                related.replica_sets = list(session, &REPLICA_SETS, namespace, &selector(), "")
                    .await?
                    .unwrap_or_default();
            }
            ("apps/v1", "DaemonSet" | "ReplicaSet" | "StatefulSet") => {
                related.pods = list(session, &PODS, namespace, &selector(), "").await?;
            }
            ("v1", "PersistentVolumeClaim") => {
                related.pods = list(session, &PODS, namespace, "", "").await?;
            }
            ("v1", "Service") => {
                let labels = format!("kubernetes.io/service-name={name}");
                related.endpoint_slices = list(session, &ENDPOINT_SLICES, namespace, &labels, "")
                    .await?
                    .unwrap_or_default();
            }
            ("v1", "Node") => {
                let fields =
                    format!("spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed");
                related.pods = list(session, &PODS, "", "", &fields).await?;
                let lease =
                    session.get(&ResourceType::builtin(&LEASES), "kube-node-lease", name).await;
                related.lease = Some(lease.map(|lease| lease.value));
                // Some components use a node's name as its UID.
                involved = format!("involvedObject.kind=Node,involvedObject.name={name}");
            }
            ("v1", "Namespace") => {
                related.quotas = list(session, &RESOURCE_QUOTAS, name, "", "").await?;
                related.limit_ranges = list(session, &LIMIT_RANGES, name, "", "").await?;
                has_events = false;
            }
            ("v1", "Secret") => has_events = false,
            _ => {}
        }
        if has_events {
            // Computed objects, such as metrics, have no UID and no events.
            related.events = match object.uid() {
                "" => Some(Vec::new()),
                _ => list(session, &EVENTS, namespace, "", &involved).await?,
            };
        }
        Ok(related)
    }
}

async fn list(
    session: &Session,
    resource: &ResourceKey,
    namespace: &str,
    labels: &str,
    fields: &str,
) -> Result<Option<Vec<Value>>> {
    let target = Target::all(&ResourceType::builtin(resource), namespace);
    match session
        .list(&Target { label_selector: labels.into(), field_selector: fields.into(), ..target })
        .await
    {
        Ok(list) => Ok(Some(list.items.into_iter().map(|object| object.value).collect())),
        Err(error) if error::status(&error).is_some_and(|status| status.code == 403) => Ok(None),
        Err(error) => Err(error),
    }
}

//! Finds pods that exceed their ephemeral storage limits, regardless of the node's free space.
//! Pure.
//!
//! <https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/#resource-emphemeralstorage-consumption>

use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::api::resource::Quantity as QuantityText};
use kontiki_api::quantity::Quantity;

use super::rank::PodUsage;
use crate::pods::{model, resize::resource_fields};

const RESOURCE: &str = "ephemeral-storage";

/// The positive storage limit of a volume or a container.
struct StorageLimit<'a> {
    /// The name of the volume or container.
    name: &'a str,
    bytes: u64,
    /// The limit as written in the pod spec.
    text: &'a str,
}

/// A storage limit that a pod exceeds.
pub struct Violation {
    /// The signal name for metrics.
    pub signal: &'static str,
    /// The eviction message, in Kubernetes' wording.
    pub message: String,
}

impl<'a> StorageLimit<'a> {
    fn parse(name: &'a str, quantity: &'a QuantityText) -> Option<Self> {
        let text = quantity.0.as_str();
        let bytes = u64::try_from(text.parse::<Quantity>().ok()?.value()).ok()?;
        (bytes > 0).then_some(Self { name, bytes, text })
    }
}

/// `emptyDir` volumes with a size limit.
fn empty_dir_limits(pod: &Pod) -> impl Iterator<Item = StorageLimit<'_>> {
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    volumes.iter().filter_map(|volume| {
        StorageLimit::parse(&volume.name, volume.empty_dir.as_ref()?.size_limit.as_ref()?)
    })
}

/// Containers with an ephemeral storage limit.
fn containers(pod: &Pod) -> impl Iterator<Item = StorageLimit<'_>> {
    model::containers(pod).iter().filter_map(|spec| {
        let limits = spec.resources.as_ref()?.limits.as_ref()?;
        StorageLimit::parse(&spec.name, limits.get(RESOURCE)?)
    })
}

/// The pod's total ephemeral storage limit, computed from its containers' limits.
fn pod_limit(pod: &Pod) -> Option<Quantity> {
    kontiki_api::kinds::pod::resources::pod_limits(&resource_fields(pod)).get(RESOURCE).copied()
}

/// Whether a pod has any storage limit and so needs to be measured.
pub fn has_limits(pod: &Pod) -> bool {
    empty_dir_limits(pod).next().is_some() || pod_limit(pod).is_some_and(|limit| limit.value() > 0)
}

/// Returns the first limit that the pod exceeds: a volume's, the pod's, or a container's.
pub fn find_violation(usage: &PodUsage) -> Option<Violation> {
    let volume_bytes = |volume: &str| {
        usage.empty_dirs.iter().find(|(name, _)| name == volume).map_or(0, |(_, bytes)| *bytes)
    };
    if let Some(StorageLimit { name, text, .. }) =
        empty_dir_limits(&usage.pod).find(|limit| volume_bytes(limit.name) > limit.bytes)
    {
        let message = format!("Usage of EmptyDir volume {name:?} exceeds the limit {text:?}. ");
        return Some(Violation { signal: "emptydirfs.limit", message });
    }
    if let Some(limit) = pod_limit(&usage.pod)
        .filter(|limit| i128::from(usage.disk.bytes) > i128::from(limit.value()))
    {
        let limit = limit.to_binary();
        let message = format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "
        );
        return Some(Violation { signal: "ephemeralpodfs.limit", message });
    }
    let container_bytes = |name: &str| {
        usage
            .containers
            .iter()
            .find(|container| container.name == name)
            .map_or(0, |container| container.disk)
    };
    let StorageLimit { name, text, .. } =
        containers(&usage.pod).find(|limit| container_bytes(limit.name) > limit.bytes)?;
    let message = format!("Container {name} exceeded its local ephemeral storage limit {text:?}. ");
    Some(Violation { signal: "ephemeralcontainerfs.limit", message })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::{disk::DiskUsage, eviction::rank::ContainerUsage};

    fn check(directory: u64, container: u64, other: u64, expected: Option<(&str, &str)>) {
        let limits = |amount: &str| json!({"limits": {"ephemeral-storage": amount}});
        let spec = json!({
            "containers": [
                {"name": "a", "resources": limits("1Mi")},
                {"name": "b", "resources": limits("3Mi")},
            ],
            "volumes": [
                {"name": "cache", "emptyDir": {"sizeLimit": "2Mi"}},
                {"name": "free", "emptyDir": {}},
            ],
        });
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        assert!(has_limits(&pod));
        let container_usage =
            |name: &str, disk| ContainerUsage { name: name.to_owned(), disk, memory: 0 };
        let usage = PodUsage {
            pod: Arc::new(pod),
            disk: DiskUsage { bytes: directory + container + other, inodes: 0 },
            containers: vec![container_usage("a", container), container_usage("b", other)],
            empty_dirs: vec![("cache".into(), directory), ("free".into(), 1 << 40)],
            ..PodUsage::default()
        };
        assert_eq!(
            find_violation(&usage)
                .as_ref()
                .map(|violation| (violation.signal, violation.message.as_str())),
            expected
        );
    }

    #[test]
    fn exceeded_empty_dir_container_and_pod_limits_are_detected() {
        check(2 << 20, 1 << 20, 0, None);
        let message = "Usage of EmptyDir volume \"cache\" exceeds the limit \"2Mi\". ";
        check((2 << 20) + 1, 0, 0, Some(("emptydirfs.limit", message)));
        let message = "Container a exceeded its local ephemeral storage limit \"1Mi\". ";
        check(0, (1 << 20) + 1, 0, Some(("ephemeralcontainerfs.limit", message)));
        let message =
            "Pod ephemeral local storage usage exceeds the total limit of containers 4Mi. ";
        check(2 << 20, 0, 3 << 20, Some(("ephemeralpodfs.limit", message)));
        assert!(!has_limits(&Pod::default()));
    }

    #[test]
    fn sidecar_limit_counts_toward_the_pod_limit() {
        let sidecar = json!({
            "name": "s",
            "restartPolicy": "Always",
            "resources": {"limits": {"ephemeral-storage": "1Mi"}},
        });
        let spec = json!({"initContainers": [sidecar], "containers": [{"name": "a"}]});
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        assert!(has_limits(&pod));
        let usage = PodUsage {
            pod: Arc::new(pod),
            disk: DiskUsage { bytes: 2 << 20, inodes: 0 },
            ..PodUsage::default()
        };
        assert_eq!(
            find_violation(&usage).map(|violation| violation.signal),
            Some("ephemeralpodfs.limit")
        );
    }
}

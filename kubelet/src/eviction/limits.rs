//! Finds pods that exceed their ephemeral storage limits, regardless of the node's free space.
//! Pure.
//!
//! <https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/#resource-emphemeralstorage-consumption>

use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::api::resource::Quantity as QuantityText};
use kontiki_api::quantity::Quantity;

use super::rank::PodUse;
use crate::pods::{model, resize::sized};

const RESOURCE: &str = "ephemeral-storage";

fn positive(text: Option<&QuantityText>) -> Option<(u64, &str)> {
    let text = text?.0.as_str();
    let amount =
        text.parse::<Quantity>().ok().and_then(|amount| u64::try_from(amount.whole()).ok());
    amount.filter(|amount| *amount > 0).map(|amount| (amount, text))
}

/// `emptyDir` volumes with a size limit: the name, the limit in bytes and the limit as written.
fn folders(pod: &Pod) -> impl Iterator<Item = (&str, u64, &str)> {
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    volumes.iter().filter_map(|volume| {
        let (limit, text) = positive(volume.empty_dir.as_ref()?.size_limit.as_ref())?;
        Some((volume.name.as_str(), limit, text))
    })
}

/// Containers with an ephemeral storage limit.
fn containers(pod: &Pod) -> impl Iterator<Item = (&str, u64, &str)> {
    model::containers(pod).iter().filter_map(|spec| {
        let limits = spec.resources.as_ref()?.limits.as_ref()?;
        let (limit, text) = positive(limits.get(RESOURCE))?;
        Some((spec.name.as_str(), limit, text))
    })
}

/// The pod's total ephemeral storage limit, computed from its containers' limits.
fn total(pod: &Pod) -> Option<Quantity> {
    kontiki_api::kinds::pod::resources::pod_limits(&sized(pod)).get(RESOURCE).copied()
}

/// Whether a pod has any storage limit and so needs to be measured.
pub fn has_limits(pod: &Pod) -> bool {
    folders(pod).next().is_some() || total(pod).is_some_and(|limit| limit.whole() > 0)
}

/// If the pod exceeds a limit, returns the signal name for metrics and the Kubernetes eviction
/// message.
pub fn exceeded(one: &PodUse) -> Option<(&'static str, String)> {
    let used = |volume: &str| {
        one.empty_dirs.iter().find(|(name, _)| name == volume).map_or(0, |(_, used)| *used)
    };
    if let Some((volume, _, limit)) =
        folders(&one.pod).find(|(volume, limit, _)| used(volume) > *limit)
    {
        return Some((
            "emptydirfs.limit",
            format!("Usage of EmptyDir volume {volume:?} exceeds the limit {limit:?}. "),
        ));
    }
    if let Some(limit) =
        total(&one.pod).filter(|limit| i128::from(one.disk.0) > i128::from(limit.whole()))
    {
        let limit = limit.to_binary();
        let message = format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "
        );
        return Some(("ephemeralpodfs.limit", message));
    }
    let written = |name: &str| {
        one.containers.iter().find(|container| container.name == name).map_or(0, |own| own.disk)
    };
    let (name, _, limit) = containers(&one.pod).find(|(name, limit, _)| written(name) > *limit)?;
    Some((
        "ephemeralcontainerfs.limit",
        format!("Container {name} exceeded its local ephemeral storage limit {limit:?}. "),
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::eviction::rank::ContainerUse;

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
        let own = |name: &str, disk| ContainerUse { name: name.to_owned(), disk, memory: 0 };
        let one = PodUse {
            pod: Arc::new(pod),
            disk: (directory + container + other, 0),
            containers: vec![own("a", container), own("b", other)],
            empty_dirs: vec![("cache".into(), directory), ("free".into(), 1 << 40)],
            ..PodUse::default()
        };
        assert_eq!(
            exceeded(&one).as_ref().map(|(signal, message)| (*signal, message.as_str())),
            expected
        );
    }

    #[test]
    fn exceeded_empty_dir_container_and_pod_limits_are_detected() {
        check(2 << 20, 1 << 20, 0, None);
        let words = "Usage of EmptyDir volume \"cache\" exceeds the limit \"2Mi\". ";
        check((2 << 20) + 1, 0, 0, Some(("emptydirfs.limit", words)));
        let words = "Container a exceeded its local ephemeral storage limit \"1Mi\". ";
        check(0, (1 << 20) + 1, 0, Some(("ephemeralcontainerfs.limit", words)));
        let words = "Pod ephemeral local storage usage exceeds the total limit of containers 4Mi. ";
        check(2 << 20, 0, 3 << 20, Some(("ephemeralpodfs.limit", words)));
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
        let one = PodUse { pod: Arc::new(pod), disk: (2 << 20, 0), ..PodUse::default() };
        assert_eq!(exceeded(&one).map(|(signal, _)| signal), Some("ephemeralpodfs.limit"));
    }
}

//! Decides whether and when a pod on a lost node is deleted. No I/O.

use std::{fmt, str::FromStr, time::Duration};

use jiff::SignedDuration;
use kontiki_api::taint::{NO_EXECUTE, Taint};
use serde::Deserialize;

use crate::{
    model::{AnyVolume, Meta, Pod, condition_type},
    node_lifecycle::health::UNREACHABLE,
    taint_eviction,
};

/// The annotation of a pod or a workload that holds a [`Delay`].
pub const ANNOTATION: &str = "kontiki.io/failover-after";
/// Controller kinds whose pods never fail over, because they have a stable identity or are tied to
/// their node.
pub const EXCLUDED_KINDS: [&str; 3] = ["StatefulSet", "DaemonSet", "Node"];
/// Duration of the default unreachable toleration that admission adds to pods. A pod with a longer
/// toleration is exempt from the cluster's default failover delay.
const DEFAULT_TOLERATION: Duration = Duration::from_mins(5);
/// Volume sources that are private to a pod, and therefore not shared with its replacement.
const PRIVATE_SOURCES: [&str; 7] =
    ["configMap", "downwardAPI", "emptyDir", "ephemeral", "image", "projected", "secret"];

/// How long a node must be unreachable before a pod fails over. `None`, written as `never`,
/// disables failover, so only taint-based eviction applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delay(pub Option<Duration>);

#[derive(Debug, thiserror::Error)]
#[error("{text:?} is neither a duration of at least 1s, such as 5s, nor never")]
pub struct ParseDelayError {
    text: String,
}

impl FromStr for Delay {
    type Err = ParseDelayError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let duration =
            text.trim().parse::<SignedDuration>().ok().filter(|duration| duration.as_secs() >= 1);
        let is_valid = duration.is_some() || text.trim() == "never";
        let delay = Self(duration.map(|duration| duration.unsigned_abs()));
        if is_valid { Ok(delay) } else { Err(ParseDelayError { text: text.to_owned() }) }
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(duration) => write!(formatter, "{duration:?}"),
            None => formatter.write_str("never"),
        }
    }
}

/// Parses an object's failover annotation, if present. An invalid value counts as `never`.
pub fn annotated_delay(meta: &Meta) -> Option<Delay> {
    meta.annotations.get(ANNOTATION).map(|text| text.parse().unwrap_or_default())
}

/// Failover settings inherited from a pod's controller and that controller's owner.
#[derive(Default)]
pub struct OwnerSettings {
    /// The annotation of the pod's controller, or else of that controller's owner.
    pub annotation: Option<Delay>,
    /// Whether the workload allows a replacement to start while the old pod still runs. The
    /// cluster's default delay applies only in that case.
    pub allow_overlap: bool,
}

/// The pod's failover delay, or `None` if it does not fail over. [`writable_shared_volume`] checks
/// its volumes separately.
pub fn delay(pod: &Pod, owners: &OwnerSettings, default: Delay) -> Option<Duration> {
    let tolerations = &pod.spec.tolerations;
    // Skip a pod that has not started and either bypassed the scheduler or tolerates the failover
    // taint: its replacement could be placed on the lost node again, in a loop.
    let avoids_node = pod.condition(condition_type::POD_SCHEDULED).is_some()
        && !tolerations.iter().any(|toleration| toleration.tolerates(&super::taint()));
    let is_excluded = pod
        .metadata
        .controller()
        .is_some_and(|owner| EXCLUDED_KINDS.contains(&owner.kind.as_str()));
    if !pod.is_active() || is_excluded || (pod.status.start_time.is_none() && !avoids_node) {
        return None;
    }
    let tolerated = taint_eviction::time_until_eviction(
        &[Taint::new(UNREACHABLE, NO_EXECUTE)],
        tolerations,
        Duration::ZERO,
    );
    let has_default =
        owners.allow_overlap && tolerated.is_some_and(|tolerated| tolerated <= DEFAULT_TOLERATION);
    annotated_delay(&pod.metadata).or(owners.annotation).or(has_default.then_some(default))?.0
}

/// A pod's volumes and their mounts, which the cached pod lacks.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct PodVolumes {
    pub spec: PodVolumesSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodVolumesSpec {
    volumes: Vec<AnyVolume<VolumeSource>>,
    containers: Vec<ContainerMounts>,
    init_containers: Vec<ContainerMounts>,
    ephemeral_containers: Vec<ContainerMounts>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeSource {
    read_only: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerMounts {
    volume_mounts: Vec<Mount>,
    volume_devices: Vec<Mount>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Mount {
    name: String,
    read_only: Option<bool>,
}

/// Returns the name of a shared volume that the pod can write to, where a replacement pod would be
/// a concurrent writer. Unknown volume sources count as shared.
pub fn writable_shared_volume(spec: &PodVolumesSpec) -> Option<&str> {
    let is_mounted_writable = |name: &str| {
        let containers =
            spec.containers.iter().chain(&spec.init_containers).chain(&spec.ephemeral_containers);
        containers
            .flat_map(|container| container.volume_mounts.iter().chain(&container.volume_devices))
            .any(|mount| mount.name == name && mount.read_only != Some(true))
    };
    let is_private_or_read_only = |volume: &AnyVolume<VolumeSource>| {
        volume.sources.iter().any(|(type_, source)| {
            PRIVATE_SOURCES.contains(&type_.as_str())
                || source.as_ref().is_some_and(|source| source.read_only == Some(true))
        })
    };
    spec.volumes
        .iter()
        .find(|volume| !is_private_or_read_only(volume) && is_mounted_writable(&volume.name))
        .map(|volume| volume.name.as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn delays_round_trip_and_invalid_ones_are_rejected() {
        for (text, printed) in
            [("5s", "5s"), ("1m30s", "90s"), ("1.5s", "1.5s"), ("never", "never")]
        {
            assert_eq!(text.parse::<Delay>().unwrap().to_string(), printed);
        }
        assert!(
            ["", "5", "0s", "-5s", "500ms", "soon"]
                .iter()
                .all(|text| text.parse::<Delay>().is_err())
        );
    }

    #[test]
    fn annotation_overrides_default_delay_and_long_toleration_disables_default() {
        let started = json!({ "startTime": "2027-01-01T00:00:00Z" });
        let tolerate_all = json!([{ "operator": "Exists" }]);
        let bound = json!({ "conditions": [{ "type": "PodScheduled" }] });
        let none = json!([]);
        for (annotations, tolerations, status, seconds) in [
            (json!({}), &none, &started, Some(5)),
            (json!({}), &none, &bound, Some(5)),
            (json!({}), &none, &json!({}), None),
            (json!({}), &tolerate_all, &started, None),
            (
                json!({}),
                &json!([{ "operator": "Exists", "tolerationSeconds": 301 }]),
                &started,
                None,
            ),
            (json!({ ANNOTATION: "9s" }), &tolerate_all, &started, Some(9)),
            (json!({ ANNOTATION: "9s" }), &tolerate_all, &bound, None),
            (json!({ ANNOTATION: "soon" }), &none, &started, None),
        ] {
            let pod = json!({
                "metadata": { "annotations": annotations },
                "spec": { "tolerations": tolerations },
                "status": status,
            });
            let owners = OwnerSettings { annotation: None, allow_overlap: true };
            let delay = delay(
                &serde_json::from_value(pod.clone()).unwrap(),
                &owners,
                "5s".parse().unwrap(),
            );
            assert_eq!(delay, seconds.map(Duration::from_secs), "{pod}");
        }
    }

    #[test]
    fn a_writable_volume_that_outlives_the_pod_blocks_failover() {
        for (source, is_read_only, list, is_mounted_read_only, blocks) in [
            ("persistentVolumeClaim", false, "volumeMounts", false, true),
            ("persistentVolumeClaim", false, "volumeDevices", false, true),
            ("persistentVolumeClaim", true, "volumeMounts", false, false),
            ("nfs", false, "volumeMounts", false, true),
            ("hostPath", false, "volumeMounts", true, false),
            ("emptyDir", false, "volumeMounts", false, false),
        ] {
            let spec = json!({
                "volumes": [{ "name": "data", source: { "readOnly": is_read_only } }],
                "initContainers": [{
                    list: [{ "name": "data", "readOnly": is_mounted_read_only }],
                }],
            });
            let decoded = PodVolumesSpec::deserialize(&spec).unwrap();
            assert_eq!(writable_shared_volume(&decoded), blocks.then_some("data"), "{spec}");
        }
    }
}

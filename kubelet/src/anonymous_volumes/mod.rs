//! Anonymous volumes that outlive their container, as in Docker. `kontiki compose` requests them
//! with [`ANNOTATION`].
//!
//! The container mounts one pod volume, [`VOLUME`]. The kubelet replaces that mount with a
//! subdirectory for each `VOLUME` of the image and each path of the annotation, and copies the
//! image's files into a new one ([`seed`]). Replicas that share a claim have a numbered directory
//! each ([`slots`]).
//!
//! A Compose pod without the annotation dates from 0.3.0. The embedded runtime retains its writable
//! layer, so that the pod that replaces it can take over its data.

pub mod seed;
pub mod slots;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, Volume};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::{
    images::tree,
    pods::{lost_containers::runtime_id, model},
    runtime::{PreviousContainer, RetainedLayer},
    static_pods::annotation,
};

/// The pod annotation with a [`Request`] as JSON.
pub const ANNOTATION: &str = "compose.kontiki.io/anonymous-volumes";
/// Name of the pod volume that holds the anonymous volumes.
pub const VOLUME: &str = "anonymous-volumes";

/// The condition of a pod from 0.3.0 that tells `kontiki compose up` whether its image's volumes
/// hold data to take over.
pub const IMAGE_VOLUMES_CONDITION: &str = "compose.kontiki.io/ImageVolumes";
const SERVICE_LABEL: &str = "compose.kontiki.io/service";

/// The value of [`ANNOTATION`].
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Request {
    /// The anonymous volumes of the Compose file.
    pub paths: Vec<AnonymousVolume>,
    /// UIDs of the pods from 0.3.0 that this pod's workload replaces, by slot.
    pub predecessors: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AnonymousVolume {
    /// The mount point.
    pub path: PathBuf,
    pub read_only: bool,
    /// Whether a new volume is empty instead of a copy of the image's files.
    pub no_copy: bool,
}

impl Request {
    pub fn from_annotation(pod: &Pod) -> Option<serde_json::Result<Self>> {
        annotation(pod, ANNOTATION).map(serde_json::from_str)
    }

    /// The container's anonymous volumes, with paths relative to its root. `declared` are the
    /// image's. Another mount replaces one of those only at the same path.
    pub fn volumes(&self, spec: &ContainerSpec, declared: &[String]) -> Vec<AnonymousVolume> {
        let mut volumes: BTreeMap<PathBuf, AnonymousVolume> = declared
            .iter()
            .map(|path| (tree::clean(path.as_ref()), AnonymousVolume::default()))
            .collect();
        for mount in spec.volume_mounts.iter().flatten() {
            volumes.remove(&tree::clean(mount.mount_path.as_ref()));
        }
        volumes.extend(self.paths.iter().map(|volume| (tree::clean(&volume.path), volume.clone())));
        // The runtime mounts these.
        volumes.retain(|path, _| !["", "dev"].map(Path::new).contains(&path.as_path()));
        volumes.into_iter().map(|(path, volume)| AnonymousVolume { path, ..volume }).collect()
    }
}

/// The name of the directory of the volume at `path`, which is relative to the container's root.
/// Stored data depends on it.
pub fn directory_name(path: &Path) -> String {
    let last = path.file_name().unwrap_or_default().to_string_lossy();
    let label: String = last.chars().filter(char::is_ascii_alphanumeric).take(32).collect();
    format!("{label}-{}", hex::encode(&Sha256::digest(path.as_os_str().as_encoded_bytes())[..8]))
}

/// The pod's [`VOLUME`].
pub fn storage_volume(pod: &Pod) -> Option<&Volume> {
    pod.spec.as_ref()?.volumes.iter().flatten().find(|volume| volume.name == VOLUME)
}

/// The container of a Compose pod from 0.3.0.
pub fn legacy_container(pod: &Pod) -> Option<&ContainerSpec> {
    let service = pod
        .metadata
        .labels
        .as_ref()?
        .get(SERVICE_LABEL)
        .filter(|_| annotation(pod, ANNOTATION).is_none())?;
    model::containers(pod).iter().find(|spec| spec.name == *service)
}

/// Whether a replacement of the pod would start without the data of its anonymous volumes.
pub fn data_is_tied_to(pod: &Pod) -> bool {
    legacy_container(pod).is_some()
        || storage_volume(pod).is_some_and(|volume| volume.empty_dir.is_some())
}

/// The key of the retained layer of the pod `uid` in `pod`'s namespace, which keeps other
/// namespaces' data out of reach. `None` if `uid` is not a UID.
pub fn layer_key(pod: &Pod, uid: &str) -> Option<String> {
    let is_uid =
        !uid.is_empty() && uid.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    is_uid.then(|| format!("{}_{uid}", model::namespace(pod)))
}

/// The writable layers that a pod needs: its own if it dates from 0.3.0, and otherwise those of its
/// predecessors.
pub fn retained_layers(pod: &Pod) -> Vec<RetainedLayer> {
    let Some(spec) = legacy_container(pod) else {
        let predecessors =
            Request::from_annotation(pod).and_then(Result::ok).unwrap_or_default().predecessors;
        return predecessors
            .iter()
            .filter_map(|uid| layer_key(pod, uid))
            .map(|key| RetainedLayer { key, previous: None })
            .collect();
    };
    let mut statuses =
        pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let previous = statuses.find(|status| status.name == spec.name).and_then(|status| {
        Some(PreviousContainer {
            id: runtime_id(status.container_id.as_deref()?)?.to_owned(),
            image: status.image_id.clone(),
            mount_points: spec
                .volume_mounts
                .iter()
                .flatten()
                .map(|mount| PathBuf::from(&mount.mount_path))
                .collect(),
        })
    });
    layer_key(pod, model::uid(pod)).map(|key| RetainedLayer { key, previous }).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn image_volume_is_anonymous_unless_another_volume_has_its_path() {
        let request: Request =
            serde_json::from_value(json!({"paths": [{"path": "/cache/", "readOnly": true}]}))
                .unwrap();
        let mounts = json!([
            {"name": "named", "mountPath": "/data"},
            {"name": "empty", "mountPath": "/cache"},
        ]);
        let spec = serde_json::from_value(json!({"name": "db", "volumeMounts": mounts})).unwrap();
        let volumes = request
            .volumes(&spec, &["/data/", "/data/inner", "cache", "/", "/dev"].map(str::to_owned));
        let found: Vec<_> = volumes
            .iter()
            .map(|volume| (volume.path.to_str().unwrap(), volume.read_only))
            .collect();
        assert_eq!(found, [("cache", true), ("data/inner", false)]);
    }

    #[test]
    fn directory_name_is_stable() {
        assert_eq!(directory_name("var/lib/my data".as_ref()), "mydata-dbe32fd150ac2f1f");
    }

    #[test]
    fn predecessors_are_confined_to_the_pods_namespace() {
        let request = json!({"predecessors": ["12-ab", "../other_34", ""]}).to_string();
        let pod = serde_json::from_value(
            json!({"metadata": {"namespace": "shop", "annotations": {ANNOTATION: request}}}),
        )
        .unwrap();
        assert_eq!(
            retained_layers(&pod).iter().map(|layer| layer.key.as_str()).collect::<Vec<_>>(),
            ["shop_12-ab"]
        );
    }
}

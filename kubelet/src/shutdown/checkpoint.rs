//! The fields of a pod that decide how its containers are stopped, stored in the pod's directory.
//! With them, a command stops the pod without an API server or a kubelet.

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use k8s_openapi::{
    api::core::v1::{Container, Pod, PodSpec, PodStatus},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{disk, pods::model, volumes};

const FILE: &str = "termination.json";

/// The directory of the pod with this UID.
pub(super) fn pod_directory(kubelet_root: &Path, uid: &str) -> PathBuf {
    kubelet_root.join("pods").join(uid)
}

/// Stores the checkpoint. It is not synced, because no container outlives a power failure.
pub fn write(kubelet_root: &Path, pod: &Pod, node_ip: Option<&IpAddr>) -> io::Result<()> {
    let directory = volumes::pod_dir(kubelet_root, pod);
    fs::create_dir_all(&directory)?;
    fs::write(directory.join(FILE), serde_json::to_vec(&reduce(pod, node_ip))?)
}

/// Returns `None` if the pod has no readable checkpoint, as under a kubelet before 0.4.0.
pub(super) fn read(kubelet_root: &Path, uid: &str) -> Option<Pod> {
    disk::read(&pod_directory(kubelet_root, uid).join(FILE)).ok().flatten()
}

fn reduce(pod: &Pod, node_ip: Option<&IpAddr>) -> Pod {
    let container = |spec: &Container| Container {
        name: spec.name.clone(),
        lifecycle: spec.lifecycle.clone(),
        ports: spec.ports.clone(),
        restart_policy: spec.restart_policy.clone(),
        ..Container::default()
    };
    let spec = pod.spec.as_ref().map(|spec| PodSpec {
        containers: spec.containers.iter().map(container).collect(),
        init_containers: Some(model::init_containers(pod).iter().map(container).collect()),
        host_network: spec.host_network,
        priority: spec.priority,
        restart_policy: spec.restart_policy.clone(),
        termination_grace_period_seconds: spec.termination_grace_period_seconds,
        ..PodSpec::default()
    });
    let status = PodStatus { host_ip: node_ip.map(IpAddr::to_string), ..PodStatus::default() };
    Pod { metadata: ObjectMeta::default(), spec, status: Some(status) }
}

//! Where a probe's requests come from: a node, one of the user's pods, or a pod that the runner
//! creates. A client is never on the victim.

use std::{
    fs::{self, File},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_kubelet::{images::demo, shutdown::Runtime};
use serde_json::{Value, json};

use super::cluster::{Cluster, ReadyPod};
use crate::{faults, paths::Paths, process_set::ProcessSet, shutdown, spec::Node};

/// The label of the pods that the runner creates. Its value is the pod's name.
pub const POD_LABEL: &str = "kontiki.io/chaos-client";

#[derive(Clone)]
pub struct Client {
    /// Held open, because the process that it was found through may exit.
    network_namespace: Arc<File>,
    paths: Paths,
    node: Node,
    /// The ID of the container in which commands run. A node has none.
    container_id: Option<String>,
}

/// A container that runs commands through its node's runtime, so without the API and its outages.
pub struct Container {
    runtime: Runtime,
    id: String,
    /// The runtime's paths lead through this descriptor of the node's `/run`.
    _run_directory: File,
}

impl Client {
    pub fn on_node(cluster: &Cluster, node: &Node) -> Result<Self> {
        Ok(Self {
            network_namespace: open(&faults::network_namespace(&cluster.paths, node)?)?.into(),
            paths: cluster.paths.clone(),
            node: node.clone(),
            container_id: None,
        })
    }

    /// The first Ready pod that matches `selector` and is not on `victim`.
    pub fn in_pod(cluster: &Cluster, selector: &str, victim: &Node) -> Result<Self> {
        let pods = cluster.ready_pods(selector, Some(&victim.name))?;
        let ReadyPod { name, node, uid, container_id } = pods.first().context("no pod")?;
        let node = cluster.spec.find_node(node)?;
        // A container's cgroup is named after its pod's UID and its own ID.
        let cgroup = format!("/pod{uid}/");
        let mut processes = ProcessSet::node(&cluster.paths, &node.name).processes()?.into_iter();
        let process = processes.find(|pid| {
            fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| {
                cgroups.lines().any(|line| {
                    line.split_once(&cgroup).is_some_and(|(_, rest)| rest.contains(container_id))
                })
            })
        });
        let process = process.with_context(|| format!("pod {name} has no running container"))?;
        Ok(Self {
            network_namespace: open(format!("/proc/{process}/ns/net").as_ref())?.into(),
            paths: cluster.paths.clone(),
            node,
            container_id: Some(container_id.clone()),
        })
    }

    /// A path that is valid for as long as this client or a clone of it exists.
    pub fn network_namespace(&self) -> PathBuf {
        descriptor_path(&self.network_namespace)
    }

    pub async fn container(&self) -> Result<Container> {
        let id = self.container_id.clone().context("a node runs no commands")?;
        let init = faults::init_pid(&self.paths, &self.node).context("the node is not running")?;
        let run_directory = open(format!("/proc/{init}/root/run").as_ref())?;
        let run_root = descriptor_path(&run_directory);
        let runtime = shutdown::connect_runtime(&self.paths, &self.node, &run_root).await?;
        // The embedded runtime knows only the containers that it has listed.
        let containers = runtime.observe().await?.containers;
        ensure!(containers.iter().any(|container| container.id == id), "no container {id}");
        Ok(Container { runtime, id, _run_directory: run_directory })
    }
}

impl Container {
    /// Returns the command's standard output. Fails unless it exits with 0.
    pub async fn exec(&self, command: Vec<String>, timeout: Duration) -> Result<Vec<u8>> {
        let result = self.runtime.exec(&self.id, command, timeout).await?;
        if result.exit_code != 0 {
            let errors = String::from_utf8_lossy(&result.stderr);
            bail!("exit code {}: {}", result.exit_code, errors.lines().next().unwrap_or_default());
        }
        Ok(result.stdout)
    }
}

fn open(path: &Path) -> Result<File> {
    File::open(path).with_context(|| format!("open {}", path.display()))
}

fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// A pod that only provides a network namespace. It needs no registry, and is admitted under the
/// `restricted` Pod Security level and under quotas that require limits.
pub fn pod_manifest(name: &str, node: &Node) -> Value {
    let container = json!({
        "name": "client",
        "image": demo::NAME,
        "resources": { "limits": { "cpu": "100m", "memory": "32Mi" } },
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "capabilities": { "drop": ["ALL"] },
            "runAsNonRoot": true,
            "runAsUser": 65534,
            "seccompProfile": { "type": "RuntimeDefault" },
        },
    });
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name, "labels": { POD_LABEL: name } },
        "spec": {
            "nodeName": node.name,
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 0,
            "tolerations": [{ "operator": "Exists" }],
            "containers": [container],
        },
    })
}

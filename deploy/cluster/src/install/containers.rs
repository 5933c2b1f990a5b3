//! Finds a stopped node's pods in the runtime's records, and terminates their processes.

use std::{
    fs,
    path::{Component, Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use kontiki_kubelet::{
    cgroups::Hierarchies,
    pods::config::GROUPS,
    runtime::{RuntimeService, cri},
};
use kontiki_node::agent::endpoint_file;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tokio::{sync::watch, time::Instant};

use super::{config::Layout, list};

/// Time between SIGTERM and SIGKILL.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The directory with one subdirectory per sandbox. The runtime creates it at startup, before it creates anything else on the
/// host.
pub(super) fn sandbox_root(layout: &Layout) -> PathBuf {
    layout.run_dir.join("sandboxes")
}

/// Terminates the pods and their shims, and removes their cgroups. The kubelet must not be running.
pub(super) async fn terminate(layout: &Layout) -> Result<()> {
    let sandboxes = list(&sandbox_root(layout))?;
    let hierarchies = Hierarchies::detect(&layout.cgroup_root).context("detect the cgroup hierarchies")?;
    remove_cri_pods(layout, &hierarchies).await?;
    // A sandbox without a record has no cgroup yet.
    let cgroups: Vec<String> = sandboxes.iter().filter_map(|at| pod_cgroup(&fs::read(at.join("record.json")).ok()?)).collect();
    let directories: Vec<PathBuf> = cgroups.iter().filter_map(|cgroup| hierarchies.folder("memory", cgroup)).collect();
    signal_and_wait(Signal::SIGTERM, || directories.iter().flat_map(|directory| processes(directory)).collect()).await;
    ensure!(signal_and_wait(Signal::SIGKILL, || shims(&sandboxes)).await, "the processes {:?} did not exit", shims(&sandboxes));
    for cgroup in &cgroups {
        hierarchies.remove(cgroup).with_context(|| format!("remove the cgroup {}", hierarchies.absolute(cgroup).display()))?;
    }
    // Remove the parent cgroups only if they are empty, because another kubelet may have pods in them.
    for (_, directory) in GROUPS.iter().rev().flat_map(|cgroup| hierarchies.folders(cgroup)) {
        super::remove_if_empty(&directory);
    }
    Ok(())
}

/// If the node has used a CRI runtime, terminates and removes that runtime's pods. Images are kept.
async fn remove_cri_pods(layout: &Layout, hierarchies: &Hierarchies) -> Result<()> {
    let file = endpoint_file(&layout.run_dir);
    let Ok(endpoint) = fs::read_to_string(&file) else { return Ok(()) };
    let remove = async {
        let options = cri::Options {
            endpoint: endpoint.parse().map_err(anyhow::Error::msg)?,
            hierarchies: hierarchies.clone(),
            cgroup_driver: None,
            data: layout.data_dir.clone(),
            pod_ranges: watch::channel(Vec::new()).1,
            load_balancers: None,
            pulls_max: 1,
        };
        let runtime = cri::Cri::start(options).await;
        let containers = runtime.list_containers().await?;
        futures::future::try_join_all(containers.iter().map(|one| runtime.stop_container(&one.id, GRACE_PERIOD))).await?;
        for sandbox in runtime.list_sandboxes().await? {
            runtime.remove_sandbox(&sandbox.id).await?;
        }
        anyhow::Ok(fs::remove_file(&file)?)
    };
    remove.await.with_context(|| format!("remove the pods of {endpoint} (to leave them, delete {})", file.display()))
}

/// The cgroup in a sandbox's record. Anything but a pod's cgroup is rejected, because its processes are about to be killed.
fn pod_cgroup(record: &[u8]) -> Option<String> {
    let record: Value = serde_json::from_slice(record).ok()?;
    let cgroup = record["cgroup"].as_str()?.trim_start_matches('/');
    let (parent, name) = cgroup.rsplit_once('/')?;
    (GROUPS.contains(&parent) && name.starts_with("pod")).then(|| cgroup.to_owned())
}

/// Signals the processes that `find` returns, and returns whether all of them exited within the grace period.
async fn signal_and_wait(signal: Signal, find: impl Fn() -> Vec<Pid>) -> bool {
    let start = Instant::now();
    for process in find() {
        // The process may have exited since it was listed.
        let _ = kill(process, signal);
    }
    while !find().is_empty() {
        if start.elapsed() > GRACE_PERIOD {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// The processes in a cgroup and its descendants.
fn processes(cgroup: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    // A process outside this PID namespace is listed as 0, which `kill` interprets as the caller's process group.
    let own = text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 1).map(Pid::from_raw);
    let children = list(cgroup).unwrap_or_default().into_iter().filter(|entry| entry.is_dir());
    own.chain(children.flat_map(|child| processes(&child))).collect()
}

fn shims(sandboxes: &[PathBuf]) -> Vec<Pid> {
    let shim = |process: PathBuf| {
        let pid = super::file_name(&process).parse().ok()?;
        is_shim(&fs::read(process.join("cmdline")).ok()?, sandboxes).then(|| Pid::from_raw(pid))
    };
    list(Path::new("/proc")).unwrap_or_default().into_iter().filter_map(shim).collect()
}

/// Whether a command line belongs to the shim of one of `sandboxes`. The sandbox ID must match, because a local cluster's shims
/// use the same program and run directory paths in another mount namespace.
fn is_shim(command_line: &[u8], sandboxes: &[PathBuf]) -> bool {
    let command_line = String::from_utf8_lossy(command_line);
    let mut arguments = command_line.split('\0').map(Path::new);
    let is_program = |name: Component<'_>| name.as_os_str().as_encoded_bytes().starts_with(b"kontiki-shim");
    arguments.next().and_then(|program| program.components().next_back()).is_some_and(is_program)
        && arguments.next().is_some_and(|sandbox| sandboxes.iter().any(|own| own == sandbox))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cgroup_of_a_pod_is_accepted() {
        let cgroup = |text: &str| pod_cgroup(serde_json::json!({ "cgroup": text }).to_string().as_bytes());
        assert_eq!(cgroup("kubepods/burstable/pod1").as_deref(), Some("kubepods/burstable/pod1"));
        for text in ["", "/", "kubepods", "kubepods/burstable", "kubepods/pod1/..", "system.slice/podman.service"] {
            assert_eq!(cgroup(text), None, "{text}");
        }
    }

    #[test]
    fn a_shim_is_recognized_by_its_sandbox() {
        let own = [PathBuf::from("/run/kontiki/sandboxes/a1")];
        assert!(is_shim(b"/run/kontiki/program/kontiki-shim-8b\0/run/kontiki/sandboxes/a1\0", &own));
        assert!(!is_shim(b"/run/kontiki/program/kontiki-shim-8b\0/run/kontiki/sandboxes/b2\0", &own));
        assert!(!is_shim(b"ls\0/run/kontiki/sandboxes/a1\0", &own));
    }
}

//! Finds a stopped node's pods in the runtime's records, and terminates their processes.

use std::{
    fs,
    path::{Component, Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use kontiki_kubelet::{
    cgroups::Hierarchies,
    pods::config::QOS_CGROUPS,
    runtime::{RuntimeService, cri::Cri},
    shutdown::{
        self, ApiPods, Runtime, Termination,
        control::{Request, Session},
    },
};
use kontiki_node::agent::endpoint_file;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tokio::time::Instant;

use super::{Progress, config::Layout, list};

/// Time between SIGTERM and SIGKILL for processes that have outlived their container or their shim.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The directory with one subdirectory per sandbox. The runtime creates it at startup, before it
/// creates anything else on the host.
pub(super) fn sandbox_root(layout: &Layout) -> PathBuf {
    layout.run_dir.join("sandboxes")
}

/// The graceful stop of a node's containers.
pub(super) struct Shutdown {
    /// The limit for the pods' grace periods.
    timeout: Duration,
    progress: Progress,
    /// The pods of a kubelet before 0.4.0, which stores no grace periods or hooks.
    api_pods: ApiPods,
    /// Keeps the kubelet suspended until the service has stopped.
    session: Option<Session>,
}

impl Shutdown {
    pub fn new(timeout: Duration, progress: Progress) -> Self {
        Self { timeout, progress, api_pods: ApiPods::new(), session: None }
    }

    /// Stops the containers while the service still serves their DNS queries. If its kubelet cannot
    /// be suspended, only reads its pods. [`terminate`] stops whatever remains, and reports errors.
    pub async fn start(&mut self, layout: &Layout) {
        let run_dir = layout.run_dir.clone();
        let suspend = move || {
            let mut session = Session::connect(&run_dir).ok()?;
            session
                .send(Request::Withdraw)
                .and_then(|()| session.send(Request::Suspend))
                .ok()
                .map(|()| session)
        };
        self.session = tokio::task::spawn_blocking(suspend).await.ok().flatten();
        if self.session.is_some() {
            if let Ok(runtime) = connect_runtime(layout).await {
                drop(self.stop_containers(layout, &runtime).await);
            }
        } else if let Ok((client, node)) = crate::images::node_client(&layout.agent_dir()) {
            self.api_pods = shutdown::list_pods(&[client], &node)
                .await
                .map(|(_, pods)| pods)
                .unwrap_or_default();
        }
    }

    async fn stop_containers(&self, layout: &Layout, runtime: &Runtime) -> Result<()> {
        let termination = Termination {
            runtime,
            kubelet_root: &layout.agent_dir().join("kubelet"),
            api_pods: &self.api_pods,
            periods: &[],
            timeout: self.timeout,
            progress: &self.progress,
        };
        Ok(Box::pin(termination.run()).await?)
    }
}

/// Terminates the pods and their shims, and removes their cgroups. The kubelet must not be running.
pub(super) async fn terminate(layout: &Layout, shutdown: &Shutdown) -> Result<()> {
    let sandboxes = list(&sandbox_root(layout))?;
    let hierarchies =
        Hierarchies::detect(&layout.cgroup_root).context("detect the cgroup hierarchies")?;
    let file = endpoint_file(&layout.run_dir);
    let context =
        || format!("remove the pods of the CRI runtime (to leave them, delete {})", file.display());
    let runtime = connect_runtime(layout).await.with_context(context)?;
    let stopped = shutdown.stop_containers(layout, &runtime).await;
    match (&runtime, stopped) {
        (Runtime::Cri(_), Err(error)) => return Err(error.context(context())),
        (Runtime::Cri(cri), Ok(())) => remove_cri_pods(layout, cri).await.with_context(context)?,
        (Runtime::Embedded(_), Err(error)) => {
            (shutdown.progress)(&format!("Ignoring an error: {error:#}"));
        }
        (Runtime::Embedded(_), Ok(())) => {}
    }
    // A sandbox without a record has no cgroup yet.
    let cgroups: Vec<String> = sandboxes
        .iter()
        .filter_map(|sandbox| pod_cgroup(&fs::read(sandbox.join("record.json")).ok()?))
        .collect();
    let directories: Vec<PathBuf> =
        cgroups.iter().filter_map(|cgroup| hierarchies.directory("memory", cgroup)).collect();
    signal_and_wait(Signal::SIGTERM, || {
        directories.iter().flat_map(|directory| cgroup_processes(directory)).collect()
    })
    .await;
    ensure!(
        signal_and_wait(Signal::SIGKILL, || find_shims(&sandboxes)).await,
        "the processes {:?} did not exit",
        find_shims(&sandboxes)
    );
    for cgroup in &cgroups {
        hierarchies.remove(cgroup).with_context(|| {
            format!("remove the cgroup {}", hierarchies.absolute_path(cgroup).display())
        })?;
    }
    // Remove the parent cgroups only if they are empty, because another kubelet may have pods in
    // them.
    for (_, directory) in
        QOS_CGROUPS.iter().rev().flat_map(|cgroup| hierarchies.directories(cgroup))
    {
        super::remove_if_empty(&directory);
    }
    Ok(())
}

/// The node's runtime: the CRI runtime that it has used since its boot, or else the embedded one.
async fn connect_runtime(layout: &Layout) -> Result<Runtime> {
    let Ok(endpoint) = fs::read_to_string(endpoint_file(&layout.run_dir)) else {
        return Ok(Runtime::embedded(&layout.run_dir));
    };
    let hierarchies =
        Hierarchies::detect(&layout.cgroup_root).context("detect the cgroup hierarchies")?;
    Ok(Runtime::Cri(
        Runtime::cri(endpoint.parse().map_err(anyhow::Error::msg)?, hierarchies, &layout.data_dir)
            .await,
    ))
}

/// Removes the pods of a CRI runtime. Images are kept.
async fn remove_cri_pods(layout: &Layout, runtime: &Cri) -> Result<()> {
    for sandbox in runtime.list_sandboxes().await? {
        runtime.remove_sandbox(&sandbox.id).await?;
    }
    Ok(fs::remove_file(endpoint_file(&layout.run_dir))?)
}

/// The cgroup in a sandbox's record. Anything but a pod's cgroup is rejected, because its processes
/// are about to be killed.
fn pod_cgroup(record: &[u8]) -> Option<String> {
    let record: Value = serde_json::from_slice(record).ok()?;
    let cgroup = record["cgroup"].as_str()?.trim_start_matches('/');
    let (parent, name) = cgroup.rsplit_once('/')?;
    (QOS_CGROUPS.contains(&parent) && name.starts_with("pod")).then(|| cgroup.to_owned())
}

/// Signals the processes that `find` returns, and returns whether all of them exited within the
/// grace period.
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
fn cgroup_processes(cgroup: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    // A process outside this PID namespace is listed as 0, which `kill` interprets as the caller's
    // process group.
    let pids =
        text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 1).map(Pid::from_raw);
    let children = list(cgroup).unwrap_or_default().into_iter().filter(|entry| entry.is_dir());
    pids.chain(children.flat_map(|child| cgroup_processes(&child))).collect()
}

fn find_shims(sandboxes: &[PathBuf]) -> Vec<Pid> {
    let shim = |process: PathBuf| {
        let pid = super::file_name(&process).parse().ok()?;
        is_shim(&fs::read(process.join("cmdline")).ok()?, sandboxes).then(|| Pid::from_raw(pid))
    };
    list(Path::new("/proc")).unwrap_or_default().into_iter().filter_map(shim).collect()
}

/// Whether a command line belongs to the shim of one of `sandboxes`. The sandbox ID must match,
/// because a local cluster's shims use the same program and run directory paths in another mount
/// namespace.
fn is_shim(command_line: &[u8], sandboxes: &[PathBuf]) -> bool {
    let command_line = String::from_utf8_lossy(command_line);
    let mut arguments = command_line.split('\0').map(Path::new);
    let is_program =
        |name: Component<'_>| name.as_os_str().as_encoded_bytes().starts_with(b"kontiki-shim");
    arguments.next().and_then(|program| program.components().next_back()).is_some_and(is_program)
        && arguments
            .next()
            .is_some_and(|sandbox| sandboxes.iter().any(|candidate| candidate == sandbox))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cgroup_of_a_pod_is_accepted() {
        let cgroup =
            |text: &str| pod_cgroup(serde_json::json!({ "cgroup": text }).to_string().as_bytes());
        assert_eq!(cgroup("kubepods/burstable/pod1").as_deref(), Some("kubepods/burstable/pod1"));
        for text in [
            "",
            "/",
            "kubepods",
            "kubepods/burstable",
            "kubepods/pod1/..",
            "system.slice/podman.service",
        ] {
            assert_eq!(cgroup(text), None, "{text}");
        }
    }

    #[test]
    fn a_shim_is_recognized_by_its_sandbox() {
        let sandboxes = [PathBuf::from("/run/kontiki/sandboxes/a1")];
        assert!(is_shim(
            b"/run/kontiki/program/kontiki-shim-8b\0/run/kontiki/sandboxes/a1\0",
            &sandboxes
        ));
        assert!(!is_shim(
            b"/run/kontiki/program/kontiki-shim-8b\0/run/kontiki/sandboxes/b2\0",
            &sandboxes
        ));
        assert!(!is_shim(b"ls\0/run/kontiki/sandboxes/a1\0", &sandboxes));
    }
}

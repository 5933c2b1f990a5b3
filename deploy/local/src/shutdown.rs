//! Stops the containers of a node gracefully, before the node itself is stopped.
//!
//! The command does this itself, through the node's runtime, so it needs no quorum and works on the
//! nodes of every release. The agent must not restart the containers meanwhile. It is suspended
//! through its socket, or frozen if it has none.

use std::{
    fs::File,
    io::Write,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
pub use kontiki_kubelet::shutdown::TIMEOUT;
use kontiki_kubelet::{
    cgroups::Hierarchies,
    shutdown::{
        self, ApiPods, Runtime, Termination,
        control::{Request, Session},
    },
};
use nix::sys::signal::Signal;

use crate::{
    cgroup::Cgroup,
    containerd, faults,
    forwarder::services,
    grace_period, link,
    paths::Paths,
    provision,
    spec::{self, Node},
};

/// How long the pods' processes get after SIGTERM if their runtime does not respond. It is a pod's
/// default grace period.
const FALLBACK_GRACE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a node stops, which decides what the rest of the cluster does about its pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopReason {
    /// All nodes stop, so the pods' objects stay as they are.
    ClusterShutdown,
    /// The node returns at once. Its pods leave their Services, and restart in place.
    Restart,
    /// The node stays down, so controllers also replace their pods.
    Maintenance,
}

/// A node's agent, which starts no container until the node is stopped.
pub(super) enum AgentState {
    /// The agent exits when the session is dropped.
    Suspended(Session),
    /// The agent and the init that would restart it have received SIGSTOP.
    Frozen,
    /// The node has not started an agent yet.
    Absent,
}

fn report(node: &Node, message: &str) {
    // A closed standard error must not interrupt the shutdown.
    let _ = writeln!(std::io::stderr(), "{}: {message}", node.name);
}

/// Stops the containers of all nodes concurrently. The caller keeps the result until it has killed
/// the nodes.
pub(super) fn stop_all_containers(paths: &Paths, timeout: Duration) -> Result<Vec<AgentState>> {
    // Without a spec, no node has been started.
    let Ok(spec) = provision::read_spec(paths) else { return Ok(Vec::new()) };
    let nodes = spec.nodes();
    std::thread::scope(|scope| {
        let spawn = |node| {
            scope.spawn(move || stop_containers(paths, node, StopReason::ClusterShutdown, timeout))
        };
        let threads: Vec<_> = nodes.iter().map(spawn).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a node's shutdown panicked"))?)
            .collect()
    })
}

/// Gives each container of a node its `preStop` hook, its stop signal and its grace period, within
/// `timeout`.
pub(super) fn stop_containers(
    paths: &Paths,
    node: &Node,
    reason: StopReason,
    timeout: Duration,
) -> Result<AgentState> {
    let Some(init) = faults::init_pid(paths, node).filter(|_| !paths.is_simulated()) else {
        return Ok(AgentState::Absent);
    };
    // The containers need a working disk to save their state.
    faults::disk::end(paths, node)?;
    // This check also protects the host's own agent: an init sees the host's /run until it has set
    // up the node.
    if agent_pids(paths, node)?.is_empty() && pod_processes(paths, node)?.is_empty() {
        return Ok(AgentState::Absent);
    }
    // Hold the directory, because the PID may be reused if the node dies during the wait.
    let Ok(run) = File::open(format!("/proc/{init}/root/run")) else {
        return Ok(AgentState::Absent);
    };
    let run_root = PathBuf::from(format!("/proc/self/fd/{}", run.as_raw_fd()));
    let mut agent = match suspend(paths, node, &run_root.join("kontiki"), reason) {
        Ok(session) => AgentState::Suspended(session),
        Err(_) => freeze(paths, node, init).map(|()| AgentState::Frozen)?,
    };
    let api_pods = match agent {
        AgentState::Frozen => read_pods(paths, node, reason).unwrap_or_default(),
        _ => ApiPods::default(),
    };
    if let Err(error) = terminate(paths, node, run_root, api_pods, timeout) {
        report(node, &format!("warning: {error:#}; sending SIGTERM to the pods' processes"));
        signal_pods(paths, node, timeout.min(FALLBACK_GRACE))?;
    }
    if let (AgentState::Suspended(session), StopReason::Maintenance) = (&mut agent, reason)
        && let Err(error) = session.send(Request::Release)
    {
        report(
            node,
            &format!("warning: its pods are replaced only once they are evicted: {error}"),
        );
    }
    Ok(agent)
}

/// Lets the init of a frozen node shut down. The agent is killed, because it would report the
/// containers' exits as results.
pub(super) fn thaw(paths: &Paths, node: &Node) -> Result<()> {
    let Some(init) = faults::init_pid(paths, node) else { return Ok(()) };
    agent_pids(paths, node)?
        .into_iter()
        .try_for_each(|pid| faults::send_signal(pid, Signal::SIGKILL))?;
    // The init receives SIGTERM first, so that it starts no other agent.
    faults::send_signal(init, Signal::SIGTERM)?;
    faults::send_signal(init, Signal::SIGCONT)
}

/// Flushes the cluster's file system, so that what the containers have saved survives a power cut.
pub(super) fn sync(paths: &Paths) -> Result<()> {
    if paths.root().exists() { kontiki_node::files::sync_file_system(paths.root()) } else { Ok(()) }
}

fn agent_pids(paths: &Paths, node: &Node) -> Result<Vec<i32>> {
    faults::kontiki_processes(paths, node, &["agent"])
}

fn pod_processes(paths: &Paths, node: &Node) -> Result<Vec<i32>> {
    let pods =
        Cgroup::node(paths, &node.name).processes_excluding(&Cgroup::system(paths, &node.name))?;
    Ok(pods.into_iter().collect())
}

/// Resumes the processes of a node that `node pause` has stopped, except for `frozen`.
fn resume(paths: &Paths, node: &Node, frozen: &[i32]) -> Result<()> {
    let pids = Cgroup::node(paths, &node.name).processes()?;
    let mut paused =
        pids.into_iter().filter(|pid| !frozen.contains(pid) && faults::is_paused(*pid));
    paused.try_for_each(|pid| faults::send_signal(pid, Signal::SIGCONT))
}

fn suspend(paths: &Paths, node: &Node, run_dir: &Path, reason: StopReason) -> Result<Session> {
    let mut session = Session::connect(run_dir)?;
    resume(paths, node, &[])?;
    if reason != StopReason::ClusterShutdown {
        session.send(Request::Withdraw)?;
    }
    session.send(Request::Suspend)?;
    Ok(session)
}

fn freeze(paths: &Paths, node: &Node, init: i32) -> Result<()> {
    // If this command is interrupted, the marker makes the next start complete the stop.
    faults::mark_stopped(paths, node)?;
    faults::send_signal(init, Signal::SIGSTOP)?;
    let mut frozen = agent_pids(paths, node)?;
    frozen.iter().try_for_each(|pid| faults::send_signal(*pid, Signal::SIGSTOP))?;
    frozen.push(init);
    resume(paths, node, &frozen)
}

/// Reads a node's pods from any server, and removes them from their Services in place of the frozen
/// agent.
fn read_pods(paths: &Paths, node: &Node, reason: StopReason) -> Result<ApiPods> {
    let servers = provision::read_spec(paths)?.server_nodes();
    let client = |server: &Node| services::client_for_servers(paths, vec![server.api_server()]);
    let clients = servers.iter().map(client).collect::<Result<Vec<_>>>()?;
    let name = node.name.clone();
    link::run_in_namespace(&paths.link(), async move |_| {
        let (client, pods) =
            shutdown::list_pods(&clients, &name).await.context("no server responds")?;
        if reason != StopReason::ClusterShutdown {
            shutdown::withdraw_for_kubelet(client, &pods).await;
        }
        Ok(pods)
    })
}

/// Connects to a node's container runtime. `run_root` is the node's /run.
pub(super) async fn connect_runtime(
    paths: &Paths,
    node: &Node,
    run_root: &Path,
) -> Result<Runtime> {
    if provision::read_spec(paths)?.runtime != spec::Runtime::Containerd {
        return Ok(Runtime::embedded(&run_root.join("kontiki")));
    }
    let socket = run_root.join(Path::new(containerd::SOCKET).strip_prefix("/run")?);
    let endpoint = socket.to_string_lossy().parse().map_err(anyhow::Error::msg)?;
    let kubelet_root = paths.kubelet(&node.name);
    Ok(Runtime::Cri(Runtime::cri(endpoint, Hierarchies::detect("")?, &kubelet_root).await))
}

/// `run_root` is the node's /run. The hooks run in the node's network namespace, which has the
/// routes to its pods.
fn terminate(
    paths: &Paths,
    node: &Node,
    run_root: PathBuf,
    api_pods: ApiPods,
    timeout: Duration,
) -> Result<()> {
    let periods = grace_period::configured_periods(paths, &node.name);
    let kubelet_root = paths.kubelet(&node.name);
    let namespace = faults::network_namespace(paths, node)?;
    let node = node.clone();
    let paths = paths.clone();
    link::run_in_namespace(&namespace, async move |_| {
        let runtime = connect_runtime(&paths, &node, &run_root).await?;
        let progress = |message: &str| report(&node, message);
        let termination = Termination {
            runtime: &runtime,
            kubelet_root: &kubelet_root,
            api_pods: &api_pods,
            periods: &periods,
            timeout,
            progress: &progress,
        };
        Ok(Box::pin(termination.run()).await?)
    })
}

fn signal_pods(paths: &Paths, node: &Node, grace: Duration) -> Result<()> {
    let start = Instant::now();
    pod_processes(paths, node)?
        .into_iter()
        .try_for_each(|pid| faults::send_signal(pid, Signal::SIGTERM))?;
    while start.elapsed() < grace && !pod_processes(paths, node)?.is_empty() {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

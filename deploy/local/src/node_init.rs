//! PID 1 of a node: sets up its network and file system, then starts, reaps and restarts its
//! processes.
//!
//! Killing it simulates a power cut: the kernel kills every process in its PID namespace, including
//! containers, and the node's mounts and interfaces are removed when the last one exits.

use std::{
    fs,
    os::{
        fd::AsFd,
        unix::{fs::symlink, process::ExitStatusExt},
    },
    path::Path,
    process::{Child, Command, ExitCode, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use kontiki_host::files::{create_directory, open_log};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::{SigSet, Signal, kill},
        signalfd::{SfdFlags, SignalFd},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::{Pid, sethostname},
};

use crate::{
    containerd::{self, NodeSetup},
    crash_loop::{self, Backoff},
    egress, grace_period, join,
    launch::this_program,
    link, node_root,
    paths::Paths,
    provision, simulated,
    spec::{ClusterSpec, IpFamily, Mount, Node, Runtime},
};

/// Timeout for the node's processes to exit on shutdown. It starts after the pods' grace period.
const STOP_GRACE: Duration = Duration::from_secs(5);
/// How often the init checks whether a process's token or certificate has arrived.
const CREDENTIALS_POLL: Duration = Duration::from_millis(10);
/// Environment variables that are removed because they would override a node's settings. For
/// `kontiki up`, `KONTIKI_SERVERS` means the number of servers.
const HIDDEN_VARIABLES: [&str; 4] =
    ["KONTIKI_SERVERS", "KONTIKI_CLUSTER_INIT", "KONTIKI_JOIN", "KONTIKI_TOKEN"];
/// An environment variable of a node's processes. It marks their output as a log file, which must
/// not receive a secret.
pub const OUTPUT_IS_LOG: &str = "KONTIKI_OUTPUT_IS_LOG";
/// The process that runs the pods.
const AGENT: &str = "agent";
/// The additional processes of a node that runs containerd.
const CONTAINERD: [&str; 2] = [containerd::PROCESS, containerd::IMPORT_PROCESS];
/// A symlink to the running binary, which is not otherwise present in the node's file system. The
/// symlink's file name becomes the process name.
const PROGRAM: &str = "/run/kontiki-init/kontiki";

/// The init's settings that are not in the cluster's spec.
#[derive(Debug)]
pub struct Options {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the node.
    pub node: String,
    /// The node's cgroup path as seen inside the node. If `None`, the agent uses `cgroup-root` from
    /// its configuration file.
    pub cgroup_root: Option<String>,
    /// Mounts of the host files and directories that are named by settings in environment
    /// variables.
    pub setting_mounts: Vec<Mount>,
}

/// The node that this process is the init of.
struct Machine {
    paths: Paths,
    spec: ClusterSpec,
    node: Node,
    cgroup_root: Option<String>,
}

/// One process that belongs to the node.
struct NodeProcess {
    name: &'static str,
    child: Option<Child>,
    started: Instant,
    /// Where the output of the current run starts in the log.
    log_start: u64,
    backoff: Backoff,
    start_at: Option<Instant>,
}

/// The phase of the node's shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Not shutting down.
    Up,
    /// The agent is terminating the pods, with this deadline. The other processes keep running.
    Pods(Instant),
    /// All processes have received SIGTERM and must exit by this deadline.
    Processes(Instant),
}

impl Stage {
    fn deadline(self) -> Option<Instant> {
        match self {
            Self::Up => None,
            Self::Pods(at) | Self::Processes(at) => Some(at),
        }
    }
}

/// Runs the node until SIGTERM.
pub fn run(options: Options) -> Result<ExitCode> {
    let Options { cluster, node, cgroup_root, setting_mounts } = options;
    let paths = Paths::new(&cluster)?;
    let spec = provision::read_spec(&paths)?;
    let node = spec.node(&node).with_context(|| format!("cluster {cluster} has no node {node}"))?;
    let machine = Machine { paths, spec, node, cgroup_root };
    if !machine.paths.is_simulated() {
        prepare(&machine, &setting_mounts)?;
    }
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT] {
        signals.add(signal);
    }
    signals.thread_block().context("block signals")?;
    let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .context("open a signalfd")?;
    supervise(&machine, &signals)
}

fn prepare(machine: &Machine, setting_mounts: &[Mount]) -> Result<()> {
    let Machine { paths, spec, node, .. } = machine;
    link::attach(&paths.link(), &node.name, node.address, spec.ip_family)?;
    sethostname(&node.name).context("set the host name")?;
    let enable =
        |setting: &str| fs::write(setting, "1").with_context(|| format!("write {setting}"));
    enable("/proc/sys/net/ipv4/ip_forward")?;
    if spec.ip_family == IpFamily::Dual {
        enable("/proc/sys/net/ipv6/conf/all/forwarding")?;
    }
    egress::prepare_node(spec)?;
    let containerd = NodeSetup::open(paths, spec)?;
    let mounts: Vec<Mount> = setting_mounts
        .iter()
        .chain(containerd.iter().flat_map(|setup| &setup.mounts))
        .cloned()
        .collect();
    node_root::enter(paths, spec, &node.name, &mounts)?;
    containerd.map_or(Ok(()), |setup| setup.apply(spec))?;
    Path::new(PROGRAM).parent().map_or(Ok(()), create_directory)?;
    symlink("/proc/self/exe", PROGRAM).with_context(|| format!("create the link {PROGRAM}"))
}

fn supervise(machine: &Machine, signals: &SignalFd) -> Result<ExitCode> {
    let Machine { paths, spec, node, .. } = machine;
    let runtime = if spec.runtime == Runtime::Containerd { CONTAINERD.as_slice() } else { &[] };
    let names = [runtime, node.role.processes()].concat();
    let now = Instant::now();
    let new = |name: &&'static str| NodeProcess {
        name,
        child: None,
        started: now,
        log_start: 0,
        backoff: Backoff::default(),
        start_at: Some(now),
    };
    let mut parts: Vec<NodeProcess> = names.iter().map(new).collect();
    let mut stage = Stage::Up;
    loop {
        let now = Instant::now();
        let runs = |name: Option<&str>| {
            parts
                .iter()
                .any(|part| part.child.is_some() && name.is_none_or(|name| part.name == name))
        };
        match stage {
            Stage::Up => {
                let is_importing = parts.iter().any(|part| part.name == containerd::IMPORT_PROCESS);
                for part in
                    parts.iter_mut().filter(|part| part.start_at.is_some_and(|at| at <= now))
                {
                    start(part, machine, is_importing, now);
                }
            }
            Stage::Pods(at) if now >= at || !runs(Some(AGENT)) => {
                signal_all(&parts, Signal::SIGTERM);
                stage = Stage::Processes(now + STOP_GRACE);
            }
            Stage::Processes(at) if now >= at || !runs(None) => return Ok(ExitCode::SUCCESS),
            Stage::Pods(_) | Stage::Processes(_) => {}
        }
        wait(signals, &parts, stage)?;
        while let Some(signal) = signals.read_signal().context("read a signal")? {
            if signal.ssi_signo != Signal::SIGCHLD as u32 && stage == Stage::Up {
                let agent: Vec<&NodeProcess> =
                    parts.iter().filter(|part| part.name == AGENT).collect();
                signal_all(agent, Signal::SIGPWR);
                stage =
                    Stage::Pods(Instant::now() + grace_period::shutdown_grace(paths, &node.name));
            }
        }
        reap(&mut parts, machine)?;
    }
}

fn signal_all<'a>(parts: impl IntoIterator<Item = &'a NodeProcess>, signal: Signal) {
    for child in parts.into_iter().filter_map(|part| part.child.as_ref()) {
        // The process may have exited already.
        let _ = kill(pid_of(child), signal);
    }
}

fn wait(signals: &SignalFd, parts: &[NodeProcess], stage: Stage) -> Result<()> {
    // No process is started during shutdown.
    let starts = parts.iter().filter_map(|part| part.start_at.filter(|_| stage == Stage::Up));
    let next = starts.chain(stage.deadline()).min();
    let timeout = next.map_or(PollTimeout::NONE, |at| {
        let left = at.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
        PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX)
    });
    match poll(&mut [PollFd::new(signals.as_fd(), PollFlags::POLLIN)], timeout) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(error) => Err(error).context("wait for signals"),
    }
}

/// Starts a process or schedules a retry. Never fails, because an exit of the init would kill every
/// container.
fn start(part: &mut NodeProcess, machine: &Machine, is_importing: bool, now: Instant) {
    let has_credentials =
        || join::has_credentials(&machine.paths, &machine.spec, &machine.node, part.name);
    if (part.name == AGENT && is_importing)
        || !(CONTAINERD.contains(&part.name) || has_credentials())
    {
        part.start_at = Some(now + CREDENTIALS_POLL);
        return;
    }
    part.started = now;
    part.log_start = crash_loop::log_end(&machine.paths.node_log(&machine.node.name, part.name));
    match spawn(part.name, machine) {
        Ok(child) => {
            part.child = Some(child);
            part.start_at = None;
        }
        Err(error) => {
            eprintln!("cannot start {}: {error:#}", part.name);
            schedule_restart(part, machine, Some(format!("{error:#}")));
        }
    }
}

fn spawn(name: &str, machine: &Machine) -> Result<Child> {
    let Machine { paths, spec, node, cgroup_root } = machine;
    let log = open_log(&paths.node_log(&node.name, name))?;
    let errors = log.try_clone().context("duplicate the log's file descriptor")?;
    let mut command =
        Command::new(if paths.is_simulated() { this_program() } else { PROGRAM.into() });
    if !paths.is_simulated() {
        egress::configure_process(spec, name, &mut command);
    }
    for variable in HIDDEN_VARIABLES {
        command.env_remove(variable);
    }
    if CONTAINERD.contains(&name) {
        command.args(["node-containerd", "--cluster", paths.name(), "--node", &node.name]);
        command.args((name == containerd::IMPORT_PROCESS).then_some("--load-images"));
    } else if name == AGENT && paths.is_simulated() {
        command.args([simulated::SUBCOMMAND, "--cluster", paths.name(), "--node", &node.name]);
    } else {
        command
            .arg(name)
            .arg("--config")
            .arg(paths.node_etc(&node.name).join(format!("{name}.yaml")));
    }
    command
        .args(
            cgroup_root
                .iter()
                .filter(|_| name == AGENT)
                .map(|root| format!("--cgroup-root={root}")),
        )
        // `TMPDIR` names a host directory, which may not exist in the node.
        .env_remove("TMPDIR")
        .env(OUTPUT_IS_LOG, "1")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .spawn()
        .with_context(|| format!("start the {name}"))
}

/// Reaps exited processes: the init's own children and orphans that were reparented to PID 1.
fn reap(parts: &mut Vec<NodeProcess>, machine: &Machine) -> Result<()> {
    loop {
        let ended = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return Ok(()),
            Ok(ended) => ended,
            Err(Errno::EINTR) => continue,
            Err(error) => return Err(error).context("reap processes"),
        };
        let (pid, status) = match ended {
            WaitStatus::Exited(pid, code) => (pid, ExitStatus::from_raw(code << 8)),
            WaitStatus::Signaled(pid, signal, _) => (pid, ExitStatus::from_raw(signal as i32)),
            _ => continue,
        };
        // Never restart the image import: it logs any image that fails to load, and such a failure
        // must not prevent the node from starting.
        parts.retain(|part| {
            part.name != containerd::IMPORT_PROCESS || part.child.as_ref().map(pid_of) != Some(pid)
        });
        if let Some(part) =
            parts.iter_mut().find(|part| part.child.as_ref().map(pid_of) == Some(pid))
        {
            eprintln!("{} exited: {ended:?}", part.name);
            let log = machine.paths.node_log(&machine.node.name, part.name);
            let error = crash_loop::is_failure(status)
                .then(|| crash_loop::logged_error(&log, part.log_start, status));
            schedule_restart(part, machine, error);
        }
    }
}

/// Schedules a restart with backoff and reports a crash loop. `error` is `None` if the exit was not
/// a failure.
fn schedule_restart(part: &mut NodeProcess, machine: &Machine, error: Option<String>) {
    part.child = None;
    part.start_at =
        Some(Instant::now() + part.backoff.exited(part.started.elapsed(), error.is_some()));
    if let Some(error) = error.filter(|_| part.backoff.is_crash_loop())
        && let Err(error) = crash_loop::report(
            &machine.paths,
            &machine.node.name,
            &format!("the {}", part.name),
            &error,
        )
    {
        eprintln!("{error:#}");
    }
}

fn pid_of(child: &Child) -> Pid {
    Pid::from_raw(i32::try_from(child.id()).unwrap_or(i32::MAX))
}

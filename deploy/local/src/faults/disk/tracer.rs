//! The tracer process: attaches to every thread of a node, and applies a disk fault's verdict to
//! each system call.
//!
//! It may be killed at any moment. A held call then runs, and a call that was to fail still fails,
//! so no write is ever reported as done without being done.

use std::{
    collections::{BTreeSet, HashMap},
    fs::{self, File},
    mem::offset_of,
    os::{fd::AsFd, unix::fs::FileExt},
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_host::{files::create_directory, output};
use nix::{
    errno::Errno,
    libc,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::{SigSet, Signal},
        signalfd::{SfdFlags, SignalFd},
    },
};

use super::{
    DiskFault, READY_LINE,
    files::{self, Disk},
    ptrace::{self, Stop},
    syscall::{self, Call, Operation},
    verdict::{self, FileState, Verdict},
};
use crate::{
    faults::require_init_pid, paths::Paths, pid_file, process_set::ProcessSet, provision,
    spec::NodeRoot,
};

/// Replaces a call that is to fail. With the arguments of a file operation it fails and has no
/// effect. An invalid number would do the same, but a seccomp profile may kill the caller for it.
const FAILING_SYSCALL: libc::c_long = libc::SYS_getpeername;
/// How long a file's lookup may take. It blocks if it passes through a FUSE file system whose
/// server is traced, and such a file is not on the node's disk.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the calls in progress get to return when the fault ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Limit on the passes over a node's threads, each of which finds those created during the last.
const ATTACH_PASSES_MAX: usize = 100;
const POLL_TIMEOUT_MS: u8 = 100;
/// The tracer's nice value. Every system call of the node waits for the tracer.
const PRIORITY: i32 = -10;

/// Applies `fault` until standard input closes, SIGTERM arrives or the node stops, and then prints
/// the number of affected calls. Without a fault, only checks that the node can be traced. This
/// process must have one thread, and must exit afterwards.
pub fn run(cluster: &str, node: &str, fault: Option<DiskFault>) -> Result<()> {
    let paths = Paths::new(cluster)?;
    let spec = provision::read_spec(&paths)?;
    ensure!(!paths.is_simulated(), "simulated nodes have no disks");
    ensure!(
        matches!(spec.node_root, NodeRoot::Private),
        "the nodes of cluster {cluster} share the host's root file system; recreate it to inject \
         disk faults"
    );
    let init = require_init_pid(&paths, &spec.find_node(node)?)?;
    let signals = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM]);
    signals.thread_block().context("block signals")?;
    let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .context("open a signalfd")?;
    create_directory(&paths.disk_faults())?;
    let _lock = pid_file::acquire(&paths.disk_fault_lock(node))?
        .with_context(|| format!("{node} already has a disk fault"))?;

    let threads = attach(&ProcessSet::node(&paths, node))?;
    let disk = Arc::new(Disk::of_node(&paths, node, init)?);
    let Some(fault) = fault else { return output::line(READY_LINE) };
    // An ordinary user may not raise the priority, which only makes the node slower.
    let _ = rustix::process::setpriority_process(None, PRIORITY);
    for thread in threads {
        ignore_exited(ptrace::interrupt(thread)).context("interrupt a thread")?;
    }
    output::line(READY_LINE)?;
    let mut tracer =
        Tracer { fault: Some(fault), disk, init, in_progress: HashMap::new(), affected_calls: 0 };
    tracer.trace(&signals)?;
    output::line(tracer.affected_calls)
}

/// Attaches to all threads, and returns them.
fn attach(processes: &ProcessSet) -> Result<BTreeSet<i32>> {
    let mut seen = BTreeSet::new();
    for _ in 0..ATTACH_PASSES_MAX {
        let count = seen.len();
        for process in processes.processes()? {
            let entries = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten();
            let threads =
                entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
            threads.filter(|thread| seen.insert(*thread)).try_for_each(seize)?;
        }
        if seen.len() == count {
            return Ok(seen);
        }
    }
    bail!("the node creates threads faster than they can be traced")
}

fn seize(thread: i32) -> Result<()> {
    let Err(error) = ignore_exited(ptrace::seize(thread)) else { return Ok(()) };
    let Ok(status) = fs::read_to_string(format!("/proc/{thread}/status")) else { return Ok(()) };
    let field = |name: &str| files::field(&status, name).unwrap_or_default();
    let tracer = field("TracerPid:");
    // The child of a traced thread is attached from its start, and a zombie cannot be attached.
    if tracer == std::process::id().to_string() || field("State:").starts_with(['Z', 'X']) {
        return Ok(());
    }
    let name = field("Name:");
    ensure!(tracer == "0", "process {thread} ({name}) is already traced by process {tracer}");
    bail!(
        "cannot trace process {thread} ({name}): {error}; disk faults need CAP_SYS_PTRACE, and the \
         sysctl kernel.yama.ptrace_scope below 3"
    )
}

/// A thread can be killed at any time, also while it is stopped.
fn ignore_exited(result: nix::Result<()>) -> nix::Result<()> {
    result.or_else(|error| if error == Errno::ESRCH { Ok(()) } else { Err(error) })
}

struct Tracer {
    /// `None` once the fault has ended.
    fault: Option<DiskFault>,
    disk: Arc<Disk>,
    /// The node's init is exempt, because it stands for a part of the machine.
    init: i32,
    /// The threads whose call needs a change when it returns.
    in_progress: HashMap<i32, Verdict>,
    affected_calls: u64,
}

impl Tracer {
    fn trace(&mut self, signals: &SignalFd) -> Result<()> {
        while !wait_for_event(signals)? {
            if !self.handle_stops()? {
                return Ok(());
            }
        }
        self.fault = None;
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while !self.in_progress.is_empty() && Instant::now() < deadline && self.handle_stops()? {
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Handles every thread that is stopped. Returns whether any thread is still traced.
    fn handle_stops(&mut self) -> Result<bool> {
        // Collect the stops first, because `waitpid` would return the same busy thread each time.
        let mut stops = Vec::new();
        loop {
            match ptrace::next_stop() {
                Ok(Some(stop)) => stops.push(stop),
                Ok(None) => break,
                Err(Errno::ECHILD) => return Ok(false),
                Err(error) => return Err(error).context("wait for the node's threads"),
            }
        }
        for (thread, stop) in stops {
            ignore_exited(self.handle(thread, stop))
                .with_context(|| format!("trace thread {thread}"))?;
        }
        Ok(true)
    }

    fn handle(&mut self, thread: i32, stop: Stop) -> nix::Result<()> {
        match stop {
            Stop::Exited => {
                self.in_progress.remove(&thread);
                Ok(())
            }
            Stop::Suspended => ptrace::listen(thread),
            Stop::Signal(signal) => ptrace::resume_until_syscall(thread, signal),
            Stop::Other => ptrace::resume_until_syscall(thread, 0),
            Stop::Syscall => {
                // After an `execve`, the entry may be that of a thread that had the same ID.
                let in_progress = self.in_progress.remove(&thread);
                match ptrace::entered_syscall(thread)? {
                    Some((number, arguments)) => self.enter(thread, number, arguments),
                    None => leave(thread, in_progress.unwrap_or(Verdict::Allow)),
                }
            }
        }
    }

    fn enter(&mut self, thread: i32, number: libc::c_long, arguments: [u64; 6]) -> nix::Result<()> {
        let call = syscall::decode(number, arguments, |address| read_word(thread, address));
        let verdict = call.and_then(|call| self.decide(thread, call)).unwrap_or(Verdict::Allow);
        match verdict {
            Verdict::Allow => {}
            // The thread stays stopped until this process exits.
            Verdict::Hold => {
                self.affected_calls += 1;
                return Ok(());
            }
            Verdict::Fail(_) => {
                self.affected_calls += 1;
                ptrace::set_syscall(thread, FAILING_SYSCALL)?;
                self.in_progress.insert(thread, verdict);
            }
            Verdict::HideFreeSpace { .. } => {
                self.in_progress.insert(thread, verdict);
            }
        }
        ptrace::resume_until_syscall(thread, 0)
    }

    fn decide(&self, thread: i32, call: Call) -> Option<Verdict> {
        let fault = self.fault?;
        let is_exempt = thread == self.init
            || (matches!(call.operation, Operation::Statistics { .. }) && fault != DiskFault::Full);
        if is_exempt || !files::may_be_file(thread, call.file) {
            return None;
        }
        Some(verdict::decide(fault, call.operation, self.inspect(thread, call)?))
    }

    fn inspect(&self, thread: i32, call: Call) -> Option<FileState> {
        let disk = Arc::clone(&self.disk);
        let (sender, receiver) = mpsc::sync_channel(1);
        std::thread::spawn(move || sender.send(disk.inspect(thread, call)));
        receiver.recv_timeout(LOOKUP_TIMEOUT).ok()?
    }
}

fn leave(thread: i32, verdict: Verdict) -> nix::Result<()> {
    match verdict {
        Verdict::Fail(error) => ptrace::set_error(thread, error)?,
        // The write fails if the buffer is invalid, and so has the call.
        Verdict::HideFreeSpace { buffer } => drop(clear_free_blocks(thread, buffer)),
        Verdict::Allow | Verdict::Hold => {}
    }
    ptrace::resume_until_syscall(thread, 0)
}

/// Waits until a thread may have stopped. Returns whether the fault is to end.
fn wait_for_event(signals: &SignalFd) -> Result<bool> {
    let input = std::io::stdin();
    let mut descriptors =
        [input.as_fd(), signals.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
    match poll(&mut descriptors, PollTimeout::from(POLL_TIMEOUT_MS)) {
        Ok(_) | Err(Errno::EINTR) => {}
        Err(error) => return Err(error).context("wait for signals"),
    }
    let signal = signals.read_signal().context("read a signal")?;
    let is_terminated = signal.is_some_and(|signal| signal.ssi_signo == Signal::SIGTERM as u32);
    Ok(is_terminated || descriptors[0].any().unwrap_or(true))
}

fn read_word(thread: i32, address: u64) -> Option<u64> {
    let mut word = [0; 8];
    File::open(format!("/proc/{thread}/mem")).ok()?.read_exact_at(&mut word, address).ok()?;
    Some(u64::from_ne_bytes(word))
}

fn clear_free_blocks(thread: i32, buffer: u64) -> std::io::Result<()> {
    let memory = File::options().write(true).open(format!("/proc/{thread}/mem"))?;
    [offset_of!(libc::statfs, f_bfree), offset_of!(libc::statfs, f_bavail)]
        .into_iter()
        .try_for_each(|offset| memory.write_all_at(&[0; 8], buffer.saturating_add(offset as u64)))
}

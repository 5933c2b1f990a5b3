//! A simulated member: the production code on its own runtime, whose clock the simulation advances.
//!
//! The runtime runs on the simulation's single thread, and time is frozen between steps. Dropping
//! the runtime simulates a power failure: every task of the member stops where it is.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::FutureExt;
use kontiki_judge::wire::message;
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;
use kontiki_store::service::{Divergence, quarantine};
use kontiki_store::tls::Connection;
use kontiki_store::{Environment, Handle, Options, Service};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

use crate::check::watch::{ONE_KEY, WatchLog};
use crate::disk::Disk;
use crate::history::Key;
use crate::network::{Dialer, Network, host};
use crate::trace::Trace;

/// A simulated member's state that persists across restarts.
pub struct Member {
    /// Index in the cluster.
    pub number: usize,
    /// The simulated disk that holds the log.
    pub disk: Arc<Disk>,
    /// Messages received by the watcher of all keys, across restarts.
    pub watched: Arc<Mutex<WatchLog>>,
    /// Messages received by the watcher of [`ONE_KEY`], which requests no progress and is therefore
    /// usually parked.
    pub parked: Arc<Mutex<WatchLog>>,
    root: PathBuf,
    /// Number of the current run; each run has its own directory.
    run: u64,
    running: Option<Running>,
    /// Whether the member is in the cluster's membership, and should run unless a fault prevents
    /// it.
    pub is_in_cluster: bool,
    /// Whether a bit on the member's disk was flipped. If so, the member may stop, but must not
    /// continue with corrupt data.
    pub damaged: bool,
    /// Whether the member's process is suspended.
    pub paused: bool,
    /// Clock rate in thousandths of normal speed.
    pub speed: u64,
    /// Microseconds not yet applied to the member's clock.
    pending_micros: u64,
}

struct Running {
    runtime: Runtime,
    handle: Arc<Mutex<Option<Handle>>>,
    /// The startup error, if any.
    startup_error: Arc<Mutex<Option<String>>>,
}

impl Member {
    /// Whether both watchers have received all their events up to `revision`.
    pub fn watchers_caught_up(&self, revision: i64) -> bool {
        let range_watcher = self.watched.lock();
        let key_watcher = self.parked.lock();
        let last_revision =
            |watched: &WatchLog| watched.messages.last().map_or(1, |last| last.revision);
        let last_key_event = range_watcher
            .messages
            .iter()
            .rev()
            .flat_map(|message| message.events.iter().rev())
            .find(|event| event.key == ONE_KEY);
        last_revision(&range_watcher) == revision
            && last_key_event.is_none_or(|event| event.revision <= last_revision(&key_watcher))
    }

    /// Creates a member without starting it.
    pub fn new(number: usize, disk: Disk, root: &Path) -> Self {
        let watcher = |label: &str| {
            Arc::new(Mutex::new(WatchLog {
                name: format!("{label} on member {number}"),
                start_revision: 2,
                messages: vec![],
            }))
        };
        Self {
            number,
            disk: Arc::new(disk),
            watched: watcher("the watcher"),
            parked: watcher("the watcher of one key"),
            root: root.join(host(number)),
            run: 0,
            running: None,
            is_in_cluster: true,
            damaged: false,
            paused: false,
            speed: 1000,
            pending_micros: 0,
        }
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// The store handle, once startup has finished.
    pub fn handle(&self) -> Option<Handle> {
        self.running.as_ref()?.handle.lock().clone()
    }

    /// The startup error, if any.
    pub fn startup_error(&self) -> Option<String> {
        self.running.as_ref()?.startup_error.lock().clone()
    }

    /// Whether the member failed after a bit flip, which is the only acceptable reason to stop, or
    /// is quarantined.
    pub fn has_stopped_on_corruption(&self) -> bool {
        let startup_error = self.startup_error();
        let has_failed =
            self.handle().is_some_and(|handle| handle.failed().now_or_never().is_some());
        let is_damaged = self.damaged
            && (startup_error.as_ref().is_some_and(|reason| reason.contains("damaged"))
                || has_failed);
        is_damaged
            || (has_failed || startup_error.is_some()) && quarantine::is_marked(&self.data_dir())
    }

    /// Whether the member has found a difference between any two members' states.
    pub fn found_divergence(&self) -> bool {
        quarantine::is_marked(&self.data_dir())
            || self.handle().is_some_and(|handle| handle.divergence() != Divergence::default())
    }

    /// The data directory of the current run, or of the next run if the member is stopped.
    pub fn data_dir(&self) -> PathBuf {
        self.run_directory(self.run)
    }

    fn run_directory(&self, run: u64) -> PathBuf {
        self.root.join(run.to_string())
    }

    /// Starts the member; `start_clients` starts its clients.
    pub fn start(
        &mut self,
        mut options: Options,
        network: &Arc<Network>,
        trace: Arc<Trace>,
        start_clients: impl FnOnce(Handle) + Send + 'static,
    ) -> std::io::Result<()> {
        std::fs::create_dir_all(self.run_directory(self.run))?;
        options.data_dir = self.run_directory(self.run);
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build()?;
        let number = self.number;
        let peers: mpsc::Receiver<std::io::Result<Connection>> = network.join(number);
        let dial = Arc::new(Dialer { network: network.clone(), member: number });
        let environment = Environment { log: self.disk.clone(), dial, peers };
        let handle = Arc::new(Mutex::new(None));
        let startup_error = Arc::new(Mutex::new(None));
        let slot = handle.clone();
        let error_slot = startup_error.clone();
        let watched = self.watched.clone();
        let parked = self.parked.clone();
        runtime.spawn(async move {
            match Service::start_in_environment(options, environment).await {
                Ok(started) => {
                    trace.log(format_args!("member {number} runs"));
                    *slot.lock() = Some(started.clone());
                    tokio::spawn(trace_leadership(number, started.clone(), trace.clone()));
                    tokio::spawn(watch(started.clone(), None, watched, trace.clone()));
                    tokio::spawn(watch(started.clone(), Some(ONE_KEY), parked, trace));
                    start_clients(started);
                }
                Err(error) => {
                    let reason = format!("{:#}", anyhow::Error::from(error));
                    trace.log(format_args!("member {number} does not start: {reason}"));
                    *error_slot.lock() = Some(reason);
                }
            }
        });
        self.running = Some(Running { runtime, handle, startup_error });
        Ok(())
    }

    /// Runs the member for one simulated millisecond, scaled by its clock rate.
    pub fn step(&mut self) {
        if self.paused {
            return;
        }
        let Some(running) = &self.running else { return };
        self.pending_micros += self.speed;
        while self.pending_micros >= 1000 {
            self.pending_micros -= 1000;
            running.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
        }
    }

    /// Stops the member abruptly, losing unsynced log writes and unflushed state.
    pub fn power_cut(&mut self, network: &Network) -> std::io::Result<()> {
        let Some(running) = self.running.take() else { return Ok(()) };
        network.leave(self.number);
        // Closing RocksDB would flush, so copy the files first.
        copy(&self.run_directory(self.run), &self.run_directory(self.run + 1))?;
        drop(running);
        std::fs::remove_dir_all(self.run_directory(self.run))?;
        self.run += 1;
        self.paused = false;
        self.disk.power_cut();
        Ok(())
    }

    /// Spawns a task on the member's runtime; does nothing if it is stopped.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(running) = &self.running {
            running.runtime.spawn(task);
        }
    }
}

/// Maximum attempts to copy a directory that RocksDB's background threads are changing.
const COPY_ATTEMPTS_MAX: u32 = 1000;

/// Takes a point-in-time copy of a directory, as a crash would leave it. Retries on changes,
/// because a RocksDB compaction during the copy would make the MANIFEST and the SST files
/// inconsistent.
fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    for _ in 0..COPY_ATTEMPTS_MAX {
        std::fs::create_dir_all(to)?;
        let before = contents(from)?;
        let copied =
            before.iter().try_for_each(|(name, _)| copy_file(&from.join(name), &to.join(name)));
        if contents(from)? == before {
            return copied;
        }
        std::fs::remove_dir_all(to)?;
        std::thread::yield_now();
    }
    Err(std::io::Error::new(
        ErrorKind::ResourceBusy,
        format!("{} changes all the time", from.display()),
    ))
}

fn copy_file(from: &Path, to: &Path) -> std::io::Result<()> {
    to.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    std::fs::copy(from, to).map(drop)
}

/// The files needed for startup, with their sizes and modification times.
fn contents(directory: &Path) -> std::io::Result<BTreeMap<PathBuf, (u64, SystemTime)>> {
    let mut files = BTreeMap::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(subdirectory) = directories.pop() {
        for file in std::fs::read_dir(directory.join(&subdirectory))? {
            let file = file?;
            let name = subdirectory.join(file.file_name());
            // The file may have been deleted since it was listed.
            let Ok(metadata) = file.metadata() else { continue };
            if metadata.is_dir() {
                directories.push(name);
            } else if !(file.file_name() == "LOCK"
                || file.file_name().to_string_lossy().starts_with("LOG"))
            {
                files.insert(name, (metadata.len(), metadata.modified()?));
            }
        }
    }
    Ok(files)
}

/// Records the member's leader changes in the trace.
async fn trace_leadership(number: usize, handle: Handle, trace: Arc<Trace>) {
    let mut leadership = handle.leadership();
    loop {
        let current = *leadership.borrow_and_update();
        let leader = current.leader_id.map_or_else(|| "nobody".to_owned(), |id| format!("{id:x}"));
        trace.log(format_args!("member {number} follows {leader} in term {}", current.term));
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Watches one key or all keys, resuming after the last revision received in any run.
async fn watch(
    handle: Handle,
    single_key: Option<Key>,
    watched: Arc<Mutex<WatchLog>>,
    trace: Arc<Trace>,
) {
    loop {
        let next = {
            let watched = watched.lock();
            watched.messages.last().map_or(watched.start_revision, |message| message.revision + 1)
        };
        let (key, range_end) = single_key.map_or(("key/".into(), "key0".into()), |single_key| {
            (kontiki_judge::wire::key(single_key), "".into())
        });
        let request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: next,
            prev_kv: true,
            progress_notify: single_key.is_none(),
            ..Default::default()
        };
        let Ok(mut stream) = handle.watch(request).await else { return };
        while let Some(response) = stream.recv().await {
            watched.lock().messages.push(message(&response, trace.now_ms()));
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

//! Persists a node's CNI attachments, serializes operations per sandbox, retries failed DELs and
//! runs CHECK periodically.

use std::{
    collections::{BTreeSet, HashMap},
    fs,
    io::ErrorKind,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use futures::StreamExt;
use jiff::Timestamp;
use kontiki_backoff::Exponential;
use kontiki_client::events::{EventType, ObjectReference, Recorder};
use parking_lot::Mutex;
use serde_json::Value;

use super::{
    Watcher,
    attachment::Attachment,
    built_in,
    config::Network,
    netns, plugin, result,
    runtime_config::{self, PORT_MAPPINGS},
};
use crate::{
    blocking::in_place,
    disk,
    key_locks::KeyLocks,
    network::{load_balancers::LoopbackRange, namespace, pod::INTERFACE},
    runtime::SandboxConfig,
};

const CHECK_PERIOD: Duration = Duration::from_secs(300);
/// The delays between failed DEL attempts.
const DELETE_BACKOFF: Exponential =
    Exponential::new(Duration::from_secs(1), Duration::from_secs(300));
/// An attachment is dropped when DEL has failed for this many seconds.
const DELETE_RETRY_SECONDS_MAX: i64 = 24 * 60 * 60;
/// How many attachments are deleted at a time in the background.
const CONCURRENT_RETRIES: usize = 4;

/// The outcome of a successful ADD.
pub struct AddResult {
    /// One address, or one of each family with IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// Whether a plugin forwards the pod's host ports.
    pub maps_ports: bool,
}

struct Entry {
    attachment: Attachment,
    /// When DEL is due; `None` while a sandbox uses the attachment.
    delete_at: Option<Instant>,
}

/// Manages a node's CNI attachments. It also runs with CNI disabled, to clean up attachments left
/// by a previous configuration.
pub struct Manager {
    /// Directory of the attachment records. It must survive a reboot, because `host-local`'s
    /// address allocations do.
    directory: PathBuf,
    timeout: Duration,
    recorder: Option<Recorder>,
    entries: Mutex<HashMap<String, Entry>>,
    locks: KeyLocks,
}

impl Manager {
    /// Loads the attachments in an agent's data directory. Each is due for DEL unless it is passed
    /// to [`Self::adopt`].
    #[must_use]
    pub fn open(data_dir: &Path, timeout: Duration, recorder: Option<Recorder>) -> Arc<Self> {
        let directory = data_dir.join("cni");
        let mut entries = HashMap::new();
        let paths =
            fs::read_dir(&directory).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in
            paths.filter(|path| path.extension().is_some_and(|extension| extension == "json"))
        {
            match disk::read::<Attachment>(&path) {
                Ok(None) => {}
                Ok(Some(attachment)) => {
                    if attachment.result.is_none() {
                        plugin::kill_orphans(&attachment.id);
                    }
                    entries.insert(
                        attachment.id.clone(),
                        Entry { attachment, delete_at: Some(Instant::now()) },
                    );
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot read a CNI attachment");
                }
            }
        }
        Arc::new(Self {
            directory,
            timeout,
            recorder,
            entries: Mutex::new(entries),
            locks: KeyLocks::default(),
        })
    }

    /// Keeps the attachment of a sandbox that is still running.
    pub fn adopt(&self, id: &str) {
        if let Some(entry) = self.entries.lock().get_mut(id) {
            entry.delete_at = None;
        }
    }

    /// Adds the network namespace of the process `pid` to the current network. The caller calls
    /// [`Self::release`] even if this fails.
    pub async fn add(
        &self,
        watcher: &Watcher,
        id: &str,
        pid: u32,
        pod: &SandboxConfig,
        load_balancers: Option<LoopbackRange>,
    ) -> Result<AddResult> {
        let network = watcher.network()?;
        let result = self.attach(watcher, &network, (id, pid), pod, None).await?;
        if let Some((range, gateway)) = load_balancers.zip(result::gateway(&result)) {
            let path = netns::path(id);
            let route = move || {
                namespace::run_in_namespace(&path, async move |handle| {
                    range.route_from_pod(&handle, INTERFACE, gateway).await
                })
            };
            if let Err(error) = blocking(route).await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "a pod cannot reach LoadBalancer addresses"
                );
            }
        }
        Ok(AddResult {
            addresses: result::addresses(&result)?,
            maps_ports: network.has_capability(PORT_MAPPINGS),
        })
    }

    /// Like [`Self::add`], for the plugins appended to the built-in network, which has connected
    /// the sandbox with `addresses`. Returns whether a plugin forwards the pod's host ports.
    pub async fn add_chained(
        &self,
        watcher: &Watcher,
        id: &str,
        pid: u32,
        pod: &SandboxConfig,
        addresses: &[IpAddr],
    ) -> Result<bool> {
        // With the polled configuration, a pod could bypass a plugin whose installer has just
        // reported that it is ready.
        let network = watcher.read().await?;
        if !network.plugins.is_empty() {
            self.attach(
                watcher,
                &network,
                (id, pid),
                pod,
                Some(built_in::result(network.version, id, addresses)),
            )
            .await?;
        }
        Ok(network.has_capability(PORT_MAPPINGS))
    }

    /// Records the attachment, pins the network namespace and returns the result of ADD.
    async fn attach(
        &self,
        watcher: &Watcher,
        network: &Network,
        (id, pid): (&str, u32),
        pod: &SandboxConfig,
        previous: Option<Value>,
    ) -> Result<Value> {
        let ranges = watcher.pod_ranges.borrow().clone();
        let mut attachment = Attachment {
            id: id.to_owned(),
            pod: reference(pod),
            network: network.clone(),
            bin_dirs: watcher.options.bin_dirs.clone(),
            runtime_config: runtime_config::build(network, pod, &ranges)?,
            result: None,
            deleted: BTreeSet::new(),
            failures: 0,
            first_failure: None,
        };
        self.delete_earlier_attempts(&attachment).await?;
        let _guard = self.locks.lock(id).await;
        self.store(&attachment, None).await?;
        let pinned = netns::path(id);
        blocking(move || {
            netns::pin(pid, &pinned)?;
            namespace::run_in_namespace(&pinned, async |handle| {
                namespace::set_link_up(&handle, "lo").await
            })
        })
        .await?;
        let result = attachment.add(previous, self.timeout).await?;
        attachment.result = Some(result.clone());
        self.store(&attachment, None).await?;
        Ok(result)
    }

    /// Runs the pod's pending DELs before its next ADD, so that attachments do not accumulate while
    /// a plugin is failing. DELs for a different network configuration are retried asynchronously,
    /// because they may never succeed if that configuration was wrong.
    async fn delete_earlier_attempts(&self, next: &Attachment) -> Result<()> {
        let is_earlier = |entry: &Entry| {
            entry.delete_at.is_some()
                && entry.attachment.pod == next.pod
                && entry.attachment.network == next.network
        };
        for id in self.select(is_earlier) {
            self.delete(&id, |_| true).await.context("clean up after the previous attempt")?;
        }
        Ok(())
    }

    /// Runs DEL for a sandbox whose processes have exited, and unpins its network namespace.
    /// Failures are retried in the background.
    pub async fn release(self: &Arc<Self>, id: &str) {
        if !self.entries.lock().contains_key(id) {
            return;
        }
        let manager = Arc::clone(self);
        let id = id.to_owned();
        // A separate task completes even if the caller is cancelled. `delete` reports its own
        // errors.
        let _ =
            tokio::spawn(
                async move { manager.delete(&id, |entry| entry.delete_at.is_none()).await },
            )
            .await;
    }

    /// Runs each DEL that is due once, and returns the errors.
    pub async fn delete_due(&self) -> Vec<anyhow::Error> {
        let is_due = |entry: &Entry| entry.delete_at.is_some_and(|at| at <= Instant::now());
        let deletions = futures::stream::iter(self.select(is_due))
            .map(|id| async move { self.delete(&id, is_due).await.err() });
        let errors: Vec<_> = deletions.buffer_unordered(CONCURRENT_RETRIES).collect().await;
        errors.into_iter().flatten().collect()
    }

    /// Retries DEL and repeats CHECK. Never returns.
    pub async fn maintain(self: Arc<Self>) {
        let retry = async {
            loop {
                self.delete_due().await;
                tokio::time::sleep(DELETE_BACKOFF.initial).await;
            }
        };
        let check = async {
            loop {
                for id in self
                    .select(|entry| entry.delete_at.is_none() && entry.attachment.result.is_some())
                {
                    self.check(&id).await;
                }
                tokio::time::sleep(CHECK_PERIOD).await;
            }
        };
        tokio::join!(retry, check);
    }

    /// Runs CHECK for one attachment. A failure only produces a warning and does not restart the
    /// pod, because plugins report false positives, for example for changes made by a later plugin
    /// in the chain.
    async fn check(&self, id: &str) {
        let _guard = self.locks.lock(id).await;
        let Some(attachment) = self.get(id, |entry| entry.delete_at.is_none()) else { return };
        if let Err(error) = attachment.check(self.timeout).await {
            self.warn(
                &attachment,
                "FailedNetworkCheck",
                &format!("The pod's network is not as it was set up: {error:#}"),
            );
        }
    }

    /// Takes the sandbox's lock, then runs DEL if the attachment still exists and matches
    /// `is_selected`.
    async fn delete(&self, id: &str, is_selected: impl Fn(&Entry) -> bool) -> Result<()> {
        let _guard = self.locks.lock(id).await;
        let Some(mut attachment) = self.get(id, is_selected) else { return Ok(()) };
        let deleted = attachment.delete(self.timeout).await;
        let path = netns::path(id);
        let outcome = deleted.and(blocking(move || netns::unpin(&path)).await);
        let stored = match &outcome {
            Ok(()) => self.remove(id),
            Err(error) => {
                attachment.failures += 1;
                let now = Timestamp::now().as_second();
                let is_last =
                    now - *attachment.first_failure.get_or_insert(now) > DELETE_RETRY_SECONDS_MAX;
                let next = if is_last { "giving up" } else { "retrying" };
                self.warn(
                    &attachment,
                    "FailedNetworkCleanup",
                    &format!("Failed to clean up the pod's network, {next}: {error:#}"),
                );
                let delete_at = Instant::now()
                    + DELETE_BACKOFF
                        .delay_after(attachment.failures)
                        .mul_f64(rand::random_range(0.75..1.25));
                if is_last {
                    self.remove(id)
                } else {
                    self.store(&attachment, Some(delete_at)).await
                }
            }
        };
        if let Err(error) = stored {
            tracing::warn!(
                sandbox = id,
                error = format!("{error:#}"),
                "cannot update a CNI attachment on disk"
            );
        }
        outcome
    }

    fn get(&self, id: &str, is_selected: impl Fn(&Entry) -> bool) -> Option<Attachment> {
        self.entries
            .lock()
            .get(id)
            .filter(|entry| is_selected(entry))
            .map(|entry| entry.attachment.clone())
    }

    fn select(&self, is_selected: impl Fn(&Entry) -> bool) -> Vec<String> {
        self.entries
            .lock()
            .iter()
            .filter(|(_, entry)| is_selected(entry))
            .map(|(id, _)| id.clone())
            .collect()
    }

    fn file(&self, id: &str) -> PathBuf {
        self.directory.join(format!("{id}.json"))
    }

    async fn store(&self, attachment: &Attachment, delete_at: Option<Instant>) -> Result<()> {
        self.entries
            .lock()
            .insert(attachment.id.clone(), Entry { attachment: attachment.clone(), delete_at });
        let directory = self.directory.clone();
        let file = self.file(&attachment.id);
        let attachment = attachment.clone();
        blocking(move || {
            let written =
                fs::create_dir_all(directory).and_then(|()| disk::replace(&file, &attachment));
            written.with_context(|| format!("write {}", file.display()))
        })
        .await
    }

    fn remove(&self, id: &str) -> Result<()> {
        self.entries.lock().remove(id);
        match in_place(|| fs::remove_file(self.file(id))) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => Ok(removed?),
        }
    }

    fn warn(&self, attachment: &Attachment, reason: &str, message: &str) {
        let pod = &attachment.pod;
        tracing::warn!(
            namespace = pod.namespace,
            pod = pod.name,
            sandbox = attachment.id,
            "{message}"
        );
        if let Some(recorder) = &self.recorder {
            recorder.event(pod, EventType::Warning, reason, message);
        }
    }
}

fn reference(pod: &SandboxConfig) -> ObjectReference {
    ObjectReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        namespace: pod.pod_namespace.clone(),
        name: pod.pod_name.clone(),
        uid: pod.pod_uid.clone(),
        field_path: String::new(),
    }
}

async fn blocking(work: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    tokio::task::spawn_blocking(work).await?
}

//! Gives each port on the node's addresses to one owner: a namespace, the ingress proxy or a
//! program of the machine.
//!
//! The first owner keeps a port, and the [`Ledger`] records that on disk. Service rules, the
//! ingress proxy's sockets and a pod's `hostPort` all wait for the ledger, so the node is the last
//! check, whatever the controllers have granted.

mod arbiter;
pub mod claims;
mod ledger;
pub mod report;
mod sockets;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use self::arbiter::Sources;
use self::claims::{Claim, ClaimKind, PodClaims};
pub use self::ledger::{Conflict, Ledger};
use crate::{Options, failures::Component, index::Key};

const LEDGER_FILE: &str = "ports.json";
/// A checkpoint that every version writes.
const NODE_CHECKPOINT: &str = "node.json";
/// Timeout of one wait for the decision about a pod's ports.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);

/// The ledger. `None` until the first decision on a node that has run without one; Services and
/// pods are served meanwhile.
pub type CurrentLedger = Option<Arc<Ledger>>;

#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    #[error("host {0}")]
    InUse(Box<Conflict>),
    #[error("the node has not assigned the pod's host ports yet")]
    Undecided,
}

#[derive(Default)]
struct Changes {
    /// Bounded by the number of Services.
    services: BTreeSet<Key>,
    has_claim_changes: bool,
    needs_pods: bool,
}

/// The state that the proxy's parts and the kubelet share.
#[derive(Default)]
pub struct Ports {
    file: PathBuf,
    ledger: watch::Sender<CurrentLedger>,
    changes: Mutex<Changes>,
    notify: Notify,
}

impl Ports {
    /// Reads the ledger. Call it before any checkpoint is written.
    #[must_use]
    pub fn load(checkpoints: &Path) -> Arc<Self> {
        let file = checkpoints.join(LEDGER_FILE);
        let stored = fs::read(&file).ok().and_then(|json| serde_json::from_slice(&json).ok());
        let stored = stored.or_else(|| {
            (!checkpoints.join(NODE_CHECKPOINT).exists()).then(ledger::StoredLedger::default)
        });
        let ledger = stored.map(|stored| Arc::new(Ledger::from_stored(stored, Instant::now())));
        Arc::new(Self { file, ledger: watch::Sender::new(ledger), ..Self::default() })
    }

    pub(crate) fn current(&self) -> CurrentLedger {
        self.ledger.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<CurrentLedger> {
        self.ledger.subscribe()
    }

    fn record(&self, change: impl FnOnce(&mut Changes)) {
        change(&mut self.changes.lock());
        self.notify.notify_one();
    }

    pub(crate) fn service_changed(&self, key: &Key) {
        self.record(|changes| changes.services.extend([key.clone()]));
    }

    /// Reports a change of the routing table's ports, of the ingress proxy's sockets or of a pod's
    /// ports.
    pub(crate) fn claims_changed(&self) {
        self.record(|changes| changes.has_claim_changes = true);
    }

    /// Starts the watch of the node's pods, which most nodes never need.
    pub fn watch_pods(&self) {
        self.record(|changes| changes.needs_pods = true);
    }

    /// Waits a bounded time for the decision about a pod's ports. Only a `hostPort` is refused: a
    /// pod with `hostNetwork` takes no traffic from another owner, and waits only so that its
    /// sockets are not taken for a program's.
    pub async fn admit(&self, pod: &PodClaims) -> Result<(), AdmissionError> {
        self.watch_pods();
        let conflict = |ledger: &Ledger, claim: &Claim| {
            ledger.conflicts.iter().find(|conflict| conflict.loser == *claim).cloned()
        };
        let is_decided = |ledger: &Ledger| {
            pod.0.iter().all(|claim| ledger.permits(claim) || conflict(ledger, claim).is_some())
        };
        let mut ledger_updates = self.subscribe();
        let decision = ledger_updates.wait_for(|ledger| ledger.as_deref().is_none_or(is_decided));
        drop(tokio::time::timeout(ADMISSION_TIMEOUT, decision).await);
        let Some(ledger) = self.current() else { return Ok(()) };
        match pod.0.iter().find(|claim| claim.kind == ClaimKind::HostPort && !ledger.permits(claim))
        {
            Some(claim) => Err(conflict(&ledger, claim)
                .map_or(AdmissionError::Undecided, |conflict| {
                    AdmissionError::InUse(Box::new(conflict))
                })),
            None => Ok(()),
        }
    }
}

/// The interval of retries, and of the checks of sockets and addresses.
fn poll_interval() -> Duration {
    Duration::from_secs(2).mul_f64(0.5 + rand::random::<f64>())
}

/// Runs until `cancel` fires.
pub(crate) async fn run(options: &Options, sources: Sources<'_>, cancel: &CancellationToken) {
    let nodes = sources.node.clone();
    tokio::select! {
        () = cancel.cancelled() => {}
        () = Box::pin(arbiter::run(options, sources, cancel)) => {}
        () = Box::pin(report::run(options, &nodes, cancel)) => {}
        () = save_changes(options) => {}
    }
}

/// Runs beside the decisions, so that a stalled disk delays no Service. Never returns.
async fn save_changes(options: &Options) {
    let mut ledger_updates = options.ports.subscribe();
    let mut saved = Vec::new();
    loop {
        let ledger = ledger_updates.borrow_and_update().clone();
        let json = ledger.and_then(|ledger| serde_json::to_vec(&ledger.to_stored()).ok());
        if let Some(json) = json.filter(|json| *json != saved) {
            let file = options.ports.file.clone();
            let write =
                tokio::task::spawn_blocking(move || replace_file(&file, &json).map(|()| json));
            let result = write.await.unwrap_or_else(|error| Err(io::Error::other(error)));
            let result =
                result.with_context(|| format!("cannot save {}", options.ports.file.display()));
            let Ok(json) = options.failures.record(Component::PortLedger, result) else {
                tokio::time::sleep(poll_interval()).await;
                continue;
            };
            saved = json;
        }
        drop(ledger_updates.changed().await);
    }
}

fn replace_file(file: &Path, contents: &[u8]) -> io::Result<()> {
    let staged = file.with_extension("tmp");
    let mut output = fs::File::create(&staged)?;
    output.write_all(contents)?;
    output.sync_data()?;
    fs::rename(staged, file)?;
    file.parent().map_or(Ok(()), |directory| fs::File::open(directory)?.sync_all())
}

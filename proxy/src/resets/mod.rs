//! Resets TCP connections to the pods of dead nodes, so that clients without timeouts reconnect.
//!
//! A client accepts a reset only with the exact next sequence number, which conntrack does not
//! expose. So the node sends the client a probe in the pod's name (`probe`). The client's kernel
//! responds with an ACK, and an nftables rule (`rules`) rejects that ACK with a reset that takes
//! its sequence number from it. This needs no access to the client's socket.
//!
//! `plan` selects the connections and `queue` paces the work. Invariant: every reset connection led
//! to an endpoint on a node that the failure detector reports as silent.

mod changes;
mod plan;
mod probe;
mod queue;
mod rules;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use kontiki_api::cidr::Cidr;
use kontiki_backoff::Exponential;
use kontiki_client::reflector::Reflector;
use parking_lot::RwLock;
use tokio::sync::watch;

pub(crate) use self::changes::Changes;
use self::{
    plan::{Path, Plan},
    probe::{Probe, ProbeSockets},
    queue::{Action, Queue},
    rules::RejectRules,
};
use crate::{
    Options,
    conntrack::{self, Flow, TcpState},
    endpoints::Family,
    failures::{Component, Failures},
    index::Index,
    ingress::ShardRecord,
    nft,
};

/// The pause between two rounds, each of which computes the plan and handles one batch.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_BACKOFF: Exponential =
    Exponential::new(Duration::from_millis(500), Duration::from_secs(30));

/// The addresses that the pods of a silent node can have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SilentNode {
    /// The node's own addresses, which its `hostNetwork` pods share with other programs.
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<Cidr>,
}

/// The nodes in [`Verdicts::silent`](crate::detector::Verdicts::silent), by name.
pub type SilentNodes = BTreeMap<String, SilentNode>;

/// The caches that the plan is computed from.
pub(crate) struct Sources {
    pub index: Arc<RwLock<Index>>,
    pub changes: Arc<Changes>,
    pub ingress_table: Reflector<ShardRecord>,
}

/// Resets connections until dropped. Returns at once if resets are off.
pub(crate) async fn run(options: &Options, sources: Sources) {
    let Some(silent) = options.silent.clone() else {
        return nft::delete_tables(rules::table_name).await;
    };
    let families = options.node_addresses.iter().map(Family::from_address).collect();
    run_with_retries(&families, silent, &sources, &options.failures).await;
}

async fn run_with_retries(
    families: &BTreeSet<Family>,
    silent: watch::Receiver<Arc<SilentNodes>>,
    sources: &Sources,
    failures: &Failures,
) {
    let mut backoff = RETRY_BACKOFF.start();
    loop {
        let started_at = Instant::now();
        let attempt = async {
            let resetter = Resetter::new(families, silent.clone(), sources, failures).await?;
            resetter.run().await
        };
        let Err(error) = failures.record(Component::Resets, attempt.await) else { return };
        tracing::warn!(error = format!("{error:#}"), "cannot reset connections to dead nodes");
        if started_at.elapsed() > rules::LIFETIME {
            backoff.reset();
        }
        tokio::time::sleep(backoff.next_delay().mul_f64(0.5 + rand::random::<f64>())).await;
    }
}

struct Resetter<'a> {
    families: &'a BTreeSet<Family>,
    silent: watch::Receiver<Arc<SilentNodes>>,
    sources: &'a Sources,
    failures: &'a Failures,
    sockets: Arc<ProbeSockets>,
    plan: Arc<Plan>,
    /// Whether the plan has grown since the last scan of the conntrack table.
    has_plan_grown: bool,
    /// Whether the last scan found more connections than the queue holds.
    has_backlog: bool,
    queue: Queue,
    rules: RejectRules,
}

impl<'a> Resetter<'a> {
    /// Tries each kernel feature that resets need, so that a missing one is reported before a node
    /// dies. Removes the rules that a previous process left.
    async fn new(
        families: &'a BTreeSet<Family>,
        silent: watch::Receiver<Arc<SilentNodes>>,
        sources: &'a Sources,
        failures: &'a Failures,
    ) -> Result<Self> {
        let rules = RejectRules::check(families).await?;
        let sockets = ProbeSockets::open(families).context("open a raw socket")?;
        blocking(|| conntrack::Socket::open()?.dump_flows(Family::V4, true, drop))
            .await
            .context("read the conntrack table")?;
        failures.clear(Component::Resets);
        Ok(Self {
            families,
            silent,
            sources,
            failures,
            sockets: Arc::new(sockets),
            plan: Arc::default(),
            has_plan_grown: false,
            has_backlog: false,
            queue: Queue::default(),
            rules,
        })
    }

    /// Returns `Ok` once the failure detector has stopped.
    async fn run(mut self) -> Result<()> {
        loop {
            self.update_plan();
            if self.has_plan_grown || (self.has_backlog && self.queue.is_empty()) {
                self.scan().await?;
                // A scan of a large table takes long enough for the node to return.
                self.update_plan();
            }
            self.rules.apply(Instant::now()).await?;
            self.run_batch().await?;
            tokio::time::sleep(ROUND_INTERVAL).await;
            if !self.queue.is_empty() || self.has_backlog || self.has_plan_grown {
                continue;
            }
            let has_silent_nodes = !self.silent.borrow().is_empty();
            tokio::select! {
                changed = self.silent.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                }
                () = self.sources.changes.wait(), if has_silent_nodes => {}
                () = self.rules.expired() => {}
            }
        }
    }

    /// Computes the plan, and abandons the resets that it does not permit.
    fn update_plan(&mut self) {
        let silent = Arc::clone(&self.silent.borrow_and_update());
        let plan = if silent.is_empty() {
            self.failures.clear(Component::Resets);
            Plan::default()
        } else {
            let shards = self.sources.ingress_table.list();
            let ingress_backends = shards.iter().flat_map(|shard| shard.backends()).collect();
            let removed = self.sources.changes.removed_endpoints(Instant::now());
            Plan::new(&silent, &self.sources.index.read(), &removed, &ingress_backends)
        };
        if plan != *self.plan {
            self.has_plan_grown |= plan.may_permit_more_than(&self.plan);
            self.queue.retain(|flow| plan.permits(Path::of(flow)));
            self.rules.retain(|path| plan.permits(*path));
            self.plan = Arc::new(plan);
        }
    }

    /// Queues the connections that the plan permits to reset.
    async fn scan(&mut self) -> Result<()> {
        let families = self.families.clone();
        let plan = Arc::clone(&self.plan);
        let queued = self.queue.connections();
        let capacity = self.queue.remaining_capacity();
        let dump = move || {
            let mut socket = conntrack::Socket::open()?;
            let mut flows = Vec::new();
            for family in families {
                socket.dump_flows(family, false, |flow| {
                    if flows.len() < capacity
                        && flow.tcp_state.is_some_and(|state| state != TcpState::Closed)
                        && plan.permits(Path::of(&flow))
                        && !queued.contains(&queue::connection(&flow))
                    {
                        flows.push(flow);
                    }
                })?;
            }
            Ok(flows)
        };
        let flows: Vec<Flow> = blocking(dump).await.context("read the conntrack table")?;
        self.has_plan_grown = false;
        self.has_backlog = flows.len() == capacity;
        if !flows.is_empty() {
            tracing::warn!(count = flows.len(), "resetting connections to the pods of a dead node");
            self.rules.extend(flows.iter().map(Path::of));
            self.queue.extend(flows);
        }
        Ok(())
    }

    async fn run_batch(&mut self) -> Result<()> {
        let batch = self.queue.next_batch(Instant::now());
        if batch.is_empty() {
            return Ok(());
        }
        let sockets = Arc::clone(&self.sockets);
        let outcome = blocking(move || execute(&sockets, &batch)).await;
        let ProbeCounts { sent, denied } = outcome.context("delete a conntrack entry")?;
        if sent > 0 {
            self.failures.clear(Component::Resets);
        } else if denied > 0 {
            let message = "a firewall rule drops the node's outgoing packets to the clients";
            self.failures.set(Component::Resets, message.to_owned());
        }
        Ok(())
    }
}

#[derive(Default)]
struct ProbeCounts {
    sent: usize,
    /// Dropped by the node's firewall.
    denied: usize,
}

/// Performs blocking I/O.
fn execute(sockets: &ProbeSockets, batch: &[(Action, Arc<Flow>)]) -> io::Result<ProbeCounts> {
    let mut conntrack = conntrack::Socket::open()?;
    let mut counts = ProbeCounts::default();
    for (action, flow) in batch {
        match action {
            Action::Probe(probe) => match sockets.send(*probe, flow) {
                Ok(()) => counts.sent += 1,
                // A firewall may rightly drop the other probe as invalid.
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied
                        && *probe == Probe::SynAck =>
                {
                    counts.denied += 1;
                }
                // Such as a missing route to a client that is gone. It counts as packet loss.
                Err(_) => {}
            },
            Action::Delete => conntrack.delete(Family::from_address(&flow.reply_source.0), flow)?,
        }
    }
    Ok(counts)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

#[cfg(test)]
mod tests;

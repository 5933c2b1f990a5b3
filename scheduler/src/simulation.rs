//! Scheduling simulation for the cluster autoscaler: where would a pod fit if nodes were added or
//! removed?
//!
//! A [`Watcher`] keeps the same cache as the scheduler. A [`Simulation`] changes such a cache and
//! runs the filters on it. Invariant: dropping a simulation restores the cache.

use std::{sync::Arc, time::Instant};

use kontiki_client::Client;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::{
    cluster::Cluster,
    cycle::{FilterResult, Scheduler},
    driver::event_handlers::Informers,
    model::{Node, Pod},
    plugins::Rejection,
    queue::Queue,
};

/// Watches everything that scheduling depends on.
pub struct Watcher {
    informers: Informers,
    cluster: Cluster,
}

impl Watcher {
    /// Starts the watches, which run until `cancel` and signal each change on `changed`.
    pub fn start(client: &Client, changed: &Arc<Notify>, cancel: &CancellationToken) -> Self {
        Self { informers: Informers::start(client, changed, cancel), cluster: Cluster::default() }
    }

    /// Waits until every kind has been listed.
    pub async fn synced(&self) {
        self.informers.synced().await;
    }

    /// Applies the pending events. Returns the cache and all pods, including unscheduled pods.
    pub fn update(&mut self) -> (&mut Cluster, Vec<Arc<Pod>>) {
        // Pass no scheduler names, so that no pod is queued.
        self.informers.apply(&mut self.cluster, &mut Queue::default(), &[], Instant::now());
        self.cluster.groups.changed.clear();
        self.cluster.reorder();
        (&mut self.cluster, self.informers.pods().cloned().collect())
    }
}

/// An undo log entry, which reverts one change.
enum Undo {
    RemoveNode(String),
    RestoreNode(Arc<Node>),
    RemovePod(String),
    RestorePod(Arc<Pod>, String),
}

/// A point to which a [`Simulation`] can roll back.
#[derive(Clone, Copy)]
pub struct Checkpoint(usize);

/// A cluster with hypothetical changes.
pub struct Simulation<'a> {
    cluster: &'a mut Cluster,
    scheduler: Scheduler,
    undo: Vec<Undo>,
}

impl<'a> Simulation<'a> {
    /// Starts a simulation on `cluster` with an empty undo log.
    pub fn new(cluster: &'a mut Cluster) -> Self {
        Self { cluster, scheduler: Scheduler::default(), undo: Vec::new() }
    }

    /// The cluster with the changes so far.
    pub fn cluster(&self) -> &Cluster {
        self.cluster
    }

    /// Adds a node without pods. No existing node may have the same name.
    pub fn add_node(&mut self, node: Node) {
        self.undo.push(Undo::RemoveNode(node.metadata.name.clone()));
        self.cluster.set_node(Arc::new(node));
    }

    /// Removes a node. Its pods are not counted on any node until they are placed again.
    pub fn remove_node(&mut self, name: &str) {
        if let Some(info) = self.cluster.node(name) {
            self.undo.push(Undo::RestoreNode(Arc::clone(&info.node)));
            self.cluster.remove_node(name);
        }
    }

    /// Puts a pod on a node without checking that it fits. For a pod that is already placed,
    /// `origin` is the version to restore on rollback.
    pub fn place(&mut self, pod: Arc<Pod>, node: &str, origin: Option<&Arc<Pod>>) {
        let uid = &pod.metadata.uid;
        self.undo.push(match origin.zip(self.cluster.node_name_of(uid)) {
            Some((origin, node)) => Undo::RestorePod(Arc::clone(origin), node.to_owned()),
            None => Undo::RemovePod(uid.clone()),
        });
        self.cluster.place(pod, node);
    }

    /// Runs the scheduler's filters for a pod that has no `nodeName`; see [`Scheduler::filter`].
    pub fn filter(&mut self, pod: &Arc<Pod>) -> Result<FilterResult<'_>, Rejection> {
        self.cluster.reorder();
        self.scheduler.filter(pod, self.cluster)
    }

    /// Returns a checkpoint of the current state, for use with `roll_back`.
    pub fn checkpoint(&self) -> Checkpoint {
        Checkpoint(self.undo.len())
    }

    /// Reverts the changes after a checkpoint.
    pub fn roll_back(&mut self, checkpoint: Checkpoint) {
        for undo in self.undo.drain(checkpoint.0..).rev() {
            match undo {
                Undo::RemoveNode(name) => self.cluster.remove_node(&name),
                Undo::RestoreNode(node) => self.cluster.set_node(node),
                Undo::RemovePod(uid) => drop(self.cluster.remove_pod(&uid)),
                Undo::RestorePod(pod, node) => self.cluster.place(pod, &node),
            }
        }
        self.cluster.reorder();
    }
}

impl Drop for Simulation<'_> {
    fn drop(&mut self) {
        self.roll_back(Checkpoint(0));
    }
}

//! The administrator's view of the cluster, from watches of the run's Nodes, pods and
//! EndpointSlices.
//!
//! It determines whether a Deployment has converged, measures pod startup, and detects NotReady
//! nodes and evicted pods.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use kontiki_api::object::Metadata;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::{sync::Notify, task::JoinSet};

use crate::{
    client::Client,
    manifests::RUN_LABEL,
    node::{Conditions, ENDPOINT_SLICES, NODES, NodeObject},
    options::App,
    stats::SharedStats,
    watch::{Handler, Watch},
};

pub struct Observer {
    pub state: Mutex<State>,
    /// One notifier per Deployment, signalled when the Deployment's counts may have changed.
    changed: Vec<Notify>,
    stats: SharedStats,
}

#[derive(Default)]
pub struct State {
    /// Counts per Deployment, indexed by [`App::index`].
    pub apps: Vec<Counts>,
    /// Pods and EndpointSlices by UID.
    pods: HashMap<Box<str>, Pod>,
    slices: HashMap<Box<str>, Slice>,
    /// The resource version of the last change to an EndpointSlice.
    pub slices_version: u64,
    pub schedulable_nodes: HashSet<String>,
    /// Every node that has been NotReady at any time.
    pub not_ready_nodes: BTreeSet<String>,
    pub evicted_pods: BTreeSet<String>,
}

/// Pod, EndpointSlice and endpoint counts of one Deployment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub pods: u32,
    /// Ready pods of revisions 1 and 2.
    pub ready: [u32; 2],
    slices: u32,
    endpoints: u32,
    ready_endpoints: u32,
    /// Whether the Deployment has converged and is not being changed. A ready pod that terminates
    /// in this state counts as evicted.
    pub is_settled: bool,
}

/// The desired state of a Deployment in a phase.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DesiredState {
    Created,
    Rolled,
    Deleted,
}

struct Pod {
    app: usize,
    revision: usize,
    is_ready: bool,
    /// The estimated creation time; `None` once the pod's startup latency has been recorded.
    created: Option<Timestamp>,
}

struct Slice {
    app: usize,
    endpoints: u32,
    ready_endpoints: u32,
}

#[derive(Deserialize)]
struct PodObject {
    metadata: Metadata,
    #[serde(default)]
    status: Conditions,
}

#[derive(Deserialize)]
struct SliceObject {
    metadata: Metadata,
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Deserialize)]
struct Endpoint {
    conditions: EndpointConditions,
}

#[derive(Deserialize)]
struct EndpointConditions {
    ready: Option<bool>,
}

/// The [`App::index`] in an object's `app` label.
fn app_index(metadata: &Metadata) -> Option<usize> {
    metadata.labels.get("app")?.parse().ok()
}

impl Counts {
    pub fn has_reached(&self, app: &App, desired: DesiredState) -> bool {
        let ready = match desired {
            DesiredState::Created => self.ready[0],
            DesiredState::Rolled => self.ready[1],
            DesiredState::Deleted => return self.pods == 0 && self.slices == 0,
        };
        let endpoints = if app.has_service { app.replicas } else { 0 };
        (self.pods, ready, self.endpoints, self.ready_endpoints)
            == (app.replicas, app.replicas, endpoints, endpoints)
    }
}

impl State {
    fn known_app_index(&self, metadata: &Metadata) -> Option<usize> {
        app_index(metadata).filter(|index| *index < self.apps.len())
    }

    /// Returns the pod's startup latency when it is first seen ready.
    fn update_pod(&mut self, object: PodObject, now: Timestamp) -> Option<Duration> {
        let PodObject { metadata, status } = object;
        let app = self.known_app_index(&metadata)?;
        let is_terminating = metadata.deletion_timestamp.is_some();
        let previous = self.take_pod(&metadata.uid);
        let is_lost = is_terminating
            && self.apps[app].is_settled
            && previous.as_ref().is_some_and(|pod| pod.is_ready);
        if is_lost || status.is_true("DisruptionTarget") {
            self.evicted_pods.insert(metadata.name);
        }
        // Estimate the creation time as the first watch event, but no later than one second after
        // creationTimestamp, which is truncated to seconds. The cap applies only if the watch lags.
        let latest = metadata
            .creation_timestamp
            .and_then(|time| time.checked_add(Duration::from_secs(1)).ok())
            .unwrap_or(now);
        let mut created = previous.map_or(Some(now.min(latest)), |pod| pod.created);
        let is_ready = status.is_true("Ready") && !is_terminating;
        let revision =
            usize::from(metadata.labels.get("revision").is_some_and(|label| label == "2"));
        let startup =
            created.take_if(|_| is_ready).map(|created| now.duration_since(created).unsigned_abs());
        self.apps[app].pods += 1;
        self.apps[app].ready[revision] += u32::from(is_ready);
        self.pods.insert(metadata.uid.into(), Pod { app, revision, is_ready, created });
        startup
    }

    fn take_pod(&mut self, uid: &str) -> Option<Pod> {
        let pod = self.pods.remove(uid)?;
        self.apps[pod.app].pods -= 1;
        self.apps[pod.app].ready[pod.revision] -= u32::from(pod.is_ready);
        Some(pod)
    }

    /// `name` identifies the pod in the report.
    fn delete_pod(&mut self, uid: &str, name: &str) {
        if self.take_pod(uid).is_some_and(|pod| pod.is_ready && self.apps[pod.app].is_settled) {
            self.evicted_pods.insert(name.to_owned());
        }
    }

    fn update_slice(&mut self, object: SliceObject) {
        let Some(app) = self.known_app_index(&object.metadata) else { return };
        self.delete_slice(&object.metadata.uid);
        let all_endpoints = object.endpoints.unwrap_or_default();
        let ready_endpoints = all_endpoints
            .iter()
            .filter(|endpoint| endpoint.conditions.ready != Some(false))
            .count() as u32;
        let counts = &mut self.apps[app];
        let endpoints = all_endpoints.len() as u32;
        counts.slices += 1;
        counts.endpoints += endpoints;
        counts.ready_endpoints += ready_endpoints;
        self.slices.insert(object.metadata.uid.into(), Slice { app, endpoints, ready_endpoints });
    }

    fn delete_slice(&mut self, uid: &str) {
        let Some(slice) = self.slices.remove(uid) else { return };
        let counts = &mut self.apps[slice.app];
        counts.slices -= 1;
        counts.endpoints -= slice.endpoints;
        counts.ready_endpoints -= slice.ready_endpoints;
    }

    fn update_node(&mut self, object: &NodeObject) {
        let name = &object.metadata.name;
        if !object.is_ready() {
            self.not_ready_nodes.insert(name.clone());
        }
        if object.is_schedulable() {
            self.schedulable_nodes.insert(name.clone());
        } else {
            self.schedulable_nodes.remove(name);
        }
    }
}

impl Observer {
    /// Starts the watches, which stop when the returned tasks are dropped.
    pub fn start(client: &Arc<Client>, run: &str, apps: usize) -> (Arc<Self>, JoinSet<()>) {
        let observer = Arc::new(Self {
            state: Mutex::new(State { apps: vec![Counts::default(); apps], ..State::default() }),
            changed: (0..apps).map(|_| Notify::new()).collect(),
            stats: Arc::clone(client.stats()),
        });
        let selector = format!("labelSelector={RUN_LABEL}%3D{run}");
        let watch = |resource, path| Watch::new(client, resource, path, &selector).for_observer();
        let mut tasks = JoinSet::new();
        tasks.spawn(watch("nodes", NODES).handle(Arc::new(NodeHandler(Arc::clone(&observer)))));
        tasks.spawn(
            watch("pods", "/api/v1/pods").handle(Arc::new(PodHandler(Arc::clone(&observer)))),
        );
        tasks.spawn(
            watch("endpointslices", ENDPOINT_SLICES)
                .handle(Arc::new(SliceHandler(Arc::clone(&observer)))),
        );
        (observer, tasks)
    }

    /// Waits until a Deployment has reached `desired`, and marks it as settled. Each Deployment may
    /// have one waiter.
    pub async fn wait_until_settled(&self, app: &App, desired: DesiredState) {
        loop {
            {
                let counts = &mut self.state.lock().apps[app.index];
                if counts.has_reached(app, desired) {
                    counts.is_settled = true;
                    return;
                }
            }
            self.changed[app.index].notified().await;
        }
    }

    /// Applies an update of an object of the Deployment `app`, and wakes its waiter.
    fn update_state<T>(&self, app: Option<usize>, update: impl FnOnce(&mut State) -> T) -> T {
        let result = update(&mut self.state.lock());
        app.and_then(|app| self.changed.get(app)).into_iter().for_each(Notify::notify_one);
        result
    }
}

struct NodeHandler(Arc<Observer>);
struct PodHandler(Arc<Observer>);
struct SliceHandler(Arc<Observer>);

/// The UIDs in `cached` that are missing from `listed`.
fn missing_uids<'a, T>(
    cached: &HashMap<Box<str>, T>,
    listed: impl Iterator<Item = &'a Metadata>,
) -> Vec<Box<str>> {
    let listed: HashSet<&str> = listed.map(|metadata| metadata.uid.as_str()).collect();
    cached.keys().filter(|uid| !listed.contains(&***uid)).cloned().collect()
}

impl Handler for NodeHandler {
    type Object = NodeObject;

    fn replace(&self, objects: Vec<NodeObject>) {
        let mut state = self.0.state.lock();
        state.schedulable_nodes.clear();
        objects.iter().for_each(|object| state.update_node(object));
    }

    fn update(&self, object: NodeObject) {
        self.0.state.lock().update_node(&object);
    }

    fn delete(&self, object: NodeObject) {
        self.0.state.lock().schedulable_nodes.remove(&object.metadata.name);
    }
}

impl Handler for PodHandler {
    type Object = PodObject;

    fn replace(&self, objects: Vec<PodObject>) {
        let mut state = self.0.state.lock();
        let deleted_uids = missing_uids(&state.pods, objects.iter().map(|object| &object.metadata));
        deleted_uids.iter().for_each(|uid| state.delete_pod(uid, uid));
        drop(state);
        self.0.stats.lock().pods_deleted += deleted_uids.len() as u64;
        objects.into_iter().for_each(|object| self.update(object));
        self.0.changed.iter().for_each(Notify::notify_one);
    }

    fn update(&self, object: PodObject) {
        let app = app_index(&object.metadata);
        if let Some(startup) =
            self.0.update_state(app, |state| state.update_pod(object, Timestamp::now()))
        {
            self.0.stats.lock().pod_startup.record(startup);
        }
    }

    fn delete(&self, object: PodObject) {
        let app = app_index(&object.metadata);
        let Metadata { name, uid, .. } = object.metadata;
        self.0.stats.lock().pods_deleted += 1;
        self.0.update_state(app, |state| state.delete_pod(&uid, &name));
    }
}

impl SliceHandler {
    /// Records an EndpointSlice's resource version and returns the index of its Deployment.
    fn receive(&self, metadata: &Metadata) -> Option<usize> {
        let mut state = self.0.state.lock();
        state.slices_version =
            state.slices_version.max(metadata.resource_version.parse().unwrap_or_default());
        state.known_app_index(metadata)
    }
}

impl Handler for SliceHandler {
    type Object = SliceObject;

    fn replace(&self, objects: Vec<SliceObject>) {
        let mut state = self.0.state.lock();
        let deleted_uids =
            missing_uids(&state.slices, objects.iter().map(|object| &object.metadata));
        deleted_uids.iter().for_each(|uid| state.delete_slice(uid));
        drop(state);
        objects.into_iter().for_each(|object| self.update(object));
        self.0.changed.iter().for_each(Notify::notify_one);
    }

    fn update(&self, object: SliceObject) {
        self.0.update_state(self.receive(&object.metadata), |state| state.update_slice(object));
    }

    fn delete(&self, object: SliceObject) {
        self.0.update_state(self.receive(&object.metadata), |state| {
            state.delete_slice(&object.metadata.uid);
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const APP: App = App { index: 0, namespace: 0, replicas: 1, has_service: false };

    fn state() -> State {
        State { apps: vec![Counts::default()], ..State::default() }
    }

    fn at(milliseconds: i64) -> Timestamp {
        Timestamp::from_millisecond(milliseconds).unwrap()
    }

    fn pod(name: &str, revision: &str, condition: &str, is_terminating: bool) -> PodObject {
        let metadata = json!({
            "name": name,
            "uid": name,
            "resourceVersion": "1",
            "labels": {"app": "0", "revision": revision},
            "creationTimestamp": at(0),
            "deletionTimestamp": is_terminating.then(|| at(0)),
        });
        let status = json!({"conditions": [{"type": condition, "status": "True"}]});
        serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap()
    }

    #[test]
    fn pod_startup_latency_is_recorded_once_and_includes_watch_lag() {
        let mut state = state();
        assert_eq!(state.update_pod(pod("a", "1", "PodScheduled", false), at(300)), None);
        assert_eq!(
            state.update_pod(pod("a", "1", "Ready", false), at(500)),
            Some(Duration::from_millis(200))
        );
        assert_eq!(state.update_pod(pod("a", "1", "Ready", false), at(600)), None);
        assert_eq!(
            state.update_pod(pod("late", "1", "Ready", false), at(9000)),
            Some(Duration::from_secs(8))
        );
    }

    #[test]
    fn a_rollout_converges_when_the_old_pod_is_gone() {
        let mut state = state();
        state.update_pod(pod("old", "1", "Ready", false), at(0));
        assert!(state.apps[0].has_reached(&APP, DesiredState::Created));
        assert!(
            !state.apps[0].has_reached(&App { has_service: true, ..APP }, DesiredState::Created)
        );
        state.update_pod(pod("new", "2", "Ready", false), at(0));
        state.update_pod(pod("old", "1", "Ready", true), at(0));
        assert!(!state.apps[0].has_reached(&APP, DesiredState::Rolled));
        state.delete_pod("old", "old");
        assert!(state.apps[0].has_reached(&APP, DesiredState::Rolled));
        assert!(state.evicted_pods.is_empty());
    }

    #[test]
    fn disrupted_pods_and_pods_lost_from_settled_deployment_count_as_evicted() {
        let mut state = state();
        state.update_pod(pod("disrupted", "1", "DisruptionTarget", false), at(0));
        state.update_pod(pod("terminating", "1", "Ready", false), at(0));
        state.update_pod(pod("vanished", "1", "Ready", false), at(0));
        state.apps[0].is_settled = true;
        state.update_pod(pod("terminating", "1", "Ready", true), at(0));
        state.delete_pod("vanished", "vanished");
        assert_eq!(Vec::from_iter(state.evicted_pods), ["disrupted", "terminating", "vanished"]);
    }
}

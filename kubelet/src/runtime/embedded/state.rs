//! The in-memory state of sandboxes and containers, built from the records and the shims' events.
//!
//! Invariant: a container that has exited never returns to running, in whatever order its events
//! arrive.

use std::{collections::HashMap, sync::Arc};

use kontiki_shim::protocol::ContainerStatus;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, broadcast, watch};

use super::records::{ContainerRecord, SandboxRecord};
use crate::runtime::{Container, ContainerState, Sandbox, SandboxState};

/// Capacity of the event channel. A receiver that lags further must resync all pods.
const EVENTS_MAX: usize = 1024;

struct SandboxEntry {
    record: SandboxRecord,
    ready: bool,
    /// Whether the sandbox is reported as not ready although its shim is running, so that the
    /// kubelet replaces it.
    is_retired: bool,
    /// Admits one request to start a probe's or hook's command. The shim handles requests serially,
    /// and while it waits for a hung disk, each further probe would block another thread.
    command_limit: Arc<Semaphore>,
}

struct ContainerEntry {
    record: ContainerRecord,
    /// `None` until the container starts.
    status: watch::Sender<Option<ContainerStatus>>,
    /// Whether the shim died while the container was running.
    lost: bool,
}

#[derive(Default)]
struct Tables {
    sandboxes: HashMap<String, SandboxEntry>,
    containers: HashMap<String, ContainerEntry>,
}

pub struct State {
    tables: Mutex<Tables>,
    events: broadcast::Sender<String>,
}

impl State {
    pub fn new() -> Self {
        Self { tables: Mutex::default(), events: broadcast::Sender::new(EVENTS_MAX) }
    }

    pub fn events(&self) -> broadcast::Receiver<String> {
        self.events.subscribe()
    }

    fn notify(&self, pod_uid: &str) {
        // There is no receiver until the kubelet has started.
        let _ = self.events.send(pod_uid.to_owned());
    }

    pub fn add_sandbox(&self, record: SandboxRecord, ready: bool) {
        let pod_uid = record.pod_uid.clone();
        let command_limit = Arc::new(Semaphore::new(1));
        let entry = SandboxEntry { record, ready, is_retired: false, command_limit };
        self.tables.lock().sandboxes.insert(entry.record.id.clone(), entry);
        self.notify(&pod_uid);
    }

    pub fn add_container(&self, record: ContainerRecord, status: Option<ContainerStatus>) {
        let entry = ContainerEntry { record, status: watch::Sender::new(status), lost: false };
        self.tables.lock().containers.insert(entry.record.id.clone(), entry);
    }

    pub fn sandbox(&self, id: &str) -> Option<SandboxRecord> {
        self.tables.lock().sandboxes.get(id).map(|entry| entry.record.clone())
    }

    pub fn command_limit(&self, sandbox: &str) -> Option<Arc<Semaphore>> {
        self.tables.lock().sandboxes.get(sandbox).map(|entry| Arc::clone(&entry.command_limit))
    }

    /// The hostPorts of the ready sandboxes, each with its target pod IP.
    pub fn host_ports(&self) -> Vec<(std::net::IpAddr, crate::network::host_ports::HostPort)> {
        let tables = self.tables.lock();
        let ready = tables.sandboxes.values().filter(|entry| entry.ready);
        ready
            .flat_map(|entry| {
                let ports = entry.record.host_ports.iter();
                ports.flat_map(|port| {
                    entry.record.addresses().map(|address| (address, port.clone()))
                })
            })
            .collect()
    }

    /// Sandboxes on the built-in pod network, with their addresses.
    pub fn veth_sandboxes(&self) -> Vec<(String, Vec<std::net::IpAddr>)> {
        let tables = self.tables.lock();
        let ready =
            tables.sandboxes.values().filter(|entry| entry.ready && entry.record.has_veth());
        ready.map(|entry| (entry.record.id.clone(), entry.record.addresses().collect())).collect()
    }

    /// Reports the sandbox as not ready, so that the kubelet stops its containers and creates a new
    /// sandbox.
    pub fn retire(&self, id: &str) {
        if let Some(entry) =
            self.tables.lock().sandboxes.get_mut(id).filter(|entry| !entry.is_retired)
        {
            tracing::info!(
                pod = entry.record.pod_name,
                "replacing a sandbox whose address is outside the node's pod CIDR"
            );
            entry.is_retired = true;
            self.notify(&entry.record.pod_uid);
        }
    }

    pub fn is_ready(&self, id: &str) -> bool {
        self.tables.lock().sandboxes.get(id).is_some_and(|entry| entry.ready)
    }

    pub fn container(&self, id: &str) -> Option<ContainerRecord> {
        self.tables.lock().containers.get(id).map(|entry| entry.record.clone())
    }

    pub fn sandbox_containers(&self, sandbox: &str) -> Vec<ContainerRecord> {
        let tables = self.tables.lock();
        tables
            .containers
            .values()
            .filter(|entry| entry.record.sandbox_id == sandbox)
            .map(|entry| entry.record.clone())
            .collect()
    }

    /// Subscribes to a container's status.
    pub fn subscribe(&self, id: &str) -> Option<watch::Receiver<Option<ContainerStatus>>> {
        self.tables.lock().containers.get(id).map(|entry| entry.status.subscribe())
    }

    /// Records a container's status. Updates after its exit are ignored.
    pub fn update_status(&self, status: ContainerStatus) {
        let pod_uid = {
            let tables = self.tables.lock();
            let Some(entry) = tables.containers.get(&status.id) else { return };
            let changed = entry.status.send_if_modified(|current| {
                let newer = current
                    .as_ref()
                    .is_none_or(|current| current.finished_at == 0 && *current != status);
                if newer {
                    *current = Some(status);
                }
                newer
            });
            let pod = tables
                .sandboxes
                .get(&entry.record.sandbox_id)
                .map(|sandbox| sandbox.record.pod_uid.clone());
            pod.filter(|_| changed)
        };
        if let Some(pod_uid) = pod_uid {
            self.notify(&pod_uid);
        }
    }

    /// Handles the exit of a sandbox's shim. Started containers without a reported exit are marked
    /// as lost.
    pub fn record_shim_exit(&self, id: &str) {
        let pod_uid = {
            let mut tables = self.tables.lock();
            let Some(sandbox) = tables.sandboxes.get_mut(id) else { return };
            sandbox.ready = false;
            let pod_uid = sandbox.record.pod_uid.clone();
            for entry in
                tables.containers.values_mut().filter(|entry| entry.record.sandbox_id == id)
            {
                entry.lost |=
                    entry.status.borrow().as_ref().is_some_and(|status| status.finished_at == 0);
                // Wake the tasks waiting for the container to exit.
                entry.status.send_modify(|_| {});
            }
            pod_uid
        };
        self.notify(&pod_uid);
    }

    /// Whether a container is not running: exited, lost, never started or removed.
    pub fn is_stopped(&self, id: &str) -> bool {
        let tables = self.tables.lock();
        tables.containers.get(id).is_none_or(|entry| {
            entry.lost
                || entry.status.borrow().as_ref().is_none_or(|status| status.finished_at != 0)
        })
    }

    pub fn remove_sandbox(&self, id: &str) {
        self.tables.lock().sandboxes.remove(id);
    }

    pub fn remove_container(&self, id: &str) {
        self.tables.lock().containers.remove(id);
    }

    pub fn sandboxes(&self) -> Vec<Sandbox> {
        self.tables.lock().sandboxes.values().map(describe_sandbox).collect()
    }

    /// The sandboxes and containers of one pod. Other pods' entries are scanned but not cloned.
    pub fn pod_state(&self, uid: &str) -> (Vec<Sandbox>, Vec<Container>) {
        let tables = self.tables.lock();
        let pod_sandboxes = tables.sandboxes.values().filter(|entry| entry.record.pod_uid == uid);
        let sandboxes: Vec<_> = pod_sandboxes.map(describe_sandbox).collect();
        let is_inside = |entry: &&ContainerEntry| {
            sandboxes.iter().any(|sandbox| sandbox.id == entry.record.sandbox_id)
        };
        let containers =
            tables.containers.values().filter(is_inside).map(describe_container).collect();
        (sandboxes, containers)
    }

    pub fn containers(&self) -> Vec<Container> {
        self.tables.lock().containers.values().map(describe_container).collect()
    }
}

fn describe_sandbox(entry: &SandboxEntry) -> Sandbox {
    Sandbox {
        id: entry.record.id.clone(),
        pod_uid: entry.record.pod_uid.clone(),
        pod_name: entry.record.pod_name.clone(),
        pod_namespace: entry.record.pod_namespace.clone(),
        attempt: entry.record.attempt,
        state: if entry.ready && !entry.is_retired {
            SandboxState::Ready
        } else {
            SandboxState::NotReady
        },
        ips: entry.record.addresses().map(|address| address.to_string()).collect(),
        created_at: entry.record.created_at,
    }
}

fn describe_container(entry: &ContainerEntry) -> Container {
    let record = &entry.record;
    let current = entry.status.borrow();
    let status = current.clone().unwrap_or_default();
    let state = match (&*current, entry.lost) {
        // The exit event may arrive after the shim has exited.
        (Some(status), _) if status.finished_at != 0 => ContainerState::Exited,
        (_, true) => ContainerState::Unknown,
        (None, _) => ContainerState::Created,
        (Some(_), _) => ContainerState::Running,
    };
    Container {
        id: record.id.clone(),
        sandbox_id: record.sandbox_id.clone(),
        name: record.name.clone(),
        attempt: record.attempt,
        image: record.image.clone(),
        image_ref: record.image_ref.clone(),
        state,
        created_at: record.created_at,
        started_at: status.started_at,
        finished_at: status.finished_at,
        exit_code: status.exit_code,
        reason: status.reason,
        message: status.message,
        pid: u32::try_from(status.pid).unwrap_or(0),
        log_path: record.log_path.clone(),
        labels: record.labels.clone(),
        user: record.user.clone(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn state() -> State {
        let state = State::new();
        state.add_sandbox(
            SandboxRecord { id: "s".into(), pod_uid: "u".into(), ..SandboxRecord::default() },
            true,
        );
        let record = ContainerRecord {
            id: "c".into(),
            sandbox_id: "s".into(),
            ..ContainerRecord::default()
        };
        state.add_container(record, None);
        state
    }

    fn status(finished_at: i64) -> ContainerStatus {
        ContainerStatus {
            id: "c".into(),
            pid: 7,
            started_at: 1,
            finished_at,
            ..ContainerStatus::default()
        }
    }

    #[test]
    fn late_start_event_does_not_override_exit() {
        let state = state();
        assert_eq!(state.containers()[0].state, ContainerState::Created);
        state.update_status(status(5));
        state.update_status(status(0));
        assert_eq!(state.containers()[0].state, ContainerState::Exited);
        assert!(state.is_stopped("c"));
    }

    #[test]
    fn pod_state_includes_only_its_own_sandboxes_and_containers() {
        let state = state();
        state.add_sandbox(
            SandboxRecord { id: "t".into(), pod_uid: "other".into(), ..SandboxRecord::default() },
            true,
        );
        let count = |uid: &str| {
            let (sandboxes, containers) = state.pod_state(uid);
            (sandboxes.len(), containers.len())
        };
        assert_eq!((count("u"), count("other"), count("none")), ((1, 1), (1, 0), (0, 0)));
    }

    #[test]
    fn container_state_is_unknown_after_shim_dies() {
        let state = state();
        let mut events = state.events();
        state.update_status(status(0));
        assert_eq!(events.try_recv().unwrap(), "u");
        assert!(!state.is_stopped("c"));
        state.record_shim_exit("s");
        assert_eq!(state.containers()[0].state, ContainerState::Unknown);
        assert_eq!(state.sandboxes()[0].state, SandboxState::NotReady);
        assert!(state.is_stopped("c"));
        assert_eq!(events.try_recv().unwrap(), "u");
        state.update_status(status(5));
        assert_eq!(
            state.containers()[0].state,
            ContainerState::Exited,
            "a late exit event overrides the unknown state"
        );
    }
}

//! Containers that are in the pod's status but that the runtime has lost, for example after a
//! power-off. Pure.

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::model::{self, Observed, WorkerState};
use crate::runtime::{Container, ContainerState};

/// The runtime's ID in a `containerID` of the API, which is `RUNTIME://ID`.
pub fn runtime_id(api_id: &str) -> Option<&str> {
    api_id.split_once("://").map(|(_, id)| id)
}

impl Observed {
    /// Adds lost containers from the pod's status, so that they do not run again if the restart
    /// policy forbids it.
    ///
    /// Terminal pods are skipped, because their containers are removed deliberately.
    #[must_use]
    pub fn with_lost_containers(mut self, pod: &Pod) -> Self {
        let Some(status) = &pod.status else { return self };
        if model::is_terminal(pod) {
            return self;
        }
        let status_lists = [
            &status.container_statuses,
            &status.init_container_statuses,
            &status.ephemeral_container_statuses,
        ];
        let lost = status_lists
            .into_iter()
            .flatten()
            .flatten()
            .filter(|status| self.newest(&status.name).is_none());
        let lost: Vec<_> = lost.filter_map(container_from_status).collect();
        self.containers.extend(lost);
        self
    }
}

impl WorkerState {
    /// Records when each lost container was first found missing. Its actual exit time is unknown,
    /// so this time is reported as `finishedAt`.
    pub fn record_losses(&mut self, pod: &Pod, observed: &Observed, now: Timestamp) {
        let lists = pod.status.iter().flat_map(|status| {
            [
                &status.container_statuses,
                &status.init_container_statuses,
                &status.ephemeral_container_statuses,
            ]
        });
        let statuses: Vec<&ContainerStatus> = lists.flatten().flatten().collect();
        let has_id =
            |api_id: &Option<String>, id: &str| api_id.as_deref().and_then(runtime_id) == Some(id);
        // The API may still show a container as running after its replacement has started.
        self.lost_at.retain(|id, _| {
            observed.containers.iter().any(|container| container.id == *id)
                || statuses.iter().any(|status| has_id(&status.container_id, id))
        });
        for lost in observed
            .containers
            .iter()
            .filter(|container| container.state == ContainerState::Unknown)
        {
            // Keep a time that was reported before the kubelet restarted.
            let states =
                statuses.iter().flat_map(|status| [&status.state, &status.last_state]).flatten();
            let terminated = states
                .filter_map(|state| state.terminated.as_ref())
                .find(|terminated| has_id(&terminated.container_id, &lost.id));
            let reported = terminated.and_then(|terminated| terminated.finished_at.clone());
            self.lost_at
                .entry(lost.id.clone())
                .or_insert(nanoseconds(Some(&reported.unwrap_or(Time(now)))).max(lost.started_at));
        }
    }
}

/// Reconstructs a container from its status. Returns `None` if it has never run.
pub fn container_from_status(status: &ContainerStatus) -> Option<Container> {
    let id = runtime_id(status.container_id.as_deref()?)?;
    let states = [&status.state, &status.last_state].into_iter().flatten();
    let mut terminations = states.clone().filter_map(|state| state.terminated.as_ref());
    let terminated = terminations
        .find(|terminated| terminated.container_id.as_deref() == status.container_id.as_deref());
    let running = states
        .filter_map(|state| state.running.as_ref())
        .find_map(|running| running.started_at.as_ref());
    let started_at =
        nanoseconds(terminated.and_then(|terminated| terminated.started_at.as_ref()).or(running));
    let lost = ContainerStateTerminated::default();
    let reported = terminated.unwrap_or(&lost);
    Some(Container {
        id: id.to_owned(),
        // Matches no existing sandbox.
        sandbox_id: String::new(),
        name: status.name.clone(),
        attempt: u32::try_from(status.restart_count).unwrap_or(0),
        image: status.image.clone(),
        image_ref: status.image_id.clone(),
        state: if terminated.is_some() { ContainerState::Exited } else { ContainerState::Unknown },
        created_at: started_at,
        started_at,
        finished_at: nanoseconds(reported.finished_at.as_ref()).max(started_at),
        exit_code: reported.exit_code,
        reason: reported.reason.clone().unwrap_or_default(),
        message: reported.message.clone().unwrap_or_default(),
        pid: 0,
        log_path: std::path::PathBuf::new(),
        labels: Default::default(),
        user: None,
    })
}

fn nanoseconds(time: Option<&Time>) -> i64 {
    let time = time.map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    i64::try_from(time.as_nanosecond()).unwrap_or(0)
}

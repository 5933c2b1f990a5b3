//! Starts and stops the probes of a pod's containers together with the containers, and collects
//! their results.

use std::{net::IpAddr, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, ContainerStatus, Pod};
use kontiki_client::events::EventType;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    lost_containers::runtime_id,
    model::{self, Observed},
    worker::Worker,
};
use crate::{
    metrics::{self, Probed},
    probes::{self, Kind, ProbeEvent, ProbeRunner, Verdicts},
    runtime::{Container, ContainerState},
};

/// The probes of one running container.
pub(super) struct Prober {
    cancel: CancellationToken,
    /// Cancels only the liveness and startup probes, which can trigger a restart.
    is_ending: CancellationToken,
    started: watch::Sender<bool>,
    labels: Probed,
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.cancel.cancel();
        metrics::forget_probes(&self.labels);
    }
}

/// A change in the result of a container's probe.
pub(super) struct ProbeUpdate {
    container_id: String,
    kind: Kind,
    is_success: bool,
}

impl Worker {
    /// Starts and stops probers so that each running container has one.
    pub(super) fn keep_probing(&self, pod: &Pod, observed: &Observed) {
        let running: Vec<_> = observed
            .containers
            .iter()
            .filter(|container| container.state == ContainerState::Running)
            .collect();
        let mut probers = self.probers.lock();
        probers.retain(|id, _| running.iter().any(|container| container.id == *id));
        if model::is_deleted(pod) || self.memory.lock().ended.is_some() {
            // Stop liveness and startup probes, because a restart would only disrupt a terminating
            // pod. Readiness probes continue, so that the pod can still signal that traffic should
            // stop.
            probers.values().for_each(|prober| prober.is_ending.cancel());
            return;
        }
        for container in running {
            let Some(spec) = model::container(pod, &container.name) else { continue };
            if !probers.contains_key(&container.id)
                && let Some(address) = self.address(pod, observed)
            {
                let known = known(pod, &container.id);
                self.memory.lock().verdicts.entry(container.id.clone()).or_insert(known);
                probers.insert(
                    container.id.clone(),
                    self.start_probes(pod, &spec, container, address, known),
                );
            }
        }
    }

    fn start_probes(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        container: &Container,
        address: IpAddr,
        known: Verdicts,
    ) -> Prober {
        let is_started = spec.startup_probe.is_none() || known.started == Some(true);
        let (started, has_started) = watch::channel(is_started);
        let now = i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX);
        let age = Duration::from_nanos(
            u64::try_from(now.saturating_sub(container.started_at)).unwrap_or(0),
        );
        let labels = Probed {
            container: container.name.clone(),
            namespace: model::namespace(pod).to_owned(),
            pod: model::name(pod).to_owned(),
            pod_uid: model::uid(pod).to_owned(),
            probe_type: "",
            result: "",
        };
        let cancel = CancellationToken::new();
        let prober = Prober { is_ending: cancel.child_token(), cancel, started, labels };
        let spec = Arc::new(spec.clone());
        for kind in [Kind::Startup, Kind::Liveness, Kind::Readiness] {
            let Some(probe) = kind.of(&spec) else { continue };
            if kind == Kind::Startup && is_started {
                continue;
            }
            let asker = ProbeRunner {
                runtime: Arc::clone(&self.options.runtime),
                container_id: container.id.clone(),
                address,
                spec: Arc::clone(&spec),
            };
            let tell = self.probe_callback(pod, &spec, &container.id, prober.labels.clone());
            let wait =
                probes::first_wait(probe, age, self.pods.started.is_older(container.started_at));
            let cancel = if kind == Kind::Readiness { &prober.cancel } else { &prober.is_ending };
            tokio::spawn(probes::run(
                kind,
                probe.clone(),
                wait,
                asker,
                has_started.clone(),
                tell,
                cancel.clone(),
            ));
        }
        prober
    }

    /// Builds the callback for probe events. It must not keep the worker alive.
    fn probe_callback(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        id: &str,
        labels: Probed,
    ) -> probes::Callback {
        let recorder = self.recorder.clone();
        let object = model::reference(pod, Some(spec));
        let wake = Arc::clone(&self.wake);
        let id = id.to_owned();
        let found = self.probe_results.clone();
        Arc::new(move |kind, new_event| match new_event {
            ProbeEvent::Attempt { is_success, duration } => {
                let result = if is_success { "successful" } else { "failed" };
                metrics::probed(
                    &Probed { probe_type: kind.title(), result, ..labels.clone() },
                    duration,
                );
            }
            ProbeEvent::Failure(message) => {
                recorder.event(
                    &object,
                    EventType::Warning,
                    "Unhealthy",
                    format!("{} probe failed: {message}", kind.title()),
                );
            }
            ProbeEvent::Warning(message) => {
                recorder.event(
                    &object,
                    EventType::Warning,
                    "ProbeWarning",
                    format!("{} probe warning: {message}", kind.title()),
                );
            }
            ProbeEvent::Errored(message) => {
                let text = format!(
                    "{} probe errored and resulted in unknown state: {message}",
                    kind.title()
                );
                recorder.event(&object, EventType::Warning, "Unhealthy", text);
            }
            ProbeEvent::Verdict(is_success) => {
                found.lock().push(ProbeUpdate { container_id: id.clone(), kind, is_success });
                wake.notify_one();
            }
        })
    }

    /// Moves pending probe results into the worker's state.
    pub(super) fn collect_probe_results(&self) {
        let results = std::mem::take(&mut *self.probe_results.lock());
        let mut memory = self.memory.lock();
        for ProbeUpdate { container_id: id, kind, is_success } in results {
            let verdicts: &mut Verdicts = memory.verdicts.entry(id.clone()).or_default();
            match kind {
                Kind::Liveness => verdicts.live = Some(is_success),
                Kind::Readiness => verdicts.ready = Some(is_success),
                Kind::Startup => {
                    verdicts.started = Some(is_success);
                    if let Some(prober) = self.probers.lock().get(&id) {
                        prober.started.send_replace(is_success);
                    }
                }
            }
        }
    }
}

/// A running container's probe results from before a kubelet restart, taken from the pod's status.
/// They apply until a probe overrides them.
fn known(pod: &Pod, id: &str) -> Verdicts {
    let Some(status) = &pod.status else { return Verdicts::default() };
    let all = [&status.container_statuses, &status.init_container_statuses]
        .into_iter()
        .flatten()
        .flatten();
    let same =
        |status: &&ContainerStatus| status.container_id.as_deref().and_then(runtime_id) == Some(id);
    let Some(status) = all.into_iter().find(same) else { return Verdicts::default() };
    Verdicts {
        started: status.started.filter(|started| *started),
        ready: Some(status.ready).filter(|ready| *ready),
        live: None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn container_stays_ready_across_a_kubelet_restart() {
        let status = json!({
            "containerStatuses": [{
                "name": "a",
                "containerID": "kontiki://x",
                "ready": true,
                "started": true,
                "restartCount": 0,
                "image": "",
                "imageID": "",
            }],
        });
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap();
        let verdicts = Verdicts { started: Some(true), ready: Some(true), live: None };
        assert_eq!(known(&pod, "x"), verdicts);
        assert_eq!(
            known(&pod, "y"),
            Verdicts::default(),
            "a different container ID inherits no probe results"
        );
    }
}

//! Stops all containers of a node from outside its kubelet, which must be suspended, frozen or
//! gone.
//!
//! Each container gets its `preStop` hook, its stop signal and its pod's grace period. Sidecars
//! follow their pod's other containers, and critical pods follow all others.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Runtime, checkpoint, interrupted, plan};
use crate::{
    pods::{
        hooks,
        model::{self, Observed},
        plan::{Stop, stops},
        stopping::{ExitedContainers, GRACE_MIN, stop_after_hook},
    },
    runtime::{ContainerState, RuntimeError, Sandbox},
};

/// The default of [`Termination::timeout`].
pub const TIMEOUT: Duration = Duration::from_secs(300);
/// How long a container may take to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const PROGRESS_PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of pods that a progress message names.
const NAMED_PODS_MAX: usize = 3;
/// A start that was in flight when the kubelet was suspended adds a container, which the next round
/// stops.
const ROUNDS_MAX: usize = 3;

/// The termination of a node's pods.
pub struct Termination<'a> {
    pub runtime: &'a Runtime,
    pub kubelet_root: &'a Path,
    /// Pods from the API, for those without a checkpoint. A pod that is in neither gets 30 seconds
    /// and no hook.
    pub api_pods: &'a [Pod],
    /// The order and the limits that the kubelet's configuration sets, if any.
    pub periods: &'a [plan::PriorityGracePeriod],
    /// The limit for all grace periods together. Every container gets two seconds regardless.
    pub timeout: Duration,
    /// Receives a line of text for each step, and periodically while waiting.
    pub progress: &'a (dyn Fn(&str) + Sync),
}

fn display_name(pod: &Pod) -> String {
    format!("{}/{}", model::namespace(pod), model::name(pod))
}

impl Termination<'_> {
    /// Returns once no container runs. After an error for one container, the others are still
    /// stopped.
    pub async fn run(&self) -> Result<(), RuntimeError> {
        let start = Instant::now();
        let periods = if self.periods.is_empty() { &plan::UNLIMITED } else { self.periods };
        let mut handled = BTreeSet::new();
        let mut result = Ok(());
        for _ in 0..ROUNDS_MAX {
            let mut node = self.runtime.observe().await?;
            node.containers.retain(|container| {
                container.state == ContainerState::Running && handled.insert(container.id.clone())
            });
            let running = by_pod(&node);
            if running.is_empty() {
                break;
            }
            let pods: Vec<_> = running
                .values()
                .map(|observed| Arc::new(self.pod(&observed.sandboxes[0])))
                .collect();
            for mut group in plan::groups(periods, &pods) {
                let remaining = self.timeout.saturating_sub(start.elapsed());
                group.pods.iter_mut().for_each(|(_, grace)| *grace = remaining.min(*grace));
                result = result.and(self.stop_group(&group, &running).await);
            }
        }
        result
    }

    fn pod(&self, sandbox: &Sandbox) -> Pod {
        // Match by name, because a static pod's mirror has another UID.
        let is_same = |pod: &&Pod| {
            model::name(pod) == sandbox.pod_name && model::namespace(pod) == sandbox.pod_namespace
        };
        let recorded = checkpoint::read(self.kubelet_root, &sandbox.pod_uid)
            .or_else(|| self.api_pods.iter().find(is_same).cloned());
        // An unknown pod may be a Job's, so its containers are recorded as interrupted.
        let unknown = PodSpec { restart_policy: Some("Never".to_owned()), ..PodSpec::default() };
        let mut pod = recorded.unwrap_or_else(|| Pod { spec: Some(unknown), ..Pod::default() });
        pod.metadata.name = Some(sandbox.pod_name.clone());
        pod.metadata.namespace = Some(sandbox.pod_namespace.clone());
        pod.metadata.uid = Some(sandbox.pod_uid.clone());
        pod
    }

    async fn stop_group(
        &self,
        group: &plan::Group,
        running: &BTreeMap<&str, Observed>,
    ) -> Result<(), RuntimeError> {
        let start = Instant::now();
        let waiting: Mutex<BTreeMap<String, Duration>> = Mutex::new(
            group
                .pods
                .iter()
                .map(|(pod, grace)| (display_name(pod), GRACE_MIN.max(*grace)))
                .collect(),
        );
        let stop = async |pod: &Pod, grace: Duration| {
            let result = self.stop_pod(pod, &running[model::uid(pod)], grace).await;
            waiting.lock().remove(&display_name(pod));
            result
        };
        let report = async {
            loop {
                let message = describe_wait(&waiting.lock(), start.elapsed());
                (self.progress)(&message);
                tokio::time::sleep(PROGRESS_PERIOD).await;
            }
        };
        tokio::select! {
            biased;
            never = report => never,
            results = join_all(group.pods.iter().map(|(pod, grace)| stop(pod, *grace))) => results.into_iter().collect(),
        }
    }

    async fn stop_pod(
        &self,
        pod: &Pod,
        observed: &Observed,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        for container in &observed.containers {
            if let Err(error) = interrupted::record(self.kubelet_root, pod, container) {
                (self.progress)(&format!(
                    "warning: {} may be reported as succeeded: {error}",
                    display_name(pod)
                ));
            }
        }
        let exited = ExitedContainers::default();
        let stops = stops::for_running_containers(pod, observed, grace);
        join_all(stops.iter().map(|stop| self.stop_container(pod, observed, stop, &exited)))
            .await
            .into_iter()
            .collect()
    }

    async fn stop_container(
        &self,
        pod: &Pod,
        observed: &Observed,
        stop: &Stop,
        exited: &ExitedContainers,
    ) -> Result<(), RuntimeError> {
        let start = Instant::now();
        let mut result = Ok(());
        let signal = async {
            exited.wait(&stop.after, stop.grace.saturating_sub(start.elapsed())).await;
            let remaining = stop.grace.saturating_sub(start.elapsed()).max(GRACE_MIN);
            let limit = remaining.saturating_add(KILL_TIMEOUT);
            let signalled = Instant::now();
            let stopped = tokio::time::timeout(limit, self.runtime.stop(&stop.id, remaining)).await;
            result = stopped.unwrap_or(Err(RuntimeError::Timeout(limit)));
            if signalled.elapsed() >= remaining {
                let container = format!("container {} of {}", stop.container, display_name(pod));
                (self.progress)(&format!(
                    "warning: {container} did not exit within {} s and was killed",
                    start.elapsed().as_secs()
                ));
            }
        };
        Box::pin(stop_after_hook(self.pre_stop(pod, observed, stop), stop.grace, signal)).await;
        exited.record(&stop.id);
        result
    }

    async fn pre_stop(&self, pod: &Pod, observed: &Observed, stop: &Stop) {
        let Some(spec) = model::container(pod, &stop.container) else { return };
        let Some(handler) =
            spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref())
        else {
            return;
        };
        let timeout = stop.grace.saturating_add(KILL_TIMEOUT);
        let exec = |command| self.runtime.exec(&stop.id, command, timeout);
        if let Err(error) = hooks::run(&spec, address(pod, observed), handler, timeout, exec).await
        {
            let container = format!("container {} of {}", stop.container, display_name(pod));
            // The error contains the hook's output, which must not control the terminal.
            (self.progress)(&format!(
                "warning: the preStop hook of {container} failed: {}",
                format!("{error:#}").trim().escape_debug()
            ));
        }
    }
}

/// Groups containers by their pod's UID. Every entry has a sandbox.
fn by_pod(node: &Observed) -> BTreeMap<&str, Observed> {
    let mut pods = BTreeMap::<&str, Observed>::new();
    for container in &node.containers {
        let Some(sandbox) =
            node.sandboxes.iter().find(|sandbox| sandbox.id == container.sandbox_id)
        else {
            continue;
        };
        let new = || Observed { sandboxes: vec![sandbox.clone()], containers: Vec::new() };
        pods.entry(&sandbox.pod_uid).or_insert_with(new).containers.push(container.clone());
    }
    pods
}

/// The address for an HTTP hook. A sandbox without one is on the node's network.
fn address(pod: &Pod, observed: &Observed) -> IpAddr {
    let sandbox_ips = observed.sandboxes.iter().flat_map(|sandbox| &sandbox.ips);
    let node = pod.status.as_ref().and_then(|status| status.host_ip.as_ref());
    sandbox_ips
        .chain(node)
        .find_map(|address| address.parse().ok())
        .unwrap_or(IpAddr::from([127, 0, 0, 1]))
}

/// `waiting` holds the grace period of each pod that still runs.
fn describe_wait(waiting: &BTreeMap<String, Duration>, elapsed: Duration) -> String {
    let mut names =
        waiting.keys().take(NAMED_PODS_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    if waiting.len() > NAMED_PODS_MAX {
        names = format!("{names} and {} more", waiting.len() - NAMED_PODS_MAX);
    }
    let remaining = waiting.values().max().copied().unwrap_or_default().saturating_sub(elapsed);
    format!("waiting up to {} s for {names} to stop", remaining.as_millis().div_ceil(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_names_a_few_pods_and_the_longest_remaining_time() {
        let waiting = (1..=5)
            .map(|number| (format!("shop/db-{number}"), Duration::from_secs(number * 10)))
            .collect();
        let message = describe_wait(&waiting, Duration::from_millis(5100));
        assert_eq!(
            message,
            "waiting up to 45 s for shop/db-1, shop/db-2, shop/db-3 and 2 more to stop"
        );
    }
}

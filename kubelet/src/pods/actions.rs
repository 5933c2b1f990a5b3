//! Executes the actions of a plan.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, anyhow};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use kontiki_api::resources::RUNTIME_CLASSES;
use kontiki_client::events::EventType;
use serde::Deserialize;

use super::{
    backoff, config, dns,
    enums::WaitingReason,
    log_links,
    model::{self, Observed, StartFailure, Waiting},
    plan::Action,
    stopping::ExitedContainers,
    worker::Worker,
};
use crate::runtime::RuntimeError;

/// Delay before rechecking network readiness.
const NETWORK_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why a container did not start.
pub(super) struct LaunchError {
    pub(super) reason: WaitingReason,
    pub(super) message: String,
    /// The reason and message to report during the backoff, if they differ.
    pub(super) waiting: Option<Waiting>,
    /// The delay before the next attempt; `None` for the reason's default.
    pub(super) retry_after: Option<Duration>,
}

impl From<super::pull::ImageError> for LaunchError {
    fn from(error: super::pull::ImageError) -> Self {
        Self {
            reason: error.reason,
            message: error.message,
            waiting: Some(error.waiting),
            retry_after: None,
        }
    }
}

impl LaunchError {
    pub(super) fn new(reason: WaitingReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), waiting: None, retry_after: None }
    }
}

/// The field of a RuntimeClass that the kubelet reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RuntimeClass {
    handler: String,
}

impl Worker {
    /// Runs all container stops concurrently, then the other actions in order.
    pub(super) async fn execute_actions(&self, pod: &Pod, actions: &[Action], observed: &Observed) {
        let exited = ExitedContainers::default();
        let stops = actions
            .iter()
            .filter_map(|action| if let Action::Stop(stop) = action { Some(stop) } else { None });
        futures::future::join_all(stops.map(|stop| self.stop(pod, stop, observed, &exited))).await;
        for action in actions {
            self.execute_action(pod, action, observed).await;
        }
    }

    async fn execute_action(&self, pod: &Pod, action: &Action, observed: &Observed) {
        let runtime = &self.options.runtime;
        let result = match action {
            Action::RunSandbox { attempt } => return self.run_sandbox(pod, *attempt).await,
            Action::Start { sandbox, container, attempt } => {
                // Box this large future, so that idle workers do not hold its memory.
                return Box::pin(self.start(pod, sandbox, container, *attempt, observed)).await;
            }
            Action::ReleaseResources => return self.resource_managers.release(pod).await,
            Action::Resize { containers } => return self.resize(pod, containers, observed).await,
            // Handled by `execute_actions`.
            Action::Stop(_) => return,
            Action::StopSandbox { id } => {
                return self.record_teardown(pod, id, runtime.stop_sandbox(id).await);
            }
            Action::RemoveSandbox { id } => {
                return self.record_teardown(pod, id, runtime.remove_sandbox(id).await);
            }
            Action::Remove { id } => {
                let removed = runtime.remove_container(id).await;
                if removed.is_ok() {
                    self.remove_log(pod, observed, id).await;
                }
                removed
            }
        };
        if let Err(error) = result {
            tracing::warn!(
                pod = model::describe(pod),
                ?action,
                %error,
                "a pod action failed; retrying",
            );
            // An immediate retry would fail again.
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    fn record_teardown(&self, pod: &Pod, id: &str, result: Result<(), RuntimeError>) {
        let Err(error) = result else {
            self.state.lock().teardown.record_success(id);
            return;
        };
        let failures = self
            .state
            .lock()
            .teardown
            .record_failure(Timestamp::now(), rand::random_range(0.75..1.0));
        // A lasting failure must not flood the log and the pod's events.
        if failures == 1 || failures.is_multiple_of(12) {
            tracing::warn!(
                pod = model::describe(pod),
                sandbox = id,
                %error,
                "cannot tear down a pod sandbox; retrying",
            );
            self.event(
                pod,
                EventType::Warning,
                "FailedKillPod",
                &format!("error killing pod: {error}"),
            );
        }
    }

    async fn run_sandbox(&self, pod: &Pod, attempt: u32) {
        if !model::host_network(pod)
            && let Some(error) = self.options.runtime.status().await.network_error()
        {
            let message = format!("network is not ready: {error}");
            let is_repeated = self
                .state
                .lock()
                .failures
                .get("")
                .is_some_and(|failure| failure.message == message);
            if !is_repeated {
                self.event(
                    pod,
                    EventType::Warning,
                    WaitingReason::NetworkNotReady.as_str(),
                    &message,
                );
            }
            self.record_failure("", "", LaunchError::new(WaitingReason::NetworkNotReady, message));
            return;
        }
        if let Err(error) = Box::pin(self.resource_managers.claims.prepare(pod)).await {
            let message = format!("Failed to prepare dynamic resources: {error:#}");
            self.event(pod, EventType::Warning, "FailedPrepareDynamicResources", &message);
            self.record_failure(
                "",
                "",
                LaunchError::new(WaitingReason::FailedPrepareDynamicResources, message),
            );
            return;
        }
        if attempt > 0 || has_run(pod) {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.event(pod, EventType::Normal, "SandboxChanged", message);
        }
        for omission in dns::resolv_conf(&self.options, pod).truncation_warnings() {
            self.event(pod, EventType::Warning, "DNSConfigForming", &omission);
        }
        let handler = match (self.options.admit_ports)(pod).await {
            Ok(()) => self.runtime_handler(pod).await,
            Err(error) => Err(anyhow!("{error}")),
        };
        let created = match handler
            .and_then(|handler| config::sandbox(&self.options, pod, attempt, handler))
        {
            Ok(sandbox) => {
                let runtime = Arc::clone(&self.options.runtime);
                self.run_to_completion(async move { runtime.run_sandbox(sandbox).await })
                    .await
                    .map_err(anyhow::Error::from)
            }
            Err(error) => Err(error),
        };
        self.pods.counters.count_pod(pod, created.is_err());
        match created {
            Ok(_) => {
                self.state.lock().failures.remove("");
            }
            Err(error) => {
                let message = format!("Failed to create pod sandbox: {error:#}");
                self.event(pod, EventType::Warning, "FailedCreatePodSandBox", &message);
                let retry_after = Some(Duration::from_secs(2));
                self.record_failure(
                    "",
                    "",
                    LaunchError {
                        retry_after,
                        ..LaunchError::new(WaitingReason::FailedCreatePodSandBox, message)
                    },
                );
            }
        }
    }

    /// Runs a runtime create call in a separate task, so that it completes even if pod deletion
    /// cancels the caller. Only fully created objects can be listed and removed.
    pub(super) async fn run_to_completion(
        &self,
        call: impl Future<Output = Result<String, RuntimeError>> + Send + 'static,
    ) -> Result<String, RuntimeError> {
        let failed = |message: String| RuntimeError::Failed { operation: "make", message };
        let task = self.pending_creates.spawn(self.tasks.track(call));
        let output = task.await.map_err(|error| failed(error.to_string()))?;
        output.ok_or_else(|| failed("the kubelet is stopping".to_owned()))?
    }

    /// The handler of the pod's RuntimeClass. A failed lookup is an error, so that a pod never runs
    /// with weaker isolation than it requested.
    async fn runtime_handler(&self, pod: &Pod) -> anyhow::Result<String> {
        let Some(name) = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref())
        else {
            return Ok(String::new());
        };
        let class: RuntimeClass = self
            .options
            .client
            .get(RUNTIME_CLASSES, "", name)
            .await
            .with_context(|| format!("failed to get RuntimeClass {name:?}"))?;
        Ok(class.handler)
    }

    /// Records a failure. The next attempt with the same image is made after its backoff.
    fn record_failure(&self, name: &str, image: &str, error: LaunchError) {
        let mut state = self.state.lock();
        let previous = state.failures.get(name).filter(|failure| failure.image == image);
        let count = previous.map_or(1, |failure| failure.count.saturating_add(1));
        let delay = error.retry_after.unwrap_or_else(|| match error.reason {
            WaitingReason::NetworkNotReady => NETWORK_RETRY_DELAY,
            WaitingReason::ErrImagePull => backoff::DEFAULT.delay_after(count),
            // A fixed delay: the missing dependency may appear at any time, and a retry puts no
            // load on a registry.
            _ => backoff::DEPENDENCY_RETRY_DELAY,
        });
        let retry_at = Timestamp::now()
            .checked_add(SignedDuration::try_from(delay).unwrap_or_default())
            .unwrap_or(Timestamp::MAX);
        let waiting = error.waiting.unwrap_or_else(|| Waiting::new(error.reason, &error.message));
        let image = image.to_owned();
        let failure = StartFailure {
            image,
            reason: error.reason,
            message: error.message,
            retry_at,
            count,
            waiting,
        };
        state.failures.insert(name.to_owned(), failure);
    }

    async fn start(&self, pod: &Pod, sandbox: &str, name: &str, attempt: u32, observed: &Observed) {
        let Some(spec) = model::container(pod, name) else { return };
        match Box::pin(self.try_start(pod, sandbox, &spec, attempt, observed)).await {
            Ok(()) => {
                let mut state = self.state.lock();
                state.failures.remove(name);
                state.count_restart(pod, &spec, observed);
            }
            Err(error) => {
                // An error with its own delay is a wait, which must not count as a failed start at
                // each poll.
                if error.retry_after.is_none() {
                    self.pods.counters.count_container(pod, name, true);
                }
                tracing::debug!(
                    pod = model::describe(pod),
                    container = name,
                    reason = error.reason.as_str(),
                    error.message,
                    "cannot start a container"
                );
                self.record_failure(name, spec.image.as_deref().unwrap_or_default(), error);
            }
        }
    }

    /// Deletes the log of a removed container, because clients cannot request it after the removal.
    async fn remove_log(&self, pod: &Pod, observed: &Observed, id: &str) {
        let Some(container) = observed.containers.iter().find(|container| container.id == id)
        else {
            return;
        };
        let log = container.log_path.clone();
        let links = log_links::directory_path(&self.options.logs);
        let unlinked = log_links::remove(&links, pod, &container.name, id);
        let removed =
            tokio::task::spawn_blocking(move || crate::log_rotation::remove(&log).and(unlinked));
        if let Ok(Err(error)) = removed.await {
            tracing::warn!(container = id, %error, "cannot remove the log of a removed container");
        }
    }
}

/// Whether the pod's status in the API shows that a container has run.
fn has_run(pod: &Pod) -> bool {
    let containers = model::containers(pod).iter().chain(model::init_containers(pod));
    containers
        .into_iter()
        .any(|container| model::reported_restart_count(pod, &container.name).is_some())
}

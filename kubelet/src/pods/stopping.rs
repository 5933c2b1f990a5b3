//! Stops containers in the required order, recording events and running their `preStop` hooks.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::Pod;
use kontiki_client::events::EventType;
use tokio::sync::watch;

use super::{
    model::{self, Observed},
    plan::Stop,
    worker::Worker,
};

/// Minimum time a container gets after its stop signal, even if the grace period is used up.
pub const GRACE_MIN: Duration = Duration::from_secs(2);
/// A `preStop` hook normally exits with its container. A hook that is still running this long after
/// the grace period is abandoned.
const HOOK_OVERRUN_MAX: Duration = Duration::from_secs(60);

/// Delay after a failed stop.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// IDs of the containers that have exited, among those being stopped together.
#[derive(Default)]
pub struct ExitedContainers(watch::Sender<BTreeSet<String>>);

impl ExitedContainers {
    pub fn record(&self, id: &str) {
        self.0.send_modify(|exited| {
            exited.insert(id.to_owned());
        });
    }

    /// Waits up to `timeout` for the containers in `others` to exit.
    pub async fn wait(&self, others: &[String], timeout: Duration) {
        let mut exited = self.0.subscribe();
        let all_exited =
            exited.wait_for(|exited| others.iter().all(|other| exited.contains(other)));
        // When its grace period expires, a container is stopped even if others still depend on it.
        let _ = tokio::time::timeout(timeout, all_exited).await;
    }
}

impl Worker {
    /// Stops a container and waits for it to exit. `exited` tracks the containers being stopped
    /// with it.
    pub(super) async fn stop(
        &self,
        pod: &Pod,
        stop: &Stop,
        observed: &Observed,
        exited: &ExitedContainers,
    ) {
        let Stop { id, container: name, grace, message, after, will_restart } = stop;
        if *will_restart {
            self.state.lock().stopped_for_restart.insert(id.clone());
        }
        let started_at = Instant::now();
        if let Some(spec) = model::container(pod, name) {
            let message = if message.is_empty() {
                format!("Stopping container {name}")
            } else {
                message.clone()
            };
            self.container_event(pod, &spec, EventType::Normal, "Killing", &message);
        }
        let stop_container = async {
            exited.wait(after, grace.saturating_sub(started_at.elapsed())).await;
            let remaining = grace.saturating_sub(started_at.elapsed()).max(GRACE_MIN);
            if let Err(error) = self.options.runtime.stop_container(id, remaining).await {
                tracing::warn!(
                    pod = model::describe(pod),
                    container = name,
                    %error,
                    "cannot stop a container",
                );
                // Wait before returning, because the worker retries the stop immediately.
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        stop_after_hook(self.run_pre_stop_hook(pod, stop, observed), *grace, stop_container).await;
        exited.record(id);
    }

    /// Runs the container's `preStop` hook.
    async fn run_pre_stop_hook(&self, pod: &Pod, stop: &Stop, observed: &Observed) {
        let Some(spec) = model::container(pod, &stop.container).filter(|_| !stop.grace.is_zero())
        else {
            return;
        };
        let handler = spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref());
        let Some(handler) = handler else { return };
        let Some(address) = self.address(pod, observed) else { return };
        let timeout = stop.grace + HOOK_OVERRUN_MAX;
        if self.run_hook(&spec, &stop.id, address, handler, Some(timeout)).await.is_err() {
            self.container_event(
                pod,
                &spec,
                EventType::Warning,
                "FailedPreStopHook",
                "PreStopHook failed",
            );
        }
    }
}

/// Runs `stop_container` once `hook` completes or `timeout` elapses. An unfinished hook keeps
/// running until `stop_container` completes.
pub async fn stop_after_hook(
    hook: impl Future<Output = ()>,
    timeout: Duration,
    stop_container: impl Future<Output = ()>,
) {
    tokio::pin!(hook);
    let is_done = tokio::time::timeout(timeout, &mut hook).await.is_ok();
    let finish_hook = async {
        if !is_done {
            hook.await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = stop_container => {}
        () = finish_hook => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sidecar_waits_for_other_containers_up_to_grace_period() {
        let exited = ExitedContainers::default();
        let others = ["a".to_owned(), "b".to_owned()];
        let timeout = Duration::from_secs(30);
        let took = async |exited: &ExitedContainers| {
            let started_at = tokio::time::Instant::now();
            exited.wait(&others, timeout).await;
            started_at.elapsed()
        };
        exited.record("a");
        assert!(took(&exited).await >= timeout);
        let (waited, ()) = tokio::join!(took(&exited), async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            exited.record("b");
        });
        assert!((3..4).contains(&waited.as_secs()), "{waited:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_hook_keeps_running_until_container_exits() {
        let second = Duration::from_secs(1);
        let ticks = std::cell::Cell::new(0);
        let hook = async |max_ticks| {
            while ticks.get() < max_ticks {
                tokio::time::sleep(second).await;
                ticks.set(ticks.get() + 1);
            }
        };
        let started_at = tokio::time::Instant::now();
        stop_after_hook(hook(100), second * 30, async { tokio::time::sleep(second * 5 / 2).await })
            .await;
        assert_eq!((ticks.get(), started_at.elapsed().as_secs()), (32, 32));
        stop_after_hook(hook(33), second * 30, async { tokio::time::sleep(second).await }).await;
        assert_eq!(started_at.elapsed().as_secs(), 34, "a completed hook does not delay the stop");
    }
}

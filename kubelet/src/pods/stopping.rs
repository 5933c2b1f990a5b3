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
const HOOK_END: Duration = Duration::from_secs(60);

/// Delay after a failed stop.
const RETRY: Duration = Duration::from_secs(1);

/// IDs of the containers that have exited, among those being stopped together.
#[derive(Default)]
pub struct Ended(watch::Sender<BTreeSet<String>>);

impl Ended {
    pub fn note(&self, id: &str) {
        self.0.send_modify(|ended| {
            ended.insert(id.to_owned());
        });
    }

    /// Waits up to `longest` for the containers in `others` to exit.
    pub async fn wait(&self, others: &[String], longest: Duration) {
        let mut ended = self.0.subscribe();
        let all = ended.wait_for(|ended| others.iter().all(|other| ended.contains(other)));
        // When its grace period expires, a container is stopped even if others still depend on it.
        let _ = tokio::time::timeout(longest, all).await;
    }
}

impl Worker {
    /// Stops a container and waits for it to exit. `ended` tracks the containers being stopped with
    /// it.
    pub(super) async fn stop(&self, pod: &Pod, stop: &Stop, observed: &Observed, ended: &Ended) {
        let Stop { id, container: name, grace, message, after, restarts: will_restart } = stop;
        if *will_restart {
            self.memory.lock().replaced.insert(id.clone());
        }
        let began = Instant::now();
        if let Some(spec) = model::container(pod, name) {
            let message = if message.is_empty() {
                format!("Stopping container {name}")
            } else {
                message.clone()
            };
            self.container_event(pod, &spec, EventType::Normal, "Killing", &message);
        }
        let end = async {
            ended.wait(after, grace.saturating_sub(began.elapsed())).await;
            let left = grace.saturating_sub(began.elapsed()).max(GRACE_MIN);
            if let Err(error) = self.options.runtime.stop_container(id, left).await {
                tracing::warn!(
                    pod = model::describe(pod),
                    container = name,
                    %error,
                    "cannot stop a container",
                );
                // Wait before returning, because the worker retries the stop immediately.
                tokio::time::sleep(RETRY).await;
            }
        };
        end_after(self.before_stop(pod, stop, observed), *grace, end).await;
        ended.note(id);
    }

    /// Runs the container's `preStop` hook.
    async fn before_stop(&self, pod: &Pod, stop: &Stop, observed: &Observed) {
        let Some(spec) = model::container(pod, &stop.container).filter(|_| !stop.grace.is_zero())
        else {
            return;
        };
        let handler = spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref());
        let Some(handler) = handler else { return };
        let Some(address) = self.address(pod, observed) else { return };
        let longest = stop.grace + HOOK_END;
        if self.hook(&spec, &stop.id, address, handler, Some(longest)).await.is_err() {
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

/// Runs `end` once `hook` completes or `longest` elapses. An unfinished hook keeps running until
/// `end` completes.
pub async fn end_after(
    hook: impl Future<Output = ()>,
    longest: Duration,
    end: impl Future<Output = ()>,
) {
    tokio::pin!(hook);
    let is_done = tokio::time::timeout(longest, &mut hook).await.is_ok();
    let rest = async {
        if !is_done {
            hook.await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = end => {}
        () = rest => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sidecar_waits_for_other_containers_up_to_grace_period() {
        let ended = Ended::default();
        let others = ["a".to_owned(), "b".to_owned()];
        let longest = Duration::from_secs(30);
        let took = async |ended: &Ended| {
            let began = tokio::time::Instant::now();
            ended.wait(&others, longest).await;
            began.elapsed()
        };
        ended.note("a");
        assert!(took(&ended).await >= longest);
        let (waited, ()) = tokio::join!(took(&ended), async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            ended.note("b");
        });
        assert!((3..4).contains(&waited.as_secs()), "{waited:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_hook_keeps_running_until_container_exits() {
        let second = Duration::from_secs(1);
        let ticks = std::cell::Cell::new(0);
        let hook = async |most| {
            while ticks.get() < most {
                tokio::time::sleep(second).await;
                ticks.set(ticks.get() + 1);
            }
        };
        let began = tokio::time::Instant::now();
        end_after(hook(100), second * 30, async { tokio::time::sleep(second * 5 / 2).await }).await;
        assert_eq!((ticks.get(), began.elapsed().as_secs()), (32, 32));
        end_after(hook(33), second * 30, async { tokio::time::sleep(second).await }).await;
        assert_eq!(began.elapsed().as_secs(), 34, "a completed hook does not delay the stop");
    }
}

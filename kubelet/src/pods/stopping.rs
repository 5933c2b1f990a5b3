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

/// A container has so much time after its signal, whatever came before that.
const LEAST: Duration = Duration::from_secs(2);
/// A hook ends with its container; what hangs nevertheless is given up so long after the container's time.
const HOOK_END: Duration = Duration::from_secs(60);

/// Pause after a stop that failed.
const RETRY: Duration = Duration::from_secs(1);

/// Who has ended of containers that are ended together.
#[derive(Default)]
pub(super) struct Ended(watch::Sender<BTreeSet<String>>);

impl Ended {
    fn note(&self, id: &str) {
        self.0.send_modify(|ended| {
            ended.insert(id.to_owned());
        });
    }

    /// Waits for others, at most `longest`.
    async fn wait(&self, others: &[String], longest: Duration) {
        let mut ended = self.0.subscribe();
        let all = ended.wait_for(|ended| others.iter().all(|other| ended.contains(other)));
        // Whose time is over ends, whoever still needs it.
        let _ = tokio::time::timeout(longest, all).await;
    }
}

impl Worker {
    /// Ends a container and returns once it has ended; `ended` tells of those that are ended with it.
    pub(super) async fn stop(&self, pod: &Pod, stop: &Stop, observed: &Observed, ended: &Ended) {
        let Stop { id, container: name, grace, message, after, starts_anew } = stop;
        if *starts_anew {
            self.memory.lock().replaced.insert(id.clone());
        }
        let began = Instant::now();
        if let Some(spec) = model::container(pod, name) {
            let message = if message.is_empty() { format!("Stopping container {name}") } else { message.clone() };
            self.container_event(pod, &spec, EventType::Normal, "Killing", &message);
        }
        let end = async {
            ended.wait(after, grace.saturating_sub(began.elapsed())).await;
            let left = grace.saturating_sub(began.elapsed()).max(LEAST);
            if let Err(error) = self.options.runtime.stop_container(id, left).await {
                tracing::warn!(pod = model::describe(pod), container = name, %error, "cannot stop a container");
                // The worker plans the same stop again at once.
                tokio::time::sleep(RETRY).await;
            }
        };
        end_after(self.before_stop(pod, stop, observed), *grace, end).await;
        ended.note(id);
    }

    /// Runs the hook of a container that is about to be ended.
    async fn before_stop(&self, pod: &Pod, stop: &Stop, observed: &Observed) {
        let Some(spec) = model::container(pod, &stop.container).filter(|_| !stop.grace.is_zero()) else { return };
        let handler = spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref());
        let (Some(handler), Some(address)) = (handler, self.address(pod, observed)) else { return };
        let longest = stop.grace + HOOK_END;
        if self.hook(&spec, &stop.id, address, handler, Some(longest)).await.is_err() {
            self.container_event(pod, &spec, EventType::Warning, "FailedPreStopHook", "PreStopHook failed");
        }
    }
}

/// Ends something once its hook is done, or its time is over. A hook that needs longer goes on until then.
async fn end_after(hook: impl Future<Output = ()>, longest: Duration, end: impl Future<Output = ()>) {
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
    async fn a_sidecar_waits_for_the_others_but_no_longer_than_it_may() {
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
    async fn a_hook_that_needs_longer_goes_on_until_its_container_has_ended() {
        let (second, ticks) = (Duration::from_secs(1), std::cell::Cell::new(0));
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
        assert_eq!(began.elapsed().as_secs(), 34, "one that is done is not waited for");
    }
}

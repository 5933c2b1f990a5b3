//! The worker loop that the controllers share: takes a key from a work queue, reconciles it, and
//! requeues it on failure.

use std::{future::Future, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use kontiki_client::{
    Error,
    queue::WorkQueue,
    reflector::{ObjectKey, Reflector},
};
use kontiki_host::lasting_failures::{Operation, Scope};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::{
    indexers,
    model::{Meta, Object},
    shared_informer::SharedInformer,
};

/// Number of keys that a controller reconciles concurrently.
const WORKERS: usize = 4;
/// Timeout of one reconcile, after which it is retried. Exceeding it indicates a bug or an
/// unresponsive API server.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(60);
/// With fewer objects, each change is reconciled immediately.
const BATCHING_THRESHOLD: u32 = 100;
const BATCH_PERIOD_PER_OBJECT: Duration = Duration::from_micros(200);
const BATCH_PERIOD_MAX: Duration = Duration::from_secs(1);

/// The expiry exceeds the work queue's longest backoff.
const RECONCILE: Operation = Operation::new(
    Scope::Controllers,
    "reconcile an object",
    "fix the cause, such as a webhook that fails, and the controller retries by itself",
)
.retried_within(Duration::from_mins(3));

/// Keys to reconcile.
pub type Queue = Arc<WorkQueue<ObjectKey>>;

/// Registers a controller's event handlers and returns the future that runs it until it is
/// cancelled.
pub type Start<C> = fn(&Arc<C>, CancellationToken) -> BoxFuture<'static, ()>;

/// The result of a reconcile. `Ok(Some(delay))` requeues the key after that delay.
pub type ReconcileResult = Result<Option<Duration>, Error>;

/// The shorter of two delays, where `None` means never.
pub fn min_delay(first: Option<Duration>, second: Option<Duration>) -> Option<Duration> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        (first, second) => first.or(second),
    }
}

/// How long changes are collected for a reconcile whose cost grows with `objects`. Reconciling
/// after each object's change would cost their square.
pub fn batch_period(objects: usize) -> Duration {
    let objects = u32::try_from(objects).unwrap_or(u32::MAX);
    if objects < BATCHING_THRESHOLD {
        Duration::ZERO
    } else {
        BATCH_PERIOD_PER_OBJECT.saturating_mul(objects).min(BATCH_PERIOD_MAX)
    }
}

/// Treats NotFound as success.
pub fn ignore_not_found(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(()),
        other => other,
    }
}

/// Polls until `is_reflected` confirms that the cache reflects a write. Gives up silently after
/// five seconds.
pub async fn wait_for_cache(is_reflected: impl Fn() -> bool) {
    let poll = async {
        while !is_reflected() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(5), poll).await;
}

/// Queues each object that changes.
pub fn enqueue_changed<T: Object + DeserializeOwned>(informer: &SharedInformer<T>, queue: &Queue) {
    let queue = Arc::clone(queue);
    informer.on_old_and_new(move |object| queue.add(object.metadata().key()));
}

/// Enqueues the controlling owner of each changed object if the owner is of `kind`. For an orphan,
/// enqueues the keys that `candidates` returns.
pub fn enqueue_owner<T: Object + DeserializeOwned>(
    informer: &SharedInformer<T>,
    queue: &Queue,
    kind: &'static str,
    candidates: impl Fn(&Meta) -> Vec<ObjectKey> + Send + Sync + 'static,
) {
    let queue = Arc::clone(queue);
    let cache = Reflector::<T>::clone(informer);
    informer.on_old_and_new(move |object| {
        let meta = object.metadata();
        match meta.controller() {
            Some(owner) if owner.kind == kind => {
                let owned = cache.count_by_index(&indexers::owner_key(&meta.namespace, &owner.uid));
                queue.add_after(
                    ObjectKey::new(meta.namespace.clone(), owner.name.clone()),
                    batch_period(owned),
                );
            }
            Some(_) => {}
            None => candidates(meta).into_iter().for_each(|key| queue.add(key)),
        }
    });
}

/// Reconciles keys until `cancel` fires. A panic in a reconcile is caught and the key is retried.
pub async fn run<F, Fut>(queue: Queue, name: &'static str, cancel: CancellationToken, reconcile: F)
where
    F: Fn(ObjectKey) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = ReconcileResult> + Send + 'static,
{
    let worker = || {
        let queue = Arc::clone(&queue);
        let reconcile = reconcile.clone();
        async move {
            loop {
                let key = queue.next().await;
                let work = std::panic::AssertUnwindSafe(tokio::time::timeout(
                    RECONCILE_TIMEOUT,
                    reconcile(key.clone()),
                ))
                .catch_unwind();
                let subject = || format!("{name} {key}");
                match work.await {
                    Ok(Ok(Ok(requeue_after))) => {
                        if queue.failures(&key) > 0 {
                            RECONCILE.resolve(&subject());
                        }
                        queue.forget(&key);
                        if let Some(delay) = requeue_after {
                            queue.add_after(key.clone(), delay);
                        }
                    }
                    Ok(Ok(Err(error))) => {
                        // Client errors are reported through the object's events and conditions.
                        if error.status().is_some_and(|status| status.code < 500) {
                            RECONCILE.resolve(&subject());
                            tracing::debug!(
                                controller = name,
                                %key,
                                %error,
                                "reconcile failed; retrying",
                            );
                        } else {
                            RECONCILE.fail(&subject(), &error);
                            tracing::warn!(
                                controller = name,
                                %key,
                                %error,
                                "reconcile failed; retrying",
                            );
                        }
                        queue.add_rate_limited(key.clone());
                    }
                    Ok(Err(_)) => {
                        RECONCILE.fail(&subject(), "timed out");
                        tracing::warn!(controller = name, %key, "reconcile timed out; retrying");
                        queue.add_rate_limited(key.clone());
                    }
                    Err(_) => {
                        RECONCILE.fail(&subject(), "the controller panicked");
                        tracing::error!(controller = name, %key, "reconcile panicked; retrying");
                        queue.add_rate_limited(key.clone());
                    }
                }
                queue.done(&key);
                // Yield explicitly: a no-op reconcile never yields to the runtime, and the queue
                // may hold thousands of keys.
                tokio::task::yield_now().await;
            }
        }
    };
    // Spawn each worker as a task so that the workers can run on different CPUs. The tasks are
    // aborted when this future ends.
    let mut workers = JoinSet::new();
    (0..WORKERS).for_each(|_| drop(workers.spawn(worker())));
    cancel.cancelled().await;
    workers.shutdown().await;
}

/// Returns a future that runs a controller, calling `reconcile` with the context and each queued
/// key.
pub fn controller<C: Send + Sync + 'static, Fut>(
    context: &Arc<C>,
    queue: &Queue,
    name: &'static str,
    cancel: CancellationToken,
    reconcile: fn(Arc<C>, ObjectKey) -> Fut,
) -> BoxFuture<'static, ()>
where
    Fut: Future<Output = ReconcileResult> + Send + 'static,
{
    let context = Arc::clone(context);
    let queue = Arc::clone(queue);
    Box::pin(async move {
        run(queue, name, cancel, move |key| reconcile(Arc::clone(&context), key)).await;
    })
}

pub fn queue(name: &'static str) -> Queue {
    Arc::new(WorkQueue::new(name))
}

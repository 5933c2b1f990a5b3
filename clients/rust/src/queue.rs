//! A work queue like client-go's: a key is queued at most once, is never processed by two workers
//! at the same time, and is requeued with a backoff after a failure.
//!
//! Its size is bounded by the number of distinct keys: adding a key that is already queued has no
//! effect.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap, VecDeque, hash_map::Entry},
    hash::Hash,
    sync::Arc,
    time::Duration,
};

use kontiki_backoff::Exponential;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::metrics::QueueMetrics;

/// The maximum is low, because an extra retry is harmless for a level-triggered reconciler.
const RETRY_BACKOFF: Exponential =
    Exponential::new(Duration::from_millis(5), Duration::from_secs(60));
/// Cap on any delay: times taken from objects can overflow `Instant`. A reconciler that runs early
/// requeues for the remainder.
const DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// A deduplicating queue of keys, with delayed and rate-limited adds.
///
/// ```no_run
/// # async fn example(reconcile: fn(&str) -> Result<(), kontiki_client::Error>) {
/// let queue = kontiki_client::queue::WorkQueue::new("pods");
/// queue.add("default/web");
/// let key = queue.next().await;
/// if reconcile(key).is_ok() { queue.forget(&key) } else { queue.add_rate_limited(key) }
/// queue.done(&key);
/// # }
/// ```
pub struct WorkQueue<K> {
    state: Mutex<State<K>>,
    changed: Notify,
}

struct State<K> {
    ready: VecDeque<K>,
    /// Keys that need processing, with the time they were added. Each is in `ready`, or was added
    /// again while being processed.
    dirty: HashMap<K, Instant>,
    /// Keys being processed, with their start times.
    processing: HashMap<K, Instant>,
    delayed: BinaryHeap<Reverse<(Instant, u64)>>,
    delayed_keys: HashMap<u64, K>,
    /// The earliest due time of each delayed key.
    due: HashMap<K, Instant>,
    sequence: u64,
    failures: HashMap<K, u32>,
    metrics: Arc<QueueMetrics>,
}

impl<K: Clone + Eq + Hash + Send> WorkQueue<K> {
    /// An empty queue; `name` labels its metrics.
    #[must_use]
    pub fn new(name: &'static str) -> Self {
        let state = State {
            ready: VecDeque::new(),
            dirty: HashMap::new(),
            processing: HashMap::new(),
            delayed: BinaryHeap::new(),
            delayed_keys: HashMap::new(),
            due: HashMap::new(),
            sequence: 0,
            failures: HashMap::new(),
            metrics: QueueMetrics::for_queue(name),
        };
        Self { state: Mutex::new(state), changed: Notify::new() }
    }

    /// Adds a key. A key that is being processed is requeued when it is done.
    pub fn add(&self, key: K) {
        self.state.lock().add(key);
        self.changed.notify_one();
    }

    /// Adds a key after `delay`, unless it is already scheduled earlier.
    pub fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        self.state.lock().delay(key, Instant::now() + delay.min(DELAY_MAX));
        self.changed.notify_one();
    }

    /// Requeues a failed key with exponential backoff and jitter.
    pub fn add_rate_limited(&self, key: K) {
        let mut state = self.state.lock();
        let failures = state.failures.entry(key.clone()).or_default();
        let delay = RETRY_BACKOFF.delay(*failures);
        *failures += 1;
        let delay = delay.mul_f64(rand::random_range(1.0..1.25));
        state.delay(key, Instant::now() + delay);
        state.metrics.record_retry();
        drop(state);
        self.changed.notify_one();
    }

    /// Resets the key's backoff. Call it after a success.
    pub fn forget(&self, key: &K) {
        self.state.lock().failures.remove(key);
    }

    /// The key's number of consecutive failures.
    #[must_use]
    pub fn failures(&self, key: &K) -> u32 {
        self.state.lock().failures.get(key).copied().unwrap_or(0)
    }

    /// Takes the next key; [`WorkQueue::done`] must follow. Cancellation-safe.
    pub async fn next(&self) -> K {
        loop {
            let due = {
                let mut state = self.state.lock();
                state.promote(Instant::now());
                if let Some(key) = state.ready.pop_front() {
                    let now = Instant::now();
                    let queued_at = state.dirty.remove(&key).unwrap_or(now);
                    state.processing.insert(key.clone(), now);
                    state.metrics.record_start(queued_at, now);
                    if !state.ready.is_empty() {
                        // Several adds can coalesce into one permit, so wake the next worker too.
                        self.changed.notify_one();
                    }
                    return key;
                }
                state.delayed.peek().map(|Reverse((due_at, _))| *due_at)
            };
            match due {
                Some(due_at) => {
                    tokio::select! {
                        () = self.changed.notified() => {}
                        () = tokio::time::sleep_until(due_at) => {}
                    }
                }
                None => self.changed.notified().await,
            }
        }
    }

    /// Marks a key as processed, and requeues it if it was added in the meantime.
    pub fn done(&self, key: &K) {
        let mut state = self.state.lock();
        if let Some(started_at) = state.processing.remove(key) {
            state.metrics.record_done(started_at);
        }
        if state.dirty.contains_key(key) {
            state.ready.push_back(key.clone());
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Number of ready keys, excluding delayed ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.state.lock().ready.len()
    }

    /// Whether no key is ready.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<K> Drop for WorkQueue<K> {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        state.metrics.record_drop(state.dirty.len(), state.processing.values().copied());
    }
}

impl<K: Clone + Eq + Hash> State<K> {
    fn add(&mut self, key: K) {
        let Entry::Vacant(dirty) = self.dirty.entry(key.clone()) else { return };
        dirty.insert(Instant::now());
        self.metrics.record_add();
        if !self.processing.contains_key(&key) {
            self.ready.push_back(key);
        }
    }

    fn delay(&mut self, key: K, due_at: Instant) {
        if self.due.get(&key).is_some_and(|earlier| *earlier <= due_at) {
            return;
        }
        self.sequence += 1;
        self.due.insert(key.clone(), due_at);
        self.delayed.push(Reverse((due_at, self.sequence)));
        self.delayed_keys.insert(self.sequence, key);
    }

    fn promote(&mut self, now: Instant) {
        while let Some(Reverse((due_at, sequence))) = self.delayed.peek().copied() {
            if due_at > now {
                return;
            }
            self.delayed.pop();
            if let Some(key) = self.delayed_keys.remove(&sequence) {
                // Skip entries that were superseded by an earlier due time.
                if self.due.get(&key) == Some(&due_at) {
                    self.due.remove(&key);
                    self.add(key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn key_added_during_processing_is_requeued_once() {
        let queue = WorkQueue::new("test");
        queue.add("a");
        queue.add("a");
        assert_eq!(queue.next().await, "a");
        queue.add("a");
        queue.add("a");
        assert!(queue.is_empty(), "the key is not requeued while it is being processed");
        queue.done(&"a");
        assert_eq!(queue.next().await, "a");
        queue.done(&"a");
        assert!(queue.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn excessive_delay_is_capped() {
        let queue = WorkQueue::new("test");
        queue.add_after("a", Duration::MAX);
        assert_eq!(queue.next().await, "a");
    }

    #[tokio::test(start_paused = true)]
    async fn metrics_report_queue_depth_and_work_in_progress() {
        let queue = WorkQueue::new("measured");
        ["a", "b"].into_iter().for_each(|key| queue.add(key));
        queue.next().await;
        tokio::time::advance(Duration::from_secs(3)).await;
        let mut registry = prometheus_client::registry::Registry::default();
        crate::metrics::register(&mut registry);
        let scrape = || {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &registry)
                .map(|()| text)
                .unwrap_or_default()
        };
        let has = |name: &str, value: &str| {
            let line = format!("workqueue_{name}{{name=\"measured\"}} {value}");
            assert!(scrape().lines().any(|candidate| candidate == line), "{line}: {}", scrape());
        };
        has("adds_total", "2");
        has("depth", "1.0");
        has("longest_running_processor_seconds", "3.0");
        queue.done(&"a");
        has("longest_running_processor_seconds", "0.0");
        has("work_duration_seconds_count", "1");
        drop(queue);
        has("depth", "0.0");
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_keys_are_ordered_by_their_earliest_due_time() {
        let queue = WorkQueue::new("test");
        let start = Instant::now();
        queue.add_after("late", Duration::from_secs(9));
        queue.add_after("late", Duration::from_secs(3));
        queue.add_after("soon", Duration::from_secs(1));
        assert_eq!(queue.next().await, "soon");
        assert_eq!(queue.next().await, "late");
        assert_eq!(start.elapsed().as_secs(), 3);
        queue.done(&"late");
        let redelivery = tokio::time::timeout(Duration::from_secs(20), queue.next()).await;
        assert!(redelivery.is_err(), "the later due time was superseded by the earlier one");
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_until_key_is_forgotten() {
        let queue = WorkQueue::new("test");
        let mut delays = Vec::new();
        for _ in 0..3 {
            let start = Instant::now();
            queue.add_rate_limited("a");
            queue.next().await;
            queue.done(&"a");
            delays.push(start.elapsed());
        }
        assert!(delays[1] > delays[0] && delays[2] > delays[1], "{delays:?}");
        queue.forget(&"a");
        assert_eq!(queue.failures(&"a"), 0);
    }
}

//! The dispatcher that admits or queues requests: the priority levels and their waiting requests,
//! behind one lock.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki_api::status::Status;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{
    config::{Classification, Configuration},
    dump,
    level::{Level, QueuedRequest, RejectionReason},
    metrics::{ExecutionGuard, Metrics},
};
use crate::{auth::UserInfo, limits::REQUEST_TIMEOUT, request::RequestInfo};

/// Longest wait for a seat.
const WAIT_MAX: Duration = Duration::from_secs(REQUEST_TIMEOUT.as_secs() / 4);

/// Admits, queues or rejects requests according to their priority level.
pub struct Dispatcher {
    state: Mutex<State>,
    metrics: Metrics,
    hasher: ahash::RandomState,
    /// Seats of all levels together.
    seats: u32,
}

#[derive(Default)]
struct State {
    configuration: Configuration,
    levels: BTreeMap<String, Level>,
    waiting: HashMap<u64, oneshot::Sender<()>>,
    running: HashMap<u64, Running>,
    next_id: u64,
    seats_in_use: u32,
}

struct Running {
    seats: u32,
    queue: Option<usize>,
    started_at: Instant,
}

/// Held while a request is queued. Counts it as cancelled if dropped before dispatch or timeout.
struct WaitGuard<'a> {
    dispatcher: &'a Dispatcher,
    class: &'a Classification,
    started_at: Instant,
    is_finished: bool,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.dispatcher.metrics.record_rejection(
                self.class,
                RejectionReason::Cancelled,
                self.started_at.elapsed(),
            );
        }
    }
}

/// A request's seats or queue position, released on drop.
pub struct Permit {
    dispatcher: Arc<Dispatcher>,
    level: String,
    id: u64,
    /// Updates the execution gauges. Set once the request is dispatched.
    seats: Option<ExecutionGuard>,
}

impl Dispatcher {
    /// Creates a dispatcher with `seats` in total and the default configuration.
    pub fn new(seats: u32, registry: &mut prometheus_client::registry::Registry) -> Self {
        let dispatcher = Self {
            state: Mutex::default(),
            metrics: Metrics::register(registry),
            hasher: ahash::RandomState::with_seed(7),
            seats,
        };
        dispatcher.configure(Configuration::default());
        dispatcher
    }

    /// Applies a new configuration. Queued requests stay queued.
    pub fn configure(&self, configuration: Configuration) {
        let mut state = self.state.lock();
        // Shares are user-defined and unbounded, so sum them in 64 bits.
        let total =
            configuration.levels.values().map(|level| u64::from(level.shares)).sum::<u64>().max(1);
        for (name, spec) in &configuration.levels {
            let nominal = (u64::from(self.seats) * u64::from(spec.shares)).div_ceil(total);
            let nominal = u32::try_from(nominal).unwrap_or(self.seats);
            self.metrics.set_nominal_seats(name, nominal);
            state.levels.entry(name.clone()).or_default().configure(spec.clone(), nominal);
        }
        let is_in_use = |name: &String, level: &Level| {
            configuration.levels.contains_key(name) || level.waiting() > 0 || level.seats_in_use > 0
        };
        state.levels.retain(|name, level| is_in_use(name, level));
        state.configuration = configuration;
        self.dispatch_queued(&mut state);
    }

    /// Assigns a request to a FlowSchema, priority level and flow.
    pub fn classify(&self, user: &UserInfo, info: &RequestInfo) -> Classification {
        self.state.lock().configuration.classify(user, info)
    }

    /// Renders the state of each priority level as a table row.
    pub fn dump(&self) -> String {
        let state = self.state.lock();
        let rows = state.levels.iter().map(|(name, level)| {
            let counts = self.metrics.level_counts(name, state.configuration.schemas_of(name));
            let is_quiescing = !state.configuration.levels.contains_key(name);
            dump::row(name, level, is_quiescing, &counts)
        });
        dump::table(rows)
    }

    /// Waits for seats. Returns 429 if the request cannot be queued or times out.
    pub async fn acquire(
        self: &Arc<Self>,
        class: &Classification,
        seats: u32,
    ) -> Result<Permit, Status> {
        let started_at = Instant::now();
        let flow = self.hasher.hash_one((&class.schema, &class.flow));
        let reject = |reason| {
            self.metrics.record_rejection(class, reason, started_at.elapsed());
            Status::too_many_requests("Too many requests, please try again later.", 1)
        };
        let (mut permit, wakeup) = self.admit_or_enqueue(class, seats, flow).map_err(reject)?;
        if let Some(wakeup) = wakeup {
            let _queued = self.metrics.track_queued(class);
            let mut guard = WaitGuard { dispatcher: self, class, started_at, is_finished: false };
            let wakeup = tokio::time::timeout(WAIT_MAX, wakeup).await;
            guard.is_finished = true;
            if !matches!(wakeup, Ok(Ok(()))) {
                return Err(reject(RejectionReason::TimeOut));
            }
        }
        permit.seats = Some(self.metrics.record_dispatch(class, seats, started_at.elapsed()));
        Ok(permit)
    }

    /// Acquires seats immediately, or enqueues the request and returns a receiver that fires on
    /// dispatch.
    fn admit_or_enqueue(
        self: &Arc<Self>,
        class: &Classification,
        seats: u32,
        flow: u64,
    ) -> Result<(Permit, Option<oneshot::Receiver<()>>), RejectionReason> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let borrowable = state.borrowable_seats(&class.level);
        let free = self.seats.saturating_sub(state.seats_in_use);
        state.next_id += 1;
        let id = state.next_id;
        let permit =
            || Permit { dispatcher: Arc::clone(self), level: class.level.clone(), id, seats: None };
        let Some(level) = state.levels.get_mut(&class.level) else { return Ok((permit(), None)) };
        if level.spec.exempt {
            return Ok((permit(), None));
        }
        let seats = seats.clamp(1, level.nominal_seats.max(1));
        if level.waiting() == 0 && level.fits(seats, borrowable.min(free)) {
            level.seats_in_use += seats;
            state.seats_in_use += seats;
            state.running.insert(id, Running { seats, queue: None, started_at: Instant::now() });
            return Ok((permit(), None));
        }
        level.enqueue(QueuedRequest { id, seats }, flow)?;
        let (sender, receiver) = oneshot::channel();
        state.waiting.insert(id, sender);
        let permit = permit();
        self.dispatch_queued(state);
        Ok((permit, Some(receiver)))
    }

    /// Dispatches queued requests while seats are available.
    fn dispatch_queued(&self, state: &mut State) {
        let names: Vec<String> = state
            .levels
            .iter()
            .filter(|(_, level)| level.waiting() > 0)
            .map(|(name, _)| name.clone())
            .collect();
        for name in names {
            loop {
                let borrowable = state
                    .borrowable_seats(&name)
                    .min(self.seats.saturating_sub(state.seats_in_use));
                let Some((next, queue)) =
                    state.levels.get_mut(&name).and_then(|level| level.dispatch(borrowable))
                else {
                    break;
                };
                state.seats_in_use += next.seats;
                state.running.insert(
                    next.id,
                    Running { seats: next.seats, queue: Some(queue), started_at: Instant::now() },
                );
                if let Some(wakeup) = state.waiting.remove(&next.id) {
                    // If the request was cancelled, dropping its permit releases the seats.
                    let _ = wakeup.send(());
                }
            }
        }
    }

    fn release(&self, level: &str, id: u64) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.waiting.remove(&id);
        match (state.running.remove(&id), state.levels.get_mut(level)) {
            (Some(running), Some(level)) => {
                state.seats_in_use = state.seats_in_use.saturating_sub(running.seats);
                level.finish(
                    running.seats,
                    running.queue,
                    running.started_at.elapsed().as_secs_f64(),
                );
                self.dispatch_queued(state);
            }
            (None, Some(level)) => level.remove_queued(id),
            (_, None) => {}
        }
    }
}

impl State {
    fn borrowable_seats(&self, level: &str) -> u32 {
        self.levels
            .iter()
            .filter(|(name, _)| *name != level)
            .map(|(_, level)| level.lendable_seats())
            .sum()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.dispatcher.release(&self.level, self.id);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use prometheus_client::registry::Registry;

    use super::*;

    fn class(level: &str, flow: &str) -> Classification {
        Classification {
            schema: level.into(),
            level: level.into(),
            flow: flow.into(),
            ..Classification::default()
        }
    }

    #[tokio::test]
    async fn full_level_queues_only_its_own_requests() {
        let dispatcher = Arc::new(Dispatcher::new(49, &mut Registry::default()));
        // With 49 seats and 245 shares in total, the leader-election level gets 2 seats and lends
        // none.
        let first = dispatcher.acquire(&class("leader-election", "a"), 1).await.unwrap();
        let other = class("leader-election", "b");
        let mut held = vec![first];
        while let Ok(Ok(permit)) =
            tokio::time::timeout(Duration::from_millis(20), dispatcher.acquire(&other, 1)).await
        {
            held.push(permit);
        }
        let held_count = held.len();
        assert!((2..49).contains(&held_count), "{held_count}");
        let _other_level = dispatcher.acquire(&class("node-high", "n"), 1).await.unwrap();
        let _exempt = dispatcher.acquire(&class("exempt", ""), 10).await.unwrap();
        let queued = tokio::spawn({
            let dispatcher = Arc::clone(&dispatcher);
            async move { dispatcher.acquire(&other, 1).await.is_ok() }
        });
        tokio::task::yield_now().await;
        assert!(!queued.is_finished());
        held.clear();
        assert!(queued.await.unwrap());
    }

    #[test]
    fn maximum_shares_do_not_overflow() {
        let dispatcher = Dispatcher::new(600, &mut Registry::default());
        let mut configuration = Configuration::default();
        for level in configuration.levels.values_mut() {
            level.shares = u32::MAX;
            level.borrowing_limit_percent = Some(u32::MAX);
        }
        dispatcher.configure(configuration);
        let state = dispatcher.state.lock();
        assert!(
            state
                .levels
                .values()
                .all(|level| (1..=600).contains(&level.nominal_seats) && level.fits(1, 0))
        );
    }

    #[tokio::test]
    async fn full_level_without_queues_returns_429() {
        let dispatcher = Arc::new(Dispatcher::new(49, &mut Registry::default()));
        let mut held = Vec::new();
        let rejected = loop {
            match dispatcher.acquire(&class("catch-all", "a"), 1).await {
                Ok(permit) => held.push(permit),
                Err(status) => break status,
            }
        };
        assert_eq!((rejected.code, rejected.details.unwrap().retry_after_seconds), (429, 1));
        held.clear();
        assert_eq!(dispatcher.state.lock().seats_in_use, 0);
        assert!(dispatcher.acquire(&class("catch-all", "a"), 1).await.is_ok());
    }
}

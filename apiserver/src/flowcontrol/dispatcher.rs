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
    config::{Class, Configuration},
    dump,
    level::{Level, Refusal, Waiting},
    metrics::{Metrics, Seats},
};
use crate::{auth::UserInfo, limits::REQUEST_DEADLINE, request::RequestInfo};

/// Longest wait for a seat.
const WAIT_MAX: Duration = Duration::from_secs(REQUEST_DEADLINE.as_secs() / 4);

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
    next: u64,
    in_use: u32,
}

struct Running {
    seats: u32,
    queue: Option<usize>,
    since: Instant,
}

/// Held while a request is queued. Counts it as cancelled if dropped before dispatch or timeout.
struct WaitGuard<'a> {
    dispatcher: &'a Dispatcher,
    class: &'a Class,
    began: Instant,
    is_over: bool,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        if !self.is_over {
            self.dispatcher.metrics.refused(self.class, Refusal::Cancelled, self.began.elapsed());
        }
    }
}

/// A request's seats or queue position, released on drop.
pub struct Permit {
    gate: Arc<Dispatcher>,
    level: String,
    id: u64,
    /// Updates the execution gauges. Set once the request is dispatched.
    seats: Option<Seats>,
}

impl Dispatcher {
    /// Creates a dispatcher with `seats` in total and the default configuration.
    pub fn new(seats: u32, registry: &mut prometheus_client::registry::Registry) -> Self {
        let gate = Self {
            state: Mutex::default(),
            metrics: Metrics::register(registry),
            hasher: ahash::RandomState::with_seed(7),
            seats,
        };
        gate.configure(Configuration::default());
        gate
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
            self.metrics.nominal(name, nominal);
            state.levels.entry(name.clone()).or_default().set(spec.clone(), nominal);
        }
        let known = |name: &String, level: &Level| {
            configuration.levels.contains_key(name) || level.waiting() > 0 || level.in_use > 0
        };
        state.levels.retain(|name, level| known(name, level));
        state.configuration = configuration;
        self.serve(&mut state);
    }

    /// Assigns a request to a FlowSchema, priority level and flow.
    pub fn classify(&self, user: &UserInfo, info: &RequestInfo) -> Class {
        self.state.lock().configuration.classify(user, info)
    }

    /// Renders the state of each priority level as a table row.
    pub fn dump(&self) -> String {
        let state = self.state.lock();
        let rows = state.levels.iter().map(|(name, level)| {
            let tally = self.metrics.tally(name, state.configuration.schemas_of(name));
            let is_leaving = !state.configuration.levels.contains_key(name);
            dump::row(name, level, is_leaving, &tally)
        });
        dump::table(rows)
    }

    /// Waits for seats. Returns 429 if the request cannot be queued or times out.
    pub async fn enter(self: &Arc<Self>, class: &Class, seats: u32) -> Result<Permit, Status> {
        let began = Instant::now();
        let flow = self.hasher.hash_one((&class.schema, &class.flow));
        let refuse = |refusal| {
            self.metrics.refused(class, refusal, began.elapsed());
            Status::too_many_requests("Too many requests, please try again later.", 1)
        };
        let (mut permit, turn) = self.admit_or_enqueue(class, seats, flow).map_err(refuse)?;
        if let Some(turn) = turn {
            let _waits = self.metrics.waits(class);
            let mut guard = WaitGuard { dispatcher: self, class, began, is_over: false };
            let turn = tokio::time::timeout(WAIT_MAX, turn).await;
            guard.is_over = true;
            if !matches!(turn, Ok(Ok(()))) {
                return Err(refuse(Refusal::TimeOut));
            }
        }
        permit.seats = Some(self.metrics.dispatched(class, seats, began.elapsed()));
        Ok(permit)
    }

    /// Acquires seats immediately, or enqueues the request and returns a receiver that fires on
    /// dispatch.
    fn admit_or_enqueue(
        self: &Arc<Self>,
        class: &Class,
        seats: u32,
        flow: u64,
    ) -> Result<(Permit, Option<oneshot::Receiver<()>>), Refusal> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let lent = state.lent_to(&class.level);
        let free = self.seats.saturating_sub(state.in_use);
        state.next += 1;
        let id = state.next;
        let permit =
            || Permit { gate: Arc::clone(self), level: class.level.clone(), id, seats: None };
        let Some(level) = state.levels.get_mut(&class.level) else { return Ok((permit(), None)) };
        if level.spec.exempt {
            return Ok((permit(), None));
        }
        let seats = seats.clamp(1, level.nominal.max(1));
        if level.waiting() == 0 && level.fits(seats, lent.min(free)) {
            level.in_use += seats;
            state.in_use += seats;
            state.running.insert(id, Running { seats, queue: None, since: Instant::now() });
            return Ok((permit(), None));
        }
        level.enqueue(Waiting { id, seats }, flow)?;
        let (sender, receiver) = oneshot::channel();
        state.waiting.insert(id, sender);
        let permit = permit();
        self.serve(state);
        Ok((permit, Some(receiver)))
    }

    /// Dispatches queued requests while seats are available.
    fn serve(&self, state: &mut State) {
        let names: Vec<String> = state
            .levels
            .iter()
            .filter(|(_, level)| level.waiting() > 0)
            .map(|(name, _)| name.clone())
            .collect();
        for name in names {
            loop {
                let lent = state.lent_to(&name).min(self.seats.saturating_sub(state.in_use));
                let Some((next, queue)) =
                    state.levels.get_mut(&name).and_then(|level| level.dispatch(lent))
                else {
                    break;
                };
                state.in_use += next.seats;
                state.running.insert(
                    next.id,
                    Running { seats: next.seats, queue: Some(queue), since: Instant::now() },
                );
                if let Some(turn) = state.waiting.remove(&next.id) {
                    // If the request was cancelled, dropping its permit releases the seats.
                    let _ = turn.send(());
                }
            }
        }
    }

    fn leave(&self, level: &str, id: u64) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.waiting.remove(&id);
        match (state.running.remove(&id), state.levels.get_mut(level)) {
            (Some(running), Some(level)) => {
                state.in_use = state.in_use.saturating_sub(running.seats);
                level.finish(running.seats, running.queue, running.since.elapsed().as_secs_f64());
                self.serve(state);
            }
            (None, Some(level)) => level.leave(id),
            (_, None) => {}
        }
    }
}

impl State {
    fn lent_to(&self, level: &str) -> u32 {
        self.levels.iter().filter(|(name, _)| *name != level).map(|(_, level)| level.lends()).sum()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.gate.leave(&self.level, self.id);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use prometheus_client::registry::Registry;

    use super::*;

    fn class(level: &str, flow: &str) -> Class {
        Class { schema: level.into(), level: level.into(), flow: flow.into(), ..Class::default() }
    }

    #[tokio::test]
    async fn full_level_queues_only_its_own_requests() {
        let gate = Arc::new(Dispatcher::new(49, &mut Registry::default()));
        // With 49 seats and 245 shares in total, the leader-election level gets 2 seats and lends
        // none.
        let one = gate.enter(&class("leader-election", "a"), 1).await.unwrap();
        let other = class("leader-election", "b");
        let mut held = vec![one];
        while let Ok(Ok(permit)) =
            tokio::time::timeout(Duration::from_millis(20), gate.enter(&other, 1)).await
        {
            held.push(permit);
        }
        let taken = held.len();
        assert!((2..49).contains(&taken), "{taken}");
        let _of_another_level = gate.enter(&class("node-high", "n"), 1).await.unwrap();
        let _exempt = gate.enter(&class("exempt", ""), 10).await.unwrap();
        let waits = tokio::spawn({
            let gate = Arc::clone(&gate);
            async move { gate.enter(&other, 1).await.is_ok() }
        });
        tokio::task::yield_now().await;
        assert!(!waits.is_finished());
        held.clear();
        assert!(waits.await.unwrap());
    }

    #[test]
    fn maximum_shares_do_not_overflow() {
        let gate = Dispatcher::new(600, &mut Registry::default());
        let mut configuration = Configuration::default();
        for level in configuration.levels.values_mut() {
            level.shares = u32::MAX;
            level.borrowing = Some(u32::MAX);
        }
        gate.configure(configuration);
        let state = gate.state.lock();
        assert!(
            state
                .levels
                .values()
                .all(|level| (1..=600).contains(&level.nominal) && level.fits(1, 0))
        );
    }

    #[tokio::test]
    async fn full_level_without_queues_returns_429() {
        let gate = Arc::new(Dispatcher::new(49, &mut Registry::default()));
        let mut held = Vec::new();
        let refused = loop {
            match gate.enter(&class("catch-all", "a"), 1).await {
                Ok(permit) => held.push(permit),
                Err(status) => break status,
            }
        };
        assert_eq!((refused.code, refused.details.unwrap().retry_after_seconds), (429, 1));
        held.clear();
        assert_eq!(gate.state.lock().in_use, 0);
        assert!(gate.enter(&class("catch-all", "a"), 1).await.is_ok());
    }
}

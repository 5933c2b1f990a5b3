//! One priority level: its seats and its queues. Pure; time is an argument.

use std::collections::VecDeque;

use super::config::{LevelSpec, Queuing};

/// Estimated request duration in seconds, charged at dispatch and corrected on completion.
const ESTIMATED_SERVICE_SECONDS: f64 = 0.003;

/// The reason for rejecting a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    QueueFull,
    /// The level does not queue, and all its seats are taken.
    ConcurrencyLimit,
    /// The request exceeded the maximum queue wait.
    TimeOut,
    /// The client cancelled the request while it was queued.
    Cancelled,
}

impl Refusal {
    /// Value of the `reason` metric label.
    pub fn reason(self) -> &'static str {
        match self {
            Self::QueueFull => "queue-full",
            Self::ConcurrencyLimit => "concurrency-limit",
            Self::TimeOut => "time-out",
            Self::Cancelled => "cancelled",
        }
    }
}

/// A queued request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waiting {
    pub id: u64,
    pub seats: u32,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// Virtual time for fair queuing: the seat-seconds charged to this queue.
    used: f64,
    executing: u32,
}

/// The state of a level.
#[derive(Debug, Default)]
pub struct Level {
    pub spec: LevelSpec,
    /// Nominal concurrency limit, in seats.
    pub nominal: u32,
    /// Seats in use.
    pub in_use: u32,
    queues: Vec<Queue>,
    waiting: usize,
    /// Virtual time of the last dispatch. A queue that becomes active starts no earlier than this.
    served: f64,
}

impl Level {
    /// Applies a new spec. Queued requests stay queued.
    pub fn set(&mut self, spec: LevelSpec, nominal: u32) {
        let queues = spec.queuing.map_or(0, |queuing| queuing.queues);
        while self.queues.len() < queues {
            self.queues.push(Queue::default());
        }
        self.spec = spec;
        self.nominal = nominal;
    }

    /// Idle seats that other levels may currently borrow.
    #[must_use]
    pub fn lends(&self) -> u32 {
        (self.nominal * self.spec.lendable / 100).min(self.nominal.saturating_sub(self.in_use))
    }

    /// Whether the level can occupy `seats` additional seats, given `lent` seats available from
    /// other levels.
    #[must_use]
    pub fn fits(&self, seats: u32, lent: u32) -> bool {
        // `borrowingLimitPercent` has no upper bound.
        let bound = self
            .spec
            .borrowing
            .map_or(u32::MAX, |percent| self.nominal.saturating_mul(percent) / 100);
        self.in_use + seats <= self.nominal + lent.min(bound)
    }

    /// Number of queued requests.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Number of non-empty queues.
    #[must_use]
    pub fn active_queues(&self) -> usize {
        self.queues.iter().filter(|queue| !queue.waiting.is_empty()).count()
    }

    /// Adds a request to the least loaded queue in its flow's hand and returns that queue's index.
    pub fn enqueue(&mut self, request: Waiting, flow: u64) -> Result<usize, Refusal> {
        let Some(Queuing { queues, hand_size, queue_length_limit }) = self.spec.queuing else {
            return Err(Refusal::ConcurrencyLimit);
        };
        let load = |queue: &Queue| {
            queue.waiting.iter().map(|waiting| waiting.seats).sum::<u32>() + queue.executing
        };
        let chosen = deal(flow, queues, hand_size)
            .into_iter()
            .min_by_key(|index| load(&self.queues[*index]));
        let Some(chosen) = chosen else { return Err(Refusal::ConcurrencyLimit) };
        let queue = &mut self.queues[chosen];
        if queue.waiting.len() >= queue_length_limit {
            return Err(Refusal::QueueFull);
        }
        if queue.waiting.is_empty() && queue.executing == 0 {
            // An idle queue accumulates no credit.
            queue.used = queue.used.max(self.served);
        }
        queue.waiting.push_back(request);
        self.waiting += 1;
        Ok(chosen)
    }

    /// Dequeues the next request if it fits and occupies its seats. Also returns its queue's index.
    pub fn dispatch(&mut self, lent: u32) -> Option<(Waiting, usize)> {
        let candidates =
            self.queues.iter().enumerate().filter(|(_, queue)| !queue.waiting.is_empty());
        let (index, _) =
            candidates.min_by(|(_, one), (_, other)| one.used.total_cmp(&other.used))?;
        let next = *self.queues[index].waiting.front()?;
        if !self.fits(next.seats, lent) {
            return None;
        }
        let queue = &mut self.queues[index];
        queue.waiting.pop_front();
        self.served = queue.used;
        queue.used += f64::from(next.seats) * ESTIMATED_SERVICE_SECONDS;
        queue.executing += next.seats;
        self.waiting -= 1;
        self.in_use += next.seats;
        Some((next, index))
    }

    /// Releases the seats of a request that ran for `took` seconds.
    pub fn finish(&mut self, seats: u32, queue: Option<usize>, took: f64) {
        self.in_use = self.in_use.saturating_sub(seats);
        if let Some(queue) = queue.and_then(|index| self.queues.get_mut(index)) {
            queue.used += f64::from(seats) * (took - ESTIMATED_SERVICE_SECONDS);
            queue.executing = queue.executing.saturating_sub(seats);
        }
    }

    /// Removes a cancelled or timed-out request from its queue.
    pub fn leave(&mut self, id: u64) {
        for queue in &mut self.queues {
            let before = queue.waiting.len();
            queue.waiting.retain(|waiting| waiting.id != id);
            self.waiting -= before - queue.waiting.len();
        }
    }
}

/// Shuffle sharding: picks `hand_size` distinct queues from the flow's hash.
fn deal(flow: u64, queues: usize, hand_size: usize) -> Vec<usize> {
    let mut entropy = flow;
    let mut dealt: Vec<usize> = Vec::with_capacity(hand_size);
    for index in 0..hand_size.min(queues) {
        let left = (queues - index) as u64;
        let mut card = usize::try_from(entropy % left).unwrap_or(0);
        entropy /= left;
        let mut sorted = dealt.clone();
        sorted.sort_unstable();
        for taken in sorted {
            if card >= taken {
                card += 1;
            }
        }
        dealt.push(card);
    }
    dealt
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    fn level(nominal: u32, queues: usize) -> Level {
        let mut level = Level::default();
        level.set(
            LevelSpec {
                queuing: Some(Queuing { queues, hand_size: 2.min(queues), queue_length_limit: 3 }),
                ..LevelSpec::default()
            },
            nominal,
        );
        level
    }

    proptest! {
        #[test]
        fn shuffle_sharding_picks_distinct_queues(flow: u64, queues in 1_usize..200, hand_size in 1_usize..12) {
            let mut dealt = deal(flow, queues, hand_size);
            prop_assert!(dealt.iter().all(|card| *card < queues));
            dealt.sort_unstable();
            dealt.dedup();
            prop_assert_eq!(dealt.len(), hand_size.min(queues));
        }

        #[test]
        fn seats_in_use_never_exceed_the_limit(requests in prop::collection::vec((1_u32..4, any::<u64>()), 1..60)) {
            let mut level = level(5, 8);
            let mut running: Vec<(u32, usize)> = Vec::new();
            for (id, (seats, flow)) in requests.into_iter().enumerate() {
                let _ = level.enqueue(Waiting { id: id as u64, seats }, flow);
                while let Some((waiting, queue)) = level.dispatch(0) {
                    running.push((waiting.seats, queue));
                }
                prop_assert!(level.in_use <= 5);
                prop_assert_eq!(level.in_use, running.iter().map(|(seats, _)| *seats).sum::<u32>());
                if level.in_use > 3 && let Some((seats, queue)) = running.pop() {
                    level.finish(seats, Some(queue), 0.01);
                }
            }
        }
    }

    #[test]
    fn light_flow_is_dispatched_before_heavy_flow() {
        // One queue for each flow.
        let mut level = Level::default();
        level.set(
            LevelSpec {
                queuing: Some(Queuing { queues: 64, hand_size: 1, queue_length_limit: 3 }),
                ..LevelSpec::default()
            },
            1,
        );
        let greedy = 1;
        let modest = 2;
        for id in 0..3 {
            level.enqueue(Waiting { id, seats: 1 }, greedy).unwrap();
        }
        let (first, queue) = level.dispatch(0).unwrap();
        level.enqueue(Waiting { id: 9, seats: 1 }, modest).unwrap();
        assert!(level.dispatch(0).is_none());
        level.finish(first.seats, Some(queue), 1.0);
        assert_eq!(level.dispatch(0).unwrap().0.id, 9);
    }

    #[test]
    fn full_queue_rejects_and_lent_seats_are_borrowed() {
        let mut level = level(1, 1);
        for id in 0..3 {
            level.enqueue(Waiting { id, seats: 1 }, 0).unwrap();
        }
        assert_eq!(level.enqueue(Waiting { id: 3, seats: 1 }, 0), Err(Refusal::QueueFull));
        assert!(level.dispatch(0).is_some());
        assert!(level.dispatch(0).is_none());
        assert!(level.dispatch(1).is_some());
        level.leave(2);
        assert_eq!(level.waiting(), 0);
    }
}

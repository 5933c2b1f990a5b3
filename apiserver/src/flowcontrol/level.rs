//! One priority level: its seats and its queues. Pure; time is an argument.

use std::collections::VecDeque;

use super::config::{LevelSpec, Queuing};

/// Estimated request duration in seconds, charged at dispatch and corrected on completion.
const ESTIMATED_SERVICE_SECONDS: f64 = 0.003;

/// The reason for rejecting a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RejectionReason {
    QueueFull,
    /// The level does not queue, and all its seats are taken.
    ConcurrencyLimit,
    /// The request exceeded the maximum queue wait.
    TimeOut,
    /// The client cancelled the request while it was queued.
    Cancelled,
}

impl RejectionReason {
    /// Value of the `reason` metric label.
    pub fn label(self) -> &'static str {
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
pub struct QueuedRequest {
    pub id: u64,
    pub seats: u32,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<QueuedRequest>,
    /// Virtual time for fair queuing: the seat-seconds charged to this queue.
    virtual_time: f64,
    executing_seats: u32,
}

/// The state of a level.
#[derive(Debug, Default)]
pub struct Level {
    pub spec: LevelSpec,
    /// Nominal concurrency limit, in seats.
    pub nominal_seats: u32,
    /// Seats in use.
    pub seats_in_use: u32,
    queues: Vec<Queue>,
    waiting: usize,
    /// Virtual time of the last dispatch. A queue that becomes active starts no earlier than this.
    virtual_time: f64,
}

impl Level {
    /// Applies a new spec. Queued requests stay queued.
    pub fn configure(&mut self, spec: LevelSpec, nominal: u32) {
        let queues = spec.queuing.map_or(0, |queuing| queuing.queues);
        while self.queues.len() < queues {
            self.queues.push(Queue::default());
        }
        self.spec = spec;
        self.nominal_seats = nominal;
    }

    /// Idle seats that other levels may currently borrow.
    #[must_use]
    pub fn lendable_seats(&self) -> u32 {
        (self.nominal_seats * self.spec.lendable_percent / 100)
            .min(self.nominal_seats.saturating_sub(self.seats_in_use))
    }

    /// Whether the level can occupy `seats` additional seats, given `borrowable` seats available
    /// from other levels.
    #[must_use]
    pub fn fits(&self, seats: u32, borrowable: u32) -> bool {
        // `borrowingLimitPercent` has no upper bound.
        let borrowing_limit = self
            .spec
            .borrowing_limit_percent
            .map_or(u32::MAX, |percent| self.nominal_seats.saturating_mul(percent) / 100);
        self.seats_in_use + seats <= self.nominal_seats + borrowable.min(borrowing_limit)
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
    pub fn enqueue(&mut self, request: QueuedRequest, flow: u64) -> Result<usize, RejectionReason> {
        let Some(Queuing { queues, hand_size, queue_length_limit }) = self.spec.queuing else {
            return Err(RejectionReason::ConcurrencyLimit);
        };
        let load = |queue: &Queue| {
            queue.waiting.iter().map(|waiting| waiting.seats).sum::<u32>() + queue.executing_seats
        };
        let chosen = deal(flow, queues, hand_size)
            .into_iter()
            .min_by_key(|index| load(&self.queues[*index]));
        let Some(chosen) = chosen else { return Err(RejectionReason::ConcurrencyLimit) };
        let queue = &mut self.queues[chosen];
        if queue.waiting.len() >= queue_length_limit {
            return Err(RejectionReason::QueueFull);
        }
        if queue.waiting.is_empty() && queue.executing_seats == 0 {
            // An idle queue accumulates no credit.
            queue.virtual_time = queue.virtual_time.max(self.virtual_time);
        }
        queue.waiting.push_back(request);
        self.waiting += 1;
        Ok(chosen)
    }

    /// Dequeues the next request if it fits and occupies its seats. Also returns its queue's index.
    pub fn dispatch(&mut self, borrowable: u32) -> Option<(QueuedRequest, usize)> {
        let candidates =
            self.queues.iter().enumerate().filter(|(_, queue)| !queue.waiting.is_empty());
        let (index, _) = candidates
            .min_by(|(_, left), (_, right)| left.virtual_time.total_cmp(&right.virtual_time))?;
        let next = *self.queues[index].waiting.front()?;
        if !self.fits(next.seats, borrowable) {
            return None;
        }
        let queue = &mut self.queues[index];
        queue.waiting.pop_front();
        self.virtual_time = queue.virtual_time;
        queue.virtual_time += f64::from(next.seats) * ESTIMATED_SERVICE_SECONDS;
        queue.executing_seats += next.seats;
        self.waiting -= 1;
        self.seats_in_use += next.seats;
        Some((next, index))
    }

    /// Releases the seats of a request that ran for `duration_seconds` seconds.
    pub fn finish(&mut self, seats: u32, queue: Option<usize>, duration_seconds: f64) {
        self.seats_in_use = self.seats_in_use.saturating_sub(seats);
        if let Some(queue) = queue.and_then(|index| self.queues.get_mut(index)) {
            queue.virtual_time += f64::from(seats) * (duration_seconds - ESTIMATED_SERVICE_SECONDS);
            queue.executing_seats = queue.executing_seats.saturating_sub(seats);
        }
    }

    /// Removes a cancelled or timed-out request from its queue.
    pub fn remove_queued(&mut self, id: u64) {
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
        let remaining = (queues - index) as u64;
        let mut card = usize::try_from(entropy % remaining).unwrap_or(0);
        entropy /= remaining;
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
        level.configure(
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
                let _ = level.enqueue(QueuedRequest { id: id as u64, seats }, flow);
                while let Some((waiting, queue)) = level.dispatch(0) {
                    running.push((waiting.seats, queue));
                }
                prop_assert!(level.seats_in_use <= 5);
                prop_assert_eq!(
                    level.seats_in_use,
                    running.iter().map(|(seats, _)| *seats).sum::<u32>(),
                );
                if level.seats_in_use > 3 && let Some((seats, queue)) = running.pop() {
                    level.finish(seats, Some(queue), 0.01);
                }
            }
        }
    }

    #[test]
    fn light_flow_is_dispatched_before_heavy_flow() {
        // One queue for each flow.
        let mut level = Level::default();
        level.configure(
            LevelSpec {
                queuing: Some(Queuing { queues: 64, hand_size: 1, queue_length_limit: 3 }),
                ..LevelSpec::default()
            },
            1,
        );
        let heavy_flow = 1;
        let light_flow = 2;
        for id in 0..3 {
            level.enqueue(QueuedRequest { id, seats: 1 }, heavy_flow).unwrap();
        }
        let (first, queue) = level.dispatch(0).unwrap();
        level.enqueue(QueuedRequest { id: 9, seats: 1 }, light_flow).unwrap();
        assert!(level.dispatch(0).is_none());
        level.finish(first.seats, Some(queue), 1.0);
        assert_eq!(level.dispatch(0).unwrap().0.id, 9);
    }

    #[test]
    fn full_queue_rejects_and_lent_seats_are_borrowed() {
        let mut level = level(1, 1);
        for id in 0..3 {
            level.enqueue(QueuedRequest { id, seats: 1 }, 0).unwrap();
        }
        assert_eq!(
            level.enqueue(QueuedRequest { id: 3, seats: 1 }, 0),
            Err(RejectionReason::QueueFull)
        );
        assert!(level.dispatch(0).is_some());
        assert!(level.dispatch(0).is_none());
        assert!(level.dispatch(1).is_some());
        level.remove_queued(2);
        assert_eq!(level.waiting(), 0);
    }
}

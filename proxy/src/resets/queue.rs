//! Paces the probes of the connections that are being reset, and bounds their number. Pure.

use std::{
    collections::{HashSet, VecDeque},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use super::probe::Probe;
use crate::conntrack::{Flow, TcpState};

/// Further connections wait in the conntrack table for the next scan.
const CONNECTIONS_MAX: usize = 65_536;
const BATCH_MAX: usize = 4096;
/// Above the 500 ms for which a Linux socket ignores further invalid segments.
const STEP_INTERVAL: Duration = Duration::from_millis(600);
/// Every connection gets all probes, because the node cannot see whether a reset has arrived.
const STEPS: [Action; 5] = [
    Action::Probe(Probe::SynAck),
    Action::Probe(Probe::Ack),
    Action::Probe(Probe::SynAck),
    Action::Probe(Probe::Ack),
    Action::Delete,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Probe(Probe),
    /// Deletes the conntrack entry. Older kernels keep it after a reset, and it would lead the next
    /// connection from the same port to the dead pod.
    Delete,
}

/// The address and port of the endpoint and of the client.
pub type Connection = [(IpAddr, u16); 2];

pub fn connection(flow: &Flow) -> Connection {
    [flow.reply_source, flow.reply_destination]
}

struct Started {
    flow: Arc<Flow>,
    /// An index into [`STEPS`].
    next_step: usize,
    due_at: Instant,
}

#[derive(Default)]
pub struct Queue {
    /// These go first, because the first probe nearly always succeeds.
    new: VecDeque<Arc<Flow>>,
    /// Ordered by `due_at`.
    started: VecDeque<Started>,
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.new.is_empty() && self.started.is_empty()
    }

    pub fn remaining_capacity(&self) -> usize {
        CONNECTIONS_MAX.saturating_sub(self.new.len() + self.started.len())
    }

    pub fn connections(&self) -> HashSet<Connection> {
        let started = self.started.iter().map(|started| &started.flow);
        self.new.iter().chain(started).map(|flow| connection(flow)).collect()
    }

    pub fn extend(&mut self, flows: Vec<Flow>) {
        self.new.extend(flows.into_iter().map(Arc::new));
    }

    pub fn retain(&mut self, keep: impl Fn(&Flow) -> bool) {
        self.new.retain(|flow| keep(flow));
        self.started.retain(|started| keep(&started.flow));
    }

    /// Returns the actions that are due, and schedules their connections' next ones.
    pub fn next_batch(&mut self, now: Instant) -> Vec<(Action, Arc<Flow>)> {
        std::iter::from_fn(|| self.next_action(now)).take(BATCH_MAX).collect()
    }

    fn next_action(&mut self, now: Instant) -> Option<(Action, Arc<Flow>)> {
        let (flow, step) = match self.new.pop_front() {
            // The client repeats its SYN without a probe.
            Some(flow) if flow.tcp_state == Some(TcpState::Connecting) => {
                return Some((Action::Delete, flow));
            }
            Some(flow) => (flow, 0),
            None => {
                self.started.front().filter(|started| started.due_at <= now)?;
                self.started.pop_front().map(|started| (started.flow, started.next_step))?
            }
        };
        if step + 1 < STEPS.len() {
            let flow = Arc::clone(&flow);
            self.started.push_back(Started {
                flow,
                next_step: step + 1,
                due_at: now + STEP_INTERVAL,
            });
        }
        Some((STEPS[step], flow))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flows(count: usize, state: TcpState) -> Vec<Flow> {
        let endpoint = (IpAddr::from([10, 244, 2, 2]), 80);
        let flow = |port| Flow {
            protocol: 6,
            destination: endpoint,
            reply_source: endpoint,
            reply_destination: (IpAddr::from([10, 244, 1, 2]), port),
            has_seen_reply: state == TcpState::Open,
            tcp_state: Some(state),
            tuple: Vec::new(),
        };
        (0..=u16::MAX).take(count).map(flow).collect()
    }

    fn actions(queue: &mut Queue, now: Instant) -> Vec<Action> {
        queue.next_batch(now).into_iter().map(|(action, _)| action).collect()
    }

    #[test]
    fn open_connection_is_probed_at_intervals_and_then_deleted() {
        let mut queue = Queue::default();
        let mut now = Instant::now();
        queue.extend(flows(1, TcpState::Open));
        for step in STEPS {
            assert_eq!(actions(&mut queue, now), [step]);
            assert_eq!(actions(&mut queue, now + STEP_INTERVAL / 2), []);
            now += STEP_INTERVAL;
        }
        queue.extend(flows(1, TcpState::Connecting));
        assert_eq!(actions(&mut queue, now), [Action::Delete]);
        assert!(queue.is_empty());
    }

    #[test]
    fn full_queue_sends_all_first_probes_first_in_bounded_batches() {
        let mut queue = Queue::default();
        let mut now = Instant::now();
        queue.extend(flows(CONNECTIONS_MAX, TcpState::Open));
        for _ in 0..CONNECTIONS_MAX / BATCH_MAX {
            assert_eq!(actions(&mut queue, now), [STEPS[0]; BATCH_MAX]);
            now += STEP_INTERVAL;
        }
        assert_eq!(queue.remaining_capacity(), 0);
        queue.retain(|_| false);
        assert_eq!(actions(&mut queue, now), []);
    }
}

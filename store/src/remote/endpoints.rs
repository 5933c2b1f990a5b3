//! Endpoint failover: all requests go to one active member until that member fails.
//!
//! Each failover creates new connections, so a silently broken connection is never reused.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_backoff::Exponential;
use parking_lot::RwLock;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::tls::Connector;

/// The backoff that applies once every member has failed.
const BACKOFF: Exponential = Exponential::new(Duration::from_millis(50), Duration::from_secs(1));

/// The currently selected member's connections. `generation` increases with each failover.
#[derive(Clone)]
pub(super) struct ActiveMember {
    generation: u64,
    /// The connection for unary calls.
    pub(super) calls: Channel,
    /// Watches have their own connection, because a stalled consumer uses up its flow-control
    /// window.
    pub(super) watches: Channel,
}

/// Member URLs, each with its connector.
pub(super) type Members = Vec<(String, Connector)>;

/// The known members and the currently active member.
pub(super) struct Endpoints {
    members: RwLock<Members>,
    active: watch::Sender<ActiveMember>,
}

impl Endpoints {
    /// Starts with a random member, to spread clients across the cluster. `members` must not be
    /// empty.
    pub(super) fn new(members: Members) -> Self {
        let first = connect(&members, rand::random_range(0..members.len().max(1)) as u64);
        Self { members: RwLock::new(members), active: watch::Sender::new(first) }
    }

    /// Replaces the member list, unless `members` is empty. The active member stays active. Returns
    /// whether the list changed.
    pub(super) fn replace(&self, members: Members) -> bool {
        let urls =
            |members: &Members| members.iter().map(|(url, _)| url.clone()).collect::<BTreeSet<_>>();
        let mut current = self.members.write();
        let is_new = !members.is_empty() && urls(&current) != urls(&members);
        if is_new {
            *current = members;
        }
        is_new
    }

    /// The active member.
    pub(super) fn active(&self) -> ActiveMember {
        self.active.borrow().clone()
    }

    /// Fails over from `failed` to the next member, unless another caller already has.
    pub(super) fn fail_over(&self, failed: &ActiveMember) {
        self.active.send_if_modified(|current| {
            let is_active = current.generation == failed.generation;
            if is_active {
                *current = connect(&self.members.read(), current.generation + 1);
            }
            is_active
        });
    }

    /// Completes when the client fails over from member `member`.
    pub(super) fn wait_for_failover(
        &self,
        member: &ActiveMember,
    ) -> impl Future<Output = ()> + Send + 'static + use<> {
        let generation = member.generation;
        let mut changes = self.active.subscribe();
        async move {
            // Also completes if the `Endpoints` is dropped.
            drop(changes.wait_for(|current| current.generation != generation).await);
        }
    }

    /// Whether `failures` consecutive failures mean that every member has been tried.
    pub(super) fn all_failed(&self, failures: u32) -> bool {
        failures as usize >= self.members.read().len()
    }

    /// The jittered backoff after `failures` consecutive failures; zero until every member has been
    /// tried.
    pub(super) fn backoff(&self, failures: u32) -> Duration {
        backoff(failures, self.members.read().len()).mul_f64(rand::random_range(0.5..1.5))
    }
}

fn connect(members: &[(String, Connector)], generation: u64) -> ActiveMember {
    let (url, connector) = &members[(generation % members.len() as u64) as usize];
    ActiveMember {
        generation,
        calls: connector.client_channel(url),
        watches: connector.client_channel(url),
    }
}

fn backoff(failures: u32, members: usize) -> Duration {
    BACKOFF.delay_after(failures / u32::try_from(members).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn backoff_starts_only_after_all_members_have_failed() {
        let delays = |members| {
            [0, 1, 2, 3, 5, 6, 9, 40].map(|failures| backoff(failures, members).as_millis())
        };
        assert_eq!(delays(3), [0, 0, 0, 50, 50, 100, 200, 1000]);
        assert_eq!(delays(1), [0, 50, 100, 200, 800, 1000, 1000, 1000]);
    }

    #[tokio::test]
    async fn replacing_member_list_keeps_the_active_member() {
        let connector = Connector::new(None).unwrap();
        let members = |urls: &[&str]| {
            urls.iter().map(|url| ((*url).to_owned(), connector.clone())).collect::<Vec<_>>()
        };
        let endpoints = Endpoints::new(members(&["http://a:1"]));
        assert!(!endpoints.replace(vec![]), "at least one endpoint is required");
        assert!(!endpoints.replace(members(&["http://a:1"])));
        let first = endpoints.active();
        assert!(endpoints.replace(members(&["http://a:1", "http://b:1"])));
        assert_eq!(endpoints.active().generation, first.generation);
        assert!(!endpoints.all_failed(1));
    }

    #[tokio::test]
    async fn repeated_failures_of_one_member_cause_one_failover() {
        let connector = Connector::new(None).unwrap();
        let members = ["http://a:1", "http://b:1"].map(|url| (url.to_owned(), connector.clone()));
        let endpoints = Endpoints::new(members.to_vec());
        let first = endpoints.active();
        let failover = endpoints.wait_for_failover(&first);
        endpoints.fail_over(&first);
        endpoints.fail_over(&first);
        failover.await;
        assert_eq!(endpoints.active().generation, first.generation + 1);
    }
}

//! Leader election options: the Lease to use and its timing.

use std::time::Duration;

/// The Lease to compete for, and the failover timing.
#[derive(Clone, Debug)]
pub struct LeaderOptions {
    /// Namespace of the Lease.
    pub namespace: String,
    /// Name of the Lease.
    pub name: String,
    /// This candidate's `holderIdentity`; must be unique among the candidates.
    pub identity: String,
    /// Minimum Lease duration, used while the API server responds quickly.
    pub lease_duration: Duration,
    /// Upper bound to which the duration grows when the API server is slow.
    pub lease_duration_max: Duration,
    /// The holder stops after this long without a renewal; less than `lease_duration`.
    pub renew_deadline: Duration,
    /// Delay between attempts to acquire or renew the Lease.
    pub retry_period: Duration,
}

impl LeaderOptions {
    /// Defaults: a Lease in `kube-system`, with failover within five seconds.
    #[must_use]
    pub fn new(name: &str, identity: &str) -> Self {
        Self {
            namespace: "kube-system".into(),
            name: name.into(),
            identity: identity.into(),
            lease_duration: Duration::from_secs(4),
            lease_duration_max: Duration::from_secs(15),
            renew_deadline: Duration::from_secs(3),
            retry_period: Duration::from_millis(800),
        }
    }

    /// The Lease duration, in whole seconds, given the last attempt's latency. It must leave time
    /// for the next renewal to complete.
    pub(super) fn duration_for_latency(&self, latency: Duration) -> Duration {
        let duration = Duration::from_secs((3 * latency + Duration::from_secs(2)).as_secs());
        duration.clamp(self.lease_duration, self.lease_duration_max)
    }

    /// How long before the Lease expires its holder stops acting.
    pub(super) fn margin(&self) -> Duration {
        self.lease_duration - self.renew_deadline
    }

    /// Timeout of one attempt to acquire or renew.
    pub(super) fn attempt_timeout(&self) -> Duration {
        2 * self.renew_deadline
    }
}

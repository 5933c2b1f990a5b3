//! Leader election options: the Lease to use and its timing.

use std::time::Duration;

/// Which lease, and how fast it changes hands.
#[derive(Clone, Debug)]
pub struct LeaderOptions {
    /// Namespace of the Lease.
    pub namespace: String,
    /// Name of the Lease.
    pub name: String,
    /// Who is asking; unique among the candidates.
    pub identity: String,
    /// How long a claim holds that is not renewed, where the API answers at once.
    pub lease_duration: Duration,
    /// How long it holds at most where the API takes its time.
    pub lease_duration_max: Duration,
    /// The holder stops after this long without a renewal; less than `lease_duration`.
    pub renew_deadline: Duration,
    /// Wait between two attempts.
    pub retry_period: Duration,
}

impl LeaderOptions {
    /// A lease in `kube-system` that the next one takes over within five seconds.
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

    /// How long a claim holds, in whole seconds, after one that took so long: the next has to be through before it ends.
    pub(super) fn lasts(&self, took: Duration) -> Duration {
        let lasts = Duration::from_secs((3 * took + Duration::from_secs(2)).as_secs());
        lasts.clamp(self.lease_duration, self.lease_duration_max)
    }

    /// How long before its end nobody acts on a claim any more.
    pub(super) fn margin(&self) -> Duration {
        self.lease_duration - self.renew_deadline
    }

    /// How long one attempt may take.
    pub(super) fn attempt_max(&self) -> Duration {
        2 * self.renew_deadline
    }
}

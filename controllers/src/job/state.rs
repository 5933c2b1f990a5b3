//! Per-Job state kept between syncs: failures for the backoff, and the last write, which the cache may not reflect yet.

use std::collections::HashMap;

use kontiki_client::reflector::ObjectKey;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::backoff::Failures;
use crate::{expectations, model::Meta};

/// All that is remembered.
#[derive(Default)]
pub struct JobStates(Mutex<HashMap<ObjectKey, JobState>>);

/// What is remembered of one Job.
#[derive(Default)]
struct JobState {
    uid: String,
    failures: Failures,
    /// The version that was written last.
    version: u64,
    /// Until when the picture is waited for.
    until: Option<Instant>,
}

fn number(version: &str) -> u64 {
    version.parse().unwrap_or(0)
}

impl JobStates {
    /// One that was made anew under the same name inherits nothing.
    fn with<T>(&self, job: &Meta, observed: impl FnOnce(&mut JobState) -> T) -> T {
        let mut all = self.0.lock();
        let known = all.entry(job.key()).or_default();
        if known.uid != job.uid {
            *known = JobState { uid: job.uid.clone(), ..JobState::default() };
        }
        observed(known)
    }

    /// Forgets a Job.
    pub fn forget(&self, key: &ObjectKey) {
        self.0.lock().remove(key);
    }

    /// Its failures since its last success.
    pub fn failures(&self, job: &Meta) -> Failures {
        self.with(job, |known| known.failures)
    }

    /// Notes that a status was written, which has taken these failures in.
    pub fn wrote(&self, job: &Meta, version: &str, failures: Failures) {
        self.with(job, |known| {
            known.version = number(version);
            known.failures = failures;
            known.until = Some(Instant::now() + expectations::TIMEOUT);
        });
    }

    /// Whether the picture of a Job lacks what was written: a look at it would run the same work again.
    pub fn is_ahead_of(&self, job: &Meta) -> bool {
        self.with(job, |known| {
            known.until.is_some_and(|until| Instant::now() < until) && number(&job.resource_version) < known.version
        })
    }
}

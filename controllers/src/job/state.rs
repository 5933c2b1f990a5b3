//! Per-Job state kept between syncs: failures for the backoff, and the last write, which the cache
//! may not reflect yet.

use std::collections::HashMap;

use kontiki_client::reflector::ObjectKey;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::backoff::Failures;
use crate::{expectations, model::Meta};

#[derive(Default)]
pub struct JobStates(Mutex<HashMap<ObjectKey, JobState>>);

#[derive(Default)]
struct JobState {
    uid: String,
    failures: Failures,
    /// The resourceVersion of the last status write.
    version: u64,
    /// Deadline for the cache to reflect the last status write.
    until: Option<Instant>,
}

fn number(version: &str) -> u64 {
    version.parse().unwrap_or(0)
}

impl JobStates {
    /// Runs the closure on a Job's state. A Job that was recreated with the same name starts with a
    /// fresh state.
    fn with<T>(&self, job: &Meta, observed: impl FnOnce(&mut JobState) -> T) -> T {
        let mut all = self.0.lock();
        let known = all.entry(job.key()).or_default();
        if known.uid != job.uid {
            *known = JobState { uid: job.uid.clone(), ..JobState::default() };
        }
        observed(known)
    }

    pub fn forget(&self, key: &ObjectKey) {
        self.0.lock().remove(key);
    }

    /// The Job's failures since its last success.
    pub fn failures(&self, job: &Meta) -> Failures {
        self.with(job, |known| known.failures)
    }

    /// Records a status write and the failures that it accounts for.
    pub fn wrote(&self, job: &Meta, version: &str, failures: Failures) {
        self.with(job, |known| {
            known.version = number(version);
            known.failures = failures;
            known.until = Some(Instant::now() + expectations::TIMEOUT);
        });
    }

    /// Whether the cached Job is older than the last status write. Syncing it would repeat finished
    /// work.
    pub fn is_ahead_of(&self, job: &Meta) -> bool {
        self.with(job, |known| {
            known.until.is_some_and(|until| Instant::now() < until)
                && number(&job.resource_version) < known.version
        })
    }
}

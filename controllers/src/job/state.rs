//! Per-Job state kept between syncs: failures for the backoff, and the last write, which the cache
//! may not reflect yet.

use std::collections::HashMap;

use kontiki_client::reflector::ObjectKey;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::backoff::BackoffState;
use crate::{expectations, model::Meta};

#[derive(Default)]
pub struct JobStates(Mutex<HashMap<ObjectKey, JobState>>);

#[derive(Default)]
struct JobState {
    uid: String,
    failures: BackoffState,
    /// The resourceVersion of the last status write.
    version: u64,
    /// Deadline for the cache to reflect the last status write.
    deadline: Option<Instant>,
}

fn parse_version(version: &str) -> u64 {
    version.parse().unwrap_or(0)
}

impl JobStates {
    /// Runs the closure on a Job's state. A Job that was recreated with the same name starts with a
    /// fresh state.
    fn with<T>(&self, job: &Meta, access: impl FnOnce(&mut JobState) -> T) -> T {
        let mut states = self.0.lock();
        let state = states.entry(job.key()).or_default();
        if state.uid != job.uid {
            *state = JobState { uid: job.uid.clone(), ..JobState::default() };
        }
        access(state)
    }

    pub fn forget(&self, key: &ObjectKey) {
        self.0.lock().remove(key);
    }

    /// The Job's failures since its last success.
    pub fn failures(&self, job: &Meta) -> BackoffState {
        self.with(job, |state| state.failures)
    }

    /// Records a status write and the failures that it accounts for.
    pub fn record_write(&self, job: &Meta, version: &str, failures: BackoffState) {
        self.with(job, |state| {
            state.version = parse_version(version);
            state.failures = failures;
            state.deadline = Some(Instant::now() + expectations::TIMEOUT);
        });
    }

    /// Whether the cached Job is older than the last status write. Syncing it would repeat finished
    /// work.
    pub fn is_cache_stale(&self, job: &Meta) -> bool {
        self.with(job, |state| {
            state.deadline.is_some_and(|deadline| Instant::now() < deadline)
                && parse_version(&job.resource_version) < state.version
        })
    }
}

//! What is remembered of Jobs between looks: their failures, and what was done that the pictures may not show yet.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use kontiki_client::reflector::ObjectKey;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::backoff::Failures;
use crate::model::{Meta, Pod};

/// What the pictures have not shown after this time they never will.
const PATIENCE: Duration = Duration::from_secs(300);

/// All that is remembered.
#[derive(Default)]
pub struct Memory(Mutex<HashMap<ObjectKey, Known>>);

/// What is remembered of one Job.
#[derive(Default)]
struct Known {
    uid: String,
    failures: Failures,
    /// The version that was written last.
    version: u64,
    /// Pods that were made and not shown: how many, and the UIDs of those that were there before them.
    unseen: Option<(usize, HashSet<String>)>,
    /// Until when the pictures are waited for.
    until: Option<Instant>,
}

fn number(version: &str) -> u64 {
    version.parse().unwrap_or(0)
}

fn count_new(pods: &[Arc<Pod>], before: &HashSet<String>) -> usize {
    pods.iter().filter(|pod| !before.contains(&pod.metadata.uid)).count()
}

impl Memory {
    /// One that was made anew under the same name inherits nothing.
    fn with<T>(&self, job: &Meta, look: impl FnOnce(&mut Known) -> T) -> T {
        let mut all = self.0.lock();
        let known = all.entry(job.key()).or_default();
        if known.uid != job.uid {
            *known = Known { uid: job.uid.clone(), ..Known::default() };
        }
        look(known)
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
            known.until = Some(Instant::now() + PATIENCE);
        });
    }

    /// Notes that so many pods were made; `before` and `shown` are the Job's pods in the picture before that, and now.
    pub fn made(&self, job: &Meta, count: usize, before: &[Arc<Pod>], shown: &[Arc<Pod>]) {
        let before: HashSet<String> = before.iter().map(|pod| pod.metadata.uid.clone()).collect();
        self.with(job, |known| {
            known.unseen = (count_new(shown, &before) < count).then_some((count, before));
            known.until = Some(Instant::now() + PATIENCE);
        });
    }

    /// Whether the pictures of a Job and its pods lack what was done: a look at them would run the same work again.
    pub fn is_ahead_of(&self, job: &Meta, pods: &[Arc<Pod>]) -> bool {
        self.with(job, |known| {
            let is_patient = known.until.is_some_and(|until| Instant::now() < until);
            known.unseen = known.unseen.take().filter(|(count, before)| is_patient && count_new(pods, before) < *count);
            is_patient && (known.unseen.is_some() || number(&job.resource_version) < known.version)
        })
    }
}

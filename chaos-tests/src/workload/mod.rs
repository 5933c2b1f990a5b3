//! Load generators that run during faults. Each records a history for the checkers and validates
//! nothing itself.

pub mod jobs;
pub mod requests;
pub mod watches;
pub mod writers;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// Time since a scenario began.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    #[must_use]
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Returns the elapsed time.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.0.elapsed()
    }
}

/// An append-only log shared between threads.
#[derive(Clone, Debug)]
pub struct SharedLog<T>(Arc<Mutex<Vec<T>>>);

impl<T> Default for SharedLog<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone> SharedLog<T> {
    fn locked(&self) -> MutexGuard<'_, Vec<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn push(&self, entry: T) {
        self.locked().push(entry);
    }

    /// Returns a copy of the entries so far.
    #[must_use]
    pub fn entries(&self) -> Vec<T> {
        self.locked().clone()
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.locked().len()
    }
}

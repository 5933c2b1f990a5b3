//! The operations of this process that keep failing, which `kontiki status` reports.
//!
//! Code that would otherwise only log a failure declares an [`Operation`] and records its results.
//! The owner of each [`Scope`] publishes what [`list`] returns. The registry is global, like the
//! log, because failures occur in libraries that know neither the server nor the agent.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// How long a failure stays unreported, so that steps of one change may happen in any order.
const GRACE: Duration = Duration::from_secs(10);
/// The failures of a retried operation must span this time, which exceeds a change of leader or a
/// restart of the other side.
const RETRIED_SPAN_MIN: Duration = Duration::from_secs(30);
const RETRIED_ATTEMPTS_MIN: u32 = 3;
/// An error's text often differs between attempts, and each change is a write to the API.
const ERROR_REFRESH_INTERVAL: Duration = Duration::from_mins(1);
/// The most subjects that are tracked for one operation.
const SUBJECTS_MAX: usize = 1000;
const ERROR_CHARS_MAX: usize = 300;

static REGISTRY: Mutex<Registry> = Mutex::new(Registry(BTreeMap::new()));

/// The component that publishes an operation's failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Server,
    Agent,
    /// The controllers, while they hold their Lease.
    Controllers,
    /// The supervisor of a local cluster.
    Supervisor,
    /// Code that every component uses.
    Process,
}

impl Scope {
    /// Forgets the scope's failures when the result is dropped, for a component that can stop while
    /// its process continues.
    #[must_use]
    pub fn clear_on_drop(self) -> ClearOnDrop {
        ClearOnDrop(self)
    }
}

/// See [`Scope::clear_on_drop`].
pub struct ClearOnDrop(Scope);

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        REGISTRY.lock().0.retain(|_, tracked| tracked.operation.scope != self.0);
    }
}

/// Something that a component does, and that an operator must repair if it keeps failing. The
/// `subject` of its methods names a file or an object, or is empty.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    scope: Scope,
    /// Completes "cannot ...". Unique among the operations.
    pub action: &'static str,
    remedy: &'static str,
    expiry: Option<Duration>,
    listed_max: usize,
}

impl Operation {
    /// An operation whose failure is reported after ten seconds, and until it is resolved. `remedy`
    /// must not contain "; ", which separates it from the message.
    #[must_use]
    pub const fn new(scope: Scope, action: &'static str, remedy: &'static str) -> Self {
        Self { scope, action, remedy, expiry: None, listed_max: 1 }
    }

    /// Reports only failures that repeat for half a minute, and forgets one that has not recurred
    /// for `expiry`. That must exceed the longest interval between two attempts.
    #[must_use]
    pub const fn retried_within(self, expiry: Duration) -> Self {
        Self { expiry: Some(expiry), ..self }
    }

    /// Lists up to `count` subjects instead of one, for subjects whose failures are unrelated.
    #[must_use]
    pub const fn listing(self, count: usize) -> Self {
        Self { listed_max: count, ..self }
    }

    /// Records a failed attempt. Returns whether it is the first in a row.
    pub fn fail(&self, subject: &str, error: impl fmt::Display) -> bool {
        let error = format!("{error:#}");
        REGISTRY.lock().fail(self, subject, &error, Instant::now())
    }

    /// Records that the operation has succeeded, or is not needed anymore.
    pub fn resolve(&self, subject: &str) {
        REGISTRY.lock().resolve(self, subject);
    }

    /// Calls [`Self::fail`] or [`Self::resolve`].
    pub fn record<T, E: fmt::Display>(&self, subject: &str, result: &Result<T, E>) {
        match result {
            Ok(_) => self.resolve(subject),
            Err(error) => {
                self.fail(subject, error);
            }
        }
    }

    /// Resolves the failures of all subjects for which `exists` is false.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        if let Some(tracked) = REGISTRY.lock().0.get_mut(self.action) {
            tracked.subjects.retain(|subject, _| exists(subject));
        }
    }
}

/// A lasting failure. Its JSON is read by other versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// See [`Operation::action`].
    pub action: String,
    pub subject: String,
    /// The number of further subjects, which are not listed.
    pub omitted: usize,
    /// One line.
    pub error: String,
    pub remedy: String,
}

impl Failure {
    /// The description, without the remedy.
    #[must_use]
    pub fn message(&self) -> String {
        let Self { action, subject, omitted, error, .. } = self;
        match (subject.as_str(), omitted) {
            ("", _) => format!("cannot {action}: {error}"),
            (_, 0) => format!("cannot {action} ({subject}): {error}"),
            _ => format!("cannot {action} ({subject} and {omitted} more): {error}"),
        }
    }
}

/// One line: the message, "; " and the remedy.
impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}; {}", self.message().replace(char::is_control, " "), self.remedy)
    }
}

/// The lasting failures of these scopes, in a stable order.
#[must_use]
pub fn list(scopes: &[Scope]) -> Vec<Failure> {
    REGISTRY.lock().list(scopes, Instant::now())
}

/// By [`Operation::action`].
#[derive(Default)]
struct Registry(BTreeMap<&'static str, TrackedOperation>);

struct TrackedOperation {
    operation: Operation,
    subjects: BTreeMap<String, Streak>,
}

/// Consecutive failed attempts.
struct Streak {
    attempts: u32,
    first_at: Instant,
    last_at: Instant,
    error: String,
    error_at: Instant,
}

impl Streak {
    fn has_expired(&self, operation: &Operation, now: Instant) -> bool {
        operation.expiry.is_some_and(|expiry| now > self.last_at + expiry)
    }

    fn is_lasting(&self, operation: &Operation, now: Instant) -> bool {
        if operation.expiry.is_none() {
            return now >= self.first_at + GRACE;
        }
        self.attempts >= RETRIED_ATTEMPTS_MIN
            && self.last_at >= self.first_at + RETRIED_SPAN_MIN
            && !self.has_expired(operation, now)
    }
}

impl Registry {
    fn fail(&mut self, operation: &Operation, subject: &str, error: &str, now: Instant) -> bool {
        let error: String =
            error.lines().next().unwrap_or_default().chars().take(ERROR_CHARS_MAX).collect();
        let untracked = || TrackedOperation { operation: *operation, subjects: BTreeMap::new() };
        let subjects = &mut self.0.entry(operation.action).or_insert_with(untracked).subjects;
        if let Some(streak) =
            subjects.get_mut(subject).filter(|streak| !streak.has_expired(operation, now))
        {
            // Without retries, there may be no later attempt that corrects the text.
            if operation.expiry.is_none() || now >= streak.error_at + ERROR_REFRESH_INTERVAL {
                streak.error = error;
                streak.error_at = now;
            }
            streak.attempts = streak.attempts.saturating_add(1);
            streak.last_at = now;
            return false;
        }
        subjects.retain(|_, streak| !streak.has_expired(operation, now));
        if subjects.len() < SUBJECTS_MAX {
            let streak = Streak { attempts: 1, first_at: now, last_at: now, error, error_at: now };
            subjects.insert(subject.to_owned(), streak);
        }
        true
    }

    fn resolve(&mut self, operation: &Operation, subject: &str) {
        if let Some(tracked) = self.0.get_mut(operation.action) {
            tracked.subjects.remove(subject);
        }
    }

    fn list(&self, scopes: &[Scope], now: Instant) -> Vec<Failure> {
        let mut failures = Vec::new();
        for TrackedOperation { operation, subjects } in
            self.0.values().filter(|tracked| scopes.contains(&tracked.operation.scope))
        {
            let lasting: Vec<_> =
                subjects.iter().filter(|(_, streak)| streak.is_lasting(operation, now)).collect();
            let listed = lasting.len().min(operation.listed_max);
            for (index, (subject, streak)) in lasting[..listed].iter().enumerate() {
                failures.push(Failure {
                    action: operation.action.to_owned(),
                    subject: (*subject).clone(),
                    omitted: if index + 1 == listed { lasting.len() - listed } else { 0 },
                    error: streak.error.clone(),
                    remedy: operation.remedy.to_owned(),
                });
            }
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVE: Operation = Operation::new(Scope::Agent, "save a file", "free space");
    const CALL: Operation = Operation::new(Scope::Agent, "call a plugin", "start it")
        .retried_within(Duration::from_mins(1));

    struct Fixture {
        registry: Registry,
        start: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            Self { registry: Registry::default(), start: Instant::now() }
        }

        fn fail(&mut self, operation: &Operation, subject: &str, second: u64) -> bool {
            let now = self.start + Duration::from_secs(second);
            self.registry.fail(operation, subject, &format!("error {second}\ndetails"), now)
        }

        fn lines(&self, second: u64) -> Vec<String> {
            let now = self.start + Duration::from_secs(second);
            self.registry.list(&[Scope::Agent], now).iter().map(Failure::to_string).collect()
        }
    }

    #[test]
    fn failure_is_listed_after_the_grace_period_until_it_is_resolved() {
        let mut fixture = Fixture::new();
        assert!(fixture.fail(&SAVE, "a", 0));
        assert!(!fixture.fail(&SAVE, "a", 1));
        assert!(fixture.lines(9).is_empty());
        assert_eq!(fixture.lines(9999), ["cannot save a file (a): error 1; free space"]);
        assert!(fixture.registry.list(&[Scope::Server], fixture.start + GRACE).is_empty());
        fixture.registry.resolve(&SAVE, "a");
        assert!(fixture.lines(9999).is_empty());
    }

    #[test]
    fn retried_operation_is_listed_only_while_its_failures_repeat() {
        let mut fixture = Fixture::new();
        for second in [0, 1, 2, 29] {
            fixture.fail(&CALL, "", second);
        }
        assert!(fixture.lines(40).is_empty(), "a short outage is no lasting failure");
        fixture.fail(&CALL, "", 41);
        assert_eq!(fixture.lines(41), ["cannot call a plugin: error 0; start it"]);
        fixture.fail(&CALL, "", 60);
        assert_eq!(fixture.lines(120), ["cannot call a plugin: error 60; start it"]);
        assert!(fixture.lines(121).is_empty());
        assert!(fixture.fail(&CALL, "", 122));
        fixture.fail(&CALL, "", 160);
        assert!(fixture.lines(160).is_empty(), "two failures may be unrelated");
    }

    #[test]
    fn subjects_are_bounded_and_counted() {
        let mut fixture = Fixture::new();
        for index in 0..2 * SUBJECTS_MAX {
            fixture.fail(&SAVE.listing(2), &format!("{index:04}"), 0);
        }
        assert_eq!(
            fixture.lines(10),
            [
                "cannot save a file (0000): error 0; free space",
                "cannot save a file (0001 and 998 more): error 0; free space"
            ]
        );
    }
}

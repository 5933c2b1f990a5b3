//! The audit context of a request, open for the request's whole lifetime.
//!
//! Each processing step adds its information to the entry. Invariant: the final event is written when the last reference to the
//! entry is dropped, however the request ended: with a response, cancelled, or after hours on an upgraded connection.

use std::sync::Arc;

use http::StatusCode;
use jiff::Timestamp;
use kontiki_api::{object::meta, status::Status};
use parking_lot::Mutex;
use serde_json::Value;

use super::{
    Log, Record,
    event::{BODY_BYTES_MAX, Details, TRUNCATED},
    policy::{Level, Stage},
};
use crate::{auth::UserInfo, authorization::Decision};

/// Annotations of a request that were made before it had an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EarlyAnnotations(pub Vec<(&'static str, String)>);

/// The entry.
#[derive(Debug)]
pub struct Entry {
    record: Record,
    learned: Mutex<Details>,
    last: Mutex<Stage>,
    log: Log,
}

impl Entry {
    /// Opens one.
    #[must_use]
    pub fn open(record: Record, log: Log) -> Arc<Self> {
        let entry = Self { record, learned: Mutex::default(), last: Mutex::new(Stage::ResponseComplete), log };
        entry.write(Stage::RequestReceived);
        Arc::new(entry)
    }

    fn write(&self, stage: Stage) {
        if self.record.decision.records(stage) {
            self.log.record(self.record.event(stage, &self.learned.lock(), Timestamp::now()));
        }
    }

    /// How much is recorded.
    #[must_use]
    pub fn level(&self) -> Level {
        self.record.decision.level
    }

    /// Whom the request speaks for, and by which verb, where that was a narrow one.
    pub fn impersonates(&self, user: &UserInfo, constraint: Option<String>) {
        let mut learned = self.learned.lock();
        learned.impersonated = Some(user.clone());
        learned.constraint = constraint;
    }

    /// Whether its user might do it, and why.
    pub fn decided(&self, decision: &Decision) {
        let (decision, reason) = match decision {
            Decision::Allowed(reason) => ("allow", reason),
            Decision::Denied(reason) | Decision::Refused(reason) => ("forbid", reason),
            Decision::Unknown(_) => return self.annotate("authorization.k8s.io/reason", "internal error"),
        };
        self.annotate("authorization.k8s.io/decision", decision);
        self.annotate("authorization.k8s.io/reason", reason);
    }

    /// Adds an annotation.
    pub fn annotate(&self, key: impl Into<String>, value: impl Into<String>) {
        self.learned.lock().annotations.entry(key.into()).or_insert_with(|| value.into());
    }

    /// What the client was told in the place of an object.
    pub fn told(&self, status: &Status) {
        self.learned.lock().status = Some(status.clone());
    }

    /// Which object was sent.
    pub fn about(&self, object: &Value) {
        let said = ["name", "namespace", "uid", "resourceVersion"].map(|field| (field, meta::text(object, field).to_owned()));
        self.learned.lock().object.extend(said.into_iter().filter(|(_, text)| !text.is_empty()));
    }

    /// What was sent, in so many bytes.
    pub fn sent(&self, body: Value, bytes: usize) {
        // Blanks do not make it long.
        if bytes > BODY_BYTES_MAX && body.to_string().len() > BODY_BYTES_MAX {
            self.truncated();
        } else {
            self.learned.lock().request = Some(body);
        }
    }

    /// A body is too long for the log.
    pub fn truncated(&self) {
        self.annotate(TRUNCATED, "true");
    }

    /// The server failed.
    pub fn panicked(&self) {
        *self.last.lock() = Stage::Panic;
    }

    /// Its answer has begun; the body, where it is there as a whole and recorded.
    pub fn answered(&self, code: StatusCode, body: Option<Value>) {
        let mut learned = self.learned.lock();
        learned.code = Some(code);
        learned.response = body;
    }

    /// The answer, which has begun, goes on.
    pub fn goes_on(&self) {
        self.write(Stage::ResponseStarted);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.write(*self.last.lock());
    }
}

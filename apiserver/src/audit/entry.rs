//! The audit context of a request, open for the request's whole lifetime.
//!
//! Each processing step adds its information to the entry. Invariant: the final event is written
//! when the last reference to the entry is dropped, however the request ended: with a response,
//! cancelled, or after hours on an upgraded connection.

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

/// Audit annotations created before the request's entry is opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EarlyAnnotations(pub Vec<(&'static str, String)>);

/// The audit context of one request. Writes the final event on drop.
#[derive(Debug)]
pub struct Entry {
    record: Record,
    details: Mutex<Details>,
    final_stage: Mutex<Stage>,
    log: Log,
}

impl Entry {
    /// Opens an entry and records the `RequestReceived` stage.
    #[must_use]
    pub fn open(record: Record, log: Log) -> Arc<Self> {
        let entry = Self {
            record,
            details: Mutex::default(),
            final_stage: Mutex::new(Stage::ResponseComplete),
            log,
        };
        entry.write(Stage::RequestReceived);
        Arc::new(entry)
    }

    fn write(&self, stage: Stage) {
        if self.record.decision.records(stage) {
            self.log.record(self.record.event(stage, &self.details.lock(), Timestamp::now()));
        }
    }

    #[must_use]
    pub fn level(&self) -> Level {
        self.record.decision.level
    }

    /// Records the impersonated user and, for constrained impersonation, the verb that allowed it.
    pub fn record_impersonation(&self, user: &UserInfo, constraint: Option<String>) {
        let mut details = self.details.lock();
        details.impersonated = Some(user.clone());
        details.constraint = constraint;
    }

    /// Records the authorization decision and its reason.
    pub fn record_decision(&self, decision: &Decision) {
        let (decision, reason) = match decision {
            Decision::Allow(reason) => ("allow", reason),
            Decision::NoOpinion(reason) | Decision::Deny(reason) => ("forbid", reason),
            Decision::Error(_) => {
                return self.annotate("authorization.k8s.io/reason", "internal error");
            }
        };
        self.annotate("authorization.k8s.io/decision", decision);
        self.annotate("authorization.k8s.io/reason", reason);
    }

    /// Adds an annotation, unless the key is already set.
    pub fn annotate(&self, key: impl Into<String>, value: impl Into<String>) {
        self.details.lock().annotations.entry(key.into()).or_insert_with(|| value.into());
    }

    /// Records the Status returned to the client.
    pub fn record_status(&self, status: &Status) {
        self.details.lock().status = Some(status.clone());
    }

    /// Fills in `objectRef` from the metadata of the request object.
    pub fn record_object_ref(&self, object: &Value) {
        let fields = ["name", "namespace", "uid", "resourceVersion"]
            .map(|field| (field, meta::text(object, field).to_owned()));
        self.details.lock().object.extend(fields.into_iter().filter(|(_, text)| !text.is_empty()));
    }

    /// Records the request body unless it is too large. `bytes` is its size as received.
    pub fn record_request_body(&self, body: Value, bytes: usize) {
        // Whitespace padding must not keep a body out of the log.
        if bytes > BODY_BYTES_MAX && body.to_string().len() > BODY_BYTES_MAX {
            self.mark_truncated();
        } else {
            self.details.lock().request = Some(body);
        }
    }

    /// Records that a body was omitted because of its size.
    pub fn mark_truncated(&self) {
        self.annotate(TRUNCATED, "true");
    }

    /// Makes `Panic` the final stage.
    pub fn mark_panicked(&self) {
        *self.final_stage.lock() = Stage::Panic;
    }

    /// Records the response code, and the body if it was captured in full.
    pub fn record_response(&self, code: StatusCode, body: Option<Value>) {
        let mut details = self.details.lock();
        details.code = Some(code);
        details.response = body;
    }

    /// Records the `ResponseStarted` stage of a long-running request.
    pub fn response_started(&self) {
        self.write(Stage::ResponseStarted);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.write(*self.final_stage.lock());
    }
}

//! The history of a run: client requests and their responses, in the order in which they occurred.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::trace::Trace;

/// A key index. The workload uses few keys, so that clients contend for them.
pub type Key = u32;
/// A value. Every put writes a distinct value.
pub type Value = u64;

/// A key's value and revision metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    pub value: Value,
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision that wrote the value.
    pub mod_revision: i64,
    /// Number of writes since the key was created.
    pub version: i64,
}

/// One step of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Put(Key, Value),
    Delete(Key),
    Get(Key),
}

/// A request in transaction form: comparisons of mod revisions (0 for a missing key), with a
/// success and a failure branch. A single put, get or delete has no comparisons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Call {
    /// Whether the request is sent as a `Txn`.
    pub transaction: bool,
    pub compares: Vec<(Key, i64)>,
    /// Executed if all comparisons succeed.
    pub success: Vec<Step>,
    /// Executed if any comparison fails.
    pub failure: Vec<Step>,
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Put,
    /// Number of keys deleted.
    Deleted(i64),
    /// `None` if the key does not exist.
    Got(Option<Entry>),
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallResponse {
    /// The store's revision.
    pub revision: i64,
    /// Whether all comparisons succeeded.
    pub succeeded: bool,
    /// One outcome for each step.
    pub outcomes: Vec<Outcome>,
}

/// A request and its response, if any.
#[derive(Clone, Debug)]
pub struct Operation {
    pub call: Call,
    /// Logical time of the invocation.
    pub invoked_at: u64,
    /// Logical time of completion, and the response. If `None`, the request may have taken effect
    /// at any time after `invoked_at`, or never.
    pub completion: Option<(u64, CallResponse)>,
}

/// All requests of a run.
pub struct History {
    trace: Arc<Trace>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    clock: u64,
    operations: BTreeMap<u64, Operation>,
    last_revision: i64,
}

impl History {
    /// Creates an empty history that also logs to `trace`.
    pub fn new(trace: Arc<Trace>) -> Self {
        Self { trace, inner: Mutex::default() }
    }

    /// Records an invocation. Returns the ID under which to record its outcome.
    pub fn record_invocation(&self, client: &str, call: Call) -> u64 {
        let inner = &mut *self.inner.lock();
        inner.clock += 1;
        let invoked_at = inner.clock;
        self.trace.log(format_args!("{client} sends {invoked_at}: {call:?}"));
        inner.operations.insert(invoked_at, Operation { call, invoked_at, completion: None });
        invoked_at
    }

    /// Records a response.
    pub fn record_response(&self, id: u64, response: CallResponse) {
        let inner = &mut *self.inner.lock();
        inner.clock += 1;
        self.trace.log(format_args!("response to {id}: {response:?}"));
        inner.last_revision = inner.last_revision.max(response.revision);
        if let Some(operation) = inner.operations.get_mut(&id) {
            operation.completion = Some((inner.clock, response));
        }
    }

    /// Logs that a request's outcome is indeterminate.
    pub fn record_indeterminate(&self, id: u64, error: &dyn std::error::Error) {
        self.trace.log(format_args!("no response to {id}: {error}"));
    }

    /// Removes a request that definitely had no effect.
    pub fn record_rejection(&self, id: u64) {
        self.trace.log(format_args!("rejection of {id}"));
        self.inner.lock().operations.remove(&id);
    }

    /// The highest revision returned to any client.
    pub fn last_revision(&self) -> i64 {
        self.inner.lock().last_revision
    }

    /// All requests, in the order in which they began.
    pub fn operations(&self) -> Vec<Operation> {
        self.inner.lock().operations.values().cloned().collect()
    }
}

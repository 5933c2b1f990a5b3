//! The records that workloads write and checkers read. Times are relative to the start of the
//! scenario.

use std::{collections::BTreeSet, time::Duration};

use serde_json::Value;

/// An acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// Name of the object.
    pub name: String,
    /// The resourceVersion in the response.
    pub version: u64,
    /// The writer's sequence number.
    pub sequence: u64,
    /// When the response arrived.
    pub acknowledged_at: Duration,
}

/// A received watch event.
#[derive(Clone, Debug)]
pub struct Event {
    /// The event type: `ADDED`, `MODIFIED`, `DELETED` or `ERROR`.
    pub event_type: String,
    /// Name of the object.
    pub name: String,
    /// The object's resourceVersion.
    pub version: u64,
    pub object: Value,
}

/// A request to a Service.
#[derive(Clone, Debug)]
pub struct Request {
    /// The node that sent the request.
    pub node: String,
    pub started_at: Duration,
    /// When the request completed or failed.
    pub ended_at: Duration,
    /// The error; `None` on success.
    pub failure: Option<String>,
}

/// A period in which requests from some nodes may fail, because a fault makes endpoints
/// unreachable.
#[derive(Clone, Debug)]
pub struct FaultWindow {
    /// The affected nodes.
    pub nodes: BTreeSet<String>,
    pub started_at: Duration,
    pub ended_at: Duration,
}

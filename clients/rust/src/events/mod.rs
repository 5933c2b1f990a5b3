//! The event recorder: reports what happened to an object as `core/v1` Events.
//!
//! Recording never blocks: events pass through a bounded queue to one task and are dropped when the queue is full. Not every
//! event is sent ([`correlate`]): repeats increment the count of the first.
//! <https://kubernetes.io/docs/reference/kubernetes-api/cluster-resources/event-v1/>

mod correlate;
pub mod series;

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use jiff::Timestamp;
use kontiki_api::{names, resources::EVENTS};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::correlate::{CorrelatedEvent, Correlator};
use crate::{client::Client, error::Error, params::Patch};

/// Events that wait to be sent.
const PENDING_MAX: usize = 1000;

/// The object that an event is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ObjectReference {
    /// API version.
    pub api_version: String,
    /// Kind.
    pub kind: String,
    /// Namespace; empty where there is none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// Name.
    pub name: String,
    /// UID.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// Part of the object, such as `spec.containers{nginx}`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub field_path: String,
}

/// Whether an event is good news.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventType {
    /// It is.
    Normal,
    /// It is not.
    Warning,
}

impl EventType {
    /// What an event has in its `type`.
    fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

#[derive(Debug)]
struct Occurrence {
    component: Arc<str>,
    object: ObjectReference,
    type_: EventType,
    reason: String,
    message: String,
    annotations: BTreeMap<String, String>,
}

/// Records events of one component. Cheap to clone.
#[derive(Clone)]
pub struct Recorder {
    component: Arc<str>,
    sender: mpsc::Sender<(Occurrence, Timestamp)>,
}

impl Recorder {
    /// A recorder that names `component` (and `host`, for a node's component) as the source.
    #[must_use]
    pub fn start(client: Client, component: &str, host: &str, cancel: CancellationToken) -> Self {
        let (sender, mut receiver) = mpsc::channel(PENDING_MAX);
        let mut sink = Sink { client, host: host.into(), correlator: Correlator::default() };
        tokio::spawn(async move {
            while let Some((occurrence, at)) = tokio::select! { next = receiver.recv() => next, () = cancel.cancelled() => None }
            {
                if let Err(error) = sink.send(&occurrence, at).await {
                    tracing::debug!(%error, reason = occurrence.reason, "event not recorded");
                }
            }
        });
        Self { component: component.into(), sender }
    }

    /// The same, for another component of this process.
    #[must_use]
    pub fn by(&self, component: &str) -> Self {
        Self { component: component.into(), sender: self.sender.clone() }
    }

    /// Records an event.
    pub fn event(&self, object: &ObjectReference, type_: EventType, reason: &str, message: impl Into<String>) {
        self.annotated(object, type_, reason, message, BTreeMap::new());
    }

    /// Records an event that says more to programs than its words do.
    pub fn annotated(
        &self,
        object: &ObjectReference,
        type_: EventType,
        reason: &str,
        message: impl Into<String>,
        annotations: BTreeMap<String, String>,
    ) {
        let (reason, message) = (reason.to_owned(), message.into());
        let component = Arc::clone(&self.component);
        let occurrence = Occurrence { component, object: object.clone(), type_, reason, message, annotations };
        if self.sender.try_send((occurrence, Timestamp::now())).is_err() {
            tracing::debug!(object = object.name, "event dropped: the queue is full");
        }
    }
}

struct Sink {
    client: Client,
    host: String,
    correlator: Correlator,
}

impl Sink {
    async fn send(&mut self, occurrence: &Occurrence, at: Timestamp) -> Result<(), Error> {
        let Some(correlated) = self.correlator.correlate(occurrence, at, Instant::now()) else { return Ok(()) };
        let namespace = if occurrence.object.namespace.is_empty() { "default" } else { &occurrence.object.namespace };
        if correlated.count > 1 {
            let patch = json!({ "count": correlated.count, "lastTimestamp": time(at), "message": correlated.message });
            match self.client.patch::<Value>(EVENTS, namespace, &correlated.name, None, Patch::Merge(patch)).await {
                // Events expire, and some were never sent.
                Err(error) if error.is_not_found() => {}
                result => return result.map(drop),
            }
        }
        self.client.create::<serde::de::IgnoredAny>(EVENTS, namespace, &self.event(occurrence, &correlated, at)).await.map(drop)
    }

    fn event(&self, occurrence: &Occurrence, correlated: &CorrelatedEvent, at: Timestamp) -> Value {
        let component = &*occurrence.component;
        let mut event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": { "name": correlated.name },
            "involvedObject": occurrence.object,
            "type": occurrence.type_.as_str(),
            "reason": occurrence.reason,
            "message": correlated.message,
            "source": if self.host.is_empty() { json!({ "component": component }) } else { json!({ "component": component, "host": self.host }) },
            "firstTimestamp": time(correlated.first),
            "lastTimestamp": time(at),
            "count": correlated.count,
            "reportingComponent": component,
            "reportingInstance": self.host,
        });
        if !occurrence.annotations.is_empty() {
            event["metadata"]["annotations"] = json!(occurrence.annotations);
        }
        event
    }
}

fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// A name for an event about an object, whose own may be too long or of letters that an event's may not have.
fn name(object: &str, at: Timestamp) -> String {
    let name = format!("{object}.{:x}", at.as_nanosecond());
    if names::dns_subdomain(&name).is_empty() { name } else { uuid::Uuid::new_v4().to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_object_can_have_events() {
        let at = Timestamp::from_second(1).unwrap_or_default();
        assert_eq!(name("web-0", at), "web-0.3b9aca00");
        for odd in ["fd00::5", "system:node", &"a".repeat(250)] {
            assert!(names::dns_subdomain(&name(odd, at)).is_empty(), "{odd}");
        }
    }
}

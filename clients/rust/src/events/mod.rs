//! The event recorder: reports what happened to an object as `core/v1` Events.
//!
//! Recording never blocks: events pass through a bounded queue to one task and are dropped when the
//! queue is full. Not every event is sent ([`correlate`]): repeats increment the count of the
//! first. <https://kubernetes.io/docs/reference/kubernetes-api/cluster-resources/event-v1/>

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

/// Capacity of the send queue.
const QUEUE_CAPACITY: usize = 1000;

/// The object that an event is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ObjectReference {
    /// Group and version, such as `apps/v1`.
    pub api_version: String,
    /// Kind, such as `Pod`.
    pub kind: String,
    /// Empty for a cluster-scoped object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// The object's `metadata.name`.
    pub name: String,
    /// The object's `metadata.uid`; omitted if empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// Part of the object, such as `spec.containers{nginx}`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub field_path: String,
}

/// The severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventType {
    /// Informational.
    Normal,
    /// Indicates a possible problem.
    Warning,
}

impl EventType {
    /// The value of an Event's `type` field.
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
    /// Starts a recorder whose events have `component` (and `host`, for a node component) as their
    /// source.
    #[must_use]
    pub fn start(client: Client, component: &str, host: &str, cancel: CancellationToken) -> Self {
        let (sender, mut receiver) = mpsc::channel(QUEUE_CAPACITY);
        let mut sink = Sink { client, host: host.into(), correlator: Correlator::default() };
        tokio::spawn(async move {
            while let Some((occurrence, timestamp)) =
                tokio::select! { next = receiver.recv() => next, () = cancel.cancelled() => None }
            {
                if let Err(error) = sink.send(&occurrence, timestamp).await {
                    tracing::debug!(%error, reason = occurrence.reason, "event not recorded");
                }
            }
        });
        Self { component: component.into(), sender }
    }

    /// Returns a recorder with `component` as its event source. Both recorders share one queue.
    #[must_use]
    pub fn for_component(&self, component: &str) -> Self {
        Self { component: component.into(), sender: self.sender.clone() }
    }

    /// A released name of [`Self::for_component`].
    #[doc(hidden)]
    #[must_use]
    pub fn by(&self, component: &str) -> Self {
        self.for_component(component)
    }

    /// Records an event.
    pub fn event(
        &self,
        object: &ObjectReference,
        type_: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        self.annotated_event(object, type_, reason, message, BTreeMap::new());
    }

    /// Records an event with annotations, which carry machine-readable details.
    pub fn annotated_event(
        &self,
        object: &ObjectReference,
        type_: EventType,
        reason: &str,
        message: impl Into<String>,
        annotations: BTreeMap<String, String>,
    ) {
        let reason = reason.to_owned();
        let message = message.into();
        let component = Arc::clone(&self.component);
        let occurrence =
            Occurrence { component, object: object.clone(), type_, reason, message, annotations };
        if self.sender.try_send((occurrence, Timestamp::now())).is_err() {
            tracing::debug!(object = object.name, "event dropped: the queue is full");
        }
    }

    /// A released name of [`Self::annotated_event`].
    #[doc(hidden)]
    pub fn annotated(
        &self,
        object: &ObjectReference,
        type_: EventType,
        reason: &str,
        message: impl Into<String>,
        annotations: BTreeMap<String, String>,
    ) {
        self.annotated_event(object, type_, reason, message, annotations);
    }
}

struct Sink {
    client: Client,
    host: String,
    correlator: Correlator,
}

impl Sink {
    async fn send(&mut self, occurrence: &Occurrence, timestamp: Timestamp) -> Result<(), Error> {
        let Some(correlated) = self.correlator.correlate(occurrence, timestamp, Instant::now())
        else {
            return Ok(());
        };
        let namespace = if occurrence.object.namespace.is_empty() {
            "default"
        } else {
            &occurrence.object.namespace
        };
        if correlated.count > 1 {
            let patch = json!({
                "count": correlated.count,
                "lastTimestamp": format_time(timestamp),
                "message": correlated.message,
            });
            match self
                .client
                .patch::<()>(EVENTS, namespace, &correlated.name, None, Patch::Merge(patch))
                .await
            {
                // The Event has expired or was never sent, so create it.
                Err(error) if error.is_not_found() => {}
                result => return result.map(drop),
            }
        }
        self.client
            .create::<()>(EVENTS, namespace, &self.event(occurrence, &correlated, timestamp))
            .await
    }

    fn event(
        &self,
        occurrence: &Occurrence,
        correlated: &CorrelatedEvent,
        timestamp: Timestamp,
    ) -> Value {
        let component = &*occurrence.component;
        let mut event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": { "name": correlated.name },
            "involvedObject": occurrence.object,
            "type": occurrence.type_.as_str(),
            "reason": occurrence.reason,
            "message": correlated.message,
            "source": if self.host.is_empty() { json!({ "component": component }) } else {
                json!({ "component": component, "host": self.host })
            },
            "firstTimestamp": format_time(correlated.first_timestamp),
            "lastTimestamp": format_time(timestamp),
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

fn format_time(timestamp: Timestamp) -> String {
    timestamp.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Generates an Event name from the object's name. Falls back to a UUID if the result is too long
/// or has invalid characters.
fn event_name(object: &str, timestamp: Timestamp) -> String {
    let name = format!("{object}.{:x}", timestamp.as_nanosecond());
    if names::dns_subdomain(&name).is_empty() { name } else { uuid::Uuid::new_v4().to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_name_is_valid_for_any_object_name() {
        let timestamp = Timestamp::from_second(1).unwrap_or_default();
        assert_eq!(event_name("web-0", timestamp), "web-0.3b9aca00");
        for object_name in ["fd00::5", "system:node", &"a".repeat(250)] {
            assert!(
                names::dns_subdomain(&event_name(object_name, timestamp)).is_empty(),
                "{object_name}"
            );
        }
    }
}

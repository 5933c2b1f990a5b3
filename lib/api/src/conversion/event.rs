//! Conversion of Event between `events.k8s.io/v1` and the storage version, core `v1`.

use serde_json::Value;

use super::{Conversion, rename};

/// Pairs of field names: `events.k8s.io/v1`, then the core group.
const FIELDS: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

/// Pairs of field selector names: `events.k8s.io/v1`, then the core group.
const SELECTABLE: [(&str, &str); 10] = [
    ("reason", "reason"),
    ("regarding.kind", "involvedObject.kind"),
    ("regarding.namespace", "involvedObject.namespace"),
    ("regarding.name", "involvedObject.name"),
    ("regarding.uid", "involvedObject.uid"),
    ("regarding.apiVersion", "involvedObject.apiVersion"),
    ("regarding.resourceVersion", "involvedObject.resourceVersion"),
    ("regarding.fieldPath", "involvedObject.fieldPath"),
    ("reportingController", "reportingComponent"),
    ("type", "type"),
];

pub struct EventConversion;

impl Conversion for EventConversion {
    fn to_stored(&self, mut served: Value) -> Value {
        served["apiVersion"] = "v1".into();
        for (events_name, core_name) in FIELDS {
            served
                .as_object_mut()
                .into_iter()
                .for_each(|object| rename(object, events_name, core_name));
        }
        served
    }

    fn to_served(&self, mut stored: Value) -> Value {
        stored["apiVersion"] = "events.k8s.io/v1".into();
        for (events_name, core_name) in FIELDS {
            stored
                .as_object_mut()
                .into_iter()
                .for_each(|object| rename(object, core_name, events_name));
        }
        stored
    }

    fn stored_field(&self, served: &str) -> Option<&'static str> {
        SELECTABLE
            .iter()
            .find(|(events_name, _)| *events_name == served)
            .map(|(_, core_name)| *core_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn event_round_trips_between_api_groups() {
        let served = json!({
            "kind": "Event",
            "apiVersion": "events.k8s.io/v1",
            "metadata": {"name": "x"},
            "note": "n",
            "regarding": {"kind": "Pod", "name": "a"},
            "reportingController": "c",
            "reportingInstance": "i",
            "action": "Do",
            "series": {"count": 2, "lastObservedTime": "2026-01-01T00:00:00.000000Z"},
            "deprecatedCount": 3,
        });
        let stored = EventConversion.to_stored(served.clone());
        assert_eq!(
            (&stored["message"], &stored["count"], &stored["apiVersion"]),
            (&json!("n"), &json!(3), &json!("v1"))
        );
        assert_eq!(stored["involvedObject"]["name"], "a");
        assert_eq!(EventConversion.to_served(stored), served);
        assert_eq!(EventConversion.stored_field("regarding.name"), Some("involvedObject.name"));
        assert_eq!(EventConversion.stored_field("involvedObject.name"), None);
    }
}

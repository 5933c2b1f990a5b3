//! The strategy for Event objects.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    common::{NAME, column, name},
    kind::Kind,
};
use crate::{
    check::{At, Errors, validate::IMMUTABLE},
    duration,
    field::FieldError,
    names,
    object::text,
    strategy::{Column, Strategy},
};

const COLUMNS: &[Column] = &[
    column("Last Seen", "string", 0, "Time since the event last occurred."),
    column("Type", "string", 0, "Normal or Warning."),
    column("Reason", "string", 0, "Machine-readable reason for the event."),
    column("Object", "string", 0, "Object that the event is about."),
    column("Subobject", "string", 1, "Part of the object that the event is about."),
    column("Source", "string", 1, "Component that reported the event."),
    column("Message", "string", 0, "Human-readable description of the event."),
    column("First Seen", "string", 1, "Time since the event first occurred."),
    column("Count", "string", 1, "Number of times that the event occurred."),
    Column { priority: 1, ..NAME },
];

/// Maximum length in bytes of `reportingInstance`, `action` and `reason`.
const SHORT_FIELD_BYTES_MAX: usize = 128;
const MESSAGE_BYTES_MAX: usize = 1024;

/// The strategy for core/v1 Events.
pub struct EventStrategy;

/// Additional validation for events with `eventTime`, which require a reporter, an action and a
/// reason.
fn check_reporting_fields(event: &At<'_>, errors: &mut Errors) {
    event.require_fields(&["reportingComponent"], errors);
    event.get("reportingComponent").validate_with(names::qualified_name, errors);
    for field in ["reportingInstance", "action", "reason"].map(|field| event.get(field)) {
        if field.is_empty() {
            field.required("", errors);
        }
        if field.len() > SHORT_FIELD_BYTES_MAX {
            field.invalid_value(
                &json!(""),
                format!("can have at most {SHORT_FIELD_BYTES_MAX} characters"),
                errors,
            );
        }
    }
    if event.get("message").len() > MESSAGE_BYTES_MAX {
        event.get("message").invalid_value(
            &json!(""),
            format!("can have at most {MESSAGE_BYTES_MAX} characters"),
            errors,
        );
    }
}

/// The strategy for `events.k8s.io` Events, which are validated more strictly than core/v1 Events.
pub static EVENTS_V1_EVENT: Kind = Kind {
    validate_version: |new, old, errors| match old {
        None => check_create(&At::root(new), errors),
        Some(old) => check_update(&At::root(new), &At::root(old), errors),
    },
    ..Kind::NEW
};

fn check_create(event: &At<'_>, errors: &mut Errors) {
    event.get("metadata.name").validate_with(names::dns_subdomain, errors);
    check_series(event, errors);
    event.require_fields(&["eventTime"], errors);
    let type_ = event.get("type");
    if !matches!(type_.text(), "Normal" | "Warning") {
        type_.invalid_value(&json!(""), format!("has invalid value: {}", type_.text()), errors);
    }
    for field in
        ["firstTimestamp", "lastTimestamp", "count", "source"].map(|field| event.get(field))
    {
        if field.is_set() && *field.value != json!(0) && *field.value != json!({}) {
            field.invalid_value(&json!(""), "needs to be unset", errors);
        }
    }
}

/// Validates an update. Apart from metadata, only `series` is mutable.
fn check_update(event: &At<'_>, old: &At<'_>, errors: &mut Errors) {
    const IMMUTABLE_FIELDS: [(&str, &str); 13] = [
        ("involvedObject", "involvedObject"),
        ("reason", "reason"),
        ("message", "message"),
        ("source", "source"),
        ("firstTimestamp", "firstTimestamp"),
        ("lastTimestamp", "lastTimestamp"),
        ("count", "count"),
        ("type", "type"),
        ("eventTime", "eventTime"),
        ("action", "action"),
        ("related", "related"),
        ("reportingComponent", "reportingController"),
        ("reportingInstance", "reportingInstance"),
    ];
    if event.get("series").value != old.get("series").value {
        check_series(event, errors);
    }
    for (field, reported_field) in IMMUTABLE_FIELDS {
        let new = event.get(field).with_path(reported_field);
        let old = old.get(field);
        match old.value {
            Value::String(_) if new.text() == old.text() => {}
            Value::String(_) => new.invalid_string(IMMUTABLE, errors),
            _ => new.immutable(&old, errors),
        }
    }
}

fn check_series(event: &At<'_>, errors: &mut Errors) {
    let count = event.get("series.count");
    let last = event.get("series.lastObservedTime");
    if event.get("series").is_set() {
        if count.number().unwrap_or(0) < 2 {
            count.invalid_value(&json!(""), "should be at least 2", errors);
        }
        if last.is_empty() {
            last.required("", errors);
        }
    }
}

impl Strategy for EventStrategy {
    fn validate_name(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let event = At::root(object);
        let mut errors = Vec::new();
        let namespace = text(object, "/metadata/namespace");
        let involved = event.get("involvedObject.namespace");
        let has_event_time = event.get("eventTime").is_set();
        let namespace_matches = match involved.text() {
            "" => namespace == "default" || has_event_time && namespace == "kube-system",
            involved_namespace => has_event_time || involved_namespace == namespace,
        };
        if !namespace_matches {
            involved.invalid_string("does not match event.namespace", &mut errors);
        }
        if has_event_time {
            check_reporting_fields(&event, &mut errors);
        }
        errors
    }

    fn validate_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        self.validate(new)
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &[
            "involvedObject.kind",
            "involvedObject.namespace",
            "involvedObject.name",
            "involvedObject.uid",
            "involvedObject.apiVersion",
            "involvedObject.resourceVersion",
            "involvedObject.fieldPath",
            "reason",
            "reportingComponent",
            "source",
            "type",
        ]
    }

    fn field_value(&self, object: &Value, path: &str) -> String {
        match path {
            // Events written through `events.k8s.io` have a reporting controller instead of a
            // source.
            "source" => [text(object, "/source/component"), text(object, "/reportingComponent")]
                .into_iter()
                .find(|component| !component.is_empty())
                .unwrap_or_default()
                .to_owned(),
            _ => crate::strategy::selector_value(object, path),
        }
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        // `events.k8s.io` events use different fields for time and source, and record repetitions
        // in `series`.
        let first_non_empty = |fields: [&str; 2]| {
            fields.map(|field| text(object, field)).into_iter().find(|text| !text.is_empty())
        };
        let first = first_non_empty(["/firstTimestamp", "/eventTime"]).unwrap_or_default();
        let (last, count) = match object.get("series") {
            Some(series) => (text(series, "/lastObservedTime"), &series["count"]),
            None => (first_non_empty(["/lastTimestamp"; 2]).unwrap_or(first), &object["count"]),
        };
        let count = count
            .as_i64()
            .filter(|count| *count > 0 || object.get("series").is_some())
            .unwrap_or(1);
        let involved = [
            text(object, "/involvedObject/kind").to_lowercase().as_str(),
            text(object, "/involvedObject/name"),
        ]
        .join("/");
        let component = first_non_empty(["/source/component", "/reportingComponent"])
            .unwrap_or_default()
            .to_owned();
        let source = first_non_empty(["/source/host", "/reportingInstance"])
            .map_or_else(|| component.clone(), |host| format!("{component}, {host}"));
        vec![
            json!(duration::since(last, now)),
            json!(text(object, "/type")),
            json!(text(object, "/reason")),
            json!(involved.trim_end_matches('/')),
            json!(text(object, "/involvedObject/fieldPath")),
            json!(source),
            json!(text(object, "/message").trim()),
            json!(duration::since(first, now)),
            json!(count),
            name(object),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shows_count_and_last_seen_from_series() {
        let event = json!({
            "metadata": {"name": "a"},
            "eventTime": "2026-01-01T00:00:00.000000Z",
            "involvedObject": {"kind": "Pod"},
            "reportingComponent": "example.com/watcher",
            "reportingInstance": "one",
            "series": {"count": 5, "lastObservedTime": "2026-01-01T00:04:00.000000Z"},
        });
        let cells = EventStrategy.cells(&event, "2026-01-01T00:05:00Z".parse().unwrap_or_default());
        assert_eq!(
            (&cells[0], &cells[3], &cells[5]),
            (&json!("60s"), &json!("pod"), &json!("example.com/watcher, one"))
        );
        assert_eq!((&cells[7], &cells[8]), (&json!("5m"), &json!(5)));
    }

    #[test]
    fn events_api_update_may_change_only_series() {
        let event = json!({
            "metadata": {"name": "a"},
            "eventTime": "2026-01-01T00:00:00.000000Z",
            "type": "Normal",
            "reason": "x",
        });
        assert_eq!(EVENTS_V1_EVENT.validate_version(&event, None), vec![]);
        let mut repeated = event.clone();
        repeated["series"] = json!({"count": 1, "lastObservedTime": "2026-01-01T00:00:01.000000Z"});
        let fields = |new: &Value| {
            let errors = EVENTS_V1_EVENT.validate_version(new, Some(&event));
            errors.into_iter().map(|error| error.field).collect::<Vec<_>>()
        };
        assert_eq!(fields(&repeated), ["series.count"]);
        repeated["series"]["count"] = json!(2);
        assert_eq!(fields(&repeated), Vec::<String>::new());
        repeated["reason"] = json!("y");
        assert_eq!(fields(&repeated), ["reason"]);
    }
}

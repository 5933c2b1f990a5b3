//! The sections that all descriptions share: name, labels, annotations, owner, selectors and
//! events.

use serde_json::Value;

use super::document::{
    Document, NONE, count, entries, join_items, or_none, show, show_or, timestamp,
};
use crate::object::items;

/// Omitted from descriptions, because it contains a copy of the whole object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The longest annotation, key included, that is printed on one line; longer lines are cut.
const ANNOTATION_WIDTH: usize = 138;

/// Adds the `Name` and `Namespace` fields.
pub fn identity(document: &mut Document, object: &Value) {
    document.value(0, "Name", &object["metadata"]["name"]);
    document.value(0, "Namespace", &object["metadata"]["namespace"]);
}

pub fn labels_and_annotations(document: &mut Document, object: &Value) {
    document.list(0, "Labels", pairs(&object["metadata"]["labels"]));
    annotations(document, 0, &object["metadata"]["annotations"]);
}

/// A map as `key=value` items.
pub fn pairs(map: &Value) -> Vec<String> {
    entries(map).map(|(key, value)| format!("{key}={}", show(value))).collect()
}

/// Adds the `Annotations` field. A long or multi-line value starts on its own row.
pub fn annotations(document: &mut Document, level: usize, map: &Value) {
    let mut rows = Vec::new();
    for (key, value) in entries(map).filter(|(key, _)| *key != LAST_APPLIED) {
        let value = value.as_str().unwrap_or_default();
        let value = value.strip_suffix('\n').unwrap_or(value);
        if key.len() + value.len() > ANNOTATION_WIDTH || value.contains('\n') {
            rows.push(format!("{key}:"));
            rows.extend(value.split('\n').map(|line| match line.len() > ANNOTATION_WIDTH {
                true => format!("  {}...", &line[..line.floor_char_boundary(ANNOTATION_WIDTH)]),
                false => format!("  {line}"),
            }));
        } else {
            rows.push(format!("{key}: {value}"));
        }
    }
    document.list(level, "Annotations", rows);
}

/// The owner reference of the object's controller.
pub fn controller(object: &Value) -> Option<&Value> {
    items(&object["metadata"]["ownerReferences"]).iter().find(|owner| owner["controller"] == true)
}

/// Adds the `Controlled By` field, if the object has a controller.
pub fn controlled_by(document: &mut Document, object: &Value) {
    if let Some(owner) = controller(object) {
        document.field(
            0,
            "Controlled By",
            format!("{}/{}", show(&owner["kind"]), show(&owner["name"])),
        );
    }
}

/// A `LabelSelector` in the syntax of `-l`, or `<none>`.
pub fn selector(selector: &Value) -> String {
    let labels = entries(&selector["matchLabels"])
        .map(|(key, value)| (key.clone(), format!("{key}={}", show(value))));
    let expressions = items(&selector["matchExpressions"]).iter().map(|expression| {
        let key = show(&expression["key"]);
        let mut values = items(&expression["values"]).to_vec();
        values.sort_by_key(show);
        let values = join_items(&values.into(), ",");
        let text = match expression["operator"].as_str() {
            Some("In") => format!("{key} in ({values})"),
            Some("NotIn") => format!("{key} notin ({values})"),
            Some("Exists") => key.clone(),
            _ => format!("!{key}"),
        };
        (key, text)
    });
    let mut requirements: Vec<_> = labels.chain(expressions).collect();
    requirements.sort_by(|(left, _), (right, _)| left.cmp(right));
    or_none(requirements.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join(","))
}

/// Adds the conditions table of a node or a claim. `dates` has the column title and field name of
/// each timestamp.
pub fn conditions_table(document: &mut Document, conditions: &[Value], dates: &[(&str, &str)]) {
    if conditions.is_empty() {
        return;
    }
    document.line(0, "Conditions:");
    let names = dates.iter().map(|(name, _)| *name);
    document.header(
        1,
        &["Type", "Status"]
            .into_iter()
            .chain(names)
            .chain(["Reason", "Message"])
            .collect::<Vec<_>>(),
    );
    for condition in conditions {
        let dates = dates.iter().map(|(_, field)| document.date(&condition[field]));
        let cells = [show(&condition["type"]), show(&condition["status"])].into_iter().chain(dates);
        let mut cells: Vec<String> =
            cells.chain([show(&condition["reason"])]).map(|cell| cell + " ").collect();
        cells.push(show(&condition["message"]));
        document.row(1, &cells.iter().map(String::as_str).collect::<Vec<_>>());
    }
}

/// Adds the `Events` table, oldest first.
pub fn events(document: &mut Document, events: &[Value]) {
    if events.is_empty() {
        return document.field(0, "Events", NONE);
    }
    let mut events: Vec<&Value> = events.iter().collect();
    // The kubelet's node events use the node name as the object UID. kubectl lists them after other
    // events of the same second.
    let is_by_name =
        |event: &Value| event["involvedObject"]["uid"] == event["involvedObject"]["name"];
    events.sort_by_key(|event| (timestamp(&event["lastTimestamp"]), is_by_name(event)));
    document.line(0, "Events:");
    document.row(1, &["Type", "Reason", "Age", "From", "Message"]);
    document.row(1, &["----", "------", "----", "----", "-------"]);
    for event in events {
        let first = document.age(if event["eventTime"].is_string() {
            &event["eventTime"]
        } else {
            &event["firstTimestamp"]
        });
        let (last, occurrences) = match &event["series"] {
            Value::Null => (&event["lastTimestamp"], count(&event["count"])),
            series => (&series["lastObservedTime"], count(&series["count"])),
        };
        let age = if occurrences > 1 {
            format!("{} (x{occurrences} over {first})", document.age(last))
        } else {
            first
        };
        let source = show_or(&event["source"]["component"], &show(&event["reportingComponent"]));
        document.row(
            1,
            &[
                &show(&event["type"]),
                &show(&event["reason"]),
                &age,
                &source,
                show(&event["message"]).trim(),
            ],
        );
    }
}

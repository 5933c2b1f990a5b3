//! A watch delivers every change exactly once and in order.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::Event;

/// Reports out-of-order events, duplicate events and watch errors.
#[must_use]
pub fn ordering_violations(events: &[Event]) -> Vec<String> {
    let mut findings: Vec<String> = events
        .windows(2)
        .filter(|pair| pair[1].event_type != "ERROR" && pair[0].version >= pair[1].version)
        .map(|pair| {
            format!("{} at {} was told after {}", pair[1].name, pair[1].version, pair[0].version)
        })
        .collect();
    findings.extend(
        events
            .iter()
            .filter(|event| event.event_type == "ERROR")
            .map(|event| format!("a watch failed: {}", event.object)),
    );
    findings
}

/// Reports objects whose current version had no event, and duplicate `ADDED` events.
#[must_use]
pub fn missed_events(events: &[Event], current: &BTreeMap<String, u64>) -> Vec<String> {
    let received: BTreeSet<(&str, u64)> =
        events.iter().map(|event| (event.name.as_str(), event.version)).collect();
    let missing =
        current.iter().filter(|(name, version)| !received.contains(&(name.as_str(), **version)));
    let mut findings: Vec<String> =
        missing.map(|(name, version)| format!("nobody told of {name} at {version}")).collect();
    let mut added = BTreeSet::new();
    for event in events.iter().filter(|event| event.event_type == "ADDED") {
        let uid = event.object["metadata"]["uid"].as_str().unwrap_or_default();
        if !added.insert((event.name.as_str(), uid)) {
            findings.push(format!("{} was told as new twice", event.name));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(event_type: &str, name: &str, version: u64) -> Event {
        Event {
            event_type: event_type.into(),
            name: name.into(),
            version,
            object: json!({"metadata": {"uid": name}}),
        }
    }

    #[test]
    fn reordered_duplicate_and_error_events_are_detected() {
        let good = [event("ADDED", "a", 1), event("ADDED", "b", 3), event("MODIFIED", "a", 4)];
        assert_eq!(ordering_violations(&good), [""; 0]);
        let [a, b, c] = good;
        assert_eq!(
            ordering_violations(&[b.clone(), a.clone(), c.clone()]),
            ["a at 1 was told after 3"]
        );
        assert_eq!(
            ordering_violations(&[a.clone(), a.clone(), c.clone()]),
            ["a at 1 was told after 1"]
        );
        assert_eq!(ordering_violations(&[a, event("ERROR", "", 0), b, c]).len(), 1);
    }

    #[test]
    fn missed_event_is_detected() {
        let current = BTreeMap::from([("a".into(), 4), ("b".into(), 3)]);
        let events = [event("ADDED", "a", 1), event("ADDED", "b", 3), event("MODIFIED", "a", 4)];
        assert_eq!(missed_events(&events, &current), [""; 0]);
        assert_eq!(missed_events(&events[..2], &current), ["nobody told of a at 4"]);
        let twice = [&events[..], &[event("ADDED", "b", 3)]].concat();
        assert_eq!(missed_events(&twice, &current), ["b was told as new twice"]);
    }
}

//! Resolves indeterminate requests (requests that got no response) from the events that watchers
//! received.
//!
//! These requests are the only branch points of the linearizability search, and with hundreds of
//! them the search may never finish. Each request is either assigned the response that it must have
//! had, or dropped. The search then follows one path, with one step per request. This is sound
//! because the watch events are only a hint: any linearization of the resolved history is also a
//! linearization of the original history.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};

use super::model::Model;
use super::watch::{Event, EventHistory};
use crate::history::{Key, Operation, Outcome, Step, Value};

/// Returns the history with each indeterminate request either given a response or dropped.
/// `event_history` must have no gaps and cover the revision of every response.
pub fn resolve(history: &[Operation], event_history: &EventHistory) -> Result<Vec<Operation>> {
    let (mut resolved, mut unresolved): (Vec<_>, Vec<_>) =
        history.iter().cloned().partition(|operation| operation.completion.is_some());
    let writers: BTreeMap<i64, &Operation> = history
        .iter()
        .filter_map(|operation| Some((written_revision(operation)?, operation)))
        .collect();
    let puts: BTreeMap<(Key, Value), i64> = event_history
        .values()
        .flatten()
        .filter_map(|event| Some(((event.key, event.entry?.value), event.revision)))
        .collect();
    let mut model = Model::default();
    let mut last_invocation = 0;
    for (revision, events) in event_history {
        let expected = apply_events(&model, *revision, events);
        let matching_response = |operation: &Operation| {
            let mut candidate = model.clone();
            let response = candidate.run(&operation.call);
            (candidate == expected).then_some(response)
        };
        if let Some(writer) = writers.get(revision) {
            matching_response(writer).ok_or_else(|| {
                anyhow!("watchers received {events:?}, which does not match {writer:?}")
            })?;
            last_invocation = last_invocation.max(writer.invoked_at);
        } else {
            // Written values are unique, so only deletes are ambiguous, and picking the earliest
            // matching request suffices.
            let mut candidates = unresolved
                .iter()
                .enumerate()
                .filter(|(_, operation)| may_have_caused(operation, events, &puts));
            let cause = candidates
                .find_map(|(index, operation)| Some((index, matching_response(operation)?)));
            let (index, response) = cause
                .ok_or_else(|| anyhow!("watchers received {events:?}, which no request caused"))?;
            let Operation { call, invoked_at, .. } = unresolved.remove(index);
            // The request must be ordered after the writers of earlier revisions. Delaying its
            // start time keeps the search from trying it before them.
            resolved.push(Operation {
                call,
                invoked_at: invoked_at.max(last_invocation),
                completion: Some((u64::MAX, response)),
            });
        }
        model = expected;
    }
    Ok(resolved)
}

/// The revision that a request created, according to its response.
fn written_revision(operation: &Operation) -> Option<i64> {
    let (_, response) = operation.completion.as_ref()?;
    response
        .outcomes
        .iter()
        .any(|outcome| matches!(outcome, Outcome::Put | Outcome::Deleted(1..)))
        .then_some(response.revision)
}

fn apply_events(model: &Model, revision: i64, events: &[Event]) -> Model {
    let mut entries = model.entries.clone();
    for event in events {
        match event.entry {
            Some(entry) => drop(entries.insert(event.key, entry)),
            None => drop(entries.remove(&event.key)),
        }
    }
    Model { revision, entries }
}

/// Whether the operation writes the first event's key, and none of its values was observed at
/// another revision.
fn may_have_caused(
    operation: &Operation,
    events: &[Event],
    puts: &BTreeMap<(Key, Value), i64>,
) -> bool {
    let Some(event) = events.first() else { return false };
    let steps = || operation.call.success.iter().chain(&operation.call.failure);
    let is_elsewhere =
        |key, value| puts.get(&(key, value)).is_some_and(|revision| *revision != event.revision);
    steps().any(|step| matches!(step, Step::Put(key, _) | Step::Delete(key) if *key == event.key))
        && !steps().any(|step| matches!(step, Step::Put(key, value) if is_elsewhere(*key, *value)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::linearizability;
    use crate::history::Call;

    /// A store with one key, its clients and a watcher.
    #[derive(Default)]
    struct Scenario {
        model: Model,
        clock: u64,
        history: Vec<Operation>,
        event_history: EventHistory,
    }

    fn single(step: Step) -> Call {
        Call { success: vec![step], ..Call::default() }
    }

    impl Scenario {
        fn send_without_response(&mut self, call: Call) {
            self.clock += 2;
            self.history.push(Operation { call, invoked_at: self.clock, completion: None });
        }

        fn execute(&mut self, call: &Call) -> crate::history::CallResponse {
            let previous = self.model.entries.get(&0).copied();
            let response = self.model.run(call);
            let event = Event {
                key: 0,
                entry: self.model.entries.get(&0).copied(),
                revision: response.revision,
                previous,
            };
            self.event_history
                .extend((event.entry != previous).then(|| (response.revision, vec![event])));
            response
        }

        fn send_with_response(&mut self, call: Call) {
            self.clock += 2;
            let end = Some((self.clock + 1, self.execute(&call)));
            self.history.push(Operation { call, invoked_at: self.clock, completion: end });
        }

        fn check(&self) -> Result<(), String> {
            resolve(&self.history, &self.event_history)
                .and_then(|history| linearizability::check(&history))
                .map_err(|error| error.to_string())
        }
    }

    /// Without `settle`, the linearizability search would try every choice of 100 out of 300
    /// requests before failing.
    #[test]
    fn stale_read_is_detected_despite_hundreds_of_indeterminate_requests() {
        let mut scenario = Scenario::default();
        (0..300).for_each(|_| scenario.send_without_response(single(Step::Delete(0))));
        for value in 0..100 {
            scenario.send_with_response(single(Step::Put(0, value)));
            scenario.execute(&single(Step::Delete(0)));
        }
        let stale = scenario.model.clone();
        scenario.send_with_response(single(Step::Put(0, 100)));
        assert_eq!(scenario.check(), Ok(()));
        scenario.model = stale;
        scenario.send_with_response(single(Step::Get(0)));
        assert!(scenario.check().is_err());
    }

    #[test]
    fn request_whose_put_appears_later_is_not_matched_to_a_delete() {
        let mut scenario = Scenario::default();
        let either = Call {
            transaction: true,
            compares: vec![(0, 0)],
            success: vec![Step::Put(0, 2)],
            failure: vec![Step::Delete(0)],
        };
        scenario.send_with_response(single(Step::Put(0, 1)));
        scenario.send_without_response(either.clone());
        scenario.send_without_response(single(Step::Delete(0)));
        scenario.execute(&single(Step::Delete(0)));
        scenario.execute(&either);
        scenario.send_with_response(single(Step::Get(0)));
        assert_eq!(scenario.check(), Ok(()));
    }

    #[test]
    fn write_observed_before_its_request_is_a_violation() {
        let mut scenario = Scenario::default();
        scenario.execute(&single(Step::Put(0, 1)));
        scenario.send_with_response(single(Step::Get(0)));
        assert!(scenario.check().is_err(), "no request caused the write");
        scenario.send_without_response(single(Step::Put(0, 1)));
        assert!(scenario.check().is_err(), "the request was sent after the write was observed");
    }

    #[test]
    fn duplicate_write_or_mismatched_event_is_a_violation() {
        let mut scenario = Scenario::default();
        scenario.send_without_response(single(Step::Put(0, 1)));
        scenario.execute(&single(Step::Put(0, 1)));
        assert_eq!(scenario.check(), Ok(()));
        scenario.execute(&single(Step::Put(0, 1)));
        assert!(scenario.check().is_err(), "twice");
        let mut scenario = Scenario::default();
        scenario.send_with_response(single(Step::Put(0, 1)));
        scenario.history[0].call = single(Step::Put(0, 2));
        assert!(scenario.check().is_err(), "the event's value differs from the request's value");
    }
}

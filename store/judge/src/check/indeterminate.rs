//! Resolves indeterminate requests (requests that got no response) from the events that watchers
//! received.
//!
//! These requests are the only branch points of the linearizability search, and with hundreds of
//! them the search may never finish. Each request is either assigned the response that it must have
//! had, or dropped. The search then follows one path, with one step per request. This is sound
//! because the watch events are only a hint: any linearization of the resolved history is also a
//! linearization of the original history.

use std::collections::BTreeMap;

use super::model::Model;
use super::watch::{Event, EventHistory};
use crate::history::{Key, Operation, Outcome, Step, Value};

/// Returns the history with each indeterminate request either given a response or dropped. `truth`
/// must have no gaps and cover the revision of every response.
pub fn settle(history: &[Operation], truth: &EventHistory) -> Result<Vec<Operation>, String> {
    let (mut settled, mut open): (Vec<_>, Vec<_>) =
        history.iter().cloned().partition(|operation| operation.end.is_some());
    let writers: BTreeMap<i64, &Operation> =
        history.iter().filter_map(|operation| Some((written(operation)?, operation))).collect();
    let puts: BTreeMap<(Key, Value), i64> = truth
        .values()
        .flatten()
        .filter_map(|event| Some(((event.key, event.entry?.value), event.revision)))
        .collect();
    let mut model = Model::default();
    let mut last_begin = 0;
    for (revision, events) in truth {
        let wanted = after(&model, *revision, events);
        let fits = |operation: &Operation| {
            let mut tried = model.clone();
            let answer = tried.run(&operation.call);
            (tried == wanted).then_some(answer)
        };
        if let Some(writer) = writers.get(revision) {
            fits(writer).ok_or_else(|| {
                format!("watchers received {events:?}, which does not match {writer:?}")
            })?;
            last_begin = last_begin.max(writer.begin);
        } else {
            // Written values are unique, so only deletes are ambiguous, and picking the earliest
            // matching request suffices.
            let mut free = open
                .iter()
                .enumerate()
                .filter(|(_, operation)| may_have_made(operation, events, &puts));
            let found = free.find_map(|(place, operation)| Some((place, fits(operation)?)));
            let (place, answer) = found
                .ok_or_else(|| format!("watchers received {events:?}, which no request caused"))?;
            let Operation { call, begin, .. } = open.remove(place);
            // The request must be ordered after the writers of earlier revisions. Delaying its
            // start time keeps the search from trying it before them.
            settled.push(Operation {
                call,
                begin: begin.max(last_begin),
                end: Some((u64::MAX, answer)),
            });
        }
        model = wanted;
    }
    Ok(settled)
}

/// The revision that a request created, according to its response.
fn written(operation: &Operation) -> Option<i64> {
    let (_, answer) = operation.end.as_ref()?;
    answer
        .outcomes
        .iter()
        .any(|outcome| matches!(outcome, Outcome::Put | Outcome::Deleted(1..)))
        .then_some(answer.revision)
}

fn after(model: &Model, revision: i64, events: &[Event]) -> Model {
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
fn may_have_made(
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
    struct Story {
        model: Model,
        clock: u64,
        history: Vec<Operation>,
        truth: EventHistory,
    }

    fn single(step: Step) -> Call {
        Call { success: vec![step], ..Call::default() }
    }

    impl Story {
        fn asked(&mut self, call: Call) {
            self.clock += 2;
            self.history.push(Operation { call, begin: self.clock, end: None });
        }

        fn done(&mut self, call: &Call) -> crate::history::Answer {
            let previous = self.model.entries.get(&0).copied();
            let answer = self.model.run(call);
            let event = Event {
                key: 0,
                entry: self.model.entries.get(&0).copied(),
                revision: answer.revision,
                previous,
            };
            self.truth.extend((event.entry != previous).then(|| (answer.revision, vec![event])));
            answer
        }

        fn answered(&mut self, call: Call) {
            self.clock += 2;
            let end = Some((self.clock + 1, self.done(&call)));
            self.history.push(Operation { call, begin: self.clock, end });
        }

        fn judged(&self) -> Result<(), String> {
            linearizability::check(&settle(&self.history, &self.truth)?)
        }
    }

    /// Without `settle`, the linearizability search would try every choice of 100 out of 300
    /// requests before failing.
    #[test]
    fn stale_read_is_detected_despite_hundreds_of_indeterminate_requests() {
        let mut story = Story::default();
        (0..300).for_each(|_| story.asked(single(Step::Delete(0))));
        for value in 0..100 {
            story.answered(single(Step::Put(0, value)));
            story.done(&single(Step::Delete(0)));
        }
        let stale = story.model.clone();
        story.answered(single(Step::Put(0, 100)));
        assert_eq!(story.judged(), Ok(()));
        story.model = stale;
        story.answered(single(Step::Get(0)));
        assert!(story.judged().is_err());
    }

    #[test]
    fn request_whose_put_appears_later_is_not_matched_to_a_delete() {
        let mut story = Story::default();
        let either = Call {
            transaction: true,
            compares: vec![(0, 0)],
            success: vec![Step::Put(0, 2)],
            failure: vec![Step::Delete(0)],
        };
        story.answered(single(Step::Put(0, 1)));
        story.asked(either.clone());
        story.asked(single(Step::Delete(0)));
        story.done(&single(Step::Delete(0)));
        story.done(&either);
        story.answered(single(Step::Get(0)));
        assert_eq!(story.judged(), Ok(()));
    }

    #[test]
    fn write_observed_before_its_request_is_a_violation() {
        let mut story = Story::default();
        story.done(&single(Step::Put(0, 1)));
        story.answered(single(Step::Get(0)));
        assert!(story.judged().is_err(), "no request caused the write");
        story.asked(single(Step::Put(0, 1)));
        assert!(story.judged().is_err(), "the request was sent after the write was observed");
    }

    #[test]
    fn duplicate_write_or_mismatched_event_is_a_violation() {
        let mut story = Story::default();
        story.asked(single(Step::Put(0, 1)));
        story.done(&single(Step::Put(0, 1)));
        assert_eq!(story.judged(), Ok(()));
        story.done(&single(Step::Put(0, 1)));
        assert!(story.judged().is_err(), "twice");
        let mut story = Story::default();
        story.answered(single(Step::Put(0, 1)));
        story.history[0].call = single(Step::Put(0, 2));
        assert!(story.judged().is_err(), "the event's value differs from the request's value");
    }
}

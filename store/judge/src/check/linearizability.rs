//! Linearizability check: searches for a total order of all requests, each placed between its
//! invocation and its response, in which a single copy of the store returns exactly the observed
//! responses.
//!
//! This is Wing and Gong's search with Lowe's memoization. Every response carries the store's
//! revision, so the search rarely branches. A history has no valid order if it skips a revision or
//! contains a revision that no request wrote.

use std::collections::{BTreeSet, HashSet};

use super::model::Model;
use crate::history::{Answer, Operation, Step};

/// Searches for a linearization. The error describes where the search got stuck.
pub fn check(history: &[Operation]) -> Result<(), String> {
    let mut search = Search::new(history);
    let mut path: Vec<Point> = Vec::new();
    let mut now = Point::default();
    let mut candidates = search.candidates(&now);
    let mut stuck = now.clone();
    let mut rest: Vec<Vec<Next>> = Vec::new();
    while now.first < search.answered.len() {
        let Some(next) = candidates.pop() else {
            let Some(before) = path.pop() else {
                return Err(search.explain(&stuck));
            };
            now = before;
            candidates = rest.pop().unwrap_or_default();
            continue;
        };
        let after = search.step(&now, next);
        if search.seen.insert(after.clone()) {
            path.push(std::mem::replace(&mut now, after));
            rest.push(std::mem::take(&mut candidates));
            candidates = search.candidates(&now);
            if now.first > stuck.first {
                stuck = now.clone();
            }
        }
    }
    Ok(())
}

/// A search state: the requests linearized so far and the resulting model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Point {
    /// All completed requests before this index are linearized.
    first: usize,
    /// Completed requests after `first` that are already linearized.
    early: BTreeSet<usize>,
    /// Indeterminate requests that are linearized.
    unanswered: BTreeSet<usize>,
    model: Model,
}

/// A request that may come next.
#[derive(Clone, Copy, Debug)]
enum Next {
    Answered(usize),
    Unanswered(usize),
}

struct Search<'a> {
    answered: Vec<(&'a Operation, u64, &'a Answer)>,
    /// For each index, the lowest revision in any response from that index on.
    lowest: Vec<i64>,
    unanswered: Vec<&'a Operation>,
    seen: HashSet<Point>,
}

impl<'a> Search<'a> {
    fn new(history: &'a [Operation]) -> Self {
        let mut answered = Vec::new();
        let mut unanswered = Vec::new();
        for operation in history {
            match &operation.end {
                Some((end, answer)) => answered.push((operation, *end, answer)),
                // A read without a response constrains nothing.
                None if operation
                    .call
                    .success
                    .iter()
                    .chain(&operation.call.failure)
                    .any(writes) =>
                {
                    unanswered.push(operation)
                }
                None => {}
            }
        }
        answered.sort_unstable_by_key(|(operation, ..)| operation.begin);
        let mut lowest: Vec<i64> = vec![i64::MAX; answered.len() + 1];
        for (place, (.., answer)) in answered.iter().enumerate().rev() {
            lowest[place] = lowest[place + 1].min(answer.revision);
        }
        Self { answered, lowest, unanswered, seen: HashSet::new() }
    }

    /// The requests that may be linearized next: invoked before any remaining request completed,
    /// and consistent with their response.
    ///
    /// A request whose response matches is the only candidate. Responses carry the revision, so a
    /// read fits at no other revision, and no other request may take a write's revision.
    /// Indeterminate requests are tried only if nothing matches, and only if they change the state.
    fn candidates(&self, point: &Point) -> Vec<Next> {
        if self.is_too_far(point) {
            return vec![];
        }
        let mut first_end = u64::MAX;
        let mut fitting = Vec::new();
        for (number, (operation, end, answer)) in self.answered.iter().enumerate().skip(point.first)
        {
            if operation.begin > first_end {
                break;
            }
            if !point.early.contains(&number) {
                first_end = first_end.min(*end);
                let mut after = point.model.clone();
                if after.run(&operation.call) == **answer {
                    fitting.push((after.revision, number, operation.begin));
                }
            }
        }
        // Reads do not increment the revision, so they sort before writes.
        if let Some((_, number, _)) = fitting.iter().filter(|(.., begin)| *begin < first_end).min()
        {
            return vec![Next::Answered(*number)];
        }
        let open = self.unanswered.iter().enumerate().filter(|(number, operation)| {
            operation.begin < first_end && !point.unanswered.contains(number)
        });
        open.filter(|(_, operation)| changes(&point.model, operation))
            .map(|(number, _)| Next::Unanswered(number))
            .collect()
    }

    /// Whether a remaining response has a revision that the model has already passed. Revisions
    /// only increase.
    fn is_too_far(&self, point: &Point) -> bool {
        let behind = point.early.last().map_or(point.first, |last| last + 1);
        let mut between = (point.first..behind).filter(|number| !point.early.contains(number));
        self.lowest[behind] < point.model.revision
            || between.any(|number| self.answered[number].2.revision < point.model.revision)
    }

    fn step(&self, point: &Point, next: Next) -> Point {
        let mut after = point.clone();
        match next {
            Next::Answered(number) => {
                after.model.run(&self.answered[number].0.call);
                after.early.insert(number);
                while after.early.remove(&after.first) {
                    after.first += 1;
                }
            }
            Next::Unanswered(number) => {
                after.model.run(&self.unanswered[number].call);
                after.unanswered.insert(number);
            }
        }
        after
    }

    fn explain(&self, stuck: &Point) -> String {
        let left = self
            .answered
            .iter()
            .enumerate()
            .skip(stuck.first)
            .filter(|(number, _)| !stuck.early.contains(number));
        let next: Vec<String> =
            left.take(4).map(|(_, (operation, ..))| format!("  {operation:?}\n")).collect();
        format!(
            "no order explains the responses: after {:?} none of these fits:\n{}",
            stuck.model,
            next.concat()
        )
    }
}

fn changes(model: &Model, operation: &Operation) -> bool {
    let mut after = model.clone();
    after.run(&operation.call);
    after.revision != model.revision
}

fn writes(step: &Step) -> bool {
    !matches!(step, Step::Get(_))
}

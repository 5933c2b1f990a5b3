//! Linearizability check: searches for a total order of all requests, each placed between its
//! invocation and its response, in which a single copy of the store returns exactly the observed
//! responses.
//!
//! This is Wing and Gong's search with Lowe's memoization. Every response carries the store's
//! revision, so the search rarely branches. A history has no valid order if it skips a revision or
//! contains a revision that no request wrote.

use std::collections::{BTreeSet, HashSet};

use anyhow::{Result, bail};

use super::model::Model;
use crate::history::{CallResponse, Operation, Step};

/// Searches for a linearization. The error describes where the search got stuck.
pub fn check(history: &[Operation]) -> Result<()> {
    let mut search = Search::new(history);
    let mut path: Vec<SearchState> = Vec::new();
    let mut current = SearchState::default();
    let mut candidates = search.candidates(&current);
    let mut furthest = current.clone();
    let mut untried: Vec<Vec<Candidate>> = Vec::new();
    while current.prefix_len < search.completed.len() {
        let Some(next) = candidates.pop() else {
            let Some(before) = path.pop() else {
                bail!(search.explain(&furthest));
            };
            current = before;
            candidates = untried.pop().unwrap_or_default();
            continue;
        };
        let after = search.step(&current, next);
        if search.visited.insert(after.clone()) {
            path.push(std::mem::replace(&mut current, after));
            untried.push(std::mem::take(&mut candidates));
            candidates = search.candidates(&current);
            if current.prefix_len > furthest.prefix_len {
                furthest = current.clone();
            }
        }
    }
    Ok(())
}

/// A search state: the requests linearized so far and the resulting model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct SearchState {
    /// All completed requests before this index are linearized.
    prefix_len: usize,
    /// Completed requests after `prefix_len` that are already linearized.
    out_of_order: BTreeSet<usize>,
    /// Indeterminate requests that are linearized.
    indeterminate: BTreeSet<usize>,
    model: Model,
}

/// A request that may come next.
#[derive(Clone, Copy, Debug)]
enum Candidate {
    Completed(usize),
    Indeterminate(usize),
}

struct Search<'a> {
    completed: Vec<(&'a Operation, u64, &'a CallResponse)>,
    /// For each index, the lowest revision in any response from that index on.
    min_revisions: Vec<i64>,
    indeterminate: Vec<&'a Operation>,
    visited: HashSet<SearchState>,
}

impl<'a> Search<'a> {
    fn new(history: &'a [Operation]) -> Self {
        let mut completed = Vec::new();
        let mut indeterminate = Vec::new();
        for operation in history {
            match &operation.completion {
                Some((end, response)) => completed.push((operation, *end, response)),
                // A read without a response constrains nothing.
                None if operation
                    .call
                    .success
                    .iter()
                    .chain(&operation.call.failure)
                    .any(is_write) =>
                {
                    indeterminate.push(operation);
                }
                None => {}
            }
        }
        completed.sort_unstable_by_key(|(operation, ..)| operation.invoked_at);
        let mut min_revisions: Vec<i64> = vec![i64::MAX; completed.len() + 1];
        for (index, (.., response)) in completed.iter().enumerate().rev() {
            min_revisions[index] = min_revisions[index + 1].min(response.revision);
        }
        Self { completed, min_revisions, indeterminate, visited: HashSet::new() }
    }

    /// The requests that may be linearized next: invoked before any remaining request completed,
    /// and consistent with their response.
    ///
    /// A request whose response matches is the only candidate. Responses carry the revision, so a
    /// read fits at no other revision, and no other request may take a write's revision.
    /// Indeterminate requests are tried only if nothing matches, and only if they change the state.
    fn candidates(&self, state: &SearchState) -> Vec<Candidate> {
        if self.has_passed_a_response(state) {
            return vec![];
        }
        let mut first_end = u64::MAX;
        let mut matching = Vec::new();
        for (index, (operation, end, response)) in
            self.completed.iter().enumerate().skip(state.prefix_len)
        {
            if operation.invoked_at > first_end {
                break;
            }
            if !state.out_of_order.contains(&index) {
                first_end = first_end.min(*end);
                let mut after = state.model.clone();
                if after.run(&operation.call) == **response {
                    matching.push((after.revision, index, operation.invoked_at));
                }
            }
        }
        // Reads do not increment the revision, so they sort before writes.
        if let Some((_, index, _)) =
            matching.iter().filter(|(.., invoked_at)| *invoked_at < first_end).min()
        {
            return vec![Candidate::Completed(*index)];
        }
        let pending = self.indeterminate.iter().enumerate().filter(|(index, operation)| {
            operation.invoked_at < first_end && !state.indeterminate.contains(index)
        });
        pending
            .filter(|(_, operation)| changes_state(&state.model, operation))
            .map(|(index, _)| Candidate::Indeterminate(index))
            .collect()
    }

    /// Whether a remaining response has a revision that the model has already passed. Revisions
    /// only increase.
    fn has_passed_a_response(&self, state: &SearchState) -> bool {
        let tail_start = state.out_of_order.last().map_or(state.prefix_len, |last| last + 1);
        let mut between =
            (state.prefix_len..tail_start).filter(|index| !state.out_of_order.contains(index));
        self.min_revisions[tail_start] < state.model.revision
            || between.any(|index| self.completed[index].2.revision < state.model.revision)
    }

    fn step(&self, state: &SearchState, next: Candidate) -> SearchState {
        let mut after = state.clone();
        match next {
            Candidate::Completed(index) => {
                after.model.run(&self.completed[index].0.call);
                after.out_of_order.insert(index);
                while after.out_of_order.remove(&after.prefix_len) {
                    after.prefix_len += 1;
                }
            }
            Candidate::Indeterminate(index) => {
                after.model.run(&self.indeterminate[index].call);
                after.indeterminate.insert(index);
            }
        }
        after
    }

    fn explain(&self, furthest: &SearchState) -> String {
        let remaining = self
            .completed
            .iter()
            .enumerate()
            .skip(furthest.prefix_len)
            .filter(|(index, _)| !furthest.out_of_order.contains(index));
        let next: Vec<String> =
            remaining.take(4).map(|(_, (operation, ..))| format!("  {operation:?}\n")).collect();
        format!(
            "no order explains the responses: after {:?} none of these fits:\n{}",
            furthest.model,
            next.concat()
        )
    }
}

fn changes_state(model: &Model, operation: &Operation) -> bool {
    let mut after = model.clone();
    after.run(&operation.call);
    after.revision != model.revision
}

fn is_write(step: &Step) -> bool {
    !matches!(step, Step::Get(_))
}

//! Indexes object keys by label, so that a selector can skip non-matching objects without reading
//! them.
//!
//! Objects are scanned in key order, which is cheapest when most of them match. After a few
//! consecutive objects without a required label, the scan seeks to the next key that has the label.
//! With several labels it seeks for each in turn (a leapfrog join), so the rarest label determines
//! the cost.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use imbl::OrdSet;
use kontiki_api::{
    object::Labels,
    selector::{LabelSelector, Requirement},
};

use super::object::CachedObject;

/// Consecutive non-matching objects to scan before using the index. Scanning this many costs about
/// as much as one seek.
pub(super) const MISSES_MAX: usize = 8;

/// Hashes strings to save memory. A collision causes an extra selector check, never a missed
/// object.
pub(super) fn fingerprint(strings: &[&str]) -> u64 {
    let mut hasher = DefaultHasher::new();
    strings.hash(&mut hasher);
    hasher.finish()
}

/// Pairs of label fingerprint and object key. Updated only when labels change.
#[derive(Clone, Default)]
pub(super) struct LabelIndex(OrdSet<(u64, Arc<str>)>);

impl LabelIndex {
    /// Updates the index for a created, updated or deleted object.
    pub fn update(
        &mut self,
        key: &Arc<str>,
        new: Option<&CachedObject>,
        old: Option<&CachedObject>,
    ) {
        let [new, old] = [new, old].map(|object| object.map(|object| &object.header.labels));
        if new == old {
            return;
        }
        let entry = |(label, value)| (fingerprint(&[label, value]), Arc::clone(key));
        for label in old.into_iter().flat_map(Labels::iter) {
            self.0.remove(&entry(label));
        }
        for label in new.into_iter().flat_map(Labels::iter) {
            self.0.insert(entry(label));
        }
    }

    /// The first key at or after `from` whose object has `label` set to one of `values`.
    fn first(&self, label: &str, values: &[String], from: &Arc<str>) -> Option<&Arc<str>> {
        let first_with = |value: &String| {
            let target = fingerprint(&[label, value]);
            self.0
                .get_next(&(target, Arc::clone(from)))
                .filter(|(found, _)| *found == target)
                .map(|(_, key)| key)
        };
        values.iter().filter_map(first_with).min()
    }

    /// Seeks forward from `from` without skipping any object that has all the selector's required
    /// labels. `None` if no candidate remains.
    pub fn seek(&self, selector: &LabelSelector, from: &Arc<str>) -> Option<Arc<str>> {
        in_requirements(selector).try_fold(Arc::clone(from), |from, (label, values)| {
            self.first(label, values, &from).cloned()
        })
    }
}

/// The selector's `=` and `in` requirements, as label keys with their allowed values.
pub(super) fn in_requirements(selector: &LabelSelector) -> impl Iterator<Item = (&str, &[String])> {
    selector.requirements().iter().filter_map(|requirement| match requirement {
        Requirement::In(label, values) => Some((label.as_str(), values.as_slice())),
        _ => None,
    })
}

/// Whether an object meets the selector's `=` and `in` requirements.
pub(super) fn matches_in_requirements(object: &CachedObject, selector: &LabelSelector) -> bool {
    in_requirements(selector).all(|(label, values)| {
        object
            .header
            .labels
            .get(label)
            .is_some_and(|actual| values.iter().any(|value| value == actual))
    })
}

//! Indexes object keys by label, so that a selector can skip non-matching objects without reading them.
//!
//! Objects are scanned in key order, which is cheapest when most of them match. After a few that lack a label, the scan seeks to
//! the next key that has it. With several labels it seeks for each in turn (a leapfrog join), so the rarest determines the cost.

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

/// Objects in a row that are not wanted before the index is asked: as many as can be looked at in the time that a leap takes.
pub(super) const MISSES_MAX: usize = 8;

/// Stands for some words, in less room. Two that are the same by chance cost a look at an object, never an object.
pub(super) fn fingerprint(words: &[&str]) -> u64 {
    let mut hasher = DefaultHasher::new();
    words.hash(&mut hasher);
    hasher.finish()
}

/// Fingerprints of labels, each with the key of an object that has it. It changes only when labels do.
#[derive(Clone, Default)]
pub(super) struct LabelIndex(OrdSet<(u64, Arc<str>)>);

impl LabelIndex {
    /// Takes note of an object that has come, changed or gone.
    pub fn follow(&mut self, key: &Arc<str>, now: Option<&CachedObject>, before: Option<&CachedObject>) {
        let [now, before] = [now, before].map(|object| object.map(|object| &object.header.labels));
        if now == before {
            return;
        }
        let entry = |(label, value)| (fingerprint(&[label, value]), Arc::clone(key));
        for label in before.into_iter().flat_map(Labels::iter) {
            self.0.remove(&entry(label));
        }
        for label in now.into_iter().flat_map(Labels::iter) {
            self.0.insert(entry(label));
        }
    }

    /// The least key from one on whose object has a label with one of some values.
    fn first(&self, label: &str, values: &[String], from: &Arc<str>) -> Option<&Arc<str>> {
        let first_with = |value: &String| {
            let wanted = fingerprint(&[label, value]);
            self.0.get_next(&(wanted, Arc::clone(from))).filter(|(found, _)| *found == wanted).map(|(_, key)| key)
        };
        values.iter().filter_map(first_with).min()
    }

    /// A key from one on, before which no object has all the labels that a selector names with their values; `None` where none follows.
    pub fn leap(&self, selector: &LabelSelector, from: &Arc<str>) -> Option<Arc<str>> {
        named(selector).try_fold(Arc::clone(from), |from, (label, values)| self.first(label, values, &from).cloned())
    }
}

/// The labels that an object must have, each with the values that will do.
pub(super) fn named(selector: &LabelSelector) -> impl Iterator<Item = (&str, &[String])> {
    selector.requirements().iter().filter_map(|requirement| match requirement {
        Requirement::In(label, values) => Some((label.as_str(), values.as_slice())),
        _ => None,
    })
}

/// Whether an object has them.
pub(super) fn has_named(object: &CachedObject, selector: &LabelSelector) -> bool {
    named(selector)
        .all(|(label, values)| object.header.labels.get(label).is_some_and(|has| values.iter().any(|value| value == has)))
}

//! Generates a client's next request: reads, writes and transactions on a few keys.

use std::collections::BTreeMap;

use rand::Rng;
use rand::rngs::StdRng;

use crate::history::{Call, CallResponse, Key, Outcome, Step, Value};

/// Number of distinct keys.
const KEYS: Key = 5;

/// The last mod revision that a client observed for each key; 0 if the key did not exist.
pub type LastRevisions = BTreeMap<Key, i64>;

/// Generates a random request. Each written value is obtained by incrementing `counter`.
pub fn generate_call(
    random: &mut StdRng,
    counter: &mut Value,
    last_revisions: &LastRevisions,
) -> Call {
    let mut next_value = || {
        *counter += 1;
        *counter
    };
    let key = random.random_range(0..KEYS);
    let other_key = (key + random.random_range(1..KEYS)) % KEYS;
    let last_revision = |key: Key| last_revisions.get(&key).copied().unwrap_or(0);
    let single = |step| Call { success: vec![step], ..Call::default() };
    match random.random_range(0..10) {
        0..=2 => single(Step::Put(key, next_value())),
        3..=4 => single(Step::Get(key)),
        5 => single(Step::Delete(key)),
        6..=7 => Call {
            transaction: true,
            compares: vec![(key, last_revision(key))],
            success: vec![Step::Put(key, next_value()), Step::Get(other_key)],
            failure: vec![Step::Get(key)],
        },
        8 => Call {
            transaction: true,
            compares: vec![(key, last_revision(key)), (other_key, last_revision(other_key))],
            success: vec![Step::Put(key, next_value()), Step::Put(other_key, next_value())],
            failure: vec![Step::Delete(key), Step::Get(other_key)],
        },
        _ => Call {
            transaction: true,
            success: (0..KEYS).map(Step::Get).collect(),
            ..Call::default()
        },
    }
}

/// Updates `last_revisions` from a response.
pub fn record_revisions(last_revisions: &mut LastRevisions, call: &Call, response: &CallResponse) {
    let steps = if response.succeeded { &call.success } else { &call.failure };
    for (step, outcome) in steps.iter().zip(&response.outcomes) {
        match (step, outcome) {
            (Step::Put(key, _), _) => drop(last_revisions.insert(*key, response.revision)),
            (Step::Delete(key), _) => drop(last_revisions.remove(key)),
            (Step::Get(key), Outcome::Got(current)) => {
                last_revisions.insert(*key, current.map_or(0, |entry| entry.mod_revision));
            }
            _ => {}
        }
    }
}

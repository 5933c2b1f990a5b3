//! Generates a client's next request: reads, writes and transactions on a few keys.

use std::collections::BTreeMap;

use rand::Rng;
use rand::rngs::StdRng;

use crate::history::{Answer, Call, Key, Outcome, Step, Value};

/// Number of distinct keys.
const KEYS: Key = 5;

/// The last mod revision that a client observed for each key; 0 if the key did not exist.
pub type Seen = BTreeMap<Key, i64>;

/// Generates a random request. Each written value is obtained by incrementing `next`.
pub fn draw(random: &mut StdRng, next: &mut Value, seen: &Seen) -> Call {
    let mut fresh = || {
        *next += 1;
        *next
    };
    let key = random.random_range(0..KEYS);
    let other = (key + random.random_range(1..KEYS)) % KEYS;
    let last = |key: Key| seen.get(&key).copied().unwrap_or(0);
    let single = |step| Call { success: vec![step], ..Call::default() };
    match random.random_range(0..10) {
        0..=2 => single(Step::Put(key, fresh())),
        3..=4 => single(Step::Get(key)),
        5 => single(Step::Delete(key)),
        6..=7 => Call {
            transaction: true,
            compares: vec![(key, last(key))],
            success: vec![Step::Put(key, fresh()), Step::Get(other)],
            failure: vec![Step::Get(key)],
        },
        8 => Call {
            transaction: true,
            compares: vec![(key, last(key)), (other, last(other))],
            success: vec![Step::Put(key, fresh()), Step::Put(other, fresh())],
            failure: vec![Step::Delete(key), Step::Get(other)],
        },
        _ => Call {
            transaction: true,
            success: (0..KEYS).map(Step::Get).collect(),
            ..Call::default()
        },
    }
}

/// Updates `seen` from a response.
pub fn remember(seen: &mut Seen, call: &Call, answer: &Answer) {
    let steps = if answer.succeeded { &call.success } else { &call.failure };
    for (step, outcome) in steps.iter().zip(&answer.outcomes) {
        match (step, outcome) {
            (Step::Put(key, _), _) => drop(seen.insert(*key, answer.revision)),
            (Step::Delete(key), _) => drop(seen.remove(key)),
            (Step::Get(key), Outcome::Got(found)) => {
                seen.insert(*key, found.map_or(0, |entry| entry.modified));
            }
            _ => {}
        }
    }
}

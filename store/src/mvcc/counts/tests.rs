//! Compares the counts with an explicit list of the keys at each revision.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const SPAN_KEYS: usize = 4;

fn key(number: u16) -> Bytes {
    number.to_be_bytes().to_vec().into()
}

fn between(start: u16, end: Option<u16>) -> KeyRange {
    KeyRange { start: key(start), end: end.map_or(RangeEnd::Unbounded, |end| RangeEnd::Before(key(end))) }
}

/// A store that remembers the keys of every revision.
struct Store {
    revisions: Vec<BTreeSet<Bytes>>,
    counts: Counts,
}

impl Store {
    /// Opened with keys that it was never told of, and a revision before that had none.
    fn with(keys: impl IntoIterator<Item = Bytes>) -> Self {
        Self { revisions: vec![BTreeSet::new(), keys.into_iter().collect()], counts: Counts::new(1) }
    }

    fn last(&self) -> i64 {
        i64::try_from(self.revisions.len()).expect("few revisions") - 1
    }

    fn keys(&self, revision: i64) -> &BTreeSet<Bytes> {
        &self.revisions[usize::try_from(revision).expect("a revision")]
    }

    /// One revision, in which those of the keys go that are there, and the others come.
    fn toggle(&mut self, numbers: impl IntoIterator<Item = u16>) {
        let (revision, mut keys) = (self.last() + 1, self.keys(self.last()).clone());
        for key in numbers.into_iter().map(key) {
            let is_new = !keys.remove(&key) && keys.insert(key.clone());
            self.counts.note(revision, &key, if is_new { 1 } else { -1 });
        }
        self.counts.bound(keys.len());
        self.revisions.push(keys);
    }

    /// The count, and the walks that it took.
    fn ask(&self, range: &KeyRange, revision: i64) -> (usize, Vec<Walk>) {
        let Tally { known, unknown } = self.counts.tally(range, revision);
        let walk = |part: KeyRange| {
            let mut walk = Walk::new(part.clone(), SPAN_KEYS);
            self.keys(revision).iter().filter(|key| part.contains(key)).for_each(|key| walk.pass(key));
            walk
        };
        let walks: Vec<_> = unknown.into_iter().map(walk).collect();
        (known + walks.iter().map(Walk::count).sum::<usize>(), walks)
    }

    /// The count, and how many keys were looked at for it.
    fn count(&mut self, range: &KeyRange, revision: i64) -> (usize, usize) {
        let (count, walks) = self.ask(range, revision);
        for walk in &walks {
            self.counts.learn(walk, revision);
        }
        (count, walks.iter().map(Walk::count).sum())
    }
}

#[test]
fn what_was_counted_once_is_not_walked_again_whatever_comes_and_goes() {
    let mut store = Store::with((0..200).step_by(2).map(key));
    let range = between(10, Some(190));
    assert_eq!(store.count(&range, 1), (90, 90));
    store.toggle([11, 13, 101]);
    store.toggle([12, 190]);
    assert_eq!([1, 2, 3].map(|revision| store.count(&range, revision)), [(90, 0), (93, 0), (92, 0)]);
}

#[test]
fn the_pages_of_an_old_revision_look_at_few_keys_beyond_the_first() {
    let mut store = Store::with((0..100).map(key));
    store.toggle([50]);
    assert_eq!(store.count(&between(0, Some(100)), 1), (100, 100));
    for start in 1..100 {
        store.toggle([start + 1000, start - 1]);
        let (count, walked) = store.count(&between(start, Some(100)), 1);
        assert_eq!(count, usize::from(100 - start));
        assert!(walked < SPAN_KEYS, "{walked} keys for the page from {start}");
    }
}

#[test]
fn a_span_that_has_forgotten_its_oldest_steps_is_walked_and_the_others_are_not() {
    let mut store = Store::with((0..100).map(key));
    let all = between(0, None);
    store.count(&all, 1);
    for _ in 0..=SPAN_STEPS_MAX {
        store.toggle([50]);
    }
    assert_eq!(store.count(&all, 1), (100, SPAN_KEYS));
    assert_eq!([2, store.last()].map(|revision| store.count(&all, revision)), [(99, 0); 2]);
    assert!(store.counts.spans.values().all(|span| span.steps.len() <= SPAN_STEPS_MAX));
}

#[test]
fn spans_go_with_their_keys_and_long_keys_are_no_bounds() {
    let mut store = Store::with((0..1000).map(key));
    store.count(&between(0, None), 1);
    store.toggle(0..990);
    assert_eq!(store.counts.spans.len(), 1);
    assert_eq!([1, 2].map(|revision| store.count(&between(0, None), revision).0), [1000, 10]);

    let mut store = Store::with((0..100).map(|number| [&key(number)[..], &[0; SPAN_BOUND_BYTES_MAX]].concat().into()));
    assert_eq!([1, 1].map(|revision| store.count(&between(0, None), revision).0), [100; 2]);
    assert!(store.counts.spans.keys().all(|bound| bound.len() <= SPAN_BOUND_BYTES_MAX));
}

#[derive(Clone, Debug)]
enum Step {
    Toggle(BTreeSet<u16>),
    /// An interval, so many revisions ago.
    Ask(KeyRange, i64),
    /// One of the walks that have ended is told of: others have come between.
    Learn(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let bound = || prop_oneof![Just(0), Just(30), Just(60), 0_u16..64];
    let ago = prop_oneof![Just(0), 0_i64..12];
    prop_oneof![
        prop::collection::btree_set(0_u16..64, 1..4).prop_map(Step::Toggle),
        (bound(), prop::option::of(bound()), ago).prop_map(|(start, end, ago)| Step::Ask(between(start, end), ago)),
        any::<usize>().prop_map(Step::Learn),
    ]
}

proptest! {
    #[test]
    fn every_count_is_exact_however_walks_and_writes_overlap(
        first in prop::collection::btree_set(0_u16..64, 0..60),
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut store = Store::with(first.into_iter().map(key));
        let mut ended = Vec::new();
        for step in steps {
            match step {
                Step::Toggle(numbers) => store.toggle(numbers),
                Step::Ask(range, ago) => {
                    let revision = (store.last() - ago).max(0);
                    let (count, walks) = store.ask(&range, revision);
                    prop_assert_eq!(count, store.keys(revision).iter().filter(|key| range.contains(key)).count());
                    ended.push((walks, revision));
                }
                Step::Learn(_) if ended.is_empty() => {}
                Step::Learn(which) => {
                    let (walks, revision) = ended.swap_remove(which % ended.len());
                    for walk in &walks {
                        store.counts.learn(walk, revision);
                    }
                }
            }
        }
    }
}

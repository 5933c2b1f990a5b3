//! Compares the counts with an explicit list of the keys at each revision.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const SPAN_KEYS: usize = 4;

fn key(number: u16) -> Bytes {
    number.to_be_bytes().to_vec().into()
}

fn between(start: u16, end: Option<u16>) -> KeyRange {
    KeyRange {
        start: key(start),
        end: end.map_or(RangeEnd::Unbounded, |end| RangeEnd::Before(key(end))),
    }
}

/// A store that retains the key set of every revision.
struct Store {
    revisions: Vec<BTreeSet<Bytes>>,
    counts: Counts,
}

impl Store {
    /// A store with `keys` at revision 1, an empty revision 0, and no cached counts.
    fn with(keys: impl IntoIterator<Item = Bytes>) -> Self {
        Self {
            revisions: vec![BTreeSet::new(), keys.into_iter().collect()],
            counts: Counts::new(1),
        }
    }

    fn last(&self) -> i64 {
        i64::try_from(self.revisions.len()).expect("few revisions") - 1
    }

    fn keys(&self, revision: i64) -> &BTreeSet<Bytes> {
        &self.revisions[usize::try_from(revision).expect("a revision")]
    }

    /// In one revision, deletes each given key if it exists and creates it otherwise.
    fn toggle(&mut self, numbers: impl IntoIterator<Item = u16>) {
        let revision = self.last() + 1;
        let mut keys = self.keys(self.last()).clone();
        for key in numbers.into_iter().map(key) {
            let is_new = !keys.remove(&key) && keys.insert(key.clone());
            self.counts.record_delta(revision, &key, if is_new { 1 } else { -1 });
        }
        self.counts.reset_if_oversized(keys.len());
        self.revisions.push(keys);
    }

    /// Returns the count and the scans that it required.
    fn query(&self, range: &KeyRange, revision: i64) -> (usize, Vec<CountingScan>) {
        let CachedCount { known, unknown } = self.counts.lookup(range, revision);
        let scan = |part: KeyRange| {
            let mut scan = CountingScan::new(part.clone(), SPAN_KEYS);
            self.keys(revision)
                .iter()
                .filter(|key| part.contains(key))
                .for_each(|key| scan.add_key(key));
            scan
        };
        let scans: Vec<_> = unknown.into_iter().map(scan).collect();
        (known + scans.iter().map(CountingScan::count).sum::<usize>(), scans)
    }

    /// Returns the count and the number of keys scanned, and caches the results.
    fn count(&mut self, range: &KeyRange, revision: i64) -> (usize, usize) {
        let (count, scans) = self.query(range, revision);
        for scan in &scans {
            self.counts.record_scan(scan, revision);
        }
        (count, scans.iter().map(CountingScan::count).sum())
    }
}

#[test]
fn counted_range_is_not_rescanned_after_creates_and_deletes() {
    let mut store = Store::with((0..200).step_by(2).map(key));
    let range = between(10, Some(190));
    assert_eq!(store.count(&range, 1), (90, 90));
    store.toggle([11, 13, 101]);
    store.toggle([12, 190]);
    assert_eq!(
        [1, 2, 3].map(|revision| store.count(&range, revision)),
        [(90, 0), (93, 0), (92, 0)]
    );
}

#[test]
fn later_pages_at_an_old_revision_scan_few_keys() {
    let mut store = Store::with((0..100).map(key));
    store.toggle([50]);
    assert_eq!(store.count(&between(0, Some(100)), 1), (100, 100));
    for start in 1..100 {
        store.toggle([start + 1000, start - 1]);
        let (count, scanned) = store.count(&between(start, Some(100)), 1);
        assert_eq!(count, usize::from(100 - start));
        assert!(scanned < SPAN_KEYS, "{scanned} keys for the page from {start}");
    }
}

#[test]
fn only_span_whose_count_history_was_evicted_is_rescanned() {
    let mut store = Store::with((0..100).map(key));
    let all = between(0, None);
    store.count(&all, 1);
    for _ in 0..=SPAN_DELTAS_MAX {
        store.toggle([50]);
    }
    assert_eq!(store.count(&all, 1), (100, SPAN_KEYS));
    assert_eq!([2, store.last()].map(|revision| store.count(&all, revision)), [(99, 0); 2]);
    assert!(store.counts.spans.values().all(|span| span.deltas.len() <= SPAN_DELTAS_MAX));
}

#[test]
fn spans_are_reset_after_mass_deletion_and_never_start_at_long_keys() {
    let mut store = Store::with((0..1000).map(key));
    store.count(&between(0, None), 1);
    store.toggle(0..990);
    assert_eq!(store.counts.spans.len(), 1);
    assert_eq!([1, 2].map(|revision| store.count(&between(0, None), revision).0), [1000, 10]);

    let mut store = Store::with(
        (0..100).map(|number| [&key(number)[..], &[0; SPAN_BOUND_BYTES_MAX]].concat().into()),
    );
    assert_eq!([1, 1].map(|revision| store.count(&between(0, None), revision).0), [100; 2]);
    assert!(store.counts.spans.keys().all(|bound| bound.len() <= SPAN_BOUND_BYTES_MAX));
}

#[derive(Clone, Debug)]
enum Step {
    Toggle(BTreeSet<u16>),
    /// Counts a range, the given number of revisions in the past.
    Query(KeyRange, i64),
    /// Caches the result of a finished scan, possibly after other scans and writes.
    RecordScan(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let bound = || prop_oneof![Just(0), Just(30), Just(60), 0_u16..64];
    let ago = prop_oneof![Just(0), 0_i64..12];
    prop_oneof![
        prop::collection::btree_set(0_u16..64, 1..4).prop_map(Step::Toggle),
        (bound(), prop::option::of(bound()), ago)
            .prop_map(|(start, end, ago)| Step::Query(between(start, end), ago)),
        any::<usize>().prop_map(Step::RecordScan),
    ]
}

proptest! {
    #[test]
    fn counts_are_exact_for_any_interleaving_of_scans_and_writes(
        first in prop::collection::btree_set(0_u16..64, 0..60),
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut store = Store::with(first.into_iter().map(key));
        let mut ended = Vec::new();
        for step in steps {
            match step {
                Step::Toggle(numbers) => store.toggle(numbers),
                Step::Query(range, ago) => {
                    let revision = (store.last() - ago).max(0);
                    let (count, scans) = store.query(&range, revision);
                    prop_assert_eq!(
                        count,
                        store.keys(revision).iter().filter(|key| range.contains(key)).count(),
                    );
                    ended.push((scans, revision));
                }
                Step::RecordScan(_) if ended.is_empty() => {}
                Step::RecordScan(which) => {
                    let (scans, revision) = ended.swap_remove(which % ended.len());
                    for scan in &scans {
                        store.counts.record_scan(scan, revision);
                    }
                }
            }
        }
    }
}

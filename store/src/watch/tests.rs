//! Tests of where a watch continues: individual cases and arbitrary orders of writes, compactions
//! and reads.

use std::ops::RangeInclusive;

use kontiki_proto::etcdserverpb::watch_create_request::FilterType;
use kontiki_proto::mvccpb::{KeyValue, event::EventType};
use proptest::prelude::*;

use super::resume::{ResumeMode, check_disk_read};
use super::*;

/// One event per revision; every third is a deletion.
fn batch(revisions: RangeInclusive<i64>) -> Batch {
    let event = |mod_revision| Event {
        r#type: if mod_revision % 3 == 0 { EventType::Delete } else { EventType::Put } as i32,
        kv: Some(KeyValue { mod_revision, ..Default::default() }),
        prev_kv: Some(KeyValue::default()),
    };
    Batch { next: revisions.end() + 1, events: revisions.map(event).collect() }
}

/// Returns each event's revision and whether it has a previous value.
fn describe(events: &[Event]) -> Vec<(i64, bool)> {
    events
        .iter()
        .map(|event| (event.kv.as_ref().unwrap().mod_revision, event.prev_kv.is_some()))
        .collect()
}

fn position_at(start_revision: i64, current: i64) -> Position {
    Position::new(&WatchCreateRequest { start_revision, ..Default::default() }, current)
}

#[test]
fn watch_is_live_if_started_ahead_or_once_caught_up() {
    let status = |position: &Position, current| {
        (position.next, position.is_live(), position.is_ahead(current))
    };
    for (start, expected) in
        [(0, (6, true, true)), (5, (5, false, false)), (6, (6, true, true)), (9, (9, true, true))]
    {
        assert_eq!(status(&position_at(start, 5), 5), expected, "from {start}");
    }
    let mut position = position_at(2, 5);
    position.advance(batch(2..=4), 5);
    assert_eq!(status(&position, 5), (5, false, false));
    position.advance(batch(5..=5), 5);
    assert_eq!(status(&position, 5), (6, true, true));
    position.advance(batch(6..=6), 9);
    assert_eq!(status(&position, 9), (7, true, false), "a live watch stays live when it lags");
}

#[test]
fn wakeup_never_rewinds_a_watch() {
    let mut position = position_at(9, 5);
    position.wake_at(6);
    assert_eq!(position.next, 9);
    position.wake_at(12);
    assert_eq!(position.next, 12);
}

#[test]
fn watch_advances_past_filtered_events() {
    for (filters, prev_kv, expected) in [
        (vec![], false, vec![(2, false), (3, false)]),
        (vec![FilterType::Noput as i32], true, vec![(3, true)]),
        (vec![FilterType::Nodelete as i32], true, vec![(2, true)]),
    ] {
        let mut position =
            Position::new(&WatchCreateRequest { filters, prev_kv, ..Default::default() }, 1);
        assert_eq!((describe(&position.advance(batch(2..=3), 3)), position.next), (expected, 4));
    }
}

#[test]
fn compaction_ends_lagging_watch_unless_live_and_in_memory() {
    let all = Ok(vec![(4, true), (5, true)]);
    let oldest = Ok(vec![(4, false), (5, true)]);
    let ended = Err(WatchError::Compacted(5));
    for (compacted, live, others) in [(3, &all, &all), (4, &all, &oldest), (5, &all, &ended)] {
        let memory = |is_live| {
            ResumeMode::new(4, is_live, || compacted)
                .map(|way| way.filter_cached(batch(4..=5), || compacted))
        };
        let disk = check_disk_read(4, Ok(batch(4..=5)), compacted, |error| error);
        let results = [memory(true), memory(false), disk]
            .map(|read| read.map(|batch| describe(&batch.events)));
        assert_eq!(results.each_ref(), [live, others, others], "compacted at {compacted}");
    }
}

#[test]
fn live_watch_does_not_look_up_the_compacted_revision() {
    let current_revision = || -> i64 { panic!("that takes a lock") };
    assert_eq!(
        ResumeMode::new(4, true, current_revision)
            .unwrap()
            .filter_cached(batch(4..=5), current_revision)
            .next,
        6
    );
}

#[test]
fn read_failure_is_reported_only_if_revision_is_not_compacted() {
    assert_eq!(
        check_disk_read(4, Err(()), 4, |()| Error::Stopped).unwrap_err(),
        WatchError::Unreadable(Error::Stopped)
    );
    assert_eq!(
        check_disk_read(4, Err(()), 5, |()| panic!("taken for damage")).unwrap_err(),
        WatchError::Compacted(5)
    );
}

/// The store activity before and during one read of a watch.
#[derive(Clone, Debug)]
struct Round {
    written: i64,
    /// Number of revisions held in memory.
    retained: i64,
    /// Maximum number of revisions per batch.
    capacity: i64,
    /// If set, a compaction during the read, this many revisions behind the latest.
    compaction: Option<i64>,
}

fn round() -> impl Strategy<Value = Round> {
    let parts = (0..4_i64, 0..8_i64, 1..6_i64, prop::option::weighted(0.3, 0..8_i64));
    parts.prop_map(|(written, retained, capacity, compaction)| Round {
        written,
        retained,
        capacity,
        compaction,
    })
}

proptest! {
    #[test]
    fn watch_receives_each_revision_once_in_order_until_compacted(
        start in 0..12_i64,
        mut compacted in 0..=6_i64,
        rounds in prop::collection::vec(round(), 0..40),
    ) {
        let mut current = 6;
        let mut position = position_at(start, current);
        let mut wanted = if start == 0 { current + 1 } else { start };
        let mut has_caught_up = wanted > current;
        for Round { written, retained, capacity, compaction } in rounds {
            current += written;
            prop_assert_eq!(position.is_ahead(current), wanted > current);
            if wanted > current {
                continue;
            }
            let from = position.next;
            let is_in_memory = position.next > current - retained;
            let to = current.min(from + capacity - 1);
            let way = ResumeMode::new(from, position.is_live(), || compacted);
            compacted = compacted.max(compaction.map_or(0, |behind| current - behind));
            let read = way.and_then(|way| {
                if is_in_memory {
                    return Ok(way.filter_cached(batch(from..=to), || compacted));
                }
                // A disk read silently omits compacted revisions.
                check_disk_read(from, Ok(batch(from.max(compacted)..=to)), compacted, |error| error)
            });
            let Ok(read) = read else {
                prop_assert!(
                    wanted < compacted && !(has_caught_up && is_in_memory),
                    "the watch was cancelled although its events were available",
                );
                break;
            };
            let heard = describe(&position.advance(read, current));
            prop_assert!(
                heard.iter().map(|(revision, _)| *revision).eq(wanted..=to),
                "{:?} from {} to {}",
                heard,
                wanted,
                to,
            );
            wanted = to + 1;
            has_caught_up |= wanted > current;
        }
    }
}

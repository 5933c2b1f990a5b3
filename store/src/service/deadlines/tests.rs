//! Tests of the lease rules: individual cases and arbitrary orders of events.

use proptest::prelude::*;

use super::*;

const FIRST: LeaderId = LeaderId { term: 1, node_id: 1 };
const NEXT: LeaderId = LeaderId { term: 3, node_id: 1 };

#[test]
fn deadline_starts_at_first_scan_of_lease_and_resets_on_leader_change() {
    let mut deadlines = Deadlines::default();
    let now = Instant::now();
    let two = [((1, 7), 5, 5), ((2, 7), 60, 60)];
    assert!(deadlines.set_leader(FIRST));
    assert!(deadlines.expired(&two, now).is_empty());
    assert_eq!(deadlines.expired(&two, now + seconds(6)), vec![(1, 7)]);
    assert_eq!(deadlines.deadline(FIRST, two[1], true, now + seconds(6)), Some(now + seconds(66)));
    assert!(deadlines.set_leader(NEXT));
    assert!(deadlines.expired(&two, now + seconds(6)).is_empty(), "a new leader restarts the TTLs");
}

#[test]
fn renewal_before_new_leaders_first_scan_is_kept() {
    let mut deadlines = Deadlines::default();
    let now = Instant::now();
    assert!(deadlines.set_leader(FIRST));
    // The last checkpoint left this lease ten seconds. Its holder renews before the first scan.
    let checkpointed = ((1, 7), 1000, 10);
    assert!(deadlines.deadline(NEXT, checkpointed, true, now).is_some());
    assert!(!deadlines.set_leader(NEXT) && !deadlines.set_leader(FIRST));
    assert!(deadlines.expired(&[checkpointed], now + seconds(900)).is_empty());
}

#[test]
fn expired_lease_cannot_be_renewed() {
    let started_at = Instant::now();
    let lease = ((1, 7), 5, 5);
    for (leader, after, renew, end) in [
        (FIRST, 4, false, Some(5)),
        (FIRST, 4, true, Some(9)),
        (FIRST, 5, false, Some(5)),
        (FIRST, 5, true, None),
        (NEXT, 5, false, Some(10)),
        (NEXT, 6, true, Some(11)),
    ] {
        let mut deadlines = Deadlines::default();
        deadlines.deadline(FIRST, lease, true, started_at);
        let result = deadlines.deadline(leader, lease, renew, started_at + seconds(after));
        assert_eq!(
            result.map(|end| seconds_until(end, started_at)),
            end,
            "{leader} after {after} s, renewed: {renew}"
        );
    }
}

#[test]
fn regranted_lease_id_gets_a_new_deadline() {
    let mut deadlines = Deadlines::default();
    let now = Instant::now();
    let later = Instant::now() + Duration::from_secs(6);
    assert!(deadlines.expired(&[((1, 7), 5, 5)], now).is_empty());
    assert_eq!(deadlines.expired(&[((1, 7), 5, 5)], later), vec![(1, 7)]);
    assert!(
        deadlines.expired(&[((1, 9), 5, 5)], later).is_empty(),
        "the lease was revoked and granted again between two scans"
    );
}

#[test]
fn quorum_loss_extends_only_leases_about_to_expire() {
    let mut deadlines = Deadlines::default();
    let now = Instant::now();
    let leases = [((1, 7), 4, 4), ((2, 7), 5, 5), ((3, 7), 60, 60)];
    deadlines.expired(&leases, now);
    deadlines.record_scan(false, now + seconds(4));
    let over = |after| deadlines.expired(&leases, now + seconds(after)).len();
    assert_eq!([4, 5, 6, 59, 60].map(over), [1, 1, 2, 2, 3]);
}

#[test]
fn no_lease_expires_during_a_leader_stall() {
    let leases = [((1, 7), 2, 2), ((2, 7), 5, 5)];
    for holder_is_first in [false, true] {
        let mut deadlines = Deadlines::default();
        let now = Instant::now();
        deadlines.set_leader(FIRST);
        deadlines.expired(&leases, now);
        deadlines.record_scan(true, now + seconds(2));
        let later = now + seconds(12);
        if holder_is_first {
            assert_eq!(deadlines.deadline(FIRST, leases[1], true, later), Some(later + seconds(5)));
        }
        deadlines.record_scan(true, later);
        assert_eq!(
            deadlines.expired(&leases, later),
            [(1, 7)],
            "only lease 1 had expired before the stall"
        );
    }
}

#[test]
fn new_leader_resumes_long_leases_from_checkpoints() {
    let mut deadlines = Deadlines::default();
    let now = Instant::now();
    let leases = [((1, 7), 5, 5), ((2, 7), 1000, 1000)];
    deadlines.expired(&leases, now);
    let checkpointed = deadlines.checkpoints(&leases, now + Duration::from_secs(300));
    assert_eq!(
        checkpointed,
        [LeaseCheckpoint { leases: vec![Remaining { id: 2, seconds: 701, granted: 7 }] }],
        "short leases are not checkpointed"
    );
    let mut next = Deadlines::default();
    assert!(next.expired(&[((2, 7), 1000, 701)], now).is_empty());
    assert!(
        next.expired(&[((2, 7), 1000, 701)], now + Duration::from_secs(700)).is_empty(),
        "the lease does not expire early"
    );
    assert_eq!(next.expired(&[((2, 7), 1000, 701)], now + Duration::from_secs(702)), vec![(2, 7)]);
    assert!(
        deadlines.checkpoints(&[((2, 7), 1000, 701)], now + Duration::from_secs(300)).is_empty(),
        "an up-to-date checkpoint is not repeated"
    );
}

#[test]
fn all_long_leases_are_checkpointed_in_batches() {
    let mut deadlines = Deadlines::default();
    let now = Instant::now();
    let leases: Vec<Lease> = (1..=2500).map(|id| ((id, 7), 1000, 1000)).collect();
    deadlines.expired(&leases, now);
    let checkpoints = deadlines.checkpoints(&leases, now + CHECKPOINT_INTERVAL);
    assert_eq!(
        checkpoints.iter().map(|note| note.leases.len()).collect::<Vec<_>>(),
        [1000, 1000, 500]
    );
    assert!(
        checkpoints
            .iter()
            .flat_map(|note| &note.leases)
            .map(|checkpointed| checkpointed.id)
            .eq(1..=2500_i64)
    );
}

#[derive(Clone, Debug)]
enum Step {
    Advance(Duration),
    Renew,
    Scan,
    Spare,
    Checkpoint,
    Elect,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        // In thousandths of the lease's TTL.
        4 => (0..600_u64).prop_map(|part| Step::Advance(Duration::from_millis(part))),
        1 => Just(Step::Renew),
        4 => Just(Step::Scan),
        1 => Just(Step::Spare),
        2 => Just(Step::Checkpoint),
        1 => Just(Step::Elect),
    ]
}

proptest! {
    #[test]
    fn lease_expires_neither_early_nor_late_and_stays_expired(
        ttl in prop_oneof![2..6_u32, 301..1000_u32],
        steps in prop::collection::vec(step(), 0..60),
    ) {
        let mut deadlines = Deadlines::default();
        let mut leader = FIRST;
        let mut now = Instant::now();
        let whole = seconds(ttl.into());
        let mut lease = ((1, 7), i64::from(ttl), i64::from(ttl));
        // `promised` is the deadline promised to the holder. `latest` is the latest allowed expiry,
        // set once this leader has seen the lease. `was_over` is whether the lease was reported as
        // expired.
        let mut promised = now + whole;
        let mut latest = None;
        let mut was_over = false;
        for step in steps {
            match step {
                Step::Advance(part) => now += part * ttl,
                Step::Renew if deadlines.deadline(leader, lease, true, now).is_some() => {
                    prop_assert!(!was_over, "an expired lease was renewed");
                    (promised, latest, lease.2) = (now + whole, Some(now + whole), lease.1);
                }
                Step::Renew => prop_assert!(now >= promised, "refused early"),
                Step::Scan => {
                    deadlines.set_leader(leader);
                    let is_over = deadlines.expired(&[lease], now) == [lease.0];
                    let is_due = was_over || now >= *latest.get_or_insert(now + seconds(lease.2));
                    prop_assert!(!is_over || now >= promised, "early");
                    prop_assert!(is_over || !is_due, "late");
                    was_over = is_over;
                }
                Step::Spare => {
                    deadlines.extend(now, now);
                    latest = latest.map(|latest: Instant| latest.max(now + seconds(LEASE_TTL_SECONDS_MIN)));
                }
                Step::Checkpoint => {
                    let checkpoints = deadlines.checkpoints(&[lease], now);
                    lease.2 = checkpoints.first().map_or(lease.2, |note| note.leases[0].seconds);
                }
                Step::Elect => (leader.term, latest, was_over) = (leader.term + 1, None, false),
            }
        }
    }
}

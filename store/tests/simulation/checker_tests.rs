//! Tests the consistency checks with constructed valid and invalid inputs, where the injected bugs
//! (mutations) do not fully exercise them. Each test panics if its check gives the wrong result.

use std::collections::BTreeMap;

use kontiki_proto::etcdserverpb as pb;

use crate::check::convergence;
use crate::check::historical_reads::{self, HistoricalRead, ReadHistory};
use crate::check::watch::States;
use crate::history::Entry;

/// Runs all checker tests.
pub fn run_all() {
    wrong_or_wrongly_rejected_historical_read_is_detected();
    different_partial_or_missing_hash_is_detected();
    lagging_or_stopped_members_have_not_converged();
}

fn wrong_or_wrongly_rejected_historical_read_is_detected() {
    let state_with = |value| {
        Some(BTreeMap::from([(
            0,
            Entry { value, create_revision: 2, mod_revision: 2, version: 1 },
        )]))
    };
    let states = States::from([(2, state_with(7)), (3, state_with(7))]);
    let passes = |revision, found| {
        historical_reads::check(
            &ReadHistory { reads: vec![HistoricalRead { revision, entries: found }], compacted: 3 },
            &states,
        )
        .is_ok()
    };
    assert!(passes(3, state_with(7)));
    assert!(passes(2, None), "revision 2 is compacted");
    assert!(!passes(3, state_with(8)), "the value is wrong");
    assert!(!passes(3, Some(BTreeMap::new())), "a key is missing");
    assert!(!passes(3, None), "the compacted revision itself must be readable");
}

fn different_partial_or_missing_hash_is_detected() {
    let hash_response = |hash, hash_revision| {
        Some(pb::HashKvResponse { hash, hash_revision, ..Default::default() })
    };
    let passes = |third| {
        convergence::check_hashes(&[hash_response(1, 9), hash_response(1, 9), third], 9).is_ok()
    };
    assert!(passes(hash_response(1, 9)));
    assert!(!passes(hash_response(2, 9)), "one hash differs");
    assert!(!passes(hash_response(1, 8)), "one hash omits the last revision");
    assert!(!passes(None), "one member did not respond");
}

fn lagging_or_stopped_members_have_not_converged() {
    assert_eq!(convergence::converged_revision(&[Some(9), Some(9), Some(9)], 8), Some(9));
    assert_eq!(
        convergence::converged_revision(&[Some(9), Some(8), Some(9)], 8),
        None,
        "one member is behind"
    );
    assert_eq!(
        convergence::converged_revision(&[Some(9), None, Some(9)], 8),
        None,
        "one member is down"
    );
    assert_eq!(
        convergence::converged_revision(&[Some(9), Some(9), Some(9)], 10),
        None,
        "all members have lost an acknowledged revision"
    );
}

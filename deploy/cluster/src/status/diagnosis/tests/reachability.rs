//! Servers that do not respond to each other: the cause that is named, and the remedy.

use super::*;
use crate::reachability::{Peer, PortState, View};

/// Gives each server that has a status a view in which all is well, and calls `change` with the
/// observer's ID and each probe.
fn probe(observed: &mut Observation, change: impl Fn(u64, &mut Peer)) {
    for member in &observed.members {
        let Some(status) = member.status.clone() else { continue };
        let peers = (1..=3).filter(|id| *id != member.id).map(|id| {
            let open = PortState::Open;
            let mut peer = Peer { id, api_port: open, store_port: open, ..Peer::default() };
            peer.clock_offset = Some(0);
            change(member.id, &mut peer);
            peer
        });
        observed.views.push(View { observer: member.id, status, peers: peers.collect() });
    }
}

fn set_ports(peer: &mut Peer, state: PortState) {
    peer.api_port = state;
    peer.store_port = state;
    peer.clock_offset = None;
}

fn lose_leader(observed: &mut Observation, index: usize) {
    observed.members[index].status.as_mut().unwrap().leader = None;
}

#[test]
fn broken_path_is_one_problem_that_names_both_ends() {
    for state in [PortState::Silent, PortState::Refused] {
        let cut = |observed: &mut Observation, objects: &mut Objects| {
            lose_leader(observed, 1);
            probe(observed, |observer, peer| {
                if (observer, peer.id) == (1, 2) {
                    set_ports(peer, state);
                }
            });
            objects.nodes[1] = node_with("s2", "PodNetworkFailing", "between s1 and s2 it fails");
        };
        check(
            cut,
            &["server s2 is running, but the path between it and s1 is broken for TCP port 6443 \
               (API) and 2380 (store): repair the route"],
        );
    }
}

#[test]
fn isolated_server_is_one_problem_with_its_node() {
    let isolate = |observed: &mut Observation, objects: &mut Objects| {
        lose_leader(observed, 1);
        probe(observed, |observer, peer| {
            if observer == 2 || peer.id == 2 {
                set_ports(peer, PortState::Silent);
            }
        });
        objects.nodes[1] = node("s2", &[]);
    };
    check(isolate, &["server s2 is running, but the path between it and s1, s3 is broken"]);
}

#[test]
fn removal_is_advised_only_for_a_machine_without_a_sign_of_life() {
    let full = Some("the disk is nearly full".to_owned());
    for (state, conditions, disk, expected) in [
        (PortState::Silent, &[][..], &None, "`kontiki member remove s3`"),
        (PortState::Silent, &[], &full, "`kontiki member remove s3`"),
        (PortState::Silent, &["Ready"], &None, "its Node is still Ready: check its power"),
        (PortState::Refused, &[], &None, "its machine is running, but refuses connections"),
        (PortState::Refused, &[], &full, "the disk is nearly full; free space on s3"),
        (PortState::Refused, &["DiskNearlyFull"], &None, "free space on s3"),
        (PortState::Open, &[], &None, "although it is running"),
    ] {
        let stop = |observed: &mut Observation, objects: &mut Objects| {
            observed.members[2].status = None;
            probe(observed, |_, peer| {
                if peer.id == 3 {
                    set_ports(peer, state);
                    peer.last_disk_warning.clone_from(disk);
                }
            });
            objects.nodes[2] = node("s3", conditions);
        };
        check(stop, &[expected]);
    }
}

#[test]
fn starting_server_has_no_broken_path() {
    let start = |observed: &mut Observation, _: &mut Objects| {
        observed.members[2].status = None;
        probe(observed, |_, peer| {
            if peer.id == 3 {
                peer.api_port = PortState::Refused;
            }
        });
    };
    check(start, &["server s3 is unreachable, although it is running"]);
}

#[test]
fn wrong_clock_is_attributed_to_the_minority_whichever_server_observes() {
    for (wrong, offset, expected) in [
        (3, 7200, &["the clock of server s3 is 2h ahead of the majority's"][..]),
        (1, -600, &["the clock of server s1 is 10m behind the majority's"]),
        (3, 60, &[]),
    ] {
        let skew = |observed: &mut Observation, _: &mut Objects| {
            if offset > 3600 {
                observed.members[2].status = None;
            }
            let clock = |id: u64| if id == wrong { offset } else { 0 };
            probe(observed, |observer, peer| {
                peer.clock_offset = Some(clock(peer.id) - clock(observer));
            });
        };
        check(skew, expected);
    }
}

#[test]
fn reset_is_not_advised_while_a_majority_is_running() {
    let partition = |observed: &mut Observation, _: &mut Objects| {
        (0..3).for_each(|index| lose_leader(observed, index));
        probe(observed, |_, peer| peer.store_port = PortState::Silent);
    };
    check(
        partition,
        &[
            "the store has no leader: no server needs to be replaced",
            "server s3 is running, but the path between it and s1, s2 is broken for TCP port 2380",
            "server s2 is running, but the path between it and s1 is",
        ],
    );
}

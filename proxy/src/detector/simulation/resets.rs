//! Simulates when nodes may reset their connections to a peer's pods.

use super::*;

/// The pairs in which every node but `subject` is the observer.
fn all_others(size: usize, subject: usize) -> BTreeSet<(usize, usize)> {
    (0..size).filter(|observer| *observer != subject).map(|observer| (observer, subject)).collect()
}

#[test]
fn dead_node_is_reset_after_three_seconds_and_within_five() {
    for (size, mut cluster) in clusters_from_three(5000) {
        cluster.run(300);
        cluster.nodes[1].is_running = false;
        // A probe that was lost just before the power cut belongs to the silence.
        cluster.run(2700);
        assert_eq!(cluster.resets, [].into());
        cluster.run(1800);
        assert_eq!(cluster.resets, all_others(size, 1));
    }
}

#[test]
fn link_that_returns_within_two_seconds_causes_no_reset() {
    for (size, mut cluster) in clusters_from_three(5000) {
        for _ in 0..if size > 50 { 1 } else { 3 } {
            cluster.should_drop = |from, to, _| from == 1 || to == 1;
            cluster.run(2000);
            cluster.should_drop = |_, _, _| false;
            cluster.run(2500);
        }
        assert!(cluster.subjects().contains(&1));
        assert_eq!(cluster.resets, [].into());
    }
}

#[test]
fn packet_loss_late_timers_and_restarting_agents_cause_no_reset() {
    for (size, mut cluster) in clusters_from_three(5000) {
        let ring: Ring = (0..size).map(address).collect();
        cluster.pause_probability = 0.02;
        for _ in 0..(1000 / size).clamp(5, 30) {
            for _ in 0..size.div_ceil(10) {
                let node = cluster.random.random_range(0..size);
                let downtime = cluster.random.random_range(0..5000);
                cluster.restart_agent(node, &ring, downtime);
            }
            cluster.run(1000);
        }
        assert_eq!(cluster.resets, [].into());
    }
}

#[test]
fn node_that_is_cut_off_resets_nothing_even_when_its_link_returns() {
    for (size, mut cluster) in clusters_from_three(50) {
        cluster.run(500);
        cluster.should_drop = |from, to, _| from == 1 || to == 1;
        cluster.run(8000);
        cluster.should_drop = |_, _, _| false;
        cluster.run(4000);
        assert_eq!(cluster.resets, all_others(size, 1));
    }
}

#[test]
fn silence_starts_again_after_a_late_timer() {
    let mut cluster = Cluster::new(5, 0);
    cluster.nodes[1].is_running = false;
    cluster.run(2500);
    cluster.nodes[0].resumes_at = cluster.now + 1000;
    cluster.run(3900);
    assert!(cluster.resets.contains(&(2, 1)) && !cluster.resets.contains(&(0, 1)));
    cluster.run(1000);
    assert!(cluster.resets.contains(&(0, 1)));
}

//! Simulates nodes that fail one after another.

use super::*;

/// The number of running nodes that report `subject` as lost without suspecting themselves.
fn count_reporters(cluster: &Cluster, subject: usize) -> usize {
    let is_reporter = |node: &&Node| {
        node.is_running
            && node.detector.verdicts().lost.get(&address(subject)).is_some_and(Option::is_some)
    };
    cluster.nodes.iter().filter(is_reporter).count()
}

/// The successors of node 0, which monitors all of them.
fn successors(size: usize, count: usize) -> Vec<usize> {
    let ring: Ring = (0..size).map(address).collect();
    ring.after(address(0)).take(count).map(index).collect()
}

#[test]
fn each_failure_in_a_sequence_is_reported_and_reset() {
    for (size, mut cluster) in clusters_from_three(5000) {
        let dead = successors(size, if size > 500 { 2 } else { 5 });
        for (earlier_failures, subject) in dead.iter().enumerate() {
            cluster.nodes[*subject].is_running = false;
            cluster.run(4500);
            let running = size - 1 - earlier_failures;
            assert!(count_reporters(&cluster, *subject) >= running.min(2));
            let observers = cluster.resets.iter().filter(|(_, other)| other == subject);
            assert_eq!(observers.count(), running);
        }
        assert!(cluster.resets.iter().all(|(_, subject)| dead.contains(subject)));
    }
}

#[test]
fn restarted_agents_remember_which_nodes_are_down() {
    let ring: Ring = (0..4).map(address).collect();
    let mut cluster = Cluster::new(4, 0);
    cluster.nodes[3].is_running = false;
    cluster.run(3000);
    (0..2).for_each(|node| cluster.restart_agent(node, &ring, 1000));
    cluster.nodes[2].is_running = false;
    cluster.run(5000);
    assert_eq!(count_reporters(&cluster, 2), 2);
}

#[test]
fn node_that_is_cut_off_after_another_failure_suspects_itself() {
    for (size, mut cluster) in clusters_from_three(50).filter(|(size, _)| *size > 3) {
        let first = successors(size, 1)[0];
        cluster.loss_probability = 0.0;
        cluster.nodes[first].is_running = false;
        cluster.run(3000);
        cluster.should_drop = |from, to, _| from == 0 || to == 0;
        cluster.run(6000);
        assert_eq!(cluster.lost, [0, first].into());
        assert!(cluster.resets.iter().all(|(_, subject)| [0, first].contains(subject)));
    }
}

#[test]
fn nodes_that_are_not_ready_count_as_down_only_while_another_peer_responds() {
    for (dead, expected_reporters) in [(&[1, 2][..], 2), (&[1, 2, 3], 0)] {
        let mut cluster = Cluster::new(4, 0);
        dead.iter().for_each(|node| cluster.nodes[*node].is_running = false);
        cluster.run(5000);
        assert_eq!(count_reporters(&cluster, 1), 0);
        for node in &mut cluster.nodes {
            node.detector.not_ready = dead.iter().copied().map(address).collect();
        }
        cluster.run(1000);
        assert_eq!(count_reporters(&cluster, 1), expected_reporters);
    }
}

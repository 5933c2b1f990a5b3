//! Acknowledgements that a leader must not count as a quorum.

use std::path::Path;
use std::sync::atomic::Ordering;

use anyhow::{Context, Result, ensure};

use super::steps::slow_elections;
use crate::cluster::Cluster;

/// Long enough for all unblocked work to finish.
const SETTLE_MS: u64 = 20;
/// Duration of a disk stall or stream delay.
const STALL_MS: u64 = 1000;

/// The leader has synced only the first entry when a follower syncs the second; then a third voter
/// receives both entries. A leader that does not keep its voters sorted by progress wrongly counts
/// itself towards the second entry's quorum.
pub fn two_of_five_voters_cannot_commit_in_any_ack_order(root: &Path) -> Result<()> {
    let (mut cluster, voters @ [leader, _, third, fourth, fifth]) =
        Cluster::start_with_leader(root, slow_elections)?;
    let before = cluster.last_synced_index(leader);
    let ahead = |cluster: &Cluster| voters.map(|voter| cluster.last_synced_index(voter) - before);
    for voter in [third, fourth, fifth] {
        cluster.network.set_cut(leader, voter, true);
    }
    let first = cluster.start_put(leader, "first")?;
    cluster.advance(SETTLE_MS);
    *cluster.members[leader].disk.stall_ms.lock() = STALL_MS;
    let second = cluster.start_put(leader, "second")?;
    cluster.advance(SETTLE_MS);
    ensure!(
        ahead(&cluster) == [1, 2, 0, 0, 0],
        "no follower has overtaken the leader: {:?}",
        ahead(&cluster)
    );
    ensure!(first.take().is_none(), "a write was acknowledged before a third voter received it");

    cluster.network.set_cut(leader, third, false);
    cluster.advance(SETTLE_MS);
    ensure!(
        ahead(&cluster) == [1, 2, 2, 0, 0],
        "the third voter has not followed: {:?}",
        ahead(&cluster)
    );
    first.take().context("what three disks have is not answered")??;
    ensure!(second.take().is_none(), "a write was acknowledged while on only two of five disks");

    cluster.network.set_cut(leader, fourth, false);
    cluster.advance(SETTLE_MS);
    second.take().context("what three followers have is not answered")??;
    *cluster.members[leader].disk.stall_ms.lock() = 0;
    cluster.network.heal();
    cluster.check_convergence()
}

/// A follower whose disk ignores syncs acknowledges an entry, then loses it in a power cut. The
/// acknowledgement arrives after the follower has restarted and reported its shorter log in a
/// heartbeat response. The third member is down.
pub fn ack_from_before_follower_log_reversion_is_ignored(root: &Path) -> Result<()> {
    let (mut cluster, [leader, follower, third]) =
        Cluster::start_with_leader(root, slow_elections)?;
    let disk = cluster.members[follower].disk.clone();
    let terms = cluster.terms();
    cluster.stop(third)?;
    disk.ignores_sync.store(true, Ordering::SeqCst);
    cluster.write(leader, "counted", 20)?;
    let counted = cluster.last_synced_index(leader);
    cluster.advance(SETTLE_MS);

    cluster.network.set_cut(follower, leader, true);
    let write = cluster.start_put(leader, "stale")?;
    cluster.advance(5);
    cluster.stop(follower)?;
    ensure!(
        cluster.last_synced_index(follower) < counted,
        "the follower did not lose any acknowledged entries"
    );
    cluster.network.delay(follower, leader, STALL_MS);
    cluster.network.heal();
    disk.ignores_sync.store(false, Ordering::SeqCst);
    let restarted_ms = cluster.trace.now_ms();
    cluster.restart(follower, slow_elections)?;
    // Stall the disk, so that retransmitted entries cannot complete the write.
    *disk.stall_ms.lock() = 2 * STALL_MS;
    cluster.advance(restarted_ms + STALL_MS - SETTLE_MS - cluster.trace.now_ms());
    ensure!(
        cluster.network.delayed_streams(follower, leader) == 1,
        "the delayed acknowledgement is not in flight to the leader"
    );

    cluster.advance(STALL_MS / 2);
    ensure!(
        cluster.network.delayed_streams(follower, leader) == 0,
        "the acknowledgement has not arrived"
    );
    ensure!(write.take().is_none(), "a write was acknowledged while on only one of three disks");

    *disk.stall_ms.lock() = 0;
    cluster
        .wait("answer", |_| write.take())?
        .context("the follower is not given again what it has lost")?;
    ensure!(
        cluster.last_synced_index(follower) > counted,
        "the write was acknowledged before the follower synced it"
    );
    cluster.restart(third, slow_elections)?;
    cluster.check_convergence()?;
    ensure!(cluster.terms() == terms, "an election occurred during recovery");
    Ok(())
}

//! Trials of one member behaviour each, without other faults: purging the log during a disk stall,
//! being paused, being partitioned, serving many writers, and automatic compaction.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::{AutoCompaction, Options};
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::lease_trials::keep_alive;
use crate::trial::{self, Trial, require};

const STALL_MS: u64 = 10_000;

const TRIALS: [(&str, Trial); 7] = [
    (
        "the leader purges while its disk stalls",
        leader_keeps_leadership_when_purging_during_disk_stall,
    ),
    ("the power fails before a purge is synced", member_recovers_all_data_after_unsynced_purge),
    ("a single member is paused", paused_member_does_not_expire_renewed_leases),
    ("a follower returns", rejoining_member_disrupts_leader_only_without_pre_vote),
    ("the leader is partitioned", write_to_partitioned_leader_is_forwarded_or_has_unknown_outcome),
    ("many concurrent writers", queued_proposals_share_fsyncs),
    ("automatic compaction by revision", auto_compaction_retains_configured_revisions),
];

/// Runs all member trials.
pub fn run_all() -> ExitCode {
    trial::run("members", &TRIALS)
}

fn leader_keeps_leadership_when_purging_during_disk_stall(root: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(root, 3, short_log)?;
    let leader = cluster.leader()?;
    let terms = cluster.terms();
    let results = purge_in_a_stall(&mut cluster, leader)?;
    cluster.advance(STALL_MS + 1000);
    let later = cluster.terms();
    require(
        later == terms,
        format_args!("there was an election: terms {terms:?} became {later:?}"),
    )?;
    check_replicated(&mut cluster, &results)
}

fn member_recovers_all_data_after_unsynced_purge(root: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(root, 3, short_log)?;
    let leader = cluster.leader()?;
    let results = purge_in_a_stall(&mut cluster, leader)?;
    // The leader's flushed state is far ahead of its durable log.
    cluster.power_cycle(leader)?;
    cluster.until("start", |cluster| cluster.members[leader].handle())?;
    check_replicated(&mut cluster, &results)?;
    let more = write(&mut cluster, leader, 5, 10)?;
    check_replicated(&mut cluster, &more)
}

fn short_log(options: &mut Options) {
    (options.flush_entries, options.keep_entries) = (20, 10);
}

/// Stalls the leader's disk and writes until the leader purges entries that were never synced.
fn purge_in_a_stall(cluster: &mut Cluster, leader: usize) -> Result<WriteResults, String> {
    let disk = cluster.members[leader].disk.clone();
    *disk.stall_ms.lock() = STALL_MS;
    let results = write(cluster, leader, 100, 10)?;
    *disk.stall_ms.lock() = 0;
    cluster.advance(1000);
    let first_index =
        cluster.handle(leader)?.first_log_index().map_err(|error| error.to_string())?;
    require(
        first_index > 50,
        format_args!("the log still begins at {first_index}; terms are {:?}", cluster.terms()),
    )?;
    Ok(results)
}

/// This also models a stall of the state's disk during an apply, which blocks the lease expiry loop
/// as a pause does.
fn paused_member_does_not_expire_renewed_leases(root: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(root, 1, |_| {})?;
    let renewed = cluster.grant(0, 3)?;
    let unrenewed = cluster.grant(0, 3)?;
    cluster.members[0].spawn(keep_alive(cluster.handle(0)?, renewed, false));
    cluster.advance(700);
    cluster.members[0].spawn(tokio::time::advance(Duration::from_millis(STALL_MS)));
    cluster.advance(4000);
    require(cluster.remaining_ttl(0, renewed)? > 0, "the lease that is held has ended")?;
    require(cluster.remaining_ttl(0, unrenewed)? < 0, "a lease that is not renewed has not expired")
}

fn rejoining_member_disrupts_leader_only_without_pre_vote(root: &Path) -> Result<(), String> {
    let disrupts_leader = |directory: &str, change: fn(&mut Options)| -> Result<bool, String> {
        let mut cluster = Cluster::start(&root.join(directory), 3, change)?;
        let leader = cluster.leader()?;
        let term = cluster.terms()[leader];
        partition(&cluster, (leader + 1) % 3);
        cluster.advance(3000);
        require(cluster.terms()[leader] == term, "there was an election without it")?;
        cluster.network.heal();
        cluster.advance(2000);
        let results = write(&mut cluster, leader, 1, 1)?;
        check_replicated(&mut cluster, &results)?;
        Ok(cluster.terms() != [term; 3])
    };
    require(!disrupts_leader("with", |_| {})?, "there was an election")?;
    require(
        disrupts_leader("without", |options| options.pre_vote = false)?,
        "without pre-vote there was no election either",
    )
}

fn write_to_partitioned_leader_is_forwarded_or_has_unknown_outcome(
    root: &Path,
) -> Result<(), String> {
    let mut cluster = Cluster::start(root, 3, |_| {})?;
    // The first partition lasts many leader leases; the second exceeds the request timeout.
    for (partition_ms, expected) in [(2000, Ok(2)), (8000, Err(Error::Timeout))] {
        let leader = cluster.leader()?;
        partition(&cluster, leader);
        let results = write(&mut cluster, leader, 1, partition_ms)?;
        cluster.network.heal();
        // A connection attempt that started during the partition times out after five seconds.
        cluster.advance(5000);
        let acknowledged = results.revisions.lock().clone();
        require(
            acknowledged == [expected],
            format_args!("after {partition_ms} ms the writer was told {acknowledged:?}"),
        )?;
    }
    let revision = cluster.handle(0)?.revision();
    require(revision == 2, format_args!("one write has led to revision {revision}"))
}

fn queued_proposals_share_fsyncs(root: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(root, 3, |_| {})?;
    let leader = cluster.leader()?;
    for member in &cluster.members {
        *member.disk.stall_ms.lock() = 20;
        member.disk.syncs.store(0, Ordering::SeqCst);
    }
    // Writes arrive 1 ms apart, so twenty arrive during each sync.
    let results = write(&mut cluster, leader, 300, 1)?;
    check_replicated(&mut cluster, &results)?;
    let syncs: Vec<u64> =
        cluster.members.iter().map(|member| member.disk.syncs.load(Ordering::SeqCst)).collect();
    require(
        syncs.iter().all(|syncs| (1..=30).contains(syncs)),
        format_args!("300 writes took {syncs:?} syncs"),
    )
}

fn auto_compaction_retains_configured_revisions(root: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(root, 1, |options| {
        options.auto_compaction = Some(AutoCompaction::Revision(10));
    })?;
    for oldest in [21, 51] {
        write(&mut cluster, 0, 30, 2)?;
        require(
            is_readable(&mut cluster, oldest - 1)?,
            "history went before five minutes were over",
        )?;
        cluster.members[0].spawn(tokio::time::advance(Duration::from_secs(300)));
        cluster.advance(100);
        let readable = [is_readable(&mut cluster, oldest - 1)?, is_readable(&mut cluster, oldest)?];
        require(
            readable == [false, true],
            format_args!(
                "of revision {oldest} and the one before it, these are there: {readable:?}"
            ),
        )?;
    }
    Ok(())
}

/// Whether member 0 can read at `revision`; false if it is compacted.
fn is_readable(cluster: &mut Cluster, revision: i64) -> Result<bool, String> {
    let handle = cluster.handle(0)?;
    let request = pb::RangeRequest { key: "written".into(), revision, ..Default::default() };
    let read = async move {
        match handle.range(request).await {
            Err(Error::Compacted) => Ok(0),
            read => read.map(|found| found.count),
        }
    };
    Ok(cluster.run_request(0, read)? == 1)
}

fn partition(cluster: &Cluster, number: usize) {
    for other in (0..cluster.members.len()).filter(|other| *other != number) {
        cluster.network.set_cut(number, other, true);
        cluster.network.set_cut(other, number, true);
    }
}

/// The write results received so far, and the number expected.
struct WriteResults {
    revisions: Arc<Mutex<Vec<Result<i64, Error>>>>,
    writers: usize,
}

/// Starts concurrent puts on a member, `interval_ms` apart.
fn write(
    cluster: &mut Cluster,
    number: usize,
    writers: usize,
    interval_ms: u64,
) -> Result<WriteResults, String> {
    let results = WriteResults { revisions: Arc::default(), writers };
    for _ in 0..writers {
        let handle = cluster.handle(number)?;
        let revisions = results.revisions.clone();
        cluster.members[number].spawn(async move {
            let response =
                handle.put(pb::PutRequest { key: "written".into(), ..Default::default() }).await;
            revisions.lock().push(response.map(|put| put.header.unwrap_or_default().revision));
        });
        cluster.advance(interval_ms);
    }
    Ok(results)
}

/// Checks that each write gets a distinct revision and that every member reaches the last one.
fn check_replicated(cluster: &mut Cluster, results: &WriteResults) -> Result<(), String> {
    cluster.until("answer to each writer", |_| {
        (results.revisions.lock().len() == results.writers).then_some(())
    })?;
    let acknowledged: Result<BTreeSet<i64>, Error> =
        results.revisions.lock().iter().cloned().collect();
    let acknowledged = acknowledged.map_err(|error| error.to_string())?;
    require(acknowledged.len() == results.writers, "two writers were told the same revision")?;
    let has_all = |cluster: &Cluster, number| {
        cluster.handle(number).is_ok_and(|handle| Some(&handle.revision()) == acknowledged.last())
    };
    cluster.until("agreement", |cluster| {
        (0..cluster.members.len()).all(|number| has_all(cluster, number)).then_some(())
    })
}

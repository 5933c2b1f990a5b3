//! Lease scenarios that take too long for the seeded runs: ten-second disk stalls, wall-clock
//! jumps, and a leader change after a lease checkpoint. No other faults are injected.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;
use kontiki_store::{Handle, Options};

use crate::clock;
use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::trial::{self, Trial, require};

const STALL_MS: u64 = 10_000;
/// TTL in seconds of the leases in the stall trials.
const TTL: i64 = 3;
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

const TRIALS: [(&str, Trial); 7] = [
    ("the leader's disk stalls", leader_keeps_leadership_and_leases_during_disk_stall),
    ("a follower's disk stalls", a_follower_whose_disk_stalls_starts_no_election_and_renews_leases),
    ("all disks stall", leader_and_leases_outlast_a_stall_of_all_disks),
    ("a lone member's disk stalls", single_member_renews_leases_during_disk_stall),
    (
        "the leader is deposed during a renewal",
        renewal_acknowledged_by_deposed_leader_reaches_new_leader,
    ),
    ("the wall clock jumps", wall_clock_jumps_do_not_affect_leases),
    ("the leader changes", new_leader_resumes_from_checkpointed_ttl),
];

/// Runs all lease trials.
pub fn run_all() -> ExitCode {
    trial::run("leases", &TRIALS)
}

fn leader_keeps_leadership_and_leases_during_disk_stall(root: &Path) -> Result<(), String> {
    // The followers form a quorum, while each write queues as a separate entry for the leader's
    // disk.
    let written = stall(root, 3, &[0], Duration::from_millis(1))?;
    require(written > 1024, format_args!("only {written} writes went on"))
}

fn a_follower_whose_disk_stalls_starts_no_election_and_renews_leases(
    root: &Path,
) -> Result<(), String> {
    let written = stall(root, 3, &[1], Duration::from_millis(50))?;
    require(written > 100, format_args!("only {written} writes went on"))
}

fn leader_and_leases_outlast_a_stall_of_all_disks(root: &Path) -> Result<(), String> {
    let written = stall(root, 3, &[0, 1, 2], Duration::from_millis(50))?;
    require(written == 0, format_args!("{written} writes were acknowledged without a disk"))
}

fn single_member_renews_leases_during_disk_stall(root: &Path) -> Result<(), String> {
    let written = stall(root, 1, &[0], Duration::from_millis(50))?;
    require(written == 0, format_args!("{written} writes were acknowledged without a disk"))
}

/// Stalls the disks of the members in `stalled` (offsets from the leader) while one client writes
/// periodically and others renew leases. The term and the renewed leases must survive; an unrenewed
/// lease must expire. Returns the number of writes acknowledged during the stall.
fn stall(
    root: &Path,
    members: usize,
    stalled: &[usize],
    interval: Duration,
) -> Result<u64, String> {
    let mut cluster = Cluster::start(root, members, |_| {})?;
    let leader = cluster.leader()?;
    let terms = cluster.terms();
    let mut renewed_leases = vec![];
    for (number, needs_leader) in (0..members).map(|number| (number, false)).chain([(leader, true)])
    {
        let id = cluster.grant(leader, TTL)?;
        cluster.members[number].spawn(keep_alive(cluster.handle(number)?, id, needs_leader));
        renewed_leases.push(id);
    }
    let unrenewed = cluster.grant(leader, TTL)?;
    let written = Arc::new(AtomicU64::new(0));
    cluster.members[leader].spawn(write(cluster.handle(leader)?, interval, written.clone()));
    cluster.advance(100);

    let disks: Vec<Arc<Disk>> = stalled
        .iter()
        .map(|index| cluster.members[(leader + index) % members].disk.clone())
        .collect();
    disks.iter().for_each(|disk| *disk.stall_ms.lock() = STALL_MS);
    // Long enough for each disk to start its one stalled sync.
    cluster.advance(500);
    disks.iter().for_each(|disk| *disk.stall_ms.lock() = 0);
    let before = written.load(Ordering::SeqCst);
    cluster.advance(STALL_MS - 600);
    let meanwhile = written.load(Ordering::SeqCst) - before;
    cluster.advance(5000);

    let later = cluster.terms();
    require(
        later == terms,
        format_args!("there was an election: terms {terms:?} became {later:?}"),
    )?;
    for (holder, id) in renewed_leases.into_iter().enumerate() {
        require(
            cluster.remaining_ttl(leader, id)? > 0,
            format_args!("the lease of holder {holder} has ended"),
        )?;
    }
    require(
        cluster.remaining_ttl(leader, unrenewed)? < 0,
        "a lease that is not renewed has not expired",
    )?;
    Ok(meanwhile)
}

/// The renewal is queued behind a hung leadership confirmation, during which its member discovers
/// the new leader.
fn renewal_acknowledged_by_deposed_leader_reaches_new_leader(root: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(root, 3, |_| {})?;
    let first = cluster.leader()?;
    let id = cluster.grant(first, 60)?;
    let network = cluster.network.clone();
    let set_cut = move |other, cut| {
        [(first, other), (other, first)].map(|(from, to)| network.set_cut(from, to, cut))
    };
    let others = [(first + 1) % 3, (first + 2) % 3];
    for other in others {
        set_cut(other, true);
    }
    let is_leader =
        |handle: Handle| handle.leadership().borrow().leader_id == Some(handle.member_id());
    let next = cluster.until("next leader", |cluster| {
        others.into_iter().find(|other| cluster.handle(*other).is_ok_and(is_leader))
    })?;
    cluster.advance(6000);
    let reader = cluster.handle(first)?;
    let holder = cluster.handle(first)?;
    cluster.members[first].spawn(async move {
        drop(reader.range(pb::RangeRequest { key: "any".into(), ..Default::default() }).await);
    });
    cluster.advance(10);
    cluster.run_request(first, async move {
        let (renewed, _) =
            futures::join!(holder.lease_keep_alive(id), async move { set_cut(next, false) });
        renewed.map(|renewed| renewed.ttl)
    })?;
    let remaining = cluster.remaining_ttl(next, id)?;
    require(remaining >= 58, format_args!("{remaining} of 60 seconds are left after a renewal"))
}

fn wall_clock_jumps_do_not_affect_leases(root: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(root, 3, |_| {})?;
    let leader = cluster.leader()?;
    let terms = cluster.terms();
    let id = cluster.grant(leader, 5)?;
    cluster.advance(1000);
    clock::set_ahead(Duration::from_secs(86_400));
    cluster.advance(1500);
    let remaining = cluster.remaining_ttl(leader, id);
    clock::set_ahead(Duration::ZERO);
    require(
        matches!(remaining, Ok(2..=3)),
        format_args!("after half of five seconds, {remaining:?} are left"),
    )?;
    cluster.advance(4000);
    require(cluster.remaining_ttl(leader, id)? < 0, "the lease outlives its time")?;
    require(cluster.terms() == terms, "there was an election")
}

fn new_leader_resumes_from_checkpointed_ttl(root: &Path) -> Result<(), String> {
    // Use long timeouts: this trial advances time in large steps, and each step adds to the network
    // latency.
    let long_timeouts = |options: &mut Options| {
        options.heartbeat = Duration::from_millis(500);
        options.election = (Duration::from_secs(2), Duration::from_secs(4));
    };
    let mut cluster = Cluster::start(root, 3, long_timeouts)?;
    let first = cluster.leader()?;
    let id = cluster.grant(first, 1000)?;
    for _ in 0..320 * 50 {
        cluster
            .members
            .iter()
            .for_each(|member| member.spawn(tokio::time::advance(Duration::from_millis(20))));
        cluster.advance(1);
    }
    let before = cluster.remaining_ttl(first, id)?;
    cluster.members[first].power_cut(&cluster.network).map_err(|error| error.to_string())?;
    let next = cluster.leader()?;
    let remaining = cluster.remaining_ttl(next, id)?;
    // The checkpoint after five minutes recorded 700 remaining seconds.
    require(
        (before..=720).contains(&remaining),
        format_args!("{before} seconds were left under one leader, {remaining} under the next"),
    )
}

/// Renews a lease until the first failure. With `needs_leader`, as in etcd's client, renewals are
/// skipped while the member reports no leader.
pub async fn keep_alive(handle: Handle, id: i64, needs_leader: bool) {
    loop {
        let is_skipped = needs_leader && handle.leadership().borrow().leader_id.is_none();
        if !is_skipped && handle.lease_keep_alive(id).await.is_err() {
            return;
        }
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}

/// Writes for slightly longer than a stall lasts, and counts the acknowledged writes.
async fn write(handle: Handle, interval: Duration, written: Arc<AtomicU64>) {
    let end = tokio::time::Instant::now() + Duration::from_millis(STALL_MS + 500);
    while tokio::time::Instant::now() < end {
        let response =
            handle.put(pb::PutRequest { key: "written".into(), ..Default::default() }).await;
        written.fetch_add(u64::from(response.is_ok()), Ordering::SeqCst);
        tokio::time::sleep(interval).await;
    }
}

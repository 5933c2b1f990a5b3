//! Tests of clusters whose members support different log versions. The cluster's version is raised
//! once every member has been upgraded, after which older members are rejected.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;
use kontiki_store::log_version::TooOld;
use kontiki_store::service::identity::{self, Identity};
use kontiki_store::{ClusterState, Handle, LogVersion, Options, Service, StartError};

use crate::common::{Running, unique_loopback_address};

const TIMEOUT: Duration = Duration::from_secs(60);
const OLD: LogVersion = LogVersion::FIRST;
const NEW: LogVersion = LogVersion::NEWEST;

/// The members' addresses. The first `initial_members` bootstrap the cluster; the others join it.
struct ClusterPlan {
    directory: tempfile::TempDir,
    addresses: Vec<IpAddr>,
    initial_members: usize,
}

impl ClusterPlan {
    fn new(initial_members: usize, joining: usize) -> Self {
        let addresses = (0..initial_members + joining).map(|_| unique_loopback_address()).collect();
        Self { directory: tempfile::tempdir().unwrap(), addresses, initial_members }
    }

    fn url(&self, member: usize) -> String {
        format!("http://{}:2380", self.addresses[member])
    }

    fn options(&self, member: usize, log_version: LogVersion) -> Options {
        let name = format!("m{member}");
        let address = |port| SocketAddr::new(self.addresses[member], port);
        let listed = 0..self.initial_members.max(member + 1);
        Options {
            initial_cluster: listed
                .map(|member| (format!("m{member}"), self.url(member)))
                .collect(),
            initial_cluster_state: if member < self.initial_members {
                ClusterState::New
            } else {
                ClusterState::Existing
            },
            flush_entries: 50,
            keep_entries: 10,
            log_version,
            ..Options::new(&name, self.directory.path().join(&name), address(2379), address(2380))
        }
    }

    async fn launch(&self, member: usize, version: LogVersion) -> Result<Running, StartError> {
        Service::start(self.options(member, version)).await.map(Running)
    }

    async fn start(&self, member: usize, version: LogVersion) -> Running {
        let running = self.launch(member, version).await.unwrap();
        tokio::time::timeout(TIMEOUT, running.ready()).await.unwrap().unwrap();
        running
    }

    /// Adds the second member as a learner and writes its identity, as if it had joined but
    /// received no entries.
    async fn add_joined(&self, leader: &Handle) {
        let member_id = leader.member_add(vec![self.url(1)], true, 1).await.unwrap().id;
        let identity =
            Identity { cluster_id: leader.header(0).cluster_id, member_id, members: [].into() };
        let data_dir = self.options(1, OLD).data_dir;
        std::fs::create_dir(&data_dir).unwrap();
        identity::write(&data_dir, &identity).unwrap();
    }
}

async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling).await.unwrap();
}

async fn put(member: &Handle, key: &str) {
    let request = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    wait_until(async || member.put(request.clone()).await.is_ok()).await;
}

/// Writes a key through each member and checks that every member reads all of them.
async fn assert_replicates(members: &[Running], round: usize) {
    for (number, member) in members.iter().enumerate() {
        put(member, &format!("{round}/{number}")).await;
    }
    let all = pb::RangeRequest {
        key: format!("{round}/").into(),
        range_end: format!("{round}0").into(),
        ..Default::default()
    };
    for member in members {
        wait_until(async || {
            member.range(all.clone()).await.is_ok_and(|fetched| fetched.kvs.len() == members.len())
        })
        .await;
    }
}

/// Writes until the current log entries are purged, so that a member that lacks them needs a
/// snapshot.
async fn write_until_log_is_purged(leader: &Handle) {
    let applied = leader.status().await.unwrap().raft_applied_index;
    wait_until(async || {
        put(leader, "filler").await;
        leader.first_log_index().unwrap() > applied
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_raises_cluster_version_after_last_member() {
    let plan = ClusterPlan::new(3, 0);
    let (a, b, c) = tokio::join!(plan.start(0, OLD), plan.start(1, OLD), plan.start(2, OLD));
    let mut members = vec![a, b, c];
    for upgraded in 0..3 {
        assert_replicates(&members, upgraded).await;
        assert!(
            members.iter().all(|member| member.log_version() == OLD),
            "with {upgraded} of three upgraded"
        );
        drop(members.remove(upgraded));
        members.insert(upgraded, plan.start(upgraded, NEW).await);
    }
    wait_until(async || members.iter().all(|member| member.log_version() == NEW)).await;
    assert_replicates(&members, 3).await;
}

/// A sole voter has checked the members' versions by the time it is ready.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_blocks_version_upgrade_while_unstarted_outdated_or_unreachable() {
    let plan = ClusterPlan::new(1, 1);
    plan.start(0, OLD).await.member_add(vec![plan.url(1)], true, 1).await.unwrap();
    let voter = plan.start(0, NEW).await;
    assert_eq!(voter.log_version(), OLD, "the learner has not started");
    let learner = plan.start(1, OLD).await;
    drop(voter);
    assert_eq!(
        plan.start(0, NEW).await.log_version(),
        OLD,
        "the learner supports only the old version"
    );
    drop(learner);
    let voter = plan.start(0, OLD).await;
    drop(plan.start(1, NEW).await);
    drop(voter);
    let voter = plan.start(0, NEW).await;
    assert_eq!(voter.log_version(), OLD, "the stopped learner could restart with the old build");
    let learner = plan.start(1, NEW).await;
    wait_until(async || voter.log_version() == NEW && learner.log_version() == NEW).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_version_persists_and_older_member_cannot_join_or_start() {
    let plan = ClusterPlan::new(1, 1);
    let leader = plan.start(0, NEW).await;
    write_until_log_is_purged(&leader).await;
    leader.member_add(vec![plan.url(1)], true, 1).await.unwrap();
    let too_old = TooOld::Version { cluster: NEW.number(), own: OLD.number() };
    let rejected = plan.launch(1, OLD).await.err();
    assert!(
        matches!(&rejected, Some(StartError::Refused(reason)) if *reason == too_old.to_string()),
        "{rejected:?}"
    );
    assert_eq!(plan.start(1, NEW).await.log_version(), NEW);
    drop(leader);
    for member in 0..2 {
        let rejected = plan.launch(member, OLD).await.err();
        assert!(
            matches!(rejected, Some(StartError::TooOld(reason)) if reason == too_old),
            "{rejected:?}"
        );
        assert_eq!(plan.launch(member, NEW).await.unwrap().log_version(), NEW);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_too_old_for_entry_or_snapshot_stops_and_resumes_after_upgrade() {
    for by_snapshot in [false, true] {
        let plan = ClusterPlan::new(1, 1);
        let leader = plan.start(0, NEW).await;
        put(&leader, "after").await;
        if by_snapshot {
            write_until_log_is_purged(&leader).await;
        }
        plan.add_joined(&leader).await;
        let old = plan.launch(1, OLD).await.unwrap();
        tokio::time::timeout(TIMEOUT, old.failed())
            .await
            .expect("a member that is too old goes on");
        assert_eq!((old.log_version(), old.revision()), (OLD, 1));
        drop(old);
        let upgraded = plan.start(1, NEW).await;
        assert_eq!((upgraded.log_version(), upgraded.revision()), (NEW, leader.revision()));
    }
}

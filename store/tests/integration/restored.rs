//! Tests of clusters restored from snapshots: repeatedly, as after a second incident, and
//! inconsistently across members.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::{Options, Service, StartError, backup};

use crate::common::{Running, unique_loopback_address};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns options for the members of one cluster, each with its own address.
pub fn cluster(directory: &Path, names: &[&str]) -> Vec<Options> {
    let addresses: Vec<_> =
        names.iter().map(|name| ((*name).to_owned(), unique_loopback_address())).collect();
    let peer = |ip| SocketAddr::new(ip, 2380);
    let members: Vec<_> = addresses
        .iter()
        .map(|(name, ip)| (name.clone(), format!("http://{}", peer(*ip))))
        .collect();
    let options = |(name, ip): &(String, IpAddr)| {
        let mut options =
            Options::new(name, directory.join(name), SocketAddr::new(*ip, 2379), peer(*ip));
        options.initial_cluster.clone_from(&members);
        options
    };
    addresses.iter().map(options).collect()
}

pub async fn start(members: &[Options]) -> Vec<Running> {
    let starting = members
        .iter()
        .map(|options| async move { Running(Service::start(options.clone()).await.unwrap()) });
    let running = futures::future::join_all(starting).await;
    for member in &running {
        tokio::time::timeout(TIMEOUT, member.ready()).await.unwrap().unwrap();
    }
    running
}

async fn save(member: &Running, file: &Path) {
    let endpoint = format!("http://{}", member.client_address());
    backup::Client { endpoint, ..Default::default() }.save(file).await.unwrap();
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_restores_never_reuse_a_revision() {
    let directory = tempfile::tempdir().unwrap();
    let first = start(&cluster(directory.path(), &["first"])).await;
    first[0].put(put("k")).await.unwrap();
    let mut file = directory.path().join("snapshot.db");
    save(&first[0], &file).await;
    let mut last_revision = first[0].put(put("lost")).await.unwrap().header.unwrap().revision;
    for names in [["a", "b"], ["c", "d"], ["e", "f"], ["g", "h"]] {
        let members = cluster(directory.path(), &names);
        // Members are restored independently, at different times.
        members
            .iter()
            .for_each(|options| drop(backup::restore(&file, Default::default(), options).unwrap()));
        let running = start(&members).await;
        let pre_restore =
            pb::RangeRequest { key: "k".into(), revision: last_revision, ..Default::default() };
        assert_eq!(
            running[0].range(pre_restore).await,
            Err(Error::Compacted),
            "a client cannot resume from a pre-restore revision"
        );
        if names[0] == "c" {
            // The remaining rounds use a snapshot of this freshly restored store.
            file.set_file_name("of-a-restored-one.db");
            save(&running[0], &file).await;
        }
        let revision = running[0].put(put("new")).await.unwrap().header.unwrap().revision;
        let fetched = running[1]
            .range(pb::RangeRequest { key: "new".into(), ..Default::default() })
            .await
            .unwrap();
        assert_eq!(fetched.kvs[0].mod_revision, revision, "members agree");
        assert!(revision > last_revision, "{revision} after {last_revision}");
        last_revision = revision;
    }
}

/// How the third member's restored state differs from the state of the other two members.
#[derive(Clone, Copy, Debug)]
pub enum Divergence {
    Value,
    FewerRevisions,
    MoreRevisions,
}

const DIVERGENCES: [Divergence; 3] =
    [Divergence::Value, Divergence::FewerRevisions, Divergence::MoreRevisions];

/// Restores three members with matching logs, of which the third has a different state.
pub async fn restore_with_divergent_member(
    directory: &Path,
    divergence: Divergence,
) -> Vec<Options> {
    const VALUE: &[u8] = b"what all should have";
    let file = directory.join("snapshot.db");
    let other = directory.join("other.db");
    let first = start(&cluster(directory, &["first"])).await;
    first[0].put(pb::PutRequest { value: VALUE.into(), ..put("k") }).await.unwrap();
    save(&first[0], &file).await;
    let mut bytes = std::fs::read(&file).unwrap();
    let value = bytes.windows(VALUE.len()).position(|window| window == VALUE).unwrap();
    bytes[value] ^= 1;
    std::fs::write(&other, bytes).unwrap();
    let divergent = match divergence {
        Divergence::Value => (&other, 5),
        Divergence::FewerRevisions => (&file, 4),
        Divergence::MoreRevisions => (&file, 6),
    };
    let members = cluster(directory, &["a", "b", "odd"]);
    for (options, (file, bump)) in members.iter().zip([(&file, 5), (&file, 5), divergent]) {
        backup::restore(
            file,
            backup::RestoreOptions { skip_hash_check: true, bump_revision: Some(bump) },
            options,
        )
        .unwrap();
    }
    members
}

/// Waits for alarms with a non-zero member ID.
async fn wait_for_member_alarms(member: &Running) -> Vec<pb::AlarmMember> {
    loop {
        let mut alarms = member.alarm(pb::AlarmRequest::default()).await.unwrap();
        // While only two members respond, the alarm cannot identify the corrupt one.
        alarms.retain(|alarm| alarm.member_id != 0);
        if !alarms.is_empty() {
            return alarms;
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_triggers_corruption_check() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = restore_with_divergent_member(directory.path(), Divergence::Value).await;
    members.iter_mut().for_each(|options| options.compaction_check_interval = Some(Duration::ZERO));
    let running = start(&members).await;
    let revision = running[0].put(put("more")).await.unwrap().header.unwrap().revision;
    assert_eq!(
        running[0].alarm(pb::AlarmRequest::default()).await,
        Ok(vec![]),
        "no compaction has occurred since the members started"
    );
    running[0].compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    let alarm =
        pb::AlarmMember { member_id: running[2].member_id(), alarm: pb::AlarmType::Corrupt as i32 };
    assert_eq!(
        tokio::time::timeout(TIMEOUT, wait_for_member_alarms(&running[0])).await,
        Ok(vec![alarm])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_down_during_compaction_is_checked_when_it_returns() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = restore_with_divergent_member(directory.path(), Divergence::Value).await;
    members.iter_mut().for_each(|options| options.compaction_check_interval = Some(Duration::ZERO));
    let running = start(&members[..2]).await;
    let revision = running[0].put(put("more")).await.unwrap().header.unwrap().revision;
    running[0].compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    // The two members compare hashes in the meantime. Some writes may fail because of an election.
    for _ in 0..100 {
        drop(running[0].put(put("more")).await);
    }
    let late = start(&members[2..]).await;
    let alarm =
        pb::AlarmMember { member_id: late[0].member_id(), alarm: pb::AlarmType::Corrupt as i32 };
    assert_eq!(
        tokio::time::timeout(TIMEOUT, wait_for_member_alarms(&running[0])).await,
        Ok(vec![alarm])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn periodic_check_identifies_divergent_member_without_writes() {
    for divergence in DIVERGENCES {
        let directory = tempfile::tempdir().unwrap();
        let mut members = restore_with_divergent_member(directory.path(), divergence).await;
        members
            .iter_mut()
            .for_each(|options| options.corrupt_check_interval = Duration::from_millis(50));
        let running = start(&members).await;
        let alarm = pb::AlarmMember {
            member_id: running[2].member_id(),
            alarm: pb::AlarmType::Corrupt as i32,
        };
        assert_eq!(
            tokio::time::timeout(TIMEOUT, wait_for_member_alarms(&running[0])).await,
            Ok(vec![alarm]),
            "{divergence:?}"
        );
        assert_eq!(running[0].put(put("more")).await, Err(Error::Corrupt));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn divergent_member_fails_initial_corrupt_check() {
    for divergence in DIVERGENCES {
        let directory = tempfile::tempdir().unwrap();
        let members = restore_with_divergent_member(directory.path(), divergence).await;
        let running = start(&members[..2]).await;
        let started = Service::start(Options { initial_corrupt_check: true, ..members[2].clone() })
            .await
            .map(Running);
        assert!(matches!(started, Err(StartError::Inconsistent)), "{divergence:?}");
        running[0].put(put("more")).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_compactions_and_restarts_raise_no_false_corrupt_alarm() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = cluster(directory.path(), &["a", "b", "c"]);
    for options in &mut members {
        (options.corrupt_check_interval, options.initial_corrupt_check) =
            (Duration::from_millis(1), true);
    }
    let mut running = start(&members).await;
    for _ in 0..2 {
        drop(running.pop());
        for round in 0..60 {
            if round == 30 {
                running.extend(start(&members[2..]).await);
            }
            let revision = running[0].put(put("k")).await.unwrap().header.unwrap().revision;
            running[1].compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        }
    }
    assert_eq!(running[0].alarm(pb::AlarmRequest::default()).await, Ok(vec![]));
}

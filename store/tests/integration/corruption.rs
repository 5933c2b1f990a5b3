//! Tests of a member whose files were corrupted or lost.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::FutureExt;
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1::change_membership_request::Change;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::{ClusterState, Options, Service, StartError};

use crate::common::{Running, unique_loopback_address};
use crate::members::Cluster;

const TIMEOUT: Duration = Duration::from_secs(20);
const KEYS: usize = 400;
/// Number of single-bit flips tested per file.
const FLIPS: usize = 12;

fn options(directory: &Path, ip: std::net::IpAddr) -> Options {
    let mut options = Options::new(
        "alone",
        directory.to_owned(),
        SocketAddr::new(ip, 2379),
        SocketAddr::new(ip, 2380),
    );
    options.initial_cluster = vec![("alone".to_owned(), format!("http://{ip}:2380"))];
    // Purge the log early, so that replaying it cannot repair the state.
    (options.flush_entries, options.keep_entries) = (50, 50);
    options
}

/// A key's value: incompressible, so that values make up most of each file.
fn value(number: usize) -> Vec<u8> {
    let mut state = number as u64 + 1;
    let mut next = || {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as u8
    };
    (0..200).map(|_| next()).collect()
}

fn get(number: usize) -> pb::RangeRequest {
    pb::RangeRequest { key: format!("key-{number:04}").into(), ..Default::default() }
}

fn put(number: usize) -> pb::PutRequest {
    pb::PutRequest { key: get(number).key, value: value(number).into(), ..Default::default() }
}

/// Waits until no file under a directory is open. A database keeps changing its files until its
/// last reference is dropped.
pub async fn wait_until_closed(directory: &Path) {
    let is_open = || {
        let mut open = fs::read_dir("/proc/self/fd")
            .unwrap()
            .filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        open.any(|file| file.starts_with(directory))
    };
    let waiting = async {
        while is_open() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.expect("a member that has ended keeps its files");
}

/// Copies a member's data to a sibling directory, replacing the previous copy.
fn copy_to_sibling(intact: &Path) -> PathBuf {
    let to = intact.with_file_name("damaged");
    if to.exists() {
        fs::remove_dir_all(&to).unwrap();
    }
    copy(intact, &to);
    to
}

pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let (entry, to) =
            (entry.as_ref().unwrap().path(), to.join(entry.as_ref().unwrap().file_name()));
        if entry.is_dir() {
            copy(&entry, &to);
        } else {
            fs::copy(&entry, &to).unwrap();
        }
    }
}

/// The state's `CURRENT`, `MANIFEST` and SST files, relative to the data directory.
fn files(directory: &Path) -> Vec<PathBuf> {
    let list = |directory: &Path| {
        fs::read_dir(directory)
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path())
            .collect::<Vec<_>>()
    };
    let all = list(&directory.join("state"))
        .into_iter()
        .flat_map(|path| if path.is_dir() { list(&path) } else { vec![path] });
    let is_read = |file: &PathBuf| {
        let name = file.file_name().unwrap().to_string_lossy();
        name == "CURRENT" || name.starts_with("MANIFEST") || name.ends_with(".sst")
    };
    all.filter(is_read).map(|file| file.strip_prefix(directory).unwrap().to_owned()).collect()
}

/// The state's SST files.
fn tables(directory: &Path) -> Vec<PathBuf> {
    files(directory).into_iter().filter(|file| file.extension().is_some()).collect()
}

/// Flips a bit in the middle of the largest SST file.
fn corrupt_a_value(directory: &Path) {
    // A running member may compact and delete SST files concurrently.
    let open = |table: PathBuf| {
        fs::File::options().read(true).write(true).open(directory.join(table)).ok()
    };
    let table = tables(directory)
        .into_iter()
        .filter_map(open)
        .max_by_key(|table| table.metadata().unwrap().len())
        .unwrap();
    let middle = table.metadata().unwrap().len() / 2;
    let mut byte = [0];
    table.read_exact_at(&mut byte, middle).unwrap();
    table.write_all_at(&[byte[0] ^ 1], middle).unwrap();
}

/// Starts a member on corrupt files, reads every key and waits until the files are closed. Returns
/// whether the corruption was detected.
async fn detects_corruption(directory: &Path, ip: std::net::IpAddr) -> bool {
    let is_detected = rejects_data(directory, ip).await;
    wait_until_closed(directory).await;
    is_detected
}

async fn rejects_data(directory: &Path, ip: std::net::IpAddr) -> bool {
    let member = match Service::start(options(directory, ip)).await {
        Ok(handle) => Running(handle),
        Err(error @ StartError::Listen { .. }) => {
            panic!("the member before has kept its port: {error}")
        }
        Err(_) => return true,
    };
    if tokio::time::timeout(TIMEOUT, member.ready()).await.unwrap().is_err() {
        return true;
    }
    let mut failed_reads = 0;
    for number in 0..KEYS {
        // A ready member has applied everything, so serializable reads suffice. Linearizable ones
        // would each time out if consensus stopped.
        match member.range(pb::RangeRequest { serializable: true, ..get(number) }).await {
            Ok(fetched) => assert_eq!(
                fetched.kvs.first().map(|kv| kv.value.to_vec()),
                Some(value(number)),
                "a wrong answer"
            ),
            Err(_) => failed_reads += 1,
        }
    }
    if failed_reads > 0 {
        tokio::time::timeout(TIMEOUT, member.failed()).await.expect("a damaged member goes on");
    }
    failed_reads > 0
}

/// Creates the data directory of a single member with all keys flushed.
async fn populate(directory: &Path, ip: std::net::IpAddr) {
    let member = Running(Service::start(options(directory, ip)).await.unwrap());
    tokio::time::timeout(TIMEOUT, member.ready()).await.unwrap().unwrap();
    for number in 0..KEYS {
        member.put(put(number)).await.unwrap();
    }
    member.defragment().await.unwrap();
    drop(member);
    wait_until_closed(directory).await;
    assert!(!tables(directory).is_empty(), "no SST files were written");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_file_is_detected_and_no_sst_files_are_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let ip = unique_loopback_address();
    let intact = directory.path().join("whole");
    populate(&intact, ip).await;
    let mut damaged = PathBuf::new();
    for lost in files(&intact).into_iter().chain(["identity", "state", "log"].map(PathBuf::from)) {
        damaged = copy_to_sibling(&intact);
        fs::remove_file(damaged.join(&lost))
            .or_else(|_| fs::remove_dir_all(damaged.join(&lost)))
            .unwrap();
        let remaining = tables(&damaged);
        // If nothing is detected, the member has returned the correct value for every key.
        if detects_corruption(&damaged, ip).await {
            assert!(
                detects_corruption(&damaged, ip).await,
                "{}: a restart detects the damage again",
                lost.display()
            );
            assert!(
                remaining.iter().all(|table| damaged.join(table).exists()),
                "{}",
                lost.display()
            );
        } else {
            assert!(
                lost.starts_with("state"),
                "it has forgotten who it is, or its vote: {}",
                lost.display()
            );
        }
    }
    let member = Running(
        Service::start(Options { force_new_cluster: true, ..options(&damaged, ip) }).await.unwrap(),
    );
    tokio::time::timeout(TIMEOUT, member.ready()).await.unwrap().unwrap();
    assert_eq!(member.range(get(0)).await.unwrap().kvs[0].value, value(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_state_is_detected_and_never_served() {
    let directory = tempfile::tempdir().unwrap();
    let ip = unique_loopback_address();
    let intact = directory.path().join("whole");
    populate(&intact, ip).await;
    let files = files(&intact);
    let mut detected = 0;
    for file in &files {
        let bytes = fs::read(intact.join(file)).unwrap();
        for flip in 0..FLIPS {
            let damaged = copy_to_sibling(&intact);
            let mut changed = bytes.clone();
            changed[bytes.len() * flip / FLIPS] ^= 1 << (flip % 8);
            fs::write(damaged.join(file), changed).unwrap();
            println!("{}: byte {} of {}", file.display(), bytes.len() * flip / FLIPS, bytes.len());
            let is_detected = detects_corruption(&damaged, ip).await;
            assert!(
                !is_detected || !tables(&damaged).is_empty(),
                "{}: nothing is left to save",
                file.display()
            );
            detected += usize::from(is_detected);
        }
    }
    assert!(
        detected * 2 > files.len() * FLIPS,
        "{detected} of {} flips were noticed",
        files.len() * FLIPS
    );
}

/// Corruption must not spread to another member. In this test, the leader has an undetected bit
/// flip when a follower needs a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_does_not_spread_corruption() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader(None).await;
    let behind = (leader + 1) % 3;
    cluster.stop_member(behind).await;
    let mut keys = 0;
    let writing = async {
        while keys < KEYS
            || cluster.members.iter().flatten().any(|member| member.first_log_index().unwrap() < 50)
        {
            cluster.member(leader).put(put(keys)).await.unwrap();
            keys += 1;
        }
    };
    tokio::time::timeout(3 * TIMEOUT, writing).await.unwrap();
    cluster.member(leader).defragment().await.unwrap();
    let directory = cluster.directory.path().join(format!("m{leader}"));
    corrupt_a_value(&directory);

    cluster.start_member(behind).await;
    let damaged = cluster.member(leader).clone();
    let revision = cluster.member(leader).revision();
    let recovered = cluster.member(behind).clone();
    let mut has_ended = false;
    let recovering = async {
        while recovered.revision() < revision {
            // Stop the failed member, as its process would. On a busy machine leadership may move
            // first, and the corruption stays undetected.
            if !has_ended && damaged.failed().now_or_never().is_some() {
                cluster.stop_member(leader).await;
                has_ended = true;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(3 * TIMEOUT, recovering).await.expect("no complete snapshot arrived");
    for number in 0..keys {
        let fetched =
            recovered.range(pb::RangeRequest { serializable: true, ..get(number) }).await.unwrap();
        assert_eq!(fetched.kvs[0].value, value(number));
    }
}

/// RocksDB can detect corruption in the background at any point during startup. The test simulates
/// this with a read that hits the corruption while the member lacks a quorum and cannot become
/// ready.
#[tokio::test(flavor = "multi_thread")]
async fn ready_returns_error_if_member_fails_during_startup() {
    let mut cluster = Cluster::start(3).await;
    // Too few keys to trigger a RocksDB compaction, which would detect the corruption earlier.
    for number in 0..KEYS / 4 {
        cluster.member(0).put(put(number)).await.unwrap();
    }
    cluster.member(0).defragment().await.unwrap();
    for member in 0..3 {
        cluster.stop_member(member).await;
    }
    let damaged = cluster.directory.path().join("m0");
    wait_until_closed(&damaged).await;
    corrupt_a_value(&damaged);
    let member =
        Running(Service::start(options(&damaged, unique_loopback_address())).await.unwrap());
    let all = pb::RangeRequest { range_end: "z".into(), serializable: true, ..get(0) };
    member.range(all).await.unwrap_err();
    tokio::time::timeout(TIMEOUT, member.ready())
        .await
        .expect("it is neither ready nor has it failed")
        .unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn new_member_rejects_previous_members_log_in_wal_dir() {
    let directory = tempfile::tempdir().unwrap();
    let ip = unique_loopback_address();
    let start = |data: &str| {
        Service::start(Options {
            log_dir: Some(directory.path().join("log")),
            ..options(&directory.path().join(data), ip)
        })
    };
    let first = Running(start("first").await.unwrap());
    tokio::time::timeout(TIMEOUT, first.ready()).await.unwrap().unwrap();
    drop(first);
    wait_until_closed(directory.path()).await;
    assert!(matches!(start("second").await.map(Running), Err(StartError::LogOfAnother(_))));
    wait_until_closed(directory.path()).await;
    let restarted = Running(start("first").await.unwrap());
    tokio::time::timeout(TIMEOUT, restarted.ready()).await.unwrap().unwrap();
}

/// Only etcd's tools need the WAL mirror.
#[tokio::test(flavor = "multi_thread")]
async fn member_starts_when_wal_mirror_cannot_be_created() {
    let directory = tempfile::tempdir().unwrap();
    let ip = unique_loopback_address();
    fs::create_dir(directory.path().join("member")).unwrap();
    fs::write(directory.path().join("member/wal"), "in the way").unwrap();
    let member = Running(
        Service::start(Options { transcript: Some(5), ..options(directory.path(), ip) })
            .await
            .unwrap(),
    );
    tokio::time::timeout(TIMEOUT, member.ready()).await.unwrap().unwrap();
    member.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_corrupt_check_does_not_wait_for_absent_peers() {
    let directory = tempfile::tempdir().unwrap();
    let ip = unique_loopback_address();
    let mut options = Options { initial_corrupt_check: true, ..options(directory.path(), ip) };
    for other in ["second", "third"] {
        options
            .initial_cluster
            .push((other.to_owned(), format!("http://{}:2380", unique_loopback_address())));
    }
    Running(Service::start(options).await.expect("it starts without waiting for peers"));
}

/// Retries until success, because the leader may change at any time.
async fn retry_until(mut attempt: impl AsyncFnMut() -> bool) {
    let retrying = async {
        while !attempt().await {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(3 * TIMEOUT, Box::pin(retrying)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_when_corrupt_member_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [
        unique_loopback_address(),
        unique_loopback_address(),
        unique_loopback_address(),
        unique_loopback_address(),
    ];
    let name = |number: usize| format!("m{number}");
    let url = |number: usize| format!("http://{}:2380", addresses[number]);
    let member_options = |number: usize, cluster: [usize; 3]| Options {
        name: name(number),
        initial_cluster: cluster.map(|member| (name(member), url(member))).to_vec(),
        // Otherwise adding a member requires the others to have been reachable for several seconds.
        strict_reconfig_check: false,
        ..options(&directory.path().join(name(number)), addresses[number])
    };
    let start = async |options: Options| Running(Box::pin(Service::start(options)).await.unwrap());
    let first = start(member_options(0, [0, 1, 2])).await;
    let others =
        [start(member_options(1, [0, 1, 2])).await, start(member_options(2, [0, 1, 2])).await];
    // Too few keys to trigger a RocksDB compaction, which would detect the corruption earlier.
    for number in 0..KEYS / 4 {
        retry_until(async || first.put(put(number)).await.is_ok()).await;
    }
    first.defragment().await.unwrap();
    let removed_id = first.member_id();
    let data = directory.path().join(name(0));
    drop(first);
    wait_until_closed(&data).await;
    corrupt_a_value(&data);
    let all = || pb::RangeRequest { range_end: "z".into(), serializable: true, ..get(0) };
    let damaged = start(member_options(0, [0, 1, 2])).await;
    damaged.range(all()).await.unwrap_err();
    tokio::time::timeout(TIMEOUT, damaged.failed()).await.expect("a damaged member goes on");
    drop(damaged);

    // A response may be lost, so retry until the change is rejected as already applied.
    retry_until(async || {
        others[0].member_change(Change::Remove(removed_id)).await == Err(Error::MemberNotFound)
    })
    .await;
    retry_until(async || {
        others[0].member_add(vec![url(3)], false, 1).await == Err(Error::PeerUrlExists)
    })
    .await;
    retry_until(async || {
        others
            .iter()
            .all(|other| other.members().iter().any(|member| member.peer_ur_ls == [url(3)]))
    })
    .await;
    let new = start(Options {
        initial_cluster_state: ClusterState::Existing,
        ..member_options(3, [1, 2, 3])
    })
    .await;
    // A successful leadership transfer shows that the new member has become a voter.
    retry_until(async || {
        for member in [&others[0], &others[1], &new] {
            if member.move_leader(new.member_id()).await.is_ok() {
                return true;
            }
        }
        false
    })
    .await;
    retry_until(async || new.put(put(KEYS / 4)).await.is_ok()).await;
    let values: Vec<_> =
        new.range(all()).await.unwrap().kvs.iter().map(|kv| kv.value.to_vec()).collect();
    assert_eq!(values, (0..=KEYS / 4).map(value).collect::<Vec<_>>());
    assert_eq!(new.members().len(), 3);
}

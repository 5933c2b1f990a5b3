//! Tests of the servers' etcd API, and of recovery after a server is killed or stopped.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, etcd::Etcdctl, kubectl::Kubectl};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use parking_lot::Mutex;
use serde_json::Value;

use super::{Fixture, SERVERS, WAIT_TIMEOUT};

/// Runs etcdctl's key, lease and member commands against each member in turn.
pub fn etcdctl_works_against_any_member(fixture: &Fixture) -> Result<()> {
    let etcdctl = Etcdctl::new(&fixture.files, &fixture.cluster);
    for member in 0..SERVERS.len() {
        let other = (member + 1) % SERVERS.len();
        let value = format!("from {member}");
        ensure!(etcdctl.run(member, &["put", "test/key", &value])?.trim() == "OK");
        let read = etcdctl.run(other, &["get", "test/key", "--print-value-only"])?;
        ensure!(read.trim() == value, "{read}");
        let granted = etcdctl.run(member, &["lease", "grant", "60"])?;
        let lease = granted.split_whitespace().nth(1).context("no lease")?;
        etcdctl.run(other, &["put", "test/leased", "x", &format!("--lease={lease}")])?;
        let time = etcdctl.run(other, &["lease", "timetolive", lease, "--keys"])?;
        ensure!(time.contains("test/leased"), "{time}");
        etcdctl.run(member, &["lease", "revoke", lease])?;
        ensure!(
            etcdctl.run(other, &["get", "test/leased"])?.is_empty(),
            "the key still exists after its lease was revoked"
        );
        let members = etcdctl.run(member, &["member", "list"])?;
        ensure!(members.lines().filter(|line| line.contains("started")).count() == 3, "{members}");
    }
    etcdctl.run(0, &["del", "test/key"])?;
    etcdctl.leader().map(drop)
}

pub fn up_is_idempotent(fixture: &Fixture) -> Result<()> {
    let before = fixture.cluster.processes("server-1", "server")?;
    ensure!(before.len() == 1, "expected one server process on server-1, found {before:?}");
    fixture.cluster.up()?;
    ensure!(
        before == fixture.cluster.processes("server-1", "server")?,
        "the servers were restarted"
    );
    Ok(())
}

/// Acknowledged writes survive server crashes, and a watch neither loses nor repeats events. Eight
/// writers create numbered objects and record each response, a watch runs from the first revision,
/// and the current leader is killed with SIGKILL three times.
pub fn killed_servers_lose_nothing(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let etcdctl = Etcdctl::new(&fixture.files, &fixture.cluster);
    let watcher = etcdctl.watch(
        "/registry/configmaps/default/write-",
        &fixture.cluster.directory().join("watch.log"),
    )?;
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(Mutex::new(BTreeMap::new()));
    let start = |writer| {
        let kubectl = kubectl.clone();
        let stop = Arc::clone(&stop);
        let acknowledged = Arc::clone(&acknowledged);
        std::thread::spawn(move || write_until(&kubectl, writer, &stop, &acknowledged))
    };
    let writers: Vec<_> = (0..8).map(start).collect();
    let killed = kill_leaders(fixture, &etcdctl, || acknowledged.lock().len());
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.join().map_err(|_| anyhow::anyhow!("a writer panicked"))?;
    }
    killed?;
    let listed: Value = serde_json::from_str(&kubectl.run(&[
        "get",
        "--raw",
        "/api/v1/namespaces/default/configmaps",
    ])?)?;
    let version = |item: &Value| {
        let field = |name: &str| item["metadata"][name].as_str().map(str::to_owned);
        Some((field("name")?, field("resourceVersion")?))
    };
    let stored: BTreeMap<_, _> =
        listed["items"].as_array().context("no items")?.iter().filter_map(version).collect();
    let acknowledged = acknowledged.lock();
    ensure!(acknowledged.len() >= 100, "only {} writes were acknowledged", acknowledged.len());
    for (name, version) in acknowledged.iter() {
        ensure!(
            stored.get(name) == Some(version),
            "{name} was acknowledged at {version}, the cluster has {:?}",
            stored.get(name)
        );
    }
    let written: BTreeMap<_, _> =
        stored.into_iter().filter(|(name, _)| name.starts_with("write-")).collect();
    let events = eventually(WAIT_TIMEOUT, "the watcher has seen all", || {
        let events = watcher.events()?;
        Ok((events.len() >= written.len()).then_some(events))
    })?;
    ensure!(events.windows(2).all(|pair| pair[0].1 < pair[1].1), "events out of order or repeated");
    let received: BTreeMap<String, String> = events
        .iter()
        .map(|(key, at)| {
            (key.trim_start_matches("/registry/configmaps/default/").to_owned(), at.to_string())
        })
        .collect();
    ensure!(
        received == written && events.len() == written.len(),
        "the watcher saw {} events of {} writes",
        events.len(),
        written.len()
    );
    println!(
        "{} acknowledged writes, all there; {} events, each once and in order",
        acknowledged.len(),
        events.len()
    );
    Ok(())
}

fn kill_leaders(
    fixture: &Fixture,
    etcdctl: &Etcdctl,
    acknowledged: impl Fn() -> usize,
) -> Result<()> {
    for _ in 0..SERVERS.len() {
        let before = acknowledged();
        eventually(WAIT_TIMEOUT, "writes before a kill", || {
            Ok((acknowledged() >= before + 40).then_some(()))
        })?;
        let node = SERVERS[etcdctl.leader()?];
        let running = fixture.cluster.processes(node, "server")?;
        ensure!(running.len() == 1, "expected one server process on {node}, found {running:?}");
        kill(Pid::from_raw(running[0]), Signal::SIGKILL)?;
        eventually(WAIT_TIMEOUT, "the server comes back", || {
            let now = fixture.cluster.processes(node, "server")?;
            Ok((now.len() == 1 && now != running).then_some(()))
        })?;
        fixture.cluster.up().context("all servers are ready again")?;
    }
    Ok(())
}

pub fn server_shuts_down_on_sigterm(fixture: &Fixture) -> Result<()> {
    let node = SERVERS[1];
    let log = fixture.cluster.node_directory(node).join("init.log");
    let count_exits = || -> Result<usize> {
        Ok(std::fs::read_to_string(&log)?
            .lines()
            .filter(|line| line.starts_with("server exited: Exited"))
            .count())
    };
    let before = count_exits()?;
    let running = fixture.cluster.processes(node, "server")?;
    ensure!(running.len() == 1, "expected one server process on {node}, found {running:?}");
    kill(Pid::from_raw(running[0]), Signal::SIGTERM)?;
    eventually(WAIT_TIMEOUT, "the server ends by itself", || {
        Ok((count_exits()? > before).then_some(()))
    })?;
    fixture.cluster.up().context("it is started again").map(drop)
}

fn write_until(
    kubectl: &Kubectl,
    writer: usize,
    stop: &AtomicBool,
    acknowledged: &Mutex<BTreeMap<String, String>>,
) {
    for number in 0..10_000 {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let name = format!("write-{writer}-{number}");
        let object =
            format!(r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}"}}}}"#);
        let output =
            kubectl.run_with(&["create", "--validate=false", "-o", "json", "-f", "-"], &object);
        // Without a response, the write's outcome is unknown.
        let response = output.ok().and_then(|text| serde_json::from_str::<Value>(&text).ok());
        if let Some(version) = response
            .and_then(|object| object["metadata"]["resourceVersion"].as_str().map(str::to_owned))
        {
            acknowledged.lock().insert(name, version);
        }
    }
}

//! Durability across power failures. `kill -9` cannot test this, because the page cache outlives
//! the process.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, etcd::Etcdctl, process::ChildGuard};

use super::{Fixture, SERVERS, WAIT_TIMEOUT};

/// Number of writes to check. Members also sync in the background, so a single write proves little.
const WRITES: usize = 12;

/// strace attached to one member. Detaches on drop.
struct Tracer {
    _process: ChildGuard,
    log: PathBuf,
}

impl Tracer {
    fn start(files: &Path, pid: i32, log: PathBuf) -> Result<Self> {
        let tools = files.join("tools");
        let libraries = tools.join("usr/lib").join(format!("{}-linux-gnu", std::env::consts::ARCH));
        let mut command = Command::new(tools.join("usr/bin/strace"));
        command
            .env("LD_LIBRARY_PATH", libraries)
            .args([
                "-f",
                "-ttt",
                "-T",
                "-e",
                "trace=fsync,fdatasync,sync_file_range",
                "-p",
                &pid.to_string(),
                "-o",
            ])
            .arg(&log)
            .stderr(File::create(log.with_extension("err"))?);
        Ok(Self { _process: ChildGuard::start(&mut command)?, log })
    }

    /// Start and end times of successful syncs, in seconds since the epoch.
    fn syncs(&self) -> Result<Vec<(f64, f64)>> {
        Ok(std::fs::read_to_string(&self.log)?.lines().filter_map(span).collect())
    }
}

/// Parses `PID TIME fdatasync(7) = 0 <DURATION>`, or the `<... resumed>` line of a split call.
fn span(line: &str) -> Option<(f64, f64)> {
    let mut fields = line.split_whitespace();
    let at: f64 = fields.nth(1)?.parse().ok()?;
    let call = fields.next()?;
    let duration: f64 = line.rsplit_once('<')?.1.strip_suffix('>')?.parse().ok()?;
    let succeeded = line.contains("= 0 ");
    let span = if call.starts_with("<...") { (at - duration, at) } else { (at, at + duration) };
    (succeeded && (call.starts_with("<...") || call.starts_with('f') || call.starts_with("sync")))
        .then_some(span)
}

fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}

/// A write is acknowledged only after two of three members have it on disk. Uses strace to check
/// that two members start and finish a sync between each request and its response.
pub fn writes_are_acknowledged_after_quorum_fsync(fixture: &Fixture) -> Result<()> {
    let etcdctl = Etcdctl::new(&fixture.files, &fixture.cluster);
    let mut tracers = Vec::new();
    for node in SERVERS {
        let running = fixture.cluster.processes(node, "server")?;
        ensure!(running.len() == 1, "expected one server process on {node}, found {running:?}");
        tracers.push(Tracer::start(
            &fixture.files,
            running[0],
            fixture.cluster.directory().join(format!("{node}.strace")),
        )?);
    }
    eventually(WAIT_TIMEOUT, "every member is traced", || {
        etcdctl.run(0, &["put", "test/traced", "begin"])?;
        for tracer in &tracers {
            if tracer.syncs()?.is_empty() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    })?;
    let mut writes = Vec::new();
    for number in 0..WRITES {
        let started_at = now();
        etcdctl.run(number % SERVERS.len(), &["put", "test/traced", &number.to_string()])?;
        writes.push((started_at, now()));
    }
    for (started_at, responded_at) in writes {
        let mut synced = 0;
        for tracer in &tracers {
            synced += usize::from(
                tracer
                    .syncs()?
                    .iter()
                    .any(|(begin, end)| *begin >= started_at && *end <= responded_at),
            );
        }
        ensure!(
            synced >= 2,
            "{synced} of three members synced between the request at {started_at} and the \
             response at {responded_at}"
        );
    }
    etcdctl.run(0, &["del", "test/traced"]).map(drop)
}

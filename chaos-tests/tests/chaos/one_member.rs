//! A single store member on a disk that loses power.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{ClusterAddress, binary, checked_stdout, eventually},
    disk::Disk,
    process::ChildGuard,
    registry,
};

/// Number of keys to write. It exceeds [`FLUSH_ENTRIES`], so that some writes are flushed and
/// others exist only in the log.
const WRITES: usize = 25;
/// Number of entries after which the member flushes its state and truncates its log.
const FLUSH_ENTRIES: &str = "10";
/// Seeds that select which unsynced data is lost.
const SEEDS: [u64; 3] = [1, 2, 3];
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A running member, killed on drop.
struct Member {
    _process: ChildGuard,
    endpoint: String,
}

impl Member {
    fn start(data: &Path, port: u16) -> Result<Self> {
        let endpoint = format!("http://127.0.0.1:{port}");
        let peer = format!("http://127.0.0.1:{}", port + 1);
        let mut command = Command::new(binary().context("no binary")?);
        command
            .args(["store", "--name", "one", "--snapshot-count", FLUSH_ENTRIES, "--data-dir"])
            .arg(data);
        command.args(["--listen-client-urls", &endpoint, "--advertise-client-urls", &endpoint]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.arg(format!("--initial-cluster=one={peer}"));
        let member = Self { _process: ChildGuard::start_quietly(&mut command)?, endpoint };
        eventually(WAIT_TIMEOUT, "the member answers", || {
            member.etcdctl(&["get", "nothing"]).map(Some)
        })?;
        Ok(member)
    }

    fn etcdctl(&self, arguments: &[&str]) -> Result<String> {
        let files = registry::test_files().context("no test files")?;
        let mut command = Command::new(files.join("tools/usr/bin/etcdctl"));
        command.env("ETCDCTL_API", "3").arg("--endpoints").arg(&self.endpoint).args(arguments);
        checked_stdout(&command.output().context("run etcdctl")?)
    }
}

/// Whether RocksDB has flushed an SST file under this directory.
fn has_sst_file(directory: &Path) -> bool {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .any(|path| path.extension().is_some_and(|end| end == "sst") || has_sst_file(&path))
}

/// Data that a member has flushed and truncated from its log survives a power failure. Writes to a
/// new disk until a flush occurs, discards unsynced data, and restarts the member.
pub fn flushed_data_survives_a_power_cut(cluster_address: &ClusterAddress) -> Result<()> {
    for seed in SEEDS {
        let directory = tempfile::tempdir()?;
        let disk = Disk::mount(directory.path())?;
        let data = directory.path().join("data");
        let member = Member::start(&data, cluster_address.port)?;
        for number in 0..WRITES {
            member.etcdctl(&["put", &format!("key-{number:02}"), "value"])?;
        }
        eventually(WAIT_TIMEOUT, "the state is flushed", || Ok(has_sst_file(&data).then_some(())))?;
        member.etcdctl(&["put", "last", "value"])?;
        disk.power_off();
        drop(member);
        disk.power_on(seed);
        let member = Member::start(&data, cluster_address.port)
            .with_context(|| format!("after the power cut, seed {seed}"))?;
        let keys = member.etcdctl(&["get", "", "--from-key", "--keys-only"])?;
        let stored_keys = keys.lines().filter(|line| !line.is_empty()).count();
        ensure!(
            stored_keys == WRITES + 1,
            "{stored_keys} of {} keys are there after the power cut, seed {seed}",
            WRITES + 1
        );
    }
    Ok(())
}

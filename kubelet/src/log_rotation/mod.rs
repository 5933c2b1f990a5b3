//! Container log rotation: continues a large log in a new file, and compresses and deletes old
//! files.
//!
//! Running containers are checked every ten seconds by default. `0.log` is renamed to
//! `0.log.<time>` and the shim opens a new `0.log`. Older files are compressed to
//! `0.log.<time>.gz`, and files beyond the configured number are removed ([`retention`], pure).
//! Invariant: no line is lost. The shim keeps writing to the renamed file until it has opened the
//! new one.
//!
//! <https://kubernetes.io/docs/concepts/cluster-administration/logging/#log-rotation>

mod retention;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use flate2::{Compression, write::GzEncoder};
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use self::retention::{Step, plan_cleanup, rotated_path};
use crate::{
    Options, lasting_failures,
    runtime::{Container, ContainerState},
};

/// Log rotation settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The size at which a log is rotated. `None` disables rotation.
    pub bytes_max: Option<u64>,
    /// Maximum number of log files per container, including the active one.
    pub files_max: usize,
}

/// Rotates logs periodically until cancelled.
pub async fn run(options: Options, cancel: CancellationToken) {
    let policy = options.configuration.log_rotation;
    let Some(bytes_max) = policy.bytes_max else { return };
    let mut interval = tokio::time::interval(options.configuration.log_monitor_interval);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = cancel.cancelled() => return,
        }
        let containers = options.runtime.list_containers().await.unwrap_or_default();
        for container in
            containers.iter().filter(|container| container.state == ContainerState::Running)
        {
            let rotated = rotate_if_needed(&options, container, bytes_max, policy.files_max).await;
            lasting_failures::LOG_ROTATION.record(&container.id, &rotated);
            if let Err(error) = rotated {
                tracing::warn!(
                    container = container.id,
                    error = format!("{error:#}"),
                    "cannot rotate a log; retrying"
                );
            }
        }
    }
}

async fn rotate_if_needed(
    options: &Options,
    container: &Container,
    bytes_max: u64,
    files_max: usize,
) -> anyhow::Result<()> {
    let log = container.log_path.clone();
    match tokio::fs::metadata(&log).await {
        Ok(metadata) if metadata.len() < bytes_max => return Ok(()),
        Ok(_) => {}
        // The kubelet exited between renaming and reopening the log, or the file was deleted.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(options.runtime.reopen_log(&container.id).await?);
        }
        Err(error) => return Err(error.into()),
    }
    let path = log.clone();
    tokio::task::spawn_blocking(move || prune(&path, files_max)).await??;
    let old = rotated_path(&log, Timestamp::now());
    anyhow::ensure!(!old.exists(), "{} already exists", old.display());
    tokio::fs::rename(&log, &old).await?;
    if let Err(error) = options.runtime.reopen_log(&container.id).await {
        // Undo the rename, unless the shim created the new file before it failed.
        if !log.exists() {
            tokio::fs::rename(&old, &log).await?;
        }
        return Err(error.into());
    }
    Ok(())
}

/// Removes and compresses rotated files. Blocks.
fn prune(log: &Path, files_max: usize) -> io::Result<()> {
    for step in plan_cleanup(&rotated_files(log)?, files_max) {
        match step {
            Step::Remove(path) => fs::remove_file(path)?,
            Step::Compress(path) => compress(&path)?,
        }
    }
    Ok(())
}

/// Lists a log's rotated files.
fn rotated_files(log: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(directory), Some(name)) = (log.parent(), log.file_name()) else {
        return Ok(Vec::new());
    };
    let prefix = format!("{}.", name.to_string_lossy());
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Compresses a file atomically, so that readers never see a partial archive. The archive gets the
/// original's permissions.
fn compress(path: &Path) -> io::Result<()> {
    let with_suffix = |suffix: &str| PathBuf::from(format!("{}{suffix}", path.display()));
    let temporary = with_suffix(retention::TEMP_SUFFIX);
    let compressed = with_suffix(retention::GZIP_SUFFIX);
    let mut plain = File::open(path)?;
    let gzip = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(plain.metadata()?.mode())
        .open(&temporary)?;
    let mut encoder = GzEncoder::new(gzip, Compression::default());
    io::copy(&mut plain, &mut encoder)?;
    encoder.finish()?;
    fs::rename(&temporary, &compressed)?;
    fs::remove_file(path)
}

/// Removes a container's log and its rotated files. Blocks.
pub fn remove(log: &Path) -> io::Result<()> {
    let existing = match rotated_files(log) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        existing => existing?,
    };
    for path in existing.iter().map(PathBuf::as_path).chain([log]) {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Removes the logs of attempts older than `attempt - 1` and returns their paths. They would
/// otherwise leak if the runtime has lost those containers. Blocks.
pub fn remove_stale_attempts(directory: &Path, attempt: u32) -> io::Result<BTreeSet<PathBuf>> {
    let mut stale = BTreeSet::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let log_attempt =
            name.to_str().and_then(|name| name.split_once(".log")?.0.parse::<u32>().ok());
        stale.extend(
            log_attempt
                .filter(|log_attempt| *log_attempt + 1 < attempt)
                .map(|log_attempt| directory.join(format!("{log_attempt}.log"))),
        );
    }
    stale.iter().try_for_each(|log| remove(log))?;
    Ok(stale)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{io::Read, os::unix::fs::PermissionsExt};

    use flate2::read::GzDecoder;

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
        let mut names: Vec<_> = entries.collect();
        names.sort();
        names
    }

    #[test]
    fn prune_compresses_rotated_logs_and_removes_the_oldest() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("0.log");
        for name in ["0.log", "0.log.1", "0.log.2", "0.log.3", "0.log.4.tmp", "10.log"] {
            fs::write(directory.path().join(name), name).unwrap();
        }
        fs::set_permissions(directory.path().join("0.log.3"), fs::Permissions::from_mode(0o600))
            .unwrap();
        prune(&log, 4).unwrap();
        assert_eq!(
            fs::metadata(directory.path().join("0.log.3.gz")).unwrap().mode() & 0o777,
            0o600
        );
        assert_eq!(names(directory.path()), ["0.log", "0.log.2.gz", "0.log.3.gz", "10.log"]);
        let mut text = String::new();
        GzDecoder::new(File::open(directory.path().join("0.log.3.gz")).unwrap())
            .read_to_string(&mut text)
            .unwrap();
        assert_eq!(text, "0.log.3");
        remove(&log).unwrap();
        assert_eq!(names(directory.path()), ["10.log"]);
        remove(&directory.path().join("none/0.log")).unwrap();
    }

    #[test]
    fn only_logs_of_the_current_and_previous_attempt_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["0.log", "1.log.20260101-000000.gz", "1.log", "2.log", "3.log", "other"] {
            fs::write(directory.path().join(name), name).unwrap();
        }
        let removed = remove_stale_attempts(directory.path(), 3).unwrap();
        assert_eq!(removed, ["0.log", "1.log"].map(|name| directory.path().join(name)).into());
        assert_eq!(names(directory.path()), ["2.log", "3.log", "other"]);
        assert!(remove_stale_attempts(directory.path(), 0).unwrap().is_empty());
    }
}

//! Holds a server whose store has diverged from the majority's in quarantine, until the operator
//! has it copy the state again.
//!
//! The diverged files move to a subdirectory of the store's directory, which may be a mount point,
//! and are never deleted.

use std::{
    fs::{self, File},
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_host::files::create_directory;
use kontiki_node::{sleep_with_jitter, systemd};
use kontiki_store::service::quarantine;

use super::{EnrolledServer, check_epoch};
use crate::state::Phase;

/// Name prefix of the directories with diverged data.
const DIVERGED_PREFIX: &str = "diverged-";
/// Receives the files. Its existence marks an interrupted move.
const STAGING: &str = "diverged-partial";
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// Whether the store in this directory has stopped because it differs from the majority.
#[must_use]
pub fn is_quarantined(store_directory: &Path) -> bool {
    quarantine::is_marked(store_directory)
}

impl EnrolledServer {
    /// Returns at once unless the server is quarantined. Otherwise serves nothing until the
    /// operator requests a resync, and then leaves the server ready to join with an empty store.
    /// Can be cancelled.
    pub async fn await_resync(&self) -> Result<()> {
        let directory = self.options.store_directory();
        if !is_quarantined(&directory) && !directory.join(STAGING).exists() {
            return Ok(());
        }
        match self.state.get().phase {
            Phase::Resetting => return Ok(()),
            // A resync was interrupted, or the server has never served and its member may already
            // be removed.
            Phase::Joining => {}
            Phase::Creating | Phase::Member => {
                tracing::error!(
                    "this server's data differs from that of the majority, so it serves nothing; \
                     `kontiki status` shows the command that copies the state again"
                );
                // Otherwise `systemctl restart` would block until the resync.
                systemd::notify_ready();
                let options = self.store_options();
                let peer_urls = tokio::select! {
                    requested = quarantine::serve(&options) => requested.context("report the quarantine")?,
                    failed = self.maintain_during_quarantine() => return failed,
                };
                let peers = peer_urls
                    .iter()
                    .filter_map(|url| url.strip_prefix("https://")?.parse::<SocketAddr>().ok());
                // Saved before the data moves: in this phase, a server without data joins and never
                // creates a cluster.
                self.state.update(|state| {
                    state.phase = Phase::Joining;
                    state.servers = peers.map(|peer| peer.ip()).collect();
                })?;
            }
        }
        let diverged_dir = move_diverged_data(&directory, Timestamp::now())
            .with_context(|| format!("set {} aside", directory.display()))?;
        tracing::warn!(
            "the diverged data is kept in {}; copying the cluster's state",
            diverged_dir.display()
        );
        Ok(())
    }

    /// Renews the certificates during a quarantine. Fails if the cluster is reset without this
    /// server.
    async fn maintain_during_quarantine(&self) -> Result<()> {
        loop {
            check_epoch(self).await?;
            let is_due = self.validity.lock().needs_renewal(Timestamp::now());
            if is_due {
                self.sign_certificates()?;
            }
            sleep_with_jitter(MAINTENANCE_INTERVAL).await;
        }
    }
}

/// The entries of a store's directory that belong to its current member.
fn member_files(directory: &Path) -> io::Result<Vec<fs::DirEntry>> {
    let mut entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| {
        entry.file_name() != "lost+found"
            && !entry.file_name().to_string_lossy().starts_with(DIVERGED_PREFIX)
    });
    Ok(entries)
}

/// Moves the member's files into a new subdirectory, and returns it. Completes an interrupted move.
fn move_diverged_data(directory: &Path, now: Timestamp) -> Result<PathBuf> {
    let staging = directory.join(STAGING);
    let sync = |path: &Path| File::open(path)?.sync_all();
    create_directory(&staging)?;
    sync(directory)?;
    for entry in member_files(directory)? {
        fs::rename(entry.path(), staging.join(entry.file_name()))?;
    }
    sync(&staging)?;
    sync(directory)?;
    let diverged_dir =
        directory.join(format!("{DIVERGED_PREFIX}{}", now.strftime("%Y%m%dT%H%M%SZ")));
    fs::rename(&staging, &diverged_dir)?;
    sync(directory)?;
    Ok(diverged_dir)
}

/// Deletes the files of a member that never became a voter. Keeps the data that was set aside.
pub(super) fn discard_member(directory: &Path) -> io::Result<()> {
    for entry in member_files(directory)? {
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())
        } else {
            fs::remove_file(entry.path())
        }?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diverged_data_survives_an_interrupted_move_and_a_failed_join() {
        let store = tempfile::tempdir().unwrap();
        let write = |path: &str| {
            let path = store.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "data").unwrap();
        };
        write("diverged-partial/identity");
        write("state/CURRENT");
        let first = move_diverged_data(store.path(), Timestamp::UNIX_EPOCH).unwrap();
        write("identity");
        let second = move_diverged_data(store.path(), Timestamp::from_second(1).unwrap()).unwrap();
        write("identity");
        write("log/1");
        discard_member(store.path()).unwrap();

        assert!(
            [first.join("identity"), first.join("state/CURRENT"), second.join("identity")]
                .iter()
                .all(|path| path.exists())
        );
        assert_eq!(fs::read_dir(store.path()).unwrap().count(), 2);
    }
}

//! The interface through which `service` drives consensus: commands (here and in `change`) and queries (in `status`).
//!
//! openraft's handle, metrics and errors are private to `raft`, which the compiler enforces.

mod change;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::SnapshotPolicy;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;

pub use self::change::Step;
pub use self::status::{Indexes, Lead, Role, Roles};
use super::log::LogStore;
use super::machine::Machine;
use super::network::Network;
use super::types::{Batch, LeaderId, Peer, Raft};
use crate::error::Error;
use crate::fault::{self, InjectedBug};
use crate::{Options, StartError};

/// A member's running consensus; clones share it. Once it has ended, what waits for it fails with [`Error::Stopped`].
#[derive(Clone)]
pub struct Engine {
    member: u64,
    pub(super) raft: Raft,
}

impl Engine {
    /// Starts it, on the caller's runtime.
    pub async fn start(
        member: u64,
        options: &Options,
        network: Network,
        log: LogStore,
        machine: Machine,
    ) -> Result<Self, StartError> {
        let config = Arc::new(config(options).map_err(StartError::Options)?);
        Ok(Self { member, raft: Raft::new(member, config, network, log, machine).await.map_err(failed)? })
    }

    /// Begins a cluster of these members, unless there is one.
    pub async fn begin(&self, members: BTreeMap<u64, Peer>) -> Result<(), StartError> {
        // Every member begins with the same membership; one that the others reached first is told so.
        if !self.raft.is_initialized().await.map_err(failed)?
            && let Err(error) = self.raft.initialize(members).await
        {
            tracing::debug!(%error, "the cluster is already initialized");
        }
        Ok(())
    }

    /// Lets a member that starts campaign at once.
    pub async fn campaign(&self) -> Result<(), StartError> {
        self.raft.trigger().elect(true).await.map_err(failed)
    }

    /// Sends a heartbeat, if this member leads.
    pub async fn heartbeat(&self) -> Result<(), Error> {
        self.raft.trigger().heartbeat().await.map_err(|_| Error::Stopped)
    }

    /// Tells another voter to lead; waits for no answer, and cannot be taken back.
    pub async fn transfer(&self, next: u64) -> Result<(), Error> {
        self.raft.trigger().transfer_leader(next).await.map_err(|_| Error::Stopped)
    }

    /// Proposes a batch to this member as exactly that leader. False: certainly not in the log. An error: unknown.
    pub async fn propose(&self, leader: LeaderId, batch: Bytes) -> Result<bool, Error> {
        let (responder, result) = ProgressResponder::complete_only();
        let write = self.raft.write(Batch(batch)).with_leader(leader).responder(responder);
        write.await.map_err(|_| Error::Stopped)?;
        match result.await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(ClientWriteError::LogEntryDiscarded(_))) | Err(_) => Err(Error::LeaderChanged),
            Ok(Err(_)) => Ok(false),
        }
    }

    /// Ends it, and waits for that.
    pub async fn shutdown(&self) -> std::io::Result<()> {
        self.raft.shutdown().await.map_err(|error| std::io::Error::other(error.to_string()))
    }
}

fn failed(error: impl std::fmt::Display) -> StartError {
    StartError::Raft(error.to_string())
}

/// openraft's settings for a member's options, or why there are none.
fn config(options: &Options) -> Result<openraft::Config, String> {
    let milliseconds = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = openraft::Config {
        cluster_name: "kontiki".to_owned(),
        // How long a heartbeat's answer counts. Members may be further apart than heartbeats, which `service::run` sends.
        heartbeat_interval: milliseconds(options.election.0 * 9 / 10),
        election_timeout_min: milliseconds(options.election.0),
        election_timeout_max: milliseconds(options.election.1),
        enable_pre_vote: Some(options.pre_vote),
        // A leader that went on in its old term would not know what it committed before, and answer
        // reads from the past; and if its disk failed, it would give indexes out a second time that
        // the others hold already.
        enable_leader_restore: Some(fault::makes(InjectedBug::LeaderRestored)),
        // A follower whose disk has lost what it acknowledged gets it again, as it would from the next leader. This one would
        // otherwise go on counting it among those that have it, and send it for ever what does not fit its log.
        allow_log_reversion: Some(true),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.flush_entries),
        max_in_snapshot_log_to_keep: options.keep_entries,
        replication_lag_threshold: options.keep_entries,
        // A peer that comes back should be noticed well within a second.
        backoff: "50ms 100ms 200ms ...400ms".to_owned(),
        // Installing may take a while on a slow disk.
        install_snapshot_timeout: 60_000,
        ..openraft::Config::default()
    };
    config.validate().map_err(|error| error.to_string())
}

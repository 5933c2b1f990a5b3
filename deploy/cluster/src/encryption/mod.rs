//! Rotation of the key that encrypts Secrets.
//!
//! The store holds the rotation's [`record`], which contains the keys in sealed form. At each step,
//! every server installs these keys in its `encryption.yaml` and acknowledges the step. The leader
//! advances once all voters have acknowledged, and re-encrypts the Secrets ([`rewrite`]). All state
//! is in the store, so the operator's command or any server can be interrupted at any time.
//!
//! Invariants: a key is used for writes only after every voter has it on disk, and is removed only
//! after all Secrets have been re-encrypted. From the start of re-encryption, the [`fence`] rejects
//! writes with an old key, however late they arrive.

pub(super) mod fence;
mod keyring;
mod record;
mod rewrite;
pub(super) mod storage;

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use jiff::Timestamp;
use kontiki_apiserver::handlers::health;
use kontiki_node::{files::read_text, sleep_with_jitter};
use kontiki_store::kv::Kv;

use self::{keyring::Key, record::Record, storage::Stored};
use crate::{
    ca_rotation::{self, Stage},
    keys,
    protocol::{KeyRotation, RotationStep},
    server::{Enrolled, Running},
};

const TASK: &str = "sync the encryption keys";
/// Resync interval while the rotation record is unchanged, and the retry delay after a failure.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long a starting server waits for the record before it opens its API with the keys that it
/// has.
const START_DEADLINE: Duration = Duration::from_secs(5);

fn file(server: &Enrolled) -> PathBuf {
    server.options.pki().join(keys::ENCRYPTION)
}

/// Whether the API server uses the cluster-managed `encryption.yaml`, with automatic reload
/// enabled.
pub(super) fn is_managed(server: &Enrolled, configuration: Option<&(PathBuf, bool)>) -> bool {
    configuration.is_some_and(|(path, reloads)| *reloads && *path == file(server))
}

/// False if the operator has replaced or edited the encryption configuration.
pub(super) fn can_rotate(running: &Running) -> bool {
    running.manages_encryption && keyring::read(&file(&running.server)).is_ok()
}

fn sealing_key(server: &Enrolled) -> Result<String> {
    Ok(record::sealing_key(&read_text(&server.options.pki().join("ca.key"))?))
}

fn write_file(server: &Enrolled, record: &Record) -> Result<()> {
    let path = file(server);
    let keys = record.keys(&sealing_key(server)?)?;
    let local = keyring::read(&path)?;
    let merged = keyring::merge(&keys, &local, &record.retired);
    if merged == local { Ok(()) } else { keyring::write(&path, &merged) }
}

/// Updates `encryption.yaml` from the rotation record before the API starts. This is needed if a
/// rotation took place between the server receiving its keys and becoming a voter. Errors are
/// ignored, because [`run`] retries the update and reports them.
pub(super) async fn catch_up(server: &Enrolled, store: &kontiki_store::Handle) {
    if store.leadership().borrow().leader_id.is_some()
        && let Ok(Ok(Stored { record: Some(record), .. })) =
            tokio::time::timeout(START_DEADLINE, storage::read(store)).await
    {
        drop(write_file(server, &record));
    }
}

/// Runs this server's sync loop for key rotations. Never returns.
pub(super) async fn run(running: Arc<Running>) {
    let mut is_stalled = false;
    loop {
        match sync(&running).await {
            Ok((revision, waiting_for)) => {
                let waits = is_stalled && !waiting_for.is_empty();
                let problem = waits.then(|| {
                    format!(
                        "the rotation of the encryption key waits for {}",
                        waiting_for.join(", ")
                    )
                });
                running.report(TASK, problem.into_iter().collect());
                is_stalled = tokio::time::timeout(
                    INTERVAL,
                    storage::changed(&running.store, storage::PREFIX, revision),
                )
                .await
                .is_err();
            }
            Err(error) => {
                running.report(TASK, vec![format!("cannot {TASK}: {error:#}")]);
                sleep_with_jitter(INTERVAL).await;
            }
        }
    }
}

/// Performs one sync. Returns the store revision that was read and, on the leader, the servers that
/// have not acknowledged the current step.
async fn sync(running: &Running) -> Result<(i64, Vec<String>)> {
    let store = &running.store;
    let stored = storage::read(&running.store).await?;
    let Some(record) = &stored.record else { return Ok((stored.revision, Vec::new())) };
    // Between rotations, do nothing if the operator has replaced or edited the encryption
    // configuration.
    if record.step == RotationStep::Done && !can_rotate(running) {
        return Ok((stored.revision, Vec::new()));
    }
    ensure!(running.manages_encryption, "this server has its own --encryption-provider-config");
    let api = running.api.server();
    // Wait for the watch cache to catch up, because it needs keys that this step may remove to
    // decrypt earlier changes.
    api.storage.wait_for(stored.version).await.map_err(|status| anyhow!(status.message))?;
    write_file(&running.server, record)?;
    api.storage
        .encryption
        .reload()
        .await
        .map_err(anyhow::Error::msg)
        .context("reload encryption.yaml")?;

    let mut waiting_for = Vec::new();
    if record.step.needs_acknowledgements() && !stored.acknowledged.contains(&store.member_id()) {
        storage::acknowledge(store, stored.version, store.member_id()).await?;
    } else if record.step != RotationStep::Done && running.is_leader() {
        waiting_for = pending_servers(running, &stored);
        if waiting_for.is_empty() {
            advance(running, stored.version, record).await?;
        }
    }
    Ok((stored.revision, waiting_for))
}

/// The voters that have not acknowledged the current step. The member list is read after the
/// record, so any server that is not yet a voter is promoted after this step was stored, and
/// installs the step's keys before its API starts.
fn pending_servers(running: &Running, stored: &Stored) -> Vec<String> {
    let is_needed =
        stored.record.as_ref().is_some_and(|record| record.step.needs_acknowledgements());
    let mut members = running.store.members();
    members.retain(|member| {
        is_needed && !member.is_learner && !stored.acknowledged.contains(&member.id)
    });
    let mut names: Vec<String> = members.into_iter().map(|member| member.name).collect();
    names.sort();
    names
}

async fn advance(running: &Running, version: i64, record: &Record) -> Result<()> {
    if record.step == RotationStep::Rewriting
        && !rewrite::secrets(running, version, &record.key).await?
    {
        return Ok(());
    }
    let (next, fenced) = record.next(&sealing_key(&running.server)?)?;
    if storage::replace(&running.store, version, &next, &fenced).await? {
        tracing::info!(
            key = %next.key,
            step = ?next.step,
            "the rotation of the encryption key advanced",
        );
    }
    Ok(())
}

/// Returns the local keys that a new rotation replaces. Fails if this server cannot decrypt the
/// stored Secrets, because all servers will adopt these keys.
fn keys_to_replace(running: &Running) -> Result<Vec<Key>> {
    ensure!(
        running.manages_encryption,
        "the cluster has its own --encryption-provider-config; rotate the key by editing that \
         file on every server or, in a local cluster of an older release, by editing \
         pki/encryption.yaml and running `kontiki up`"
    );
    let local = keyring::read(&file(&running.server))?;
    ensure!(
        !local.is_empty(),
        "{} is missing on {}",
        file(&running.server).display(),
        running.server.name()
    );
    match decryption_problem(running) {
        Some(problem) => bail!("server {}: {problem}", running.server.name()),
        None => Ok(local),
    }
}

/// Starts a rotation, unless one is in progress. The inner error means that the request is
/// rejected. The outer error is transient and may be retried.
pub(super) async fn start(running: &Running) -> Result<Result<KeyRotation>> {
    let stored = storage::read(&running.store).await?;
    // The servers have different sealing keys while a rotation of the CAs replaces `ca.key`.
    let (stage, same_stage) = ca_rotation::storage::stage(&running.store).await?;
    if stage < Stage::Rekeying {
        return Ok(Err(anyhow!(ca_rotation::IN_PROGRESS)));
    }
    let mut is_new = false;
    if stored.record.as_ref().is_none_or(|record| record.step == RotationStep::Done) {
        running
            .api
            .server()
            .storage
            .wait_for(stored.revision)
            .await
            .map_err(|status| anyhow!(status.message))?;
        let local = match keys_to_replace(running) {
            Ok(local) => local,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let sealing_key = sealing_key(&running.server)?;
        let record = Record::begin(
            stored.record.as_ref(),
            &local,
            Key::generate(),
            &sealing_key,
            Timestamp::now(),
        )?;
        // If two requests race, the second loses this compare-and-swap and returns the rotation
        // that the first started.
        is_new = storage::begin(&running.store, stored.version, same_stage, &record).await?;
    }
    let rotation = status(running).await?.context("the rotation's record has disappeared")?;
    Ok(Ok(KeyRotation { is_new, ..rotation }))
}

/// The latest rotation, if there was one.
pub(super) async fn status(running: &Running) -> Result<Option<KeyRotation>> {
    let stored = storage::read(&running.store).await?;
    let waiting_for = pending_servers(running, &stored);
    let Some(Record { key, step, started, .. }) = stored.record else { return Ok(None) };
    let obstacle = if step == RotationStep::Rewriting { decryption_problem(running) } else { None };
    Ok(Some(KeyRotation {
        key,
        step,
        started,
        is_new: false,
        waiting_for,
        progress: stored.progress,
        obstacle,
    }))
}

/// Describes the Secrets that this server cannot decrypt, with a remedy.
pub(super) fn decryption_problem(running: &Running) -> Option<String> {
    let unreadable = health::unreadable_secrets(running.api.server())?;
    let remedy = if unreadable.is_majority {
        "restore this server's encryption configuration from another server or a backup"
    } else {
        "restore the key that encrypted it or, if it is damaged, delete it from the store"
    };
    Some(format!("{}; {remedy}", unreadable.message))
}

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
use kontiki_node::api_server::EncryptionConfigFile;
use kontiki_node::{files::read_text, sleep_with_jitter};
use kontiki_store::kv::Kv;

use self::{keyring::Key, record::Record, storage::RotationState};
use crate::{
    ca_rotation::{self, Stage},
    keys,
    protocol::{KeyRotation, RotationStep},
    server::{EnrolledServer, ServerContext},
};

const TASK: &str = "sync the encryption keys";
/// Resync interval while the rotation record is unchanged, and the retry delay after a failure.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long a starting server waits for the record before it opens its API with the keys that it
/// has.
const START_TIMEOUT: Duration = Duration::from_secs(5);

fn config_path(server: &EnrolledServer) -> PathBuf {
    server.options.pki().join(keys::ENCRYPTION)
}

/// Whether the API server uses the cluster-managed `encryption.yaml`, with automatic reload
/// enabled.
pub(super) fn is_managed(
    server: &EnrolledServer,
    configuration: Option<&EncryptionConfigFile>,
) -> bool {
    configuration
        .is_some_and(|config| config.automatic_reload && config.path == config_path(server))
}

/// False if the operator has replaced or edited the encryption configuration.
pub(super) fn can_rotate(context: &ServerContext) -> bool {
    context.manages_encryption && keyring::read(&config_path(&context.server)).is_ok()
}

fn sealing_key(server: &EnrolledServer) -> Result<String> {
    Ok(record::sealing_key(&read_text(&server.options.pki().join("ca.key"))?))
}

fn write_file(server: &EnrolledServer, record: &Record) -> Result<()> {
    let path = config_path(server);
    let keys = record.keys(&sealing_key(server)?)?;
    let local = keyring::read(&path)?;
    let merged = keyring::merge(&keys, &local, &record.retired);
    if merged == local { Ok(()) } else { keyring::write(&path, &merged) }
}

/// Updates `encryption.yaml` from the rotation record before the API starts. This is needed if a
/// rotation took place between the server receiving its keys and becoming a voter. Errors are
/// ignored, because [`run`] retries the update and reports them.
pub(super) async fn catch_up(server: &EnrolledServer, store: &kontiki_store::Handle) {
    if store.leadership().borrow().leader_id.is_some()
        && let Ok(Ok(RotationState { record: Some(record), .. })) =
            tokio::time::timeout(START_TIMEOUT, storage::read(store)).await
    {
        drop(write_file(server, &record));
    }
}

/// Runs this server's sync loop for key rotations. Never returns.
pub(super) async fn run(context: Arc<ServerContext>) {
    let mut is_stalled = false;
    loop {
        match sync(&context).await {
            Ok(SyncResult { revision, waiting_for }) => {
                let is_blocked = is_stalled && !waiting_for.is_empty();
                let problem = is_blocked.then(|| {
                    format!(
                        "the rotation of the encryption key waits for {}",
                        waiting_for.join(", ")
                    )
                });
                context.report_problems(TASK, problem.into_iter().collect());
                is_stalled = tokio::time::timeout(
                    INTERVAL,
                    storage::wait_for_change(&context.store, storage::PREFIX, revision),
                )
                .await
                .is_err();
            }
            Err(error) => {
                context.report_problems(TASK, vec![format!("cannot {TASK}: {error:#}")]);
                sleep_with_jitter(INTERVAL).await;
            }
        }
    }
}

struct SyncResult {
    /// The store revision that was read.
    revision: i64,
    /// On the leader, the servers that have not acknowledged the current step.
    waiting_for: Vec<String>,
}

async fn sync(context: &ServerContext) -> Result<SyncResult> {
    let store = &context.store;
    let stored = storage::read(&context.store).await?;
    let Some(record) = &stored.record else {
        return Ok(SyncResult { revision: stored.revision, waiting_for: Vec::new() });
    };
    // Between rotations, do nothing if the operator has replaced or edited the encryption
    // configuration.
    if record.step == RotationStep::Done && !can_rotate(context) {
        return Ok(SyncResult { revision: stored.revision, waiting_for: Vec::new() });
    }
    ensure!(context.manages_encryption, "this server has its own --encryption-provider-config");
    let api = context.api.server();
    // Wait for the watch cache to catch up, because it needs keys that this step may remove to
    // decrypt earlier changes.
    api.storage.wait_for(stored.mod_revision).await.map_err(|status| anyhow!(status.message))?;
    write_file(&context.server, record)?;
    api.storage
        .encryption
        .reload()
        .await
        .map_err(anyhow::Error::msg)
        .context("reload encryption.yaml")?;

    let mut waiting_for = Vec::new();
    if record.step.needs_acknowledgements() && !stored.acknowledged.contains(&store.member_id()) {
        storage::acknowledge(store, stored.mod_revision, store.member_id()).await?;
    } else if record.step != RotationStep::Done && context.is_leader() {
        waiting_for = pending_servers(context, &stored);
        if waiting_for.is_empty() {
            advance(context, stored.mod_revision, record).await?;
        }
    }
    Ok(SyncResult { revision: stored.revision, waiting_for })
}

/// The voters that have not acknowledged the current step. The member list is read after the
/// record, so any server that is not yet a voter is promoted after this step was stored, and
/// installs the step's keys before its API starts.
fn pending_servers(context: &ServerContext, stored: &RotationState) -> Vec<String> {
    let is_needed =
        stored.record.as_ref().is_some_and(|record| record.step.needs_acknowledgements());
    let mut members = context.store.members();
    members.retain(|member| {
        is_needed && !member.is_learner && !stored.acknowledged.contains(&member.id)
    });
    let mut names: Vec<String> = members.into_iter().map(|member| member.name).collect();
    names.sort();
    names
}

async fn advance(context: &ServerContext, mod_revision: i64, record: &Record) -> Result<()> {
    if record.step == RotationStep::Rewriting
        && !rewrite::reencrypt_secrets(context, mod_revision, &record.key).await?
    {
        return Ok(());
    }
    let (next, fenced) = record.next(&sealing_key(&context.server)?)?;
    if storage::replace(&context.store, mod_revision, &next, &fenced).await? {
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
fn keys_to_replace(context: &ServerContext) -> Result<Vec<Key>> {
    ensure!(
        context.manages_encryption,
        "the cluster has its own --encryption-provider-config; rotate the key by editing that \
         file on every server or, in a local cluster of an older release, by editing \
         pki/encryption.yaml and running `kontiki up`"
    );
    let local = keyring::read(&config_path(&context.server))?;
    ensure!(
        !local.is_empty(),
        "{} is missing on {}",
        config_path(&context.server).display(),
        context.server.name()
    );
    match decryption_problem(context) {
        Some(problem) => bail!("server {}: {problem}", context.server.name()),
        None => Ok(local),
    }
}

/// Starts a rotation, unless one is in progress. The inner error means that the request is
/// rejected. The outer error is transient and may be retried.
pub(super) async fn start(context: &ServerContext) -> Result<Result<KeyRotation>> {
    let stored = storage::read(&context.store).await?;
    // The servers have different sealing keys while a rotation of the CAs replaces `ca.key`.
    let (stage, stage_unchanged) = ca_rotation::storage::read_stage(&context.store).await?;
    if stage < Stage::Rekeying {
        return Ok(Err(anyhow!(ca_rotation::IN_PROGRESS)));
    }
    let mut is_new = false;
    if stored.record.as_ref().is_none_or(|record| record.step == RotationStep::Done) {
        context
            .api
            .server()
            .storage
            .wait_for(stored.revision)
            .await
            .map_err(|status| anyhow!(status.message))?;
        let local = match keys_to_replace(context) {
            Ok(local) => local,
            Err(rejection) => return Ok(Err(rejection)),
        };
        let sealing_key = sealing_key(&context.server)?;
        let record = Record::new(
            stored.record.as_ref(),
            &local,
            Key::generate(),
            &sealing_key,
            Timestamp::now(),
        )?;
        // If two requests race, the second loses this compare-and-swap and returns the rotation
        // that the first started.
        is_new =
            storage::start_rotation(&context.store, stored.mod_revision, stage_unchanged, &record)
                .await?;
    }
    let rotation = status(context).await?.context("the rotation's record has disappeared")?;
    Ok(Ok(KeyRotation { is_new, ..rotation }))
}

/// The latest rotation, if there was one.
pub(super) async fn status(context: &ServerContext) -> Result<Option<KeyRotation>> {
    let stored = storage::read(&context.store).await?;
    let waiting_for = pending_servers(context, &stored);
    let Some(Record { key, step, started, .. }) = stored.record else { return Ok(None) };
    let blocking_error =
        if step == RotationStep::Rewriting { decryption_problem(context) } else { None };
    Ok(Some(KeyRotation {
        key,
        step,
        started,
        is_new: false,
        waiting_for,
        progress: stored.progress,
        blocking_error,
    }))
}

/// Describes the Secrets that this server cannot decrypt, with a remedy.
pub(super) fn decryption_problem(context: &ServerContext) -> Option<String> {
    let unreadable = health::unreadable_secrets(context.api.server())?;
    let remedy = if unreadable.is_majority {
        "restore this server's encryption configuration from another server or a backup"
    } else {
        "restore the key that encrypted it or, if it is damaged, delete it from the store"
    };
    Some(format!("{}; {remedy}", unreadable.message))
}

//! Copies the revocation records from the watch cache to this server's disk, its admin kubeconfig
//! and its API server.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow};
use kontiki_api::{
    registry,
    resources::SECRETS,
    revocation::{FILE, NAMESPACE, Revocation, Revocations, SECRET_PREFIX, SECRET_TYPE},
};
use kontiki_apiserver::storage::keys;
use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};
use kontiki_node::sleep_with_jitter;
use kontiki_store::kv::Kv;

use crate::{revocation::read_saved, server::ServerContext};

const TASK: &str = "sync the revocations";
/// Minimum interval between two syncs, and the retry delay.
const INTERVAL: Duration = Duration::from_millis(200);
/// How long a server without a saved list waits for the cluster's before it opens its API.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// The input of the last successful sync.
#[derive(Default)]
pub struct SyncState {
    cache_version: Option<kontiki_apiserver::cache::CacheVersion>,
    record_revisions: Option<Vec<i64>>,
}

/// Gives the API server its first list, before its port opens. Needs no quorum.
pub async fn load(context: &ServerContext) -> Result<()> {
    let directory = context.server.options.directory();
    context.api.server().revocations.send_replace(read_saved(&directory)?);
    let has_leader = context.store.leadership().borrow().leader_id.is_some();
    if has_leader && !directory.join(FILE).exists() {
        // `run` retries after a failure.
        drop(tokio::time::timeout(START_TIMEOUT, catch_up(context)).await);
    }
    Ok(())
}

/// Syncs after each change of a Secret. Never returns.
pub async fn run(context: Arc<ServerContext>) {
    let mut changes = context.api.server().storage.caches.changes_of(&[SECRETS]);
    // Until the cache has caught up with a quorum, it may be older than the saved list.
    while catch_up(&context).await.is_err() {
        sleep_with_jitter(INTERVAL).await;
    }
    loop {
        let is_synced = sync(&context).await;
        sleep_with_jitter(INTERVAL).await;
        if is_synced {
            changes.changed().await;
        }
    }
}

/// Enforces all revocations that the cluster has acknowledged. Fails without a quorum.
pub async fn catch_up(context: &ServerContext) -> Result<()> {
    context.api.server().storage.catch_up().await.map_err(|status| anyhow!(status.message))?;
    sync(context).await;
    Ok(())
}

/// Reports a failure to `kontiki status`, and returns whether the sync succeeded.
async fn sync(context: &ServerContext) -> bool {
    let mut synced = context.revocations.lock().await;
    let result = apply(context, &mut synced);
    let is_synced = result.is_ok();
    context.report_result(TASK, result);
    is_synced
}

fn apply(context: &ServerContext, synced: &mut SyncState) -> Result<()> {
    let api = context.api.server();
    let cache = registry::find_by_key(&SECRETS)
        .and_then(|secrets| api.storage.caches.get(secrets))
        .context("Secrets are not cached")?;
    let cache_version = Some(cache.version());
    if synced.cache_version == cache_version {
        return Ok(());
    }
    let secrets = cache.snapshot();
    let prefix = keys::object(cache.resource, NAMESPACE, SECRET_PREFIX);
    let records: Vec<_> = secrets
        .with_prefix(&keys::collection(cache.resource, NAMESPACE))
        .filter(|entry| entry.key.starts_with(&prefix))
        .collect();
    let record_revisions = Some(records.iter().map(|record| record.revision).collect::<Vec<_>>());
    let mut damaged = cache.first_unreadable(&prefix).map(|(key, _)| key);
    if std::mem::take(synced).record_revisions != record_revisions || damaged.is_some() {
        let mut readable = Vec::new();
        for record in records {
            let secret = record.encoded.value();
            match Revocation::from_secret(&secret) {
                _ if secret["type"] != SECRET_TYPE => {}
                Some(revocation) => readable.push(revocation),
                None => damaged = Some(Arc::clone(&record.key)),
            }
        }
        // An unreadable record must not lift its revocation.
        let mut list = if damaged.is_some() {
            api.revocations.borrow().clone()
        } else {
            Revocations::default()
        };
        readable.into_iter().for_each(|revocation| list.insert(revocation));
        install(context, list)?;
    }
    damaged.map_or(Ok(()), |key| Err(anyhow!("{key} is unreadable")))?;
    *synced = SyncState { cache_version, record_revisions };
    Ok(())
}

/// Replaces a revoked admin kubeconfig before the API rejects it. The list is enforced even if the
/// files cannot be written.
fn install(context: &ServerContext, list: Revocations) -> Result<()> {
    let saved = write_atomically(
        &context.server.options.directory().join(FILE),
        &serde_json::to_vec(&list)?,
        SECRET_FILE_MODE,
    );
    let renewed = context.server.replace_revoked_certificates(&list);
    context.api.server().revocations.send_if_modified(|current| {
        let is_changed = *current != list;
        *current = list;
        is_changed
    });
    saved.and(renewed)
}

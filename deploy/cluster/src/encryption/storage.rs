//! The store entries that hold a rotation's state. They are not Secrets, so a server can read them
//! regardless of which encryption keys it has.
//!
//! Every write is conditional on the record's version, so a delayed request from an earlier step
//! has no effect.

use anyhow::{Context, Result};
use bytes::Bytes;
use kontiki_apiserver::storage::keys::range_end;
use kontiki_proto::etcdserverpb::{self as pb, request_op::Request};
use kontiki_store::kv::Kv;

use super::{fence, record::Record};

pub const PREFIX: &str = "/kontiki/encryption/rotation/";
pub const RECORD: &str = "/kontiki/encryption/rotation/record";
/// Prefix of the store keys that belong to the current step: [`PROGRESS`], and one acknowledgement
/// per member.
const STEP_PREFIX: &str = "/kontiki/encryption/rotation/step/";
const PROGRESS: &str = "/kontiki/encryption/rotation/step/progress";

/// The result of one linearizable read.
#[derive(Default)]
pub struct RotationState {
    /// The store's revision.
    pub revision: i64,
    pub record: Option<Record>,
    /// The record's modification revision; 0 without a record.
    pub mod_revision: i64,
    /// IDs of the members that have installed the step's keys.
    pub acknowledged: Vec<u64>,
    /// See [`crate::protocol::KeyRotation::progress`].
    pub progress: Option<(u64, u64)>,
}

pub async fn read(store: &dyn Kv) -> Result<RotationState> {
    let response = store
        .range(pb::RangeRequest {
            key: PREFIX.into(),
            range_end: range_end(PREFIX),
            ..Default::default()
        })
        .await?;
    let mut stored = RotationState {
        revision: response.header.map_or(0, |header| header.revision),
        ..RotationState::default()
    };
    for kv in response.kvs {
        match &*String::from_utf8_lossy(&kv.key) {
            RECORD => {
                stored.record = Some(
                    serde_json::from_slice(&kv.value)
                        .with_context(|| format!("{RECORD} is damaged"))?,
                );
                stored.mod_revision = kv.mod_revision;
            }
            PROGRESS => stored.progress = serde_json::from_slice(&kv.value).ok(),
            key => stored
                .acknowledged
                .extend(key.strip_prefix(STEP_PREFIX).and_then(|id| id.parse::<u64>().ok())),
        }
    }
    Ok(stored)
}

/// Waits until any entry below `prefix` changes after `revision`. Never completes if the watch
/// fails.
pub async fn wait_for_change(store: &dyn Kv, prefix: &'static str, revision: i64) {
    let request = pb::WatchCreateRequest {
        key: prefix.into(),
        range_end: range_end(prefix),
        start_revision: revision + 1,
        ..Default::default()
    };
    if let Ok(mut watch) = store.watch(request).await {
        while let Some(response) = watch.recv().await {
            if !response.events.is_empty() {
                return;
            }
        }
    }
    std::future::pending::<()>().await;
}

pub async fn acknowledge(store: &dyn Kv, mod_revision: i64, member: u64) -> Result<()> {
    commit(store, mod_revision, vec![put(format!("{STEP_PREFIX}{member}"), "")]).await.map(drop)
}

pub fn put_progress(processed: u64, total: u64) -> Request {
    put(PROGRESS, serde_json::json!([processed, total]).to_string())
}

/// Stores a rotation's first step. Returns false if the record is not at `mod_revision` or
/// `condition` fails.
pub async fn start_rotation(
    store: &dyn Kv,
    mod_revision: i64,
    condition: pb::Compare,
    record: &Record,
) -> Result<bool> {
    let request = transaction(
        vec![mod_revision_equals(RECORD, mod_revision), condition],
        vec![put(RECORD, serde_json::to_vec(record)?)],
    );
    Ok(store.txn(request).await?.succeeded)
}

/// Stores the next step and fences the named keys. Returns false if the record is not at
/// `mod_revision`.
pub async fn replace(
    store: &dyn Kv,
    mod_revision: i64,
    record: &Record,
    fenced: &[String],
) -> Result<bool> {
    let step = pb::DeleteRangeRequest {
        key: STEP_PREFIX.into(),
        range_end: range_end(STEP_PREFIX),
        ..Default::default()
    };
    let mut requests =
        vec![put(RECORD, serde_json::to_vec(record)?), Request::RequestDeleteRange(step)];
    requests.extend(fenced.iter().map(|name| put(fence::fence_key(name), "")));
    commit(store, mod_revision, requests).await
}

/// Applies `requests` if the record is at `mod_revision`. Returns whether they were applied.
pub async fn commit(store: &dyn Kv, mod_revision: i64, requests: Vec<Request>) -> Result<bool> {
    Ok(store
        .txn(transaction(vec![mod_revision_equals(RECORD, mod_revision)], requests))
        .await?
        .succeeded)
}

pub fn transaction(compare: Vec<pb::Compare>, requests: Vec<Request>) -> pb::TxnRequest {
    let success =
        requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { compare, success, failure: Vec::new() }
}

/// A comparison that succeeds if `key` was last modified at `revision`. A `revision` of 0 requires
/// that the key does not exist.
pub fn mod_revision_equals(key: impl Into<Bytes>, revision: i64) -> pb::Compare {
    pb::Compare {
        result: pb::compare::CompareResult::Equal as i32,
        target: pb::compare::CompareTarget::Mod as i32,
        key: key.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Request {
    Request::RequestPut(pb::PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    })
}

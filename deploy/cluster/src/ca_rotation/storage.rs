//! The store entries of a rotation. They are outside the Kubernetes API, so no RBAC rule gives
//! access to them.
//!
//! Every write is conditional on the record's version, so a delayed request from an earlier stage
//! has no effect.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use kontiki_apiserver::storage::keys::range_end;
use kontiki_proto::etcdserverpb::{self as pb, request_op::Request};
use kontiki_store::kv::Kv;

use super::{
    Stage,
    record::{Record, Report},
};
use crate::encryption::storage::{self as encryption, is_at, put, transaction};

pub(super) const PREFIX: &str = "/kontiki/ca-rotation/";
pub(super) const RECORD: &str = "/kontiki/ca-rotation/record";
const REPORTS: &str = "/kontiki/ca-rotation/reports/";

/// The result of one linearizable read.
pub(super) struct Stored {
    /// The store's revision.
    pub revision: i64,
    pub record: Option<Record>,
    /// The record's modification revision; 0 without a record.
    pub version: i64,
}

impl Stored {
    /// The record, unless its rotation has ended.
    pub(super) fn active(&self) -> Option<&Record> {
        self.record.as_ref().filter(|record| record.stage != Stage::Done)
    }
}

pub(super) async fn read(store: &dyn Kv) -> Result<Stored> {
    let response =
        store.range(pb::RangeRequest { key: RECORD.into(), ..Default::default() }).await?;
    let pair = response.kvs.first();
    let record = pair.map(|pair| serde_json::from_slice::<Record>(&pair.value)).transpose();
    Ok(Stored {
        record: record.with_context(|| format!("{RECORD} is damaged"))?,
        version: pair.map_or(0, |pair| pair.mod_revision),
        revision: response.header.map_or(0, |header| header.revision),
    })
}

/// The current stage, which is [`Stage::Done`] without a rotation, and a comparison that succeeds
/// until it changes.
pub async fn stage(store: &dyn Kv) -> Result<(Stage, pb::Compare)> {
    let stored = read(store).await?;
    Ok((stored.record.map_or(Stage::Done, |record| record.stage), is_at(RECORD, stored.version)))
}

pub(super) fn server_key(member: u64) -> String {
    format!("{REPORTS}servers/{member}")
}

pub(super) fn agent_key(name: &str) -> String {
    format!("{REPORTS}agents/{name}")
}

pub(super) async fn report(store: &dyn Kv, key: &str) -> Result<Option<Report>> {
    let response =
        store.range(pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }).await?;
    Ok(response.kvs.first().and_then(|pair| serde_json::from_slice(&pair.value).ok()))
}

/// All reports, by [`server_key`] and [`agent_key`].
pub(super) async fn reports(store: &dyn Kv) -> Result<BTreeMap<String, Report>> {
    let request = pb::RangeRequest {
        key: REPORTS.into(),
        range_end: range_end(REPORTS),
        ..Default::default()
    };
    let pairs = store.range(request).await?.kvs.into_iter();
    Ok(pairs
        .filter_map(|pair| {
            Some((
                String::from_utf8_lossy(&pair.key).into_owned(),
                serde_json::from_slice(&pair.value).ok()?,
            ))
        })
        .collect())
}

/// Returns false if the record is not at `version`.
pub(super) async fn acknowledge(
    store: &dyn Kv,
    version: i64,
    key: String,
    report: &Report,
) -> Result<bool> {
    let request =
        transaction(vec![is_at(RECORD, version)], vec![put(key, serde_json::to_vec(report)?)]);
    Ok(store.txn(request).await?.succeeded)
}

/// Does nothing if the record is not at `version`.
pub(super) async fn replace(store: &dyn Kv, version: i64, record: &Record) -> Result<()> {
    let request =
        transaction(vec![is_at(RECORD, version)], vec![put(RECORD, serde_json::to_vec(record)?)]);
    if store.txn(request).await?.succeeded {
        tracing::info!(
            id = %record.id,
            stage = ?record.stage,
            "the rotation of the CAs entered a stage",
        );
    }
    Ok(())
}

/// Like [`replace`], and deletes the record of the last rotation of the encryption key, which only
/// the old `ca.key` opens.
pub(super) async fn begin(
    store: &dyn Kv,
    version: i64,
    encryption_version: i64,
    record: &Record,
) -> Result<()> {
    let compare = vec![is_at(RECORD, version), is_at(encryption::RECORD, encryption_version)];
    let delete = Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: encryption::RECORD.into(),
        ..Default::default()
    });
    let request = transaction(compare, vec![put(RECORD, serde_json::to_vec(record)?), delete]);
    store.txn(request).await?;
    Ok(())
}

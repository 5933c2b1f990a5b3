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
    record::{MachineReport, Record},
};
use crate::encryption::storage::{self as encryption, mod_revision_equals, put, transaction};

pub(super) const PREFIX: &str = "/kontiki/ca-rotation/";
pub(super) const RECORD: &str = "/kontiki/ca-rotation/record";
const REPORTS: &str = "/kontiki/ca-rotation/reports/";

/// The result of one linearizable read.
pub(super) struct RotationState {
    /// The store's revision.
    pub revision: i64,
    pub record: Option<Record>,
    /// The record's modification revision; 0 without a record.
    pub mod_revision: i64,
}

impl RotationState {
    /// The record, unless its rotation has ended.
    pub(super) fn active(&self) -> Option<&Record> {
        self.record.as_ref().filter(|record| record.stage != Stage::Done)
    }
}

pub(super) async fn read(store: &dyn Kv) -> Result<RotationState> {
    let response =
        store.range(pb::RangeRequest { key: RECORD.into(), ..Default::default() }).await?;
    let kv = response.kvs.first();
    let record = kv.map(|kv| serde_json::from_slice::<Record>(&kv.value)).transpose();
    Ok(RotationState {
        record: record.with_context(|| format!("{RECORD} is damaged"))?,
        mod_revision: kv.map_or(0, |kv| kv.mod_revision),
        revision: response.header.map_or(0, |header| header.revision),
    })
}

/// The current stage, which is [`Stage::Done`] without a rotation, and a comparison that succeeds
/// until it changes.
pub async fn read_stage(store: &dyn Kv) -> Result<(Stage, pb::Compare)> {
    let stored = read(store).await?;
    Ok((
        stored.record.map_or(Stage::Done, |record| record.stage),
        mod_revision_equals(RECORD, stored.mod_revision),
    ))
}

pub(super) fn server_key(member: u64) -> String {
    format!("{REPORTS}servers/{member}")
}

pub(super) fn agent_key(name: &str) -> String {
    format!("{REPORTS}agents/{name}")
}

pub(super) async fn read_report(store: &dyn Kv, key: &str) -> Result<Option<MachineReport>> {
    let response =
        store.range(pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }).await?;
    Ok(response.kvs.first().and_then(|kv| serde_json::from_slice(&kv.value).ok()))
}

/// All reports, by [`server_key`] and [`agent_key`].
pub(super) async fn read_reports(store: &dyn Kv) -> Result<BTreeMap<String, MachineReport>> {
    let request = pb::RangeRequest {
        key: REPORTS.into(),
        range_end: range_end(REPORTS),
        ..Default::default()
    };
    let kvs = store.range(request).await?.kvs.into_iter();
    Ok(kvs
        .filter_map(|kv| {
            Some((
                String::from_utf8_lossy(&kv.key).into_owned(),
                serde_json::from_slice(&kv.value).ok()?,
            ))
        })
        .collect())
}

/// Returns false if the record is not at `mod_revision`.
pub(super) async fn acknowledge(
    store: &dyn Kv,
    mod_revision: i64,
    key: String,
    report: &MachineReport,
) -> Result<bool> {
    let request = transaction(
        vec![mod_revision_equals(RECORD, mod_revision)],
        vec![put(key, serde_json::to_vec(report)?)],
    );
    Ok(store.txn(request).await?.succeeded)
}

/// Does nothing if the record is not at `mod_revision`.
pub(super) async fn replace(store: &dyn Kv, mod_revision: i64, record: &Record) -> Result<()> {
    let request = transaction(
        vec![mod_revision_equals(RECORD, mod_revision)],
        vec![put(RECORD, serde_json::to_vec(record)?)],
    );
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
pub(super) async fn start_rotation(
    store: &dyn Kv,
    mod_revision: i64,
    encryption_mod_revision: i64,
    record: &Record,
) -> Result<()> {
    let compare = vec![
        mod_revision_equals(RECORD, mod_revision),
        mod_revision_equals(encryption::RECORD, encryption_mod_revision),
    ];
    let delete = Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: encryption::RECORD.into(),
        ..Default::default()
    });
    let request = transaction(compare, vec![put(RECORD, serde_json::to_vec(record)?), delete]);
    store.txn(request).await?;
    Ok(())
}

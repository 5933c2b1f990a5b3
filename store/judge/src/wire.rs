//! Converts the requests and responses of a history to and from etcd's messages.

use bytes::Bytes;
use kontiki_proto::etcdserverpb::{
    self as pb, compare, request_op::Request, response_op::Response,
};
use kontiki_proto::mvccpb::{KeyValue, event::EventType};

use crate::check::watch::{Event, Message};
use crate::history::{Call, CallResponse, Entry, Key, Outcome, Step, Value};

pub fn key(key: Key) -> Bytes {
    format!("key/{key}").into()
}

/// Parses a stored key; `None` if it does not belong to the workload.
pub fn to_key(bytes: &[u8]) -> Option<Key> {
    std::str::from_utf8(bytes.strip_prefix(b"key/")?).ok()?.parse().ok()
}

pub fn value(value: Value) -> Bytes {
    value.to_string().into()
}

/// Converts a stored key-value pair; `None` if the value is not a number.
pub fn to_entry(kv: &KeyValue) -> Option<Entry> {
    let value = std::str::from_utf8(&kv.value).ok()?.parse().ok()?;
    Some(Entry {
        value,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
    })
}

/// Converts a call to an etcd request.
pub fn to_request(call: &Call) -> Request {
    match call.success.first() {
        Some(step) if !call.transaction => request(step),
        _ => Request::RequestTxn(transaction(call)),
    }
}

/// Converts an etcd response to the `Answer` that the history records.
pub fn to_response(response: Response) -> CallResponse {
    let revision =
        |header: &Option<pb::ResponseHeader>| header.as_ref().map_or(0, |header| header.revision);
    let revision = match response {
        Response::ResponsePut(ref inner) => revision(&inner.header),
        Response::ResponseRange(ref inner) => revision(&inner.header),
        Response::ResponseDeleteRange(ref inner) => revision(&inner.header),
        Response::ResponseTxn(inner) => {
            let outcomes = inner
                .responses
                .into_iter()
                .filter_map(|response| outcome(response.response?))
                .collect();
            return CallResponse {
                revision: revision(&inner.header),
                succeeded: inner.succeeded,
                outcomes,
            };
        }
    };
    CallResponse { revision, succeeded: true, outcomes: outcome(response).into_iter().collect() }
}

fn transaction(call: &Call) -> pb::TxnRequest {
    let condition = |(key_index, revision): &(Key, i64)| pb::Compare {
        result: compare::CompareResult::Equal as i32,
        target: compare::CompareTarget::Mod as i32,
        key: key(*key_index),
        target_union: Some(compare::TargetUnion::ModRevision(*revision)),
        ..Default::default()
    };
    let branch = |steps: &[Step]| {
        steps.iter().map(|step| pb::RequestOp { request: Some(request(step)) }).collect()
    };
    pb::TxnRequest {
        compare: call.compares.iter().map(condition).collect(),
        success: branch(&call.success),
        failure: branch(&call.failure),
    }
}

fn request(step: &Step) -> Request {
    match step {
        Step::Put(index, new_value) => Request::RequestPut(pb::PutRequest {
            key: key(*index),
            value: value(*new_value),
            ..Default::default()
        }),
        Step::Delete(index) => Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key(*index),
            ..Default::default()
        }),
        Step::Get(index) => {
            Request::RequestRange(pb::RangeRequest { key: key(*index), ..Default::default() })
        }
    }
}

fn outcome(response: Response) -> Option<Outcome> {
    match response {
        Response::ResponsePut(_) => Some(Outcome::Put),
        Response::ResponseDeleteRange(inner) => Some(Outcome::Deleted(inner.deleted)),
        Response::ResponseRange(inner) => Some(Outcome::Got(inner.kvs.first().and_then(to_entry))),
        Response::ResponseTxn(_) => None,
    }
}

/// Converts a watch response: events, a progress notification, or a cancellation due to compaction.
pub fn message(response: &pb::WatchResponse, at_ms: u64) -> Message {
    let event = |event: &kontiki_proto::mvccpb::Event| {
        let kv = event.kv.as_ref()?;
        let entry = if event.r#type == EventType::Put as i32 { to_entry(kv) } else { None };
        let previous = event.prev_kv.as_ref().and_then(to_entry);
        Some(Event { key: to_key(&kv.key)?, entry, revision: kv.mod_revision, previous })
    };
    let events = response.events.iter().filter_map(event).collect();
    let revision = match response.compact_revision {
        0 => response.header.as_ref().map_or(0, |header| header.revision),
        // The watch can resume from the compact revision itself.
        compacted => compacted - 1,
    };
    Message { at_ms, revision, events, compacted: response.compact_revision > 0 }
}

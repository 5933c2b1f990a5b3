//! A reference model of etcd: every version of every key in a sorted map, without optimizations.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_proto::etcdserverpb::{self as pb, request_op::Request, response_op::Response};
use kontiki_proto::mvccpb::{Event, KeyValue, event::EventType};

use crate::error::Error;
use crate::limits::{LEASE_TTL_SECONDS_MAX, LEASE_TTL_SECONDS_MIN};
use crate::mvcc::range::KeyRange;
use crate::mvcc::{compare, select};

/// A lease in the reference model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// The attached keys.
    pub keys: BTreeSet<Bytes>,
}

/// The whole state of a store.
#[derive(Clone, Debug)]
pub struct Model {
    revision: i64,
    compacted: i64,
    /// Versions of each key, oldest first; `version` 0 marks a tombstone.
    keys: BTreeMap<Bytes, Vec<KeyValue>>,
    leases: BTreeMap<i64, Lease>,
    events: Vec<Event>,
}

impl Default for Model {
    fn default() -> Self {
        Self::new()
    }
}

impl Model {
    /// An empty store at revision 1.
    #[must_use]
    pub fn new() -> Self {
        Self {
            revision: 1,
            compacted: 0,
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            events: vec![],
        }
    }

    /// The last revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The compact revision. Earlier history is unavailable.
    #[must_use]
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Looks up a lease by ID.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// The IDs of all leases.
    #[must_use]
    pub fn leases(&self) -> Vec<i64> {
        self.leases.keys().copied().collect()
    }

    /// The events in a key range between two revisions, inclusive.
    #[must_use]
    pub fn events(&self, range: &KeyRange, from: i64, to: i64) -> Vec<Event> {
        let is_selected = |event: &&Event| {
            event.kv.as_ref().is_some_and(|kv| {
                kv.mod_revision >= from && kv.mod_revision <= to && range.contains(&kv.key)
            })
        };
        self.events.iter().filter(is_selected).cloned().collect()
    }

    /// Reads keys.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.range_at(request, self.revision)
    }

    /// Writes one key.
    pub fn put(&mut self, request: &pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.check_put(request)?;
        let response = self.put_at(request, self.revision + 1);
        self.revision += 1;
        Ok(response)
    }

    /// Removes keys.
    pub fn delete_range(
        &mut self,
        request: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        let response = self.delete_at(request, self.revision + 1);
        self.revision += i64::from(response.deleted > 0);
        Ok(response)
    }

    /// Executes a transaction. All comparisons, including nested ones, use the state before the
    /// transaction.
    pub fn txn(&mut self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let path = self.branch_path(request);
        self.check_path(request, &mut path.iter())?;
        let mut txn_revision = TxnRevision { base_revision: self.revision, changed: false };
        let response = self.run(request, &mut path.iter(), &mut txn_revision)?;
        self.revision = txn_revision.revision();
        Ok(response)
    }

    /// Makes history before a revision unavailable.
    pub fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision <= self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        self.compacted = revision;
        Ok(())
    }

    /// Grants a lease and returns its effective TTL in seconds.
    pub fn lease_grant(&mut self, id: i64, ttl: i64) -> Result<i64, Error> {
        if ttl > LEASE_TTL_SECONDS_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(Error::LeaseExists);
        }
        let ttl = ttl.max(LEASE_TTL_SECONDS_MIN);
        self.leases.insert(id, Lease { ttl, keys: BTreeSet::new() });
        Ok(ttl)
    }

    /// Revokes a lease and deletes its keys in one revision.
    pub fn lease_revoke(&mut self, id: i64) -> Result<(), Error> {
        let lease = self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        for key in &lease.keys {
            let request = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
            self.delete_at(&request, self.revision + 1);
        }
        self.revision += i64::from(!lease.keys.is_empty());
        Ok(())
    }

    /// The live keys in a key range at a revision.
    fn live(&self, range: &KeyRange, revision: i64) -> Vec<KeyValue> {
        let version_at = |versions: &Vec<KeyValue>| {
            let newest = versions.iter().rev().find(|kv| kv.mod_revision <= revision)?;
            (newest.version > 0).then(|| newest.clone())
        };
        self.keys
            .iter()
            .filter(|(key, _)| range.contains(key))
            .filter_map(|(_, versions)| version_at(versions))
            .collect()
    }

    fn range_at(
        &self,
        request: &pb::RangeRequest,
        current: i64,
    ) -> Result<pb::RangeResponse, Error> {
        let revision = self.resolve_revision(request.revision, current)?;
        let kvs = self.live(&KeyRange::new(&request.key, &request.range_end), revision);
        let count = i64::try_from(kvs.len()).unwrap_or(i64::MAX);
        let kvs = if request.count_only { vec![] } else { kvs };
        Ok(select::finish(request, kvs, count))
    }

    fn resolve_revision(&self, requested: i64, current: i64) -> Result<i64, Error> {
        match requested {
            requested if requested > current => Err(Error::FutureRevision),
            requested if requested <= 0 => Ok(current),
            requested if requested < self.compacted => Err(Error::Compacted),
            requested => Ok(requested),
        }
    }

    fn check_put(&self, request: &pb::PutRequest) -> Result<(), Error> {
        let exists =
            || !self.live(&KeyRange::new(&request.key, &Bytes::new()), self.revision).is_empty();
        if (request.ignore_value || request.ignore_lease) && !exists() {
            return Err(Error::KeyNotFound);
        }
        if request.lease != 0 && !self.leases.contains_key(&request.lease) {
            return Err(Error::LeaseNotFound);
        }
        Ok(())
    }

    fn put_at(&mut self, request: &pb::PutRequest, revision: i64) -> pb::PutResponse {
        let previous = self.live(&KeyRange::new(&request.key, &Bytes::new()), revision).pop();
        let mut kv = KeyValue {
            key: request.key.clone(),
            create_revision: previous
                .as_ref()
                .map_or(revision, |previous| previous.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(0, |previous| previous.version) + 1,
            value: request.value.clone(),
            lease: request.lease,
        };
        if let Some(previous) = &previous {
            if request.ignore_value {
                kv.value = previous.value.clone();
            }
            if request.ignore_lease {
                kv.lease = previous.lease;
            }
            self.detach(previous);
        }
        if let Some(lease) = self.leases.get_mut(&kv.lease) {
            lease.keys.insert(kv.key.clone());
        }
        self.keys.entry(kv.key.clone()).or_default().push(kv.clone());
        self.record_event(Event {
            r#type: EventType::Put as i32,
            kv: Some(kv),
            prev_kv: previous.clone(),
        });
        pb::PutResponse { header: None, prev_kv: previous.filter(|_| request.prev_kv) }
    }

    fn delete_at(
        &mut self,
        request: &pb::DeleteRangeRequest,
        revision: i64,
    ) -> pb::DeleteRangeResponse {
        let kvs = self.live(&KeyRange::new(&request.key, &request.range_end), revision);
        for previous in &kvs {
            self.detach(previous);
            let tombstone = KeyValue {
                key: previous.key.clone(),
                mod_revision: revision,
                ..Default::default()
            };
            self.keys.entry(tombstone.key.clone()).or_default().push(tombstone.clone());
            self.record_event(Event {
                r#type: EventType::Delete as i32,
                kv: Some(tombstone),
                prev_kv: Some(previous.clone()),
            });
        }
        let deleted = i64::try_from(kvs.len()).unwrap_or(i64::MAX);
        let prev_kvs = if request.prev_kv { kvs } else { vec![] };
        pb::DeleteRangeResponse { header: None, deleted, prev_kvs }
    }

    /// Records an event. If a key changes several times in one revision, only the last change is
    /// kept, at the position of the first change.
    fn record_event(&mut self, event: Event) {
        let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        let key = |event: &Event| event.kv.as_ref().map(|kv| kv.key.clone());
        let mut revision_events =
            self.events.iter_mut().rev().take_while(|first| revision(first) == revision(&event));
        match revision_events.find(|first| key(first) == key(&event)) {
            Some(first) => *first = Event { prev_kv: first.prev_kv.take(), ..event },
            None => self.events.push(event),
        }
    }

    fn detach(&mut self, kv: &KeyValue) {
        if let Some(lease) = self.leases.get_mut(&kv.lease) {
            lease.keys.remove(&kv.key);
        }
    }

    /// Returns the branch (`true` for success) taken by the transaction and each nested
    /// transaction, in execution order.
    fn branch_path(&self, request: &pb::TxnRequest) -> Vec<bool> {
        let succeeded = request.compare.iter().all(|condition| {
            let range = KeyRange::new(&condition.key, &condition.range_end);
            compare::holds(condition, &self.live(&range, self.revision))
        });
        let mut path = vec![succeeded];
        for operation in branch(request, succeeded) {
            if let Some(Request::RequestTxn(nested)) = &operation.request {
                path.extend(self.branch_path(nested));
            }
        }
        path
    }

    fn check_path<'a>(
        &self,
        request: &pb::TxnRequest,
        path: &mut impl Iterator<Item = &'a bool>,
    ) -> Result<(), Error> {
        let succeeded = path.next().copied().unwrap_or(false);
        for operation in branch(request, succeeded) {
            match &operation.request {
                Some(Request::RequestRange(nested)) => {
                    self.resolve_revision(nested.revision, self.revision)?;
                }
                Some(Request::RequestPut(nested)) => self.check_put(nested)?,
                Some(Request::RequestTxn(nested)) => self.check_path(nested, path)?,
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    fn run<'a>(
        &mut self,
        request: &pb::TxnRequest,
        path: &mut impl Iterator<Item = &'a bool>,
        txn_revision: &mut TxnRevision,
    ) -> Result<pb::TxnResponse, Error> {
        let succeeded = path.next().copied().unwrap_or(false);
        let mut responses = Vec::new();
        for operation in branch(request, succeeded) {
            let response = match &operation.request {
                Some(Request::RequestRange(nested)) => {
                    let mut response = self.range_at(nested, txn_revision.revision())?;
                    response.header = txn_revision.header();
                    Response::ResponseRange(response)
                }
                Some(Request::RequestPut(nested)) => {
                    let mut response = self.put_at(nested, txn_revision.base_revision + 1);
                    txn_revision.changed = true;
                    response.header = txn_revision.header();
                    Response::ResponsePut(response)
                }
                Some(Request::RequestDeleteRange(nested)) => {
                    let mut response = self.delete_at(nested, txn_revision.base_revision + 1);
                    txn_revision.changed |= response.deleted > 0;
                    response.header = txn_revision.header();
                    Response::ResponseDeleteRange(response)
                }
                Some(Request::RequestTxn(nested)) => {
                    Response::ResponseTxn(self.run(nested, path, txn_revision)?)
                }
                None => continue,
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        Ok(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
    }
}

/// Tracks the revision during a transaction.
struct TxnRevision {
    base_revision: i64,
    changed: bool,
}

impl TxnRevision {
    fn revision(&self) -> i64 {
        self.base_revision + i64::from(self.changed)
    }

    /// Headers inside a transaction contain only the revision.
    #[allow(clippy::unnecessary_wraps)]
    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.revision(), ..Default::default() })
    }
}

fn branch(request: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

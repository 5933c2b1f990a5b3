//! The effect of each operation on the keys: put, delete, transactions and leases.

use bytes::Bytes;
use kontiki_proto::etcdserverpb::{self as pb, request_op::Request, response_op::Response};
use kontiki_proto::kontiki::store::v1::LeaseRevoke;
use kontiki_proto::mvccpb::KeyValue;

use super::apply::Writer;
use super::database::StateError;
use super::range_scan;
use super::view::{self, ScanOptions};
use crate::error::Error;
use crate::limits::{
    IN_PLACE_KEYS_MAX, LEASE_TTL_SECONDS_MAX, LEASE_TTL_SECONDS_MIN, RECENT_EVENTS_BYTES_MAX,
};
use crate::mvcc::range::{KeyRange, RangeEnd};
use crate::mvcc::{compare, select};

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::resolve_revision as readable;

/// The outer error is a storage failure that stops the member; the inner one is returned to the
/// client.
type OperationResult<T> = Result<Result<T, Error>, StateError>;

/// Resolves a read's requested revision. Fails if it is in the future or compacted.
pub fn resolve_revision(requested: i64, current: i64, compacted: i64) -> Result<i64, Error> {
    match requested {
        requested if requested > current => Err(Error::FutureRevision),
        requested if requested <= 0 => Ok(current),
        requested if requested < compacted => Err(Error::Compacted),
        requested => Ok(requested),
    }
}

impl Writer<'_> {
    pub(super) fn put(&mut self, request: &pb::PutRequest) -> OperationResult<pb::PutResponse> {
        if let Err(error) = self.check_put(request)? {
            return Ok(Err(error));
        }
        Ok(Ok(self.write_put(request)?))
    }

    pub(super) fn delete_range(
        &mut self,
        request: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, StateError> {
        let range = KeyRange::new(&request.key, &request.range_end);
        let options = ScanOptions { revision: self.current_revision(), limit: None, values: true };
        let result = if range.end == RangeEnd::Single || request.prev_kv {
            self.scan(&range, options)?
        } else {
            crate::blocking::run_in_place(|| {
                range_scan::collect_for_delete(
                    self.database,
                    &self.overlay,
                    &range,
                    options.revision,
                )
            })?
        };
        let prev_kvs = if request.prev_kv { result.kvs.clone() } else { vec![] };
        for previous in result.kvs {
            self.remove(previous);
        }
        Ok(pb::DeleteRangeResponse {
            header: None,
            deleted: i64::try_from(result.count).unwrap_or(i64::MAX),
            prev_kvs,
        })
    }

    /// Executes a transaction. All comparisons, including nested ones, are evaluated against the
    /// state before the transaction.
    pub(super) fn txn(&mut self, request: &pb::TxnRequest) -> OperationResult<pb::TxnResponse> {
        let mut path = Vec::new();
        self.choose_branches(request, &mut path)?;
        if let Err(error) = self.check_txn(request, &mut path.iter())? {
            return Ok(Err(error));
        }
        Ok(Ok(self.run_txn(request, &mut path.iter())?))
    }

    pub(super) fn lease_grant(&mut self, id: i64, ttl: i64) -> Result<i64, Error> {
        if ttl > LEASE_TTL_SECONDS_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.memory.leases.contains_key(&id) {
            return Err(Error::LeaseExists);
        }
        let ttl = ttl.max(LEASE_TTL_SECONDS_MIN);
        self.insert_lease(id, ttl);
        Ok(ttl)
    }

    pub(super) fn lease_revoke(&mut self, request: &LeaseRevoke) -> OperationResult<()> {
        let matching_id = self
            .memory
            .leases
            .get(&request.id)
            .filter(|lease| lease.matches_grant(request.granted))
            .map(|_| request.id);
        let Some(lease) = matching_id.and_then(|id| self.remove_lease(id)) else {
            return Ok(Err(Error::LeaseNotFound));
        };
        let is_large = self.overlay.len() + lease.keys.len() > IN_PLACE_KEYS_MAX;
        let remove = || lease.keys.into_iter().try_for_each(|key| self.remove_key(&key));
        if is_large { crate::blocking::run_in_place(remove) } else { remove() }.map(Ok)
    }

    fn remove_key(&mut self, key: &Bytes) -> Result<(), StateError> {
        if let Some(previous) = self.latest(key)? {
            self.remove(previous);
        }
        Ok(())
    }

    fn remove(&mut self, mut previous: KeyValue) {
        // All values of a large deletion might not fit in memory, so watches read such a change
        // from the database.
        if self.removed_bytes > RECENT_EVENTS_BYTES_MAX {
            previous.value = Bytes::new();
        }
        self.removed_bytes += previous.value.len();
        let mod_revision = self.next_revision();
        let tombstone = KeyValue { key: previous.key.clone(), mod_revision, ..Default::default() };
        self.write(tombstone, Some(previous));
    }

    fn check_put(&mut self, request: &pb::PutRequest) -> OperationResult<()> {
        if (request.ignore_value || request.ignore_lease) && self.latest(&request.key)?.is_none() {
            return Ok(Err(Error::KeyNotFound));
        }
        if request.lease != 0 && !self.memory.leases.contains_key(&request.lease) {
            return Ok(Err(Error::LeaseNotFound));
        }
        Ok(Ok(()))
    }

    fn write_put(&mut self, request: &pb::PutRequest) -> Result<pb::PutResponse, StateError> {
        let previous = self.latest(&request.key)?;
        let revision = self.next_revision();
        let before = previous.as_ref();
        let kept_value =
            before.filter(|_| request.ignore_value).map(|previous| previous.value.clone());
        let kept_lease = before.filter(|_| request.ignore_lease).map(|previous| previous.lease);
        let kv = KeyValue {
            key: request.key.clone(),
            create_revision: before.map_or(revision, |previous| previous.create_revision),
            mod_revision: revision,
            version: before.map_or(0, |previous| previous.version) + 1,
            value: kept_value.unwrap_or_else(|| request.value.clone()),
            lease: kept_lease.unwrap_or(request.lease),
        };
        let prev_kv = previous.clone().filter(|_| request.prev_kv);
        self.write(kv, previous);
        Ok(pb::PutResponse { header: None, prev_kv })
    }

    fn choose_branches(
        &mut self,
        request: &pb::TxnRequest,
        path: &mut Vec<bool>,
    ) -> Result<(), StateError> {
        let mut succeeded = true;
        for condition in &request.compare {
            let range = KeyRange::new(&condition.key, &condition.range_end);
            let options =
                ScanOptions { revision: self.current_revision(), limit: None, values: true };
            let holds = if range.end == RangeEnd::Single {
                compare::holds(condition, &self.scan(&range, options)?.kvs)
            } else {
                crate::blocking::run_in_place(|| {
                    range_scan::holds(self.database, &self.overlay, condition, options.revision)
                })?
            };
            if !holds {
                succeeded = false;
                break;
            }
        }
        path.push(succeeded);
        for operation in branch(request, succeeded) {
            if let Some(Request::RequestTxn(nested)) = &operation.request {
                self.choose_branches(nested, path)?;
            }
        }
        Ok(())
    }

    fn check_txn<'a>(
        &mut self,
        request: &pb::TxnRequest,
        path: &mut impl Iterator<Item = &'a bool>,
    ) -> OperationResult<()> {
        let succeeded = path.next().copied().unwrap_or(false);
        for operation in branch(request, succeeded) {
            let checked = match &operation.request {
                Some(Request::RequestRange(nested)) => {
                    resolve_revision(nested.revision, self.memory.revision, self.memory.compacted)
                        .map(drop)
                }
                Some(Request::RequestPut(nested)) => self.check_put(nested)?,
                Some(Request::RequestTxn(nested)) => self.check_txn(nested, path)?,
                Some(Request::RequestDeleteRange(_)) | None => Ok(()),
            };
            if checked.is_err() {
                return Ok(checked);
            }
        }
        Ok(Ok(()))
    }

    /// Executes the chosen branches. The header is left empty: the request handler fills it in,
    /// except for nested transactions, as in etcd.
    fn run_txn<'a>(
        &mut self,
        request: &pb::TxnRequest,
        path: &mut impl Iterator<Item = &'a bool>,
    ) -> Result<pb::TxnResponse, StateError> {
        let succeeded = path.next().copied().unwrap_or(false);
        let mut responses = Vec::new();
        for operation in branch(request, succeeded) {
            let response = match &operation.request {
                Some(Request::RequestRange(nested)) => {
                    let mut response = self.read(nested)?;
                    response.header = self.header();
                    Response::ResponseRange(response)
                }
                Some(Request::RequestPut(nested)) => {
                    let mut response = self.write_put(nested)?;
                    response.header = self.header();
                    Response::ResponsePut(response)
                }
                Some(Request::RequestDeleteRange(nested)) => {
                    let mut response = self.delete_range(nested)?;
                    response.header = self.header();
                    Response::ResponseDeleteRange(response)
                }
                Some(Request::RequestTxn(nested)) => {
                    Response::ResponseTxn(self.run_txn(nested, path)?)
                }
                None => continue,
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        Ok(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses })
    }

    /// Executes a read inside a transaction. The read sees the transaction's earlier writes.
    fn read(&mut self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, StateError> {
        let current = self.current_revision();
        let revision = if request.revision <= 0 { current } else { request.revision };
        let range = KeyRange::new(&request.key, &request.range_end);
        let result = if range.end == RangeEnd::Single {
            self.scan(&range, range_scan::scan_options(request, revision))?
        } else {
            crate::blocking::run_in_place(|| {
                range_scan::collect(self.database, &self.overlay, request, revision)
            })?
        };
        Ok(select::finish(request, result.kvs, i64::try_from(result.count).unwrap_or(i64::MAX)))
    }

    /// Inside a transaction, a header contains only the revision.
    #[allow(clippy::unnecessary_wraps)]
    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.current_revision(), ..Default::default() })
    }
}

fn branch(request: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

/// Executes a read-only transaction without going through the log.
pub fn read_only(
    database: &super::database::Database,
    request: &pb::TxnRequest,
    current: i64,
    compacted: i64,
) -> OperationResult<pb::TxnResponse> {
    let overlay = view::Overlay::new();
    let mut succeeded = true;
    for condition in &request.compare {
        succeeded = succeeded && range_scan::holds(database, &overlay, condition, current)?;
    }
    let header = Some(pb::ResponseHeader { revision: current, ..Default::default() });
    let mut responses = Vec::new();
    for operation in branch(request, succeeded) {
        let response = match &operation.request {
            Some(Request::RequestRange(nested)) => {
                let revision = match resolve_revision(nested.revision, current, compacted) {
                    Ok(revision) => revision,
                    Err(error) => return Ok(Err(error)),
                };
                let result = range_scan::collect(database, &overlay, nested, revision)?;
                let count = i64::try_from(result.count).unwrap_or(i64::MAX);
                let mut response = select::finish(nested, result.kvs, count);
                response.header = header;
                Response::ResponseRange(response)
            }
            Some(Request::RequestTxn(nested)) => {
                match read_only(database, nested, current, compacted)? {
                    Ok(response) => Response::ResponseTxn(response),
                    Err(error) => return Ok(Err(error)),
                }
            }
            _ => continue,
        };
        responses.push(pb::ResponseOp { response: Some(response) });
    }
    Ok(Ok(pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses }))
}

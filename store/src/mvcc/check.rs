//! Validates requests before they reach the log.

use std::collections::BTreeSet;

use bytes::Bytes;
use kontiki_proto::etcdserverpb::{self as pb, range_request, request_op};

use super::deleted_ranges::DeletedRanges;
use super::range::{KeyRange, RangeEnd};
use crate::error::Error;
use crate::limits::TXN_DEPTH_MAX;

/// Validates a range request.
pub fn range(request: &pb::RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if range_request::SortOrder::try_from(request.sort_order).is_err()
        || range_request::SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(Error::InvalidSortOption);
    }
    Ok(())
}

/// Validates a put request.
pub fn put(request: &pb::PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete request.
pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    Ok(())
}

/// Validates a transaction, including nested ones.
pub fn txn(request: &pb::TxnRequest, operations_max: usize) -> Result<(), Error> {
    check_limits(request, operations_max, 1)?;
    for branch in [&request.success, &request.failure] {
        // Fast path: a single operation cannot write a key twice, and nearly all API server
        // transactions have just one.
        if branch.len() > 1
            || matches!(
                branch.first().map(|first| &first.request),
                Some(Some(request_op::Request::RequestTxn(_)))
            )
        {
            check_disjoint(branch)?;
        }
    }
    Ok(())
}

fn check_limits(request: &pb::TxnRequest, max: usize, depth: usize) -> Result<(), Error> {
    let largest_count = request.compare.len().max(request.success.len()).max(request.failure.len());
    if largest_count > max || depth > TXN_DEPTH_MAX {
        return Err(Error::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(request_op::Request::RequestRange(nested)) => range(nested)?,
            Some(request_op::Request::RequestPut(nested)) => put(nested)?,
            Some(request_op::Request::RequestDeleteRange(nested)) => delete_range(nested)?,
            Some(request_op::Request::RequestTxn(nested)) => {
                check_limits(nested, max - largest_count, depth + 1)?;
            }
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that a list of operations puts and deletes.
#[derive(Default)]
struct Writes {
    puts: BTreeSet<Bytes>,
    deletes: DeletedRanges,
}

/// Rejects operations that write a key twice in one revision. The two branches of a transaction
/// never conflict.
///
/// For compatibility with etcd and its clients, two overlaps are allowed: an unbounded delete with
/// puts in its range, and a put in one nested transaction with a delete in a later sibling
/// transaction, because that branch may not run.
fn check_disjoint(operations: &[pb::RequestOp]) -> Result<Writes, Error> {
    let mut writes = Writes::default();
    for operation in operations {
        if let Some(request_op::Request::RequestDeleteRange(nested)) = &operation.request {
            let range = KeyRange::new(&nested.key, &nested.range_end);
            if range.end != RangeEnd::Unbounded {
                writes.deletes.add(range);
            }
        }
    }
    for operation in operations {
        let Some(request_op::Request::RequestTxn(nested)) = &operation.request else {
            continue;
        };
        let success = check_disjoint(&nested.success)?;
        let failure = check_disjoint(&nested.failure)?;
        check_conflict(&writes, &success)?;
        check_conflict(&writes, &failure)?;
        for branch in [success, failure] {
            writes.puts.extend(branch.puts);
            writes.deletes.add_all(branch.deletes);
        }
    }
    for operation in operations {
        let Some(request_op::Request::RequestPut(nested)) = &operation.request else {
            continue;
        };
        if writes.deletes.contains(&nested.key) || !writes.puts.insert(nested.key.clone()) {
            return Err(Error::DuplicateKey);
        }
    }
    Ok(writes)
}

fn check_conflict(outer: &Writes, inner: &Writes) -> Result<(), Error> {
    let has_duplicate =
        inner.puts.iter().any(|key| outer.puts.contains(key) || outer.deletes.contains(key));
    if has_duplicate { Err(Error::DuplicateKey) } else { Ok(()) }
}

/// Whether a transaction writes nothing on either branch, so that it need not go through the log.
#[must_use]
pub fn is_read_only(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|operation| match &operation.request {
        Some(request_op::Request::RequestRange(_)) => true,
        Some(request_op::Request::RequestTxn(nested)) => is_read_only(nested),
        _ => false,
    })
}

/// Whether a transaction has only serializable reads, which local state can serve.
#[must_use]
pub fn is_serializable(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|operation| match &operation.request {
        Some(request_op::Request::RequestRange(nested)) => nested.serializable,
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::TXN_OPERATIONS_MAX;

    fn put_op(key: &'static str) -> pb::RequestOp {
        let request =
            pb::PutRequest { key: Bytes::from_static(key.as_bytes()), ..Default::default() };
        pb::RequestOp { request: Some(request_op::Request::RequestPut(request)) }
    }

    fn delete_op(key: &'static str, end: &'static str) -> pb::RequestOp {
        let request = pb::DeleteRangeRequest {
            key: Bytes::from_static(key.as_bytes()),
            range_end: Bytes::from_static(end.as_bytes()),
            prev_kv: false,
        };
        pb::RequestOp { request: Some(request_op::Request::RequestDeleteRange(request)) }
    }

    fn txn_op(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
        let request = pb::TxnRequest { compare: vec![], success, failure };
        pb::RequestOp { request: Some(request_op::Request::RequestTxn(request)) }
    }

    fn check(success: Vec<pb::RequestOp>, expected: &Result<(), Error>) {
        assert_eq!(
            txn(&pb::TxnRequest { compare: vec![], success, failure: vec![] }, TXN_OPERATIONS_MAX),
            *expected
        );
    }

    #[test]
    fn txn_that_writes_a_key_twice_is_rejected() {
        check(vec![put_op("a"), put_op("b")], &Ok(()));
        check(vec![put_op("a"), put_op("a")], &Err(Error::DuplicateKey));
        check(vec![put_op("b"), delete_op("a", "c")], &Err(Error::DuplicateKey));
        check(vec![delete_op("a", "c"), delete_op("b", "")], &Ok(()));
        check(vec![txn_op(vec![put_op("a")], vec![put_op("a")])], &Ok(()));
        check(vec![put_op("a"), txn_op(vec![put_op("a")], vec![])], &Err(Error::DuplicateKey));
        check(
            vec![delete_op("a", ""), txn_op(vec![], vec![put_op("a")])],
            &Err(Error::DuplicateKey),
        );
        check(
            vec![txn_op(vec![delete_op("a", "")], vec![]), txn_op(vec![put_op("a")], vec![])],
            &Err(Error::DuplicateKey),
        );
        check(
            vec![txn_op(vec![delete_op("a", "")], vec![]), put_op("a")],
            &Err(Error::DuplicateKey),
        );
    }

    #[test]
    fn overlapping_writes_that_etcd_allows_are_accepted() {
        check(vec![delete_op("a", "\0"), put_op("b")], &Ok(()));
        check(vec![txn_op(vec![put_op("b")], vec![]), delete_op("\0", "\0")], &Ok(()));
        check(
            vec![txn_op(vec![put_op("a")], vec![]), txn_op(vec![], vec![delete_op("a", "b")])],
            &Ok(()),
        );
    }

    /// Nested transactions get a reduced operation limit, but the operation counts multiply across
    /// levels, so the total can be large.
    #[test]
    fn duplicate_check_scales_to_thousands_of_deletes_and_puts() {
        let key = |number: usize| Bytes::from(format!("{number:06}"));
        let removal = |number| {
            let request = pb::DeleteRangeRequest { key: key(number), ..Default::default() };
            pb::RequestOp { request: Some(request_op::Request::RequestDeleteRange(request)) }
        };
        let put = |number| {
            let request = pb::PutRequest { key: key(500_000 + number), ..Default::default() };
            pb::RequestOp { request: Some(request_op::Request::RequestPut(request)) }
        };
        let nested = |operation: &dyn Fn(usize) -> pb::RequestOp| {
            let inner = |from: usize| txn_op((from..from + 40).map(operation).collect(), vec![]);
            let middle =
                |from: usize| txn_op((0..40).map(|part| inner(from + part * 40)).collect(), vec![]);
            txn_op((0..40).map(|row| middle(row * 1600)).collect(), vec![])
        };
        check(vec![nested(&removal), nested(&put)], &Ok(()));
        check(
            vec![
                nested(&removal),
                txn_op(vec![delete_op("500000", "500001")], vec![]),
                nested(&put),
            ],
            &Err(Error::DuplicateKey),
        );
    }

    #[test]
    fn txn_with_too_many_operations_or_empty_key_is_rejected() {
        let many = (0..TXN_OPERATIONS_MAX + 1).map(|_| delete_op("a", "")).collect();
        check(many, &Err(Error::TooManyOps));
        check(vec![put_op("")], &Err(Error::EmptyKey));
    }
}

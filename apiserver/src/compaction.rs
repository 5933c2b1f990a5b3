//! Periodic compaction of store history that watches no longer need, by default every five minutes.
//!
//! Every API server attempts it, and a key in the store decides which one compacts. kube-apiserver
//! uses the same key, so the two can share a store. Each round compacts up to the revision of the
//! previous round, which keeps one to two intervals of history.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::{error::Error, kv::Kv};
use tokio_util::sync::CancellationToken;

use crate::lasting_failures;

/// Key that counts the rounds and holds the last revision.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// The last compaction round that this server observed: its number and the store revision at that
/// time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Round {
    count: i64,
    revision: i64,
}

/// Compacts periodically until cancelled. A zero `interval` disables compaction.
pub async fn run(kv: Arc<dyn Kv>, interval: Duration, cancel: CancellationToken) {
    if interval.is_zero() {
        return;
    }
    let mut last = Round::default();
    loop {
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = cancel.cancelled() => return,
        }
        let compacted = compact(kv.as_ref(), last).await;
        lasting_failures::COMPACTION.record("", &compacted);
        match compacted {
            Ok(next) => last = next,
            // Retried in the next round.
            Err(error) => tracing::warn!(error = error.to_string(), "cannot compact the store"),
        }
    }
}

/// Runs one round. Only the server whose compare-and-swap on the round count succeeds compacts; the
/// others read the new count.
async fn compact(kv: &dyn Kv, last: Round) -> Result<Round, Error> {
    let key = Bytes::from_static(COMPACTION_KEY);
    let value = Bytes::from(last.revision.to_string());
    let put = pb::PutRequest { key: key.clone(), value, ..pb::PutRequest::default() };
    let get = pb::RangeRequest { key: key.clone(), ..pb::RangeRequest::default() };
    let range_request = get.clone();
    let request = pb::TxnRequest {
        compare: vec![pb::Compare {
            result: pb::compare::CompareResult::Equal as i32,
            target: pb::compare::CompareTarget::Version as i32,
            key,
            target_union: Some(pb::compare::TargetUnion::Version(last.count)),
            ..pb::Compare::default()
        }],
        success: vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }],
        failure: vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(get)) }],
    };
    let txn_response = match kv.txn(request).await {
        Err(Error::NoSpace) => {
            return compact_full_store(kv, last, range_request).await;
        }
        txn_response => txn_response?,
    };
    let revision = txn_response.header.map_or(0, |header| header.revision);
    if !txn_response.succeeded {
        let stored =
            txn_response.responses.into_iter().find_map(|response| match response.response {
                Some(pb::response_op::Response::ResponseRange(range)) => {
                    range.kvs.into_iter().next()
                }
                _ => None,
            });
        return Ok(Round { count: stored.map_or(0, |kv| kv.version), revision });
    }
    if last.revision > 0 {
        let request = pb::CompactionRequest { revision: last.revision, physical: false };
        kv.compact(request).await?;
        tracing::info!(revision = last.revision, "compacted the store");
    }
    Ok(Round { count: last.count + 1, revision })
}

/// Runs a round when the store is out of space and rejects writes to the coordination key. Only
/// compaction frees space, so every server attempts it.
async fn compact_full_store(
    kv: &dyn Kv,
    last: Round,
    range_request: pb::RangeRequest,
) -> Result<Round, Error> {
    if last.revision > 0 {
        match kv.compact(pb::CompactionRequest { revision: last.revision, physical: false }).await {
            Ok(_) => tracing::warn!(
                revision = last.revision,
                "compacted the store, which is out of space"
            ),
            // Another server compacted first.
            Err(Error::Compacted) => {}
            Err(error) => return Err(error),
        }
    }
    let stored = kv.range(range_request).await?;
    let count = stored.kvs.first().map_or(0, |kv| kv.version);
    Ok(Round { count, revision: stored.header.map_or(0, |header| header.revision) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::Ordering;

    use kontiki_store::memory::MemoryStore;

    use super::*;
    use crate::testing::faulty::FaultyStore;

    async fn put(store: &MemoryStore, value: &'static str) -> i64 {
        let request =
            pb::PutRequest { key: "k".into(), value: value.into(), ..pb::PutRequest::default() };
        store.put(request).await.unwrap().header.unwrap().revision
    }

    async fn is_readable(store: &MemoryStore, revision: i64) -> bool {
        store
            .range(pb::RangeRequest { key: "k".into(), revision, ..pb::RangeRequest::default() })
            .await
            .is_ok()
    }

    #[tokio::test]
    async fn one_server_compacts_up_to_the_previous_round() {
        let store = MemoryStore::new();
        let old = put(&store, "1").await;
        let first = compact(&store, Round::default()).await.unwrap();
        assert!(is_readable(&store, old).await, "the first round only records the revision");
        // A server with a stale round count updates it and does not compact.
        let other = compact(&store, Round::default()).await.unwrap();
        assert_eq!(other.count, first.count);
        let retained = put(&store, "2").await;
        let second = compact(&store, first).await.unwrap();
        assert_eq!(second.count, 2);
        assert!(!is_readable(&store, old).await && is_readable(&store, retained).await);
        assert_eq!(
            compact(&store, first).await.unwrap().count,
            2,
            "a server that lost the race reads the current round count"
        );
    }

    #[tokio::test]
    async fn compaction_runs_when_store_is_out_of_space() {
        let store = FaultyStore::default();
        let old = put(&store.inner, "1").await;
        let first = compact(&store, Round::default()).await.unwrap();
        let retained = put(&store.inner, "2").await;
        store.is_full.store(true, Ordering::Relaxed);
        let second = compact(&store, first).await.unwrap();
        assert!(!is_readable(&store.inner, old).await && is_readable(&store.inner, retained).await);
        assert_eq!(
            compact(&store, first).await,
            Ok(second),
            "an already compacted revision is not an error"
        );
        store.is_full.store(false, Ordering::Relaxed);
        assert_eq!(
            compact(&store, second).await.unwrap().count,
            2,
            "normal rounds resume once the store has space"
        );
    }
}

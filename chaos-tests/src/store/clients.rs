//! gRPC test clients, each bound to one member. They issue key-value requests, hold leases, or read
//! old revisions and compact.

use std::{ops::Range, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use kontiki_judge::{
    calls::{LastRevisions, generate_call, record_revisions},
    check::{historical_reads::HistoricalRead, leases::Lease},
    history::{Call, CallResponse, Key, Step, Value},
    wire,
};
use kontiki_proto::etcdserverpb::{
    self as pb, kv_client::KvClient, lease_client::LeaseClient, request_op::Request,
    response_op::Response,
};
use rand::{Rng, rngs::StdRng};
use tonic::{Status, transport::Channel};

use super::records::{Records, received_revision};

/// First key used for leases. Key-value callers use lower keys.
const FIRST_LEASE_KEY: Key = 1 << 16;
/// Range of request timeouts. The shorter timeouts expire before a new leader is elected, so a
/// timed-out request may still be applied.
const TIMEOUT_MS: Range<u64> = 300..3000;
/// This error guarantees that the request had no effect.
const NO_LEADER: &str = "etcdserver: no leader";
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// A client of one member.
pub struct Client {
    pub member: usize,
    pub channel: Channel,
    pub records: Arc<Records>,
    pub rng: StdRng,
}

impl Client {
    async fn pause(&mut self, ms: Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(ms))).await;
        while self.records.has_reached_limit(self.member) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn with_timeout<T>(
        &mut self,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let max_wait = Duration::from_millis(self.rng.random_range(TIMEOUT_MS));
        tokio::time::timeout(max_wait, Box::pin(request))
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("given up")))
    }

    /// Sends the request for `call`, and records the call and its outcome in the history.
    async fn send(&mut self, call: &Call, request: Request) -> Option<CallResponse> {
        let operation_id = self
            .records
            .history
            .record_invocation(&format!("a client of member {}", self.member), call.clone());
        let mut kv = KvClient::new(self.channel.clone());
        let sent_request = async {
            Ok(wire::to_response(match request {
                Request::RequestPut(request) => {
                    Response::ResponsePut(kv.put(request).await?.into_inner())
                }
                Request::RequestRange(request) => {
                    Response::ResponseRange(kv.range(request).await?.into_inner())
                }
                Request::RequestDeleteRange(request) => {
                    Response::ResponseDeleteRange(kv.delete_range(request).await?.into_inner())
                }
                Request::RequestTxn(request) => {
                    Response::ResponseTxn(kv.txn(request).await?.into_inner())
                }
            }))
        };
        let response = self.with_timeout(sent_request).await;
        match &response {
            Ok(response) => self.records.history.record_response(operation_id, response.clone()),
            Err(status) if status.message() == NO_LEADER => {
                self.records.history.record_rejection(operation_id);
            }
            Err(status) => self.records.history.record_indeterminate(operation_id, status),
        }
        response.ok()
    }

    /// Issues random reads and writes forever.
    pub async fn read_and_write(mut self) {
        let mut next_value = Value::from(self.rng.random::<u32>()) << 32;
        let mut seen = LastRevisions::new();
        loop {
            self.pause(0..40).await;
            let call = generate_call(&mut self.rng, &mut next_value, &seen);
            if let Some(response) = self.send(&call, wire::to_request(&call)).await {
                record_revisions(&mut seen, &call, &response);
                self.records.responses[self.member].increment();
            } else {
                self.pause(50..150).await;
            }
        }
    }

    /// Repeatedly grants a lease, attaches a key, and renews it for a while. Most leases then
    /// expire; the rest are revoked.
    pub async fn hold_leases(mut self) {
        let mut leases = LeaseClient::new(self.channel.clone());
        loop {
            self.pause(50..500).await;
            let Ok(lease_key) =
                Key::try_from(u64::from(FIRST_LEASE_KEY) + self.records.grants.increment())
            else {
                return;
            };
            let id = i64::from(lease_key);
            let renewed_ms = self.records.trace.now_ms();
            let Ok(granted) =
                self.with_timeout(leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 2 })).await
            else {
                continue;
            };
            let ttl_ms = u64::try_from(granted.get_ref().ttl).unwrap_or(0) * 1000;
            self.records
                .leases
                .lock()
                .insert(lease_key, Lease { ttl_ms, renewed_ms, revoked: false });
            // Model the expiry as a delete that never gets a response.
            self.records.history.record_invocation(
                "a lease",
                Call { success: vec![Step::Delete(lease_key)], ..Call::default() },
            );
            let put = pb::PutRequest {
                key: wire::key(lease_key),
                value: wire::value(1),
                lease: id,
                ..Default::default()
            };
            self.send(
                &Call { success: vec![Step::Put(lease_key, 1)], ..Call::default() },
                Request::RequestPut(put),
            )
            .await;
            for _ in 0..self.rng.random_range(0..4) {
                self.pause(50..1500).await;
                self.renew(lease_key).await;
            }
            if self.rng.random_bool(0.2) {
                self.records
                    .leases
                    .lock()
                    .entry(lease_key)
                    .and_modify(|lease| lease.revoked = true);
                drop(self.with_timeout(leases.lease_revoke(pb::LeaseRevokeRequest { id })).await);
            }
        }
    }

    async fn renew(&mut self, lease_key: Key) {
        let mut leases = LeaseClient::new(self.channel.clone());
        let requests = stream::iter([pb::LeaseKeepAliveRequest { id: lease_key.into() }])
            .chain(stream::pending());
        let started_ms = self.records.trace.now_ms();
        let response = self
            .with_timeout(async {
                leases.lease_keep_alive(requests).await?.into_inner().message().await
            })
            .await;
        if response.is_ok_and(|response| response.is_some_and(|response| response.ttl > 0)) {
            self.records
                .leases
                .lock()
                .entry(lease_key)
                .and_modify(|lease| lease.renewed_ms = started_ms);
            self.records.renewals.increment();
        }
    }

    /// Issues serializable reads at past revisions, and occasionally compacts.
    pub async fn read_past_revisions(mut self) {
        let mut kv = KvClient::new(self.channel.clone());
        loop {
            self.pause(20..200).await;
            // Only compact revisions that some watcher has received, so that the watchers together
            // cover every revision.
            let last_revision =
                self.records.all_keys_watchers.iter().map(received_revision).max().unwrap_or(0);
            let revision = (last_revision - self.rng.random_range(0..60)).max(1);
            if self.rng.random_bool(0.05) {
                self.compact(revision).await;
                continue;
            }
            let key = "key/".into();
            let range_end = "key0".into();
            let request = pb::RangeRequest {
                key,
                range_end,
                revision,
                serializable: true,
                ..Default::default()
            };
            let found = match self.with_timeout(kv.range(request)).await {
                Ok(response) => Some(
                    response
                        .get_ref()
                        .kvs
                        .iter()
                        .filter_map(|kv| Some((wire::to_key(&kv.key)?, wire::to_entry(kv)?)))
                        .collect(),
                ),
                Err(status) if status.message() == COMPACTED => None,
                Err(_) => continue,
            };
            self.records
                .historical_reads
                .lock()
                .reads
                .push(HistoricalRead { revision, entries: found });
        }
    }

    async fn compact(&mut self, revision: i64) {
        {
            let past = &mut *self.records.historical_reads.lock();
            past.compacted = past.compacted.max(revision);
        }
        let mut kv = KvClient::new(self.channel.clone());
        let request = pb::CompactionRequest { revision, physical: self.rng.random_bool(0.5) };
        if self.with_timeout(kv.compact(request)).await.is_ok() {
            self.records.trace.log(format_args!("compacted up to {revision}"));
            self.records.compactions.increment();
        }
    }
}

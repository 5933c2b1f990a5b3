//! A lease client: grants a lease, attaches a key, renews it for a while and lets it expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_judge::wire::{key, value};
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::Handle;
use kontiki_store::kv::Kv;
use parking_lot::Mutex;
use rand::Rng;
use rand::rngs::StdRng;

use crate::check::leases::Lease;
use crate::history::{Call, CallResponse, History, Key, Outcome, Step};
use crate::trace::Trace;

/// The smallest key attached to a lease; other clients use smaller keys.
const FIRST_KEY: Key = 1 << 16;

/// Every lease granted so far, by attached key.
pub type Leases = Mutex<BTreeMap<Key, Lease>>;

/// Runs one client until its task is dropped.
pub async fn client(
    name: String,
    handle: Handle,
    history: Arc<History>,
    leases: Arc<Leases>,
    trace: Arc<Trace>,
    mut random: StdRng,
) {
    loop {
        tokio::time::sleep(Duration::from_millis(random.random_range(50..500))).await;
        let id = random.random_range(1..i64::MAX);
        let ttl = random.random_range(2..4);
        let leased_key = random.random_range(FIRST_KEY..Key::MAX);
        let sent_ms = trace.now_ms();
        let Ok(granted) = handle.lease_grant(pb::LeaseGrantRequest { id, ttl }).await else {
            continue;
        };
        let ttl_ms = u64::try_from(granted.ttl).unwrap_or(0) * 1000;
        leases.lock().insert(leased_key, Lease { ttl_ms, renewed_ms: sent_ms, revoked: false });
        attach_key(&name, &handle, &history, leased_key, id).await;
        for _ in 0..random.random_range(0..5) {
            tokio::time::sleep(Duration::from_millis(random.random_range(50..1500))).await;
            let sent_ms = trace.now_ms();
            match handle.lease_keep_alive(id).await {
                Ok(response) if response.ttl > 0 => {
                    if let Some(lease) = leases.lock().get_mut(&leased_key) {
                        lease.renewed_ms = sent_ms;
                    }
                }
                _ => break,
            }
        }
        if random.random_bool(0.2) {
            if let Some(lease) = leases.lock().get_mut(&leased_key) {
                lease.revoked = true;
            }
            drop(handle.lease_revoke(pb::LeaseRevokeRequest { id }).await);
        }
    }
}

/// Writes a key attached to the lease. The history models its expiry as a delete request that never
/// gets a response.
async fn attach_key(name: &str, handle: &Handle, history: &History, leased_key: Key, id: i64) {
    let put = Call { success: vec![Step::Put(leased_key, 1)], ..Call::default() };
    let operation_id = history.record_invocation(name, put);
    history.record_invocation(
        name,
        Call { success: vec![Step::Delete(leased_key)], ..Call::default() },
    );
    let request =
        pb::PutRequest { key: key(leased_key), value: value(1), lease: id, ..Default::default() };
    match handle.put(request).await {
        Ok(response) => {
            let revision = response.header.map_or(0, |header| header.revision);
            history.record_response(
                operation_id,
                CallResponse { revision, succeeded: true, outcomes: vec![Outcome::Put] },
            );
        }
        Err(error) if error.certainly_not_applied() => history.record_rejection(operation_id),
        Err(error) => history.record_indeterminate(operation_id, &error),
    }
}

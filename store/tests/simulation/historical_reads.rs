//! Simulated clients that read at earlier revisions and compact the history.

use std::sync::Arc;
use std::time::Duration;

use kontiki_judge::wire::{to_entry, to_key};
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::Handle;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use parking_lot::Mutex;
use rand::Rng;
use rand::rngs::StdRng;

use crate::check::historical_reads::{HistoricalRead, ReadHistory};
use crate::trace::Trace;

/// Exclusive upper bound on the age of a historical read, in revisions.
const AGE_MAX: i64 = 40;
/// Maximum number of revisions that a compaction keeps. Small enough to sometimes overtake a reader
/// or a watch.
const RETAINED_MAX: i64 = 30;

/// Repeatedly reads at random earlier revisions from one member's local state.
pub async fn reader(
    handle: Handle,
    reads: Arc<Mutex<ReadHistory>>,
    trace: Arc<Trace>,
    mut random: StdRng,
) {
    loop {
        tokio::time::sleep(Duration::from_millis(random.random_range(20..400))).await;
        let revision = handle.revision() - random.random_range(0..AGE_MAX);
        if revision < 1 {
            continue;
        }
        let key = "key/".into();
        let range_end = "key0".into();
        let request =
            pb::RangeRequest { key, range_end, revision, serializable: true, ..Default::default() };
        let entries = match handle.range(request).await {
            Ok(response) => Some(
                response
                    .kvs
                    .iter()
                    .filter_map(|kv| Some((to_key(&kv.key)?, to_entry(kv)?)))
                    .collect(),
            ),
            Err(Error::Compacted) => None,
            Err(error) => {
                trace.log(format_args!("cannot read at revision {revision}: {error}"));
                continue;
            }
        };
        reads.lock().reads.push(HistoricalRead { revision, entries });
    }
}

/// Repeatedly compacts at random revisions through one member.
pub async fn compactor(
    handle: Handle,
    reads: Arc<Mutex<ReadHistory>>,
    trace: Arc<Trace>,
    mut random: StdRng,
) {
    loop {
        tokio::time::sleep(Duration::from_millis(random.random_range(50..1500))).await;
        let revision = handle.revision() - random.random_range(0..RETAINED_MAX);
        if revision < 2 {
            continue;
        }
        {
            let reads = &mut *reads.lock();
            reads.compacted = reads.compacted.max(revision);
        }
        let request = pb::CompactionRequest { revision, physical: random.random_bool(0.5) };
        match handle.compact(request).await {
            Ok(_) => trace.log(format_args!("compacted up to {revision}")),
            Err(error) => trace.log(format_args!("no compaction up to {revision}: {error}")),
        }
    }
}

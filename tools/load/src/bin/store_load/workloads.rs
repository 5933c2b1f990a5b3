//! Workloads: reads, ranges, transactions, filling a store, and waiting for its first response.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use kontiki_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::Status;

use crate::key_counter::KeyCounter;
use crate::measure::{self, LoadClient, Report, Timing};
use crate::target::{FailoverClient, Target};

/// Puts per transaction when creating keys; etcd allows up to 128.
const PUTS_PER_TXN: usize = 100;
/// Keys per page: client-go's default.
const PAGE_SIZE: i64 = 500;

fn operation(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn put(key: Bytes, value: Bytes) -> pb::RequestOp {
    operation(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }))
}

fn key(target: &Target, index: usize) -> Bytes {
    format!("{}/key/{index:08}", target.key_prefix).into()
}

/// Creates the keys for the read workloads.
async fn create_keys(target: &Arc<Target>, keys: usize) -> anyhow::Result<()> {
    let mut client = FailoverClient::new(target, 0);
    for start in (0..keys).step_by(PUTS_PER_TXN) {
        let indexes = start..keys.min(start + PUTS_PER_TXN);
        let success = indexes.map(|index| put(key(target, index), target.value(index))).collect();
        client
            .txn(pb::TxnRequest { success, ..Default::default() })
            .await
            .context("create the keys")?;
    }
    Ok(())
}

struct Reader {
    client: FailoverClient,
    /// Number of keys in each response: 1 for a random key, or all of them.
    expected: usize,
    keys: usize,
}

impl LoadClient for Reader {
    async fn send_request(&mut self) -> Result<(), Status> {
        let target = self.client.target();
        let (key, range_end) = match self.expected {
            1 => (key(target, rand::random::<u32>() as usize % self.keys), Bytes::new()),
            _ => (key(target, 0), key(target, self.keys)),
        };
        let request = pb::RangeRequest { key, range_end, ..Default::default() };
        let found = if target.is_stock {
            self.client.range(request).await?.kvs.len()
        } else {
            let mut counter = KeyCounter::new();
            self.client
                .call_raw("/etcdserverpb.KV/Range", request, |chunk| counter.feed(chunk))
                .await?;
            counter.keys
        };
        if found == self.expected {
            Ok(())
        } else {
            Err(Status::data_loss(format!("{found} keys of {}", self.expected)))
        }
    }

    fn client(&mut self) -> &mut FailoverClient {
        &mut self.client
    }
}

async fn run_readers(
    target: &Arc<Target>,
    clients: usize,
    timing: Timing,
    keys: usize,
    expected: usize,
) -> anyhow::Result<Report> {
    anyhow::ensure!(keys > 0, "no keys to read");
    create_keys(target, keys).await?;
    let reader = |index| Reader { client: FailoverClient::new(target, index), expected, keys };
    measure::run(timing, (0..clients).map(reader).collect()).await?.report.ensure_no_failures()
}

pub async fn read(
    target: &Arc<Target>,
    clients: usize,
    timing: Timing,
    keys: usize,
) -> anyhow::Result<()> {
    run_readers(target, clients, timing, keys, 1).await?.print("reads");
    Ok(())
}

pub async fn range(
    target: &Arc<Target>,
    clients: usize,
    timing: Timing,
    keys: usize,
) -> anyhow::Result<()> {
    run_readers(target, clients, timing, keys, keys).await?.print("ranges");
    Ok(())
}

/// Updates a key with a compare-and-swap transaction, as Kubernetes does.
struct Updater {
    client: FailoverClient,
    key: Bytes,
    revision: i64,
    updates: usize,
}

impl LoadClient for Updater {
    async fn send_request(&mut self) -> Result<(), Status> {
        let key = self.key.clone();
        let value = self.client.target().value(self.updates);
        let unchanged = pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(self.revision)),
            ..Default::default()
        };
        let get = operation(Request::RequestRange(pb::RangeRequest {
            key: key.clone(),
            ..Default::default()
        }));
        let request = pb::TxnRequest {
            compare: vec![unchanged],
            success: vec![put(key, value)],
            failure: vec![get],
        };
        let response = self.client.txn(request).await?;
        if !response.succeeded {
            return Err(Status::aborted("another writer changed this client's key"));
        }
        self.revision = response.header.map_or(0, |header| header.revision);
        self.updates += 1;
        Ok(())
    }

    fn client(&mut self) -> &mut FailoverClient {
        &mut self.client
    }
}

pub async fn transactions(
    target: &Arc<Target>,
    clients: usize,
    timing: Timing,
) -> anyhow::Result<()> {
    let updater = |index| Updater {
        client: FailoverClient::new(target, index),
        key: key(target, index),
        revision: 0,
        updates: 0,
    };
    measure::run(timing, (0..clients).map(updater).collect())
        .await?
        .report
        .ensure_no_failures()?
        .print("transactions");
    Ok(())
}

struct Filler {
    client: FailoverClient,
    next: Arc<AtomicUsize>,
    keys: usize,
    /// The key number being written, kept for retries until it is acknowledged.
    pending_key: Option<usize>,
}

impl LoadClient for Filler {
    async fn send_request(&mut self) -> Result<(), Status> {
        let index =
            *self.pending_key.get_or_insert_with(|| self.next.fetch_add(1, Ordering::Relaxed));
        let value = self.client.target().value(index);
        let request = pb::PutRequest {
            key: format!("load/fill/{index:08}").into(),
            value,
            ..Default::default()
        };
        self.client.put(request).await?;
        self.pending_key = None;
        Ok(())
    }

    fn has_more(&self) -> bool {
        self.pending_key.is_some() || self.next.load(Ordering::Relaxed) < self.keys
    }

    fn client(&mut self) -> &mut FailoverClient {
        &mut self.client
    }
}

/// Writes `keys` keys as fast as possible. A race may let a writer add one extra key, which is
/// harmless.
pub async fn fill(
    target: &Arc<Target>,
    clients: usize,
    timing: Timing,
    keys: usize,
) -> anyhow::Result<()> {
    let next = Arc::new(AtomicUsize::new(0));
    let filler = |index| Filler {
        client: FailoverClient::new(target, index),
        next: next.clone(),
        keys,
        pending_key: None,
    };
    let measure::Outcome { report, clients } =
        measure::run(timing, (0..clients).map(filler).collect()).await?;
    report.print("fills");
    anyhow::ensure!(
        !clients.iter().any(LoadClient::has_more),
        "timed out before all {keys} keys were written"
    );
    Ok(())
}

/// Lists keys as Kubernetes does: in pages, all at the revision of the first page.
struct Pager {
    client: FailoverClient,
    next: pb::RangeRequest,
    /// The `count` expected in the next page; `None` for the first page.
    remaining: Option<i64>,
}

impl LoadClient for Pager {
    async fn send_request(&mut self) -> Result<(), Status> {
        let page = self.client.range(self.next.clone()).await?;
        if page.kvs.is_empty() || self.remaining.is_some_and(|remaining| remaining != page.count) {
            return Err(Status::data_loss(format!(
                "{} keys are left, not {:?}",
                page.count, self.remaining
            )));
        }
        self.remaining = page.more.then_some(page.count - PAGE_SIZE);
        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            self.next = first_page();
            return Ok(());
        };
        self.next.key = [&last.key[..], &[0]].concat().into();
        if self.next.revision == 0 {
            self.next.revision = page.header.map_or(0, |header| header.revision);
        }
        Ok(())
    }

    fn client(&mut self) -> &mut FailoverClient {
        &mut self.client
    }
}

fn first_page() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "load/fill/".into(),
        range_end: "load/fill0".into(),
        limit: PAGE_SIZE,
        ..Default::default()
    }
}

/// Repeatedly lists the keys that [`fill`] wrote.
pub async fn pages(target: &Arc<Target>, clients: usize, timing: Timing) -> anyhow::Result<()> {
    let pager = |index| Pager {
        client: FailoverClient::new(target, index),
        next: first_page(),
        remaining: None,
    };
    measure::run(timing, (0..clients).map(pager).collect())
        .await?
        .report
        .ensure_no_failures()?
        .print("pages");
    Ok(())
}

/// Measures the time until each client's endpoint has served a linearizable read.
pub async fn wait(target: &Arc<Target>, clients: usize, timing: Timing) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let mut samples = Vec::new();
    for index in 0..clients {
        while let Err(error) = FailoverClient::new(target, index).range(first_read()).await {
            anyhow::ensure!(started_at.elapsed() < timing.duration, "no response: {error}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        samples.push(measure::Sample::now(started_at.elapsed()));
    }
    Report::from_samples(samples, started_at.elapsed()).print("first answers");
    Ok(())
}

fn first_read() -> pb::RangeRequest {
    pb::RangeRequest { key: "load/fill/00000000".into(), ..Default::default() }
}

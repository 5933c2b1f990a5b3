//! Sends the writes of a write probe, and reads back those that were acknowledged.
//!
//! Every write has an ID of its own. A write that failed or timed out may or may not be stored, so
//! it is never read. An acknowledged write counts as lost only if reads succeed and lack it.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::StreamExt;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Limited};
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep, timeout},
};

use super::send_on_new_connection;
use crate::chaos::custom::{
    client::{Client, Container},
    scenario::{Operation, Rendered},
};

/// How long a write may be missing before it counts as lost, so that a replica can catch up.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long reads may fail before the verification does.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const CONCURRENT_READS: usize = 4;
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The container runtimes drop the output of a command beyond this size.
const OUTPUT_BYTES_MAX: usize = 16 << 10;

/// The IDs count up from the time in microseconds, so no earlier run has used them. They have 16
/// digits, and are exact in a double.
fn new_id() -> u64 {
    static NEXT: LazyLock<AtomicU64> =
        LazyLock::new(|| AtomicU64::new(jiff::Timestamp::now().as_microsecond().unsigned_abs()));
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// An operation, with the address of its Service if it is an HTTP request.
#[derive(Clone)]
pub struct Resolved {
    pub operation: Operation,
    pub address: Option<SocketAddr>,
}

/// Runs an operation as a client. Must be used in the client's network namespace.
pub struct Executor {
    resolved: Resolved,
    client: Client,
    container: OnceCell<Container>,
}

struct Reply {
    /// `None` for a command, which has exited with 0.
    status: Option<StatusCode>,
    output: Bytes,
}

impl Executor {
    pub fn new(resolved: Resolved, client: Client) -> Self {
        Self { resolved, client, container: OnceCell::new() }
    }

    /// Returns the ID of the write if it was acknowledged.
    pub async fn write(&self, deadline: Duration) -> Result<u64> {
        let id = new_id();
        if let Some(status) = self.execute(&[id], Method::POST, deadline).await?.status {
            ensure!(status.is_success(), "{status}");
        }
        Ok(id)
    }

    /// Returns those of `ids` that are stored.
    async fn read(&self, ids: &[u64]) -> Result<Vec<u64>> {
        let reply = timeout(READ_TIMEOUT, self.execute(ids, Method::GET, READ_TIMEOUT)).await;
        let Reply { status, output } = reply.context("no response")??;
        match status {
            Some(StatusCode::NOT_FOUND | StatusCode::GONE) => return Ok(Vec::new()),
            Some(status) => ensure!(status.is_success(), "{status}"),
            None => ensure!(output.len() < OUTPUT_BYTES_MAX, "the command prints over 16 KiB"),
        }
        Ok(mentioned_ids(&output, ids))
    }

    async fn execute(&self, ids: &[u64], method: Method, deadline: Duration) -> Result<Reply> {
        match self.resolved.operation.render(ids, method)? {
            Rendered::Request(request) => {
                let address = self.resolved.address.context("the Service is not resolved")?;
                let (response, _connection) = send_on_new_connection(address, *request).await?;
                let status = Some(response.status());
                let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
                Ok(Reply { status, output: body.map_err(anyhow::Error::from_boxed)?.to_bytes() })
            }
            Rendered::Command(command) => {
                let container = self.container.get_or_try_init(|| self.client.container()).await?;
                Ok(Reply { status: None, output: container.exec(command, deadline).await?.into() })
            }
        }
    }

    /// Returns those of the acknowledged `ids` that are not stored.
    pub async fn find_lost(&self, ids: BTreeSet<u64>) -> Result<BTreeSet<u64>> {
        let batch_size = self.resolved.operation.batch_size().unwrap_or(usize::MAX);
        find_lost(ids, batch_size, async |batch| self.read(batch).await).await
    }

    /// Checks that this operation can tell a stored write from a lost one.
    pub async fn check_verification(&self, acknowledged: u64) -> Result<()> {
        ensure!(
            self.find_lost([acknowledged].into()).await?.is_empty(),
            "its output lacks the ID {acknowledged}, which was written before any fault"
        );
        // An error is acceptable here, because it never counts as a stored write.
        let unwritten = new_id();
        ensure!(
            self.read(&[unwritten]).await.unwrap_or_default().is_empty(),
            "its output has the ID {unwritten}, which was never written"
        );
        Ok(())
    }
}

/// Those of `ids` that occur in `output` as whole numbers.
fn mentioned_ids(output: &[u8], ids: &[u64]) -> Vec<u64> {
    let numbers: BTreeSet<u64> = output
        .split(|byte| !byte.is_ascii_digit())
        .filter_map(|digits| str::from_utf8(digits).ok()?.parse().ok())
        .collect();
    ids.iter().copied().filter(|id| numbers.contains(id)).collect()
}

async fn find_lost(
    mut missing: BTreeSet<u64>,
    batch_size: usize,
    read: impl AsyncFn(&[u64]) -> Result<Vec<u64>>,
) -> Result<BTreeSet<u64>> {
    let mut first_miss: Option<Instant> = None;
    let mut last_progress = Instant::now();
    while !missing.is_empty() {
        let is_last_pass = first_miss.is_some_and(|time| time.elapsed() >= VISIBILITY_TIMEOUT);
        let count = missing.len();
        let result = remove_stored(&mut missing, batch_size, &read).await;
        if missing.len() < count {
            last_progress = Instant::now();
        }
        match result {
            Ok(()) if is_last_pass || missing.is_empty() => break,
            Ok(()) => first_miss = first_miss.or(Some(Instant::now())),
            Err(error) if last_progress.elapsed() >= FAILURE_TIMEOUT => {
                return Err(error.context(format!("cannot read {} writes", missing.len())));
            }
            Err(_) => {}
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(missing)
}

/// Reads each of `missing` once, and stops at the first error.
async fn remove_stored(
    missing: &mut BTreeSet<u64>,
    batch_size: usize,
    read: &impl AsyncFn(&[u64]) -> Result<Vec<u64>>,
) -> Result<()> {
    let ids: Vec<u64> = missing.iter().copied().collect();
    let mut reads = futures::stream::iter(ids.chunks(batch_size))
        .map(|batch| read(batch))
        .buffer_unordered(CONCURRENT_READS);
    while let Some(stored) = reads.next().await {
        for id in stored? {
            missing.remove(&id);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn id_must_occur_as_a_whole_number() {
        assert_eq!(mentioned_ids(br#"[{"id":12},"row-34",567]"#, &[12, 34, 56]), [12, 34]);
    }

    #[tokio::test(start_paused = true)]
    async fn write_is_lost_only_if_it_stays_missing() {
        let start = Instant::now();
        let read = async |batch: &[u64]| {
            ensure!(start.elapsed() > FAILURE_TIMEOUT / 2, "starting");
            let has_caught_up = start.elapsed() > (FAILURE_TIMEOUT + VISIBILITY_TIMEOUT) / 2;
            Ok(batch.iter().copied().filter(|id| *id == 1 || (*id == 2 && has_caught_up)).collect())
        };
        assert_eq!(find_lost([1, 2, 3].into(), 2, read).await.unwrap(), [3].into());
    }

    #[tokio::test(start_paused = true)]
    async fn failing_reads_are_an_error_and_not_a_loss() {
        let error =
            find_lost([1].into(), usize::MAX, async |_| bail!("refused")).await.unwrap_err();
        assert_eq!(format!("{error:#}"), "cannot read 1 writes: refused");
    }
}

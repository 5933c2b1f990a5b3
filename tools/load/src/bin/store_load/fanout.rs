//! Watch fan-out: many watchers of one prefix on a few connections, and the delay until each
//! watcher receives each put.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use kontiki_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message;

use crate::grpc::GrpcConnection;
use crate::measure::{Report, Sample};
use crate::target::{FailoverClient, Target};

/// Number of watcher connections, with one stream each.
const CONNECTIONS: usize = 10;
/// Number of connections with idle watches, and of watches per connection.
const IDLE_CONNECTIONS: usize = 100;
const IDLE_WATCHES: usize = 10;
const PUTS: usize = 200;
/// Number of concurrent writers in the `burst` workload, and their total number of puts.
pub const WRITERS: usize = 64;
const BURST_PUTS: usize = 1000;
/// Number of warm-up puts that every watcher receives before the measurement.
const WARM_UP_PUTS: usize = 20;
/// Timeout for creating the watches, and for events to reach every watcher.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Length of the send timestamp at the start of each value.
const TIMESTAMP_BYTES: usize = 8;

/// Prefixes values with a timestamp relative to the start of the run, and computes each watch
/// event's latency from that timestamp.
#[derive(Clone, Copy)]
struct Clock(Instant);

impl Clock {
    fn stamp(self, value: &Bytes) -> Bytes {
        let now = u64::try_from(self.0.elapsed().as_nanos()).unwrap_or_default();
        [&now.to_be_bytes()[..], value].concat().into()
    }

    fn since(self, value: &[u8]) -> anyhow::Result<Duration> {
        let stamp = value.first_chunk::<TIMESTAMP_BYTES>().context("an event has no timestamp")?;
        Ok(self.0.elapsed().saturating_sub(Duration::from_nanos(u64::from_be_bytes(*stamp))))
    }
}

/// The needed subset of `WatchResponse`. Decoding is minimal because the watchers share the CPUs
/// with the members.
#[derive(Clone, PartialEq, Message)]
struct SlimWatchResponse {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(string, tag = "6")]
    cancel_reason: String,
    #[prost(message, repeated, tag = "11")]
    events: Vec<SlimEvent>,
}

#[derive(Clone, PartialEq, Message)]
struct SlimEvent {
    #[prost(message, optional, tag = "2")]
    kv: Option<SlimKeyValue>,
}

#[derive(Clone, PartialEq, Message)]
struct SlimKeyValue {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

/// Opens a stream and creates one watch per prefix.
async fn open_watches(
    target: &Target,
    index: usize,
    prefixes: &[String],
) -> anyhow::Result<GrpcConnection> {
    let request = |prefix: &String| {
        let key = format!("{prefix}/").into();
        let range_end = format!("{prefix}0").into();
        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key,
            range_end,
            ..Default::default()
        });
        pb::WatchRequest { request_union: Some(create) }
    };
    let mut connection = target.connect(index).await?;
    connection
        .start_call(
            "/etcdserverpb.Watch/Watch",
            &prefixes.iter().map(request).collect::<Vec<_>>(),
            true,
        )
        .await?;
    for _ in prefixes {
        let response = next_response(&mut connection).await?;
        anyhow::ensure!(
            response.created && !response.canceled,
            "the watch was not created: {}",
            response.cancel_reason
        );
    }
    Ok(connection)
}

async fn next_response(connection: &mut GrpcConnection) -> anyhow::Result<SlimWatchResponse> {
    Ok(SlimWatchResponse::decode(connection.message().await?.context("a stream ended")?)?)
}

/// Opens streams with watches on prefixes that are never written. They stay open until dropped.
pub async fn open_idle_watches(target: &Target) -> anyhow::Result<Vec<GrpcConnection>> {
    let mut streams = Vec::new();
    for index in 0..IDLE_CONNECTIONS {
        let prefixes: Vec<_> = (0..IDLE_WATCHES)
            .map(|watch| format!("{}/quiet/{index}-{watch}", target.key_prefix))
            .collect();
        streams.push(
            tokio::time::timeout(WATCH_TIMEOUT, open_watches(target, index, &prefixes))
                .await
                .context("timed out starting the watches")??,
        );
    }
    Ok(streams)
}

/// One connection's watchers. `warm_up_events` counts the warm-up events of all connections.
struct WatchStream {
    connection: GrpcConnection,
    watchers: usize,
    clock: Clock,
    warm_up_events: Arc<AtomicUsize>,
}

impl WatchStream {
    async fn open(
        target: &Target,
        index: usize,
        watchers: usize,
        clock: Clock,
        warm_up_events: Arc<AtomicUsize>,
    ) -> anyhow::Result<Self> {
        let connection =
            open_watches(target, index, &vec![format!("{}/fanout", target.key_prefix); watchers])
                .await?;
        Ok(Self { connection, watchers, clock, warm_up_events })
    }

    /// Reads until every watcher has received every put; returns each event's arrival time and
    /// latency.
    async fn collect_samples(mut self, puts: usize) -> anyhow::Result<Vec<Sample>> {
        let mut samples = Vec::with_capacity(puts * self.watchers);
        let mut warm_up_remaining = self.watchers * WARM_UP_PUTS;
        while samples.len() < puts * self.watchers {
            let response = next_response(&mut self.connection).await?;
            anyhow::ensure!(!response.canceled, "a watch ended: {}", response.cancel_reason);
            for event in response.events {
                if warm_up_remaining > 0 {
                    warm_up_remaining -= 1;
                    self.warm_up_events.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                let value = event.kv.context("an event has no key")?.value;
                samples.push(Sample::now(self.clock.since(&value)?));
            }
        }
        Ok(samples)
    }
}

async fn put(client: &mut FailoverClient, clock: Clock, index: usize) -> anyhow::Result<()> {
    let key = format!("{}/fanout/{index:08}", client.target().key_prefix).into();
    let value = clock.stamp(&client.target().value(index));
    client.put(pb::PutRequest { key, value, ..Default::default() }).await?;
    Ok(())
}

/// Runs the fan-out workload. Each of the `writers` sends sequential puts on its own connection.
pub async fn run(target: &Arc<Target>, watchers: usize, writers: usize) -> anyhow::Result<()> {
    let puts = if writers == 1 { PUTS } else { BURST_PUTS };
    let clock = Clock(Instant::now());
    let warm_up_events = Arc::new(AtomicUsize::new(0));
    let mut streams = Vec::new();
    for index in 0..CONNECTIONS {
        let share = watchers / CONNECTIONS + usize::from(index < watchers % CONNECTIONS);
        let opening = WatchStream::open(target, index, share, clock, warm_up_events.clone());
        streams.push(
            tokio::time::timeout(WATCH_TIMEOUT, opening)
                .await
                .context("timed out starting the watches")??,
        );
    }
    let collectors: Vec<_> =
        streams.into_iter().map(|stream| tokio::spawn(stream.collect_samples(puts))).collect();
    let mut client = FailoverClient::new(target, 0);
    for index in 0..WARM_UP_PUTS {
        put(&mut client, clock, index).await?;
    }
    let started_at = Instant::now();
    while warm_up_events.load(Ordering::Relaxed) < WARM_UP_PUTS * watchers {
        anyhow::ensure!(started_at.elapsed() < WATCH_TIMEOUT, "timed out waiting for watch events");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let started_at = Instant::now();
    let writer_tasks = (0..writers).map(|writer| {
        let mut client = FailoverClient::new(target, writer);
        tokio::spawn(async move {
            for index in (WARM_UP_PUTS + writer..WARM_UP_PUTS + puts).step_by(writers) {
                put(&mut client, clock, index).await?;
            }
            anyhow::Ok(())
        })
    });
    for written in futures::future::join_all(writer_tasks).await {
        written??;
    }
    let mut samples = Vec::new();
    for stream in collectors {
        samples.extend(
            tokio::time::timeout(WATCH_TIMEOUT, stream)
                .await
                .context("timed out waiting for watch events")???,
        );
    }
    Report::from_samples(samples, started_at.elapsed()).print("events");
    Ok(())
}

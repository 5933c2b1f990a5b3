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

use crate::grpc::Wire;
use crate::measure::Report;
use crate::target::{Link, Target};

/// Number of watcher connections, with one stream each.
const CONNECTIONS: usize = 10;
/// Number of connections with idle watches, and of watches per connection.
const QUIET_CONNECTIONS: usize = 100;
const QUIET_WATCHES: usize = 10;
const PUTS: usize = 200;
/// Number of concurrent writers in the `burst` workload, and their total number of puts.
pub const WRITERS: usize = 64;
const PUTS_AT_ONCE: usize = 1000;
/// Number of warm-up puts that every watcher receives before the measurement.
const WARM_UP_PUTS: usize = 20;
/// Timeout for creating the watches, and for events to reach every watcher.
const DEADLINE: Duration = Duration::from_secs(60);
/// Length of the send timestamp at the start of each value.
const STAMP_BYTES: usize = 8;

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
        let stamp = value.first_chunk::<STAMP_BYTES>().context("an event has no timestamp")?;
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
    events: Vec<Change>,
}

#[derive(Clone, PartialEq, Message)]
struct Change {
    #[prost(message, optional, tag = "2")]
    kv: Option<Changed>,
}

#[derive(Clone, PartialEq, Message)]
struct Changed {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

/// Opens a stream and creates one watch per prefix.
async fn begin(target: &Target, number: usize, prefixes: &[String]) -> anyhow::Result<Wire> {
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
    let mut wire = target.connect(number).await?;
    wire.begin(
        "/etcdserverpb.Watch/Watch",
        &prefixes.iter().map(request).collect::<Vec<_>>(),
        true,
    )
    .await?;
    for _ in prefixes {
        let answer = next(&mut wire).await?;
        anyhow::ensure!(
            answer.created && !answer.canceled,
            "the watch was not created: {}",
            answer.cancel_reason
        );
    }
    Ok(wire)
}

async fn next(wire: &mut Wire) -> anyhow::Result<SlimWatchResponse> {
    Ok(SlimWatchResponse::decode(wire.message().await?.context("a stream ended")?)?)
}

/// Opens streams with watches on prefixes that are never written. They stay open until dropped.
pub async fn quiet(target: &Target) -> anyhow::Result<Vec<Wire>> {
    let mut streams = Vec::new();
    for number in 0..QUIET_CONNECTIONS {
        let prefixes: Vec<_> = (0..QUIET_WATCHES)
            .map(|watch| format!("{}/quiet/{number}-{watch}", target.run))
            .collect();
        streams.push(
            tokio::time::timeout(DEADLINE, begin(target, number, &prefixes))
                .await
                .context("timed out starting the watches")??,
        );
    }
    Ok(streams)
}

/// One connection's watchers. `warm` counts the warm-up events of all connections.
struct Stream {
    wire: Wire,
    watchers: usize,
    clock: Clock,
    warm: Arc<AtomicUsize>,
}

impl Stream {
    async fn open(
        target: &Target,
        number: usize,
        watchers: usize,
        clock: Clock,
        warm: Arc<AtomicUsize>,
    ) -> anyhow::Result<Self> {
        let wire = begin(target, number, &vec![format!("{}/fanout", target.run); watchers]).await?;
        Ok(Self { wire, watchers, clock, warm })
    }

    /// Reads until every watcher has received every put; returns each event's arrival time and
    /// latency.
    async fn follow(mut self, puts: usize) -> anyhow::Result<Vec<(Instant, Duration)>> {
        let mut seen = Vec::with_capacity(puts * self.watchers);
        let mut before = self.watchers * WARM_UP_PUTS;
        while seen.len() < puts * self.watchers {
            let answer = next(&mut self.wire).await?;
            anyhow::ensure!(!answer.canceled, "a watch ended: {}", answer.cancel_reason);
            for event in answer.events {
                if before > 0 {
                    before -= 1;
                    self.warm.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                let value = event.kv.context("an event has no key")?.value;
                seen.push((Instant::now(), self.clock.since(&value)?));
            }
        }
        Ok(seen)
    }
}

async fn put(link: &mut Link, clock: Clock, number: usize) -> anyhow::Result<()> {
    let key = format!("{}/fanout/{number:08}", link.target().run).into();
    let value = clock.stamp(&link.target().value(number));
    link.put(pb::PutRequest { key, value, ..Default::default() }).await?;
    Ok(())
}

/// Runs the fan-out workload. Each of the `writers` sends sequential puts on its own connection.
pub async fn run(target: &Arc<Target>, watchers: usize, writers: usize) -> anyhow::Result<()> {
    let puts = if writers == 1 { PUTS } else { PUTS_AT_ONCE };
    let clock = Clock(Instant::now());
    let warm = Arc::new(AtomicUsize::new(0));
    let mut streams = Vec::new();
    for number in 0..CONNECTIONS {
        let share = watchers / CONNECTIONS + usize::from(number < watchers % CONNECTIONS);
        let opening = Stream::open(target, number, share, clock, warm.clone());
        streams.push(
            tokio::time::timeout(DEADLINE, opening)
                .await
                .context("timed out starting the watches")??,
        );
    }
    let following: Vec<_> =
        streams.into_iter().map(|stream| tokio::spawn(stream.follow(puts))).collect();
    let mut link = Link::new(target, 0);
    for number in 0..WARM_UP_PUTS {
        put(&mut link, clock, number).await?;
    }
    let begin = Instant::now();
    while warm.load(Ordering::Relaxed) < WARM_UP_PUTS * watchers {
        anyhow::ensure!(begin.elapsed() < DEADLINE, "timed out waiting for watch events");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let begin = Instant::now();
    let writing = (0..writers).map(|writer| {
        let mut link = Link::new(target, writer);
        tokio::spawn(async move {
            for number in (WARM_UP_PUTS + writer..WARM_UP_PUTS + puts).step_by(writers) {
                put(&mut link, clock, number).await?;
            }
            anyhow::Ok(())
        })
    });
    for written in futures::future::join_all(writing).await {
        written??;
    }
    let mut seen = Vec::new();
    for stream in following {
        seen.extend(
            tokio::time::timeout(DEADLINE, stream)
                .await
                .context("timed out waiting for watch events")???,
        );
    }
    Report::of(seen, begin.elapsed()).print("events");
    Ok(())
}

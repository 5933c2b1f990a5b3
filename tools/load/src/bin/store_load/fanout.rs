//! Watch fan-out: many watchers of one prefix on a few connections, and the delay until each watcher receives each put.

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

/// One stream each.
const CONNECTIONS: usize = 10;
/// Connections whose watches hear of nothing, and how many each has.
const QUIET_CONNECTIONS: usize = 100;
const QUIET_WATCHES: usize = 10;
const PUTS: usize = 200;
/// Writers that put at the same time, where several do, and how many puts they share.
pub const WRITERS: usize = 64;
const PUTS_AT_ONCE: usize = 1000;
/// Puts of which every watcher hears before the count begins.
const BEFORE: usize = 20;
/// How long watches may take to begin, or events to reach every watcher.
const DEADLINE: Duration = Duration::from_secs(60);
/// A value begins with the time of its put in so many bytes.
const STAMP_BYTES: usize = 8;

/// Time since the run began, which goes through the store and back into this process.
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

/// As much of a response as is looked at: watchers share the processors with the members.
#[derive(Clone, PartialEq, Message)]
struct Heard {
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

/// A stream on which watches have begun, each of the keys below a prefix.
async fn begin(target: &Target, number: usize, prefixes: &[String]) -> anyhow::Result<Wire> {
    let request = |prefix: &String| {
        let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest { key, range_end, ..Default::default() });
        pb::WatchRequest { request_union: Some(create) }
    };
    let mut wire = target.connect(number).await?;
    wire.begin("/etcdserverpb.Watch/Watch", &prefixes.iter().map(request).collect::<Vec<_>>(), true).await?;
    for _ in prefixes {
        let answer = next(&mut wire).await?;
        anyhow::ensure!(answer.created && !answer.canceled, "the watch was not created: {}", answer.cancel_reason);
    }
    Ok(wire)
}

async fn next(wire: &mut Wire) -> anyhow::Result<Heard> {
    Ok(Heard::decode(wire.message().await?.context("a stream ended")?)?)
}

/// Streams with watches of what nobody writes; they last as long as they are kept.
pub async fn quiet(target: &Target) -> anyhow::Result<Vec<Wire>> {
    let mut streams = Vec::new();
    for number in 0..QUIET_CONNECTIONS {
        let prefixes: Vec<_> = (0..QUIET_WATCHES).map(|watch| format!("{}/quiet/{number}-{watch}", target.run)).collect();
        streams.push(
            tokio::time::timeout(DEADLINE, begin(target, number, &prefixes))
                .await
                .context("timed out starting the watches")??,
        );
    }
    Ok(streams)
}

/// What one connection's watchers saw, and how many events of the warm-up all connections have seen.
struct Stream {
    wire: Wire,
    watchers: usize,
    clock: Clock,
    warm: Arc<AtomicUsize>,
}

impl Stream {
    async fn open(target: &Target, number: usize, watchers: usize, clock: Clock, warm: Arc<AtomicUsize>) -> anyhow::Result<Self> {
        let wire = begin(target, number, &vec![format!("{}/fanout", target.run); watchers]).await?;
        Ok(Self { wire, watchers, clock, warm })
    }

    /// Until every watcher has seen every put.
    async fn follow(mut self, puts: usize) -> anyhow::Result<Vec<(Instant, Duration)>> {
        let mut seen = Vec::with_capacity(puts * self.watchers);
        let mut before = self.watchers * BEFORE;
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

/// `writers` put one after the other, each on a connection of its own.
pub async fn run(target: &Arc<Target>, watchers: usize, writers: usize) -> anyhow::Result<()> {
    let puts = if writers == 1 { PUTS } else { PUTS_AT_ONCE };
    let clock = Clock(Instant::now());
    let warm = Arc::new(AtomicUsize::new(0));
    let mut streams = Vec::new();
    for number in 0..CONNECTIONS {
        let share = watchers / CONNECTIONS + usize::from(number < watchers % CONNECTIONS);
        let opening = Stream::open(target, number, share, clock, warm.clone());
        streams.push(tokio::time::timeout(DEADLINE, opening).await.context("timed out starting the watches")??);
    }
    let following: Vec<_> = streams.into_iter().map(|stream| tokio::spawn(stream.follow(puts))).collect();
    let mut link = Link::new(target, 0);
    for number in 0..BEFORE {
        put(&mut link, clock, number).await?;
    }
    let begin = Instant::now();
    while warm.load(Ordering::Relaxed) < BEFORE * watchers {
        anyhow::ensure!(begin.elapsed() < DEADLINE, "timed out waiting for watch events");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let begin = Instant::now();
    let writing = (0..writers).map(|writer| {
        let mut link = Link::new(target, writer);
        tokio::spawn(async move {
            for number in (BEFORE + writer..BEFORE + puts).step_by(writers) {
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
        seen.extend(tokio::time::timeout(DEADLINE, stream).await.context("timed out waiting for watch events")???);
    }
    Report::of(seen, begin.elapsed()).print("events");
    Ok(())
}

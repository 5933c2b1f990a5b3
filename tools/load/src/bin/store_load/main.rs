//! A load generator for any etcd v3 cluster: `store_load ENDPOINT,... CLIENTS SECONDS [VALUE_BYTES
//! [WORK [KEYS]]]`.
//!
//! Each client has its own connection, sends one request at a time, and moves to the next endpoint
//! on failure. The output is one line with throughput and latency. TLS is not supported. Workloads:
//!
//! - `put`: writes numbered keys, then checks that each acknowledged key exists with its
//!   acknowledged revision. Without WORK it runs the same with no warm-up, for use during fault
//!   injection.
//! - `slow`: `put` with a pause after each request, to measure gaps rather than throughput.
//! - `watched`: `put` with 1000 watches on 100 connections, each on its own idle prefix, like those
//!   of API servers.
//! - `read`: reads one of KEYS keys. `range`: reads all KEYS keys. `txn`: compares the revision of
//!   the client's key, then puts, else gets.
//! - `fanout`: CLIENTS watchers on a few connections, and 200 sequential puts. SECONDS is ignored.
//! - `burst`: the same with 1000 puts from 64 writers.
//! - `fill`: writes KEYS keys, the same in every run, as fast as possible. SECONDS is the time
//!   limit.
//! - `page`: lists those keys in pages of 500, each of which must report the remaining count.
//! - `wait`: waits at most SECONDS until each client has read from its own endpoint.
//! - `echo`: puts to `store_load serve-echo ADDRESS`, a no-op server: the upper bound of what a
//!   client can measure.
//!
//! `LOAD_CLIENT=stock` makes the unary calls with tonic instead of the minimal HTTP/2 client.
//! Watches always use the latter.

mod echo;
mod fanout;
mod grpc;
mod key_counter;
mod measure;
mod puts;
mod target;
mod workloads;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use measure::Timing;
use target::Target;

const USAGE: &str = "usage: store_load ENDPOINT,... CLIENTS SECONDS [VALUE_BYTES [WORK [KEYS]]], \
                     or store_load serve-echo ADDRESS";
/// Unmeasured initial period, in which connections are opened and caches fill.
const WARM_UP: Duration = Duration::from_secs(1);
/// Pause after each request of the `slow` workload.
const SLOW_DELAY: Duration = Duration::from_millis(10);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let first = arguments.first().context(USAGE)?;
    if first == "serve-echo" {
        return echo::serve(arguments.get(1).context(USAGE)?.parse().context("ADDRESS")?).await;
    }
    let clients: usize = arguments.get(1).context(USAGE)?.parse().context("CLIENTS")?;
    let duration =
        Duration::from_secs(arguments.get(2).context(USAGE)?.parse().context("SECONDS")?);
    let bytes: usize =
        arguments.get(3).map_or(Ok(256), |bytes| bytes.parse()).context("VALUE_BYTES")?;
    let workload = arguments.get(4).map(String::as_str);
    let keys: usize = arguments.get(5).map_or(Ok(10_000), |keys| keys.parse()).context("KEYS")?;
    let target = Arc::new(Target::new(first, bytes, kontiki_load::settings::is_stock_client()?));
    let timing = Timing { warm_up: WARM_UP, duration, delay: Duration::ZERO };
    let without_warm_up = Timing { warm_up: Duration::ZERO, ..timing };
    match workload {
        None => puts::run(&target, clients, without_warm_up).await,
        Some("put") => puts::run(&target, clients, timing).await,
        Some("slow") => {
            puts::run(&target, clients, Timing { delay: SLOW_DELAY, ..without_warm_up }).await
        }
        Some("watched") => {
            let _idle_watches = fanout::open_idle_watches(&target).await?;
            puts::run(&target, clients, timing).await
        }
        Some("read") => workloads::read(&target, clients, timing, keys).await,
        Some("range") => workloads::range(&target, clients, timing, keys).await,
        Some("txn") => workloads::transactions(&target, clients, timing).await,
        Some("fanout") => fanout::run(&target, clients, 1).await,
        Some("burst") => fanout::run(&target, clients, fanout::WRITERS).await,
        Some("fill") => workloads::fill(&target, clients, without_warm_up, keys).await,
        Some("page") => workloads::pages(&target, clients, timing).await,
        Some("wait") => workloads::wait(&target, clients, without_warm_up).await,
        Some("echo") => echo::run(&target, clients, timing).await,
        Some(other) => anyhow::bail!("unknown workload {other}; {USAGE}"),
    }
}

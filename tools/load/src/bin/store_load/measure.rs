//! Runs clients that repeat one operation, and reports throughput and latency.

use std::time::{Duration, Instant};

use tonic::Status;

use crate::target::FailoverClient;

/// One client of a workload.
pub trait LoadClient: Send + 'static {
    /// Sends one request and processes the response.
    fn send_request(&mut self) -> impl Future<Output = Result<(), Status>> + Send;
    fn client(&mut self) -> &mut FailoverClient;
    /// Whether the client has more requests to send.
    fn has_more(&self) -> bool {
        true
    }
}

/// The timing of a measurement.
#[derive(Clone, Copy)]
pub struct Timing {
    /// Responses in this initial period are not counted.
    pub warm_up: Duration,
    pub duration: Duration,
    /// Delay after each request.
    pub delay: Duration,
}

/// A completed operation, ordered by its completion time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Sample {
    completed_at: Instant,
    latency: Duration,
}

impl Sample {
    /// An operation that has just completed.
    pub fn now(latency: Duration) -> Self {
        Self { completed_at: Instant::now(), latency }
    }
}

/// The results of a measurement.
#[derive(Default)]
pub struct Report {
    /// One sample for each successful request.
    samples: Vec<Sample>,
    elapsed: Duration,
    failures: usize,
    /// The error of one failed request, as an example.
    error: Option<Status>,
    /// Number of responses during the warm-up.
    warm_up_responses: usize,
}

pub struct Outcome<A> {
    pub report: Report,
    /// The clients in their final state.
    pub clients: Vec<A>,
}

/// Runs all clients concurrently.
pub async fn run<A: LoadClient>(timing: Timing, clients: Vec<A>) -> anyhow::Result<Outcome<A>> {
    let measure_from = Instant::now() + timing.warm_up;
    let running: Vec<_> = clients
        .into_iter()
        .map(|client| tokio::spawn(run_client(client, measure_from, timing)))
        .collect();
    let mut total = Report::default();
    let mut clients = Vec::new();
    for client in running {
        let (report, client) = client.await?;
        total.samples.extend(report.samples);
        total.failures += report.failures;
        total.error = report.error.or(total.error);
        clients.push(client);
    }
    total.elapsed = measure_from.elapsed();
    total.samples.sort_unstable();
    let warm_up_responses =
        total.samples.partition_point(|sample| sample.completed_at < measure_from);
    total.samples.drain(..warm_up_responses);
    total.warm_up_responses = warm_up_responses;
    Ok(Outcome { report: total, clients })
}

async fn run_client<A: LoadClient>(
    mut client: A,
    measure_from: Instant,
    timing: Timing,
) -> (Report, A) {
    let mut report = Report::default();
    let deadline = measure_from + timing.duration;
    while Instant::now() < deadline && client.has_more() {
        let started_at = Instant::now();
        match client.send_request().await {
            Ok(()) => report.samples.push(Sample::now(started_at.elapsed())),
            Err(error) => {
                if started_at >= measure_from {
                    report.failures += 1;
                    report.error = Some(error);
                }
                client.client().fail_over();
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        if !timing.delay.is_zero() {
            tokio::time::sleep(timing.delay).await;
        }
    }
    (report, client)
}

impl Report {
    /// Builds a report from samples collected without a `Timing`.
    pub fn from_samples(mut samples: Vec<Sample>, elapsed: Duration) -> Self {
        samples.sort_unstable();
        Self { samples, elapsed, ..Self::default() }
    }

    /// Fails if any request failed. Errors invalidate a result unless the workload measures
    /// availability.
    pub fn ensure_no_failures(self) -> anyhow::Result<Self> {
        match self.error {
            Some(error) => {
                Err(anyhow::Error::from(error).context(format!("{} unanswered", self.failures)))
            }
            None => Ok(self),
        }
    }

    pub fn print(&self, label: &str) {
        let mut latencies: Vec<Duration> =
            self.samples.iter().map(|sample| sample.latency).collect();
        latencies.sort_unstable();
        let quantile = |fraction: f64| {
            latencies.get((latencies.len() as f64 * fraction) as usize).copied().unwrap_or_default()
        };
        let gap = self
            .samples
            .windows(2)
            .map(|pair| pair[1].completed_at - pair[0].completed_at)
            .max()
            .unwrap_or_default();
        let elapsed = self.elapsed.as_secs_f64();
        println!(
            "{} {label} in {elapsed:.1} s: {:.0}/s, p50 {:?}, p99 {:?}, longest gap {gap:?}, \
             unanswered {}, {} before the count",
            latencies.len(),
            latencies.len() as f64 / elapsed,
            quantile(0.5),
            quantile(0.99),
            self.failures,
            self.warm_up_responses,
        );
    }
}

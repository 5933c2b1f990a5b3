//! Runs clients that repeat one operation, and reports throughput and latency.

use std::time::{Duration, Instant};

use tonic::Status;

use crate::target::Link;

/// One client of a workload.
pub trait Act: Send + 'static {
    /// Sends one request and processes the response.
    fn act(&mut self) -> impl Future<Output = Result<(), Status>> + Send;
    fn link(&mut self) -> &mut Link;
    /// Whether the client has more requests to send.
    fn more(&self) -> bool {
        true
    }
}

/// The timing of a measurement.
#[derive(Clone, Copy)]
pub struct Plan {
    /// Responses in this initial period are not counted.
    pub warm_up: Duration,
    pub counted: Duration,
    /// Delay after each request.
    pub pause: Duration,
}

/// The results of a measurement.
#[derive(Default)]
pub struct Report {
    /// Completion time and latency of each successful request.
    answers: Vec<(Instant, Duration)>,
    elapsed: Duration,
    unanswered: usize,
    /// The error of one failed request, as an example.
    refusal: Option<Status>,
    /// Number of responses during the warm-up.
    before: usize,
}

/// Runs all clients concurrently, and returns them with the report so that the caller can inspect
/// their state.
pub async fn run<A: Act>(plan: Plan, clients: Vec<A>) -> anyhow::Result<(Report, Vec<A>)> {
    let from = Instant::now() + plan.warm_up;
    let running: Vec<_> =
        clients.into_iter().map(|client| tokio::spawn(one(client, from, plan))).collect();
    let mut all = Report::default();
    let mut clients = Vec::new();
    for client in running {
        let (report, client) = client.await?;
        all.answers.extend(report.answers);
        all.unanswered += report.unanswered;
        all.refusal = report.refusal.or(all.refusal);
        clients.push(client);
    }
    all.elapsed = from.elapsed();
    all.answers.sort_unstable();
    let before = all.answers.partition_point(|(when, _)| *when < from);
    all.answers.drain(..before);
    all.before = before;
    Ok((all, clients))
}

async fn one<A: Act>(mut client: A, from: Instant, plan: Plan) -> (Report, A) {
    let mut report = Report::default();
    let until = from + plan.counted;
    while Instant::now() < until && client.more() {
        let begin = Instant::now();
        match client.act().await {
            Ok(()) => report.answers.push((Instant::now(), begin.elapsed())),
            Err(refusal) => {
                if begin >= from {
                    report.unanswered += 1;
                    report.refusal = Some(refusal);
                }
                client.link().next();
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        if !plan.pause.is_zero() {
            tokio::time::sleep(plan.pause).await;
        }
    }
    (report, client)
}

impl Report {
    /// Builds a report from samples collected without a `Plan`.
    pub fn of(mut answers: Vec<(Instant, Duration)>, elapsed: Duration) -> Self {
        answers.sort_unstable();
        Self { answers, elapsed, ..Self::default() }
    }

    /// Fails if any request failed. Errors invalidate a result unless the workload measures
    /// availability.
    pub fn all_answered(self) -> anyhow::Result<Self> {
        match self.refusal {
            Some(refusal) => {
                Err(anyhow::Error::from(refusal).context(format!("{} unanswered", self.unanswered)))
            }
            None => Ok(self),
        }
    }

    pub fn print(&self, what: &str) {
        let mut times: Vec<Duration> = self.answers.iter().map(|(_, time)| *time).collect();
        times.sort_unstable();
        let at = |part: f64| {
            times.get((times.len() as f64 * part) as usize).copied().unwrap_or_default()
        };
        let gap =
            self.answers.windows(2).map(|pair| pair[1].0 - pair[0].0).max().unwrap_or_default();
        let elapsed = self.elapsed.as_secs_f64();
        println!(
            "{} {what} in {elapsed:.1} s: {:.0}/s, p50 {:?}, p99 {:?}, longest gap {gap:?}, \
             unanswered {}, {} before the count",
            times.len(),
            times.len() as f64 / elapsed,
            at(0.5),
            at(0.99),
            self.unanswered,
            self.before,
        );
    }
}

//! Runs a container's probes at their periods and applies their success and failure thresholds.
//!
//! Keeps a result for each of liveness, readiness and startup, and invokes a callback when one
//! changes.
//!
//! <https://kubernetes.io/docs/concepts/configuration/liveness-readiness-startup-probes/>

mod grpc;
mod http;
mod runner;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::{Container as ContainerSpec, Probe};
use rand::Rng;
use tokio_util::sync::CancellationToken;

pub use self::runner::{Outcome, ProbeRunner, get as http_get};

/// The probe results of one container; `None` until a threshold is reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdicts {
    /// Startup probe.
    pub started: Option<bool>,
    /// Readiness probe.
    pub ready: Option<bool>,
    /// Liveness probe.
    pub live: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Liveness,
    Readiness,
    Startup,
}

impl Kind {
    /// The name used in events.
    pub fn title(self) -> &'static str {
        match self {
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
            Self::Startup => "Startup",
        }
    }

    /// The container's probe of this kind.
    pub fn of(self, container: &ContainerSpec) -> Option<&Probe> {
        match self {
            Self::Liveness => container.liveness_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
            Self::Startup => container.startup_probe.as_ref(),
        }
    }
}

/// Counts consecutive successes or failures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Count {
    last: bool,
    times: i32,
}

impl Count {
    /// Records one attempt, and returns the result if its threshold is reached.
    fn take(&mut self, success: bool, probe: &Probe) -> Option<bool> {
        self.times =
            if self.times > 0 && self.last == success { self.times.saturating_add(1) } else { 1 };
        self.last = success;
        let threshold = if success {
            probe.success_threshold.unwrap_or(1)
        } else {
            probe.failure_threshold.unwrap_or(3)
        };
        (self.times >= threshold).then_some(success)
    }
}

/// Delivers a prober's events to its worker.
pub type Callback = Arc<dyn Fn(Kind, ProbeEvent) + Send + Sync>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeEvent {
    /// An attempt completed.
    Attempt { is_success: bool, duration: Duration },
    /// The probe's result changed.
    Verdict(bool),
    /// An attempt failed; holds the event message.
    Failure(String),
    /// An attempt succeeded with a warning; holds the event message.
    Warning(String),
    /// The probe could not be run; holds the event message.
    Errored(String),
}

fn seconds(value: Option<i32>, default: u64) -> Duration {
    Duration::from_secs(value.and_then(|value| u64::try_from(value).ok()).unwrap_or(default))
}

fn period(probe: &Probe) -> Duration {
    seconds(probe.period_seconds.filter(|period| *period > 0), 10)
}

/// The delay before the first probe of a container that has run for `age`. It is jittered for
/// containers that predate the kubelet's start, so that they are not all probed at once.
pub fn first_wait(probe: &Probe, age: Duration, is_older: bool) -> Duration {
    let part = if is_older { rand::rng().random_range(0.0..1.0) } else { 0.0 };
    seconds(probe.initial_delay_seconds, 0).saturating_sub(age).max(period(probe).mul_f64(part))
}

/// Delays after the initial readiness attempts on a newly started container.
const EARLY: [Duration; 2] = [Duration::from_millis(250), Duration::from_millis(750)];

/// Probes the readiness of a newly started container, whose server may not be listening yet.
/// Failures are retried quickly and not reported, since the next regular attempt is a full period
/// away.
async fn early<F: Future<Output = (Outcome, Duration)>>(
    ask: impl Fn() -> F,
) -> Option<(Outcome, Duration)> {
    for pause in EARLY {
        let answer = ask().await;
        if matches!(answer.0, Outcome::Success | Outcome::Warning(_)) {
            return Some(answer);
        }
        tokio::time::sleep(pause).await;
    }
    None
}

/// Probes periodically, starting after `wait`, until `cancel`. Liveness and readiness probes also
/// wait for `started`.
pub async fn run(
    kind: Kind,
    probe: Probe,
    wait: Duration,
    asker: ProbeRunner,
    mut started: tokio::sync::watch::Receiver<bool>,
    tell: Callback,
    cancel: CancellationToken,
) {
    let timeout = seconds(probe.timeout_seconds.filter(|timeout| *timeout > 0), 1);
    let work = async {
        tokio::time::sleep(wait).await;
        if kind != Kind::Startup && started.wait_for(|started| *started).await.is_err() {
            return;
        }
        let ask = || async {
            let started_at = Instant::now();
            let outcome = asker.run(&probe, timeout).await;
            (outcome, started_at.elapsed())
        };
        let is_new = kind == Kind::Readiness && wait.is_zero();
        let mut first = if is_new { early(&ask).await } else { None };
        let mut count = Count::default();
        let mut last_reported = None;
        let mut ticks = tokio::time::interval(period(&probe));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let (outcome, duration) = match first.take() {
                Some(answer) => answer,
                None => ask().await,
            };
            let (is_success, event) = match outcome {
                Outcome::Success => (true, None),
                Outcome::Warning(message) => (true, Some(ProbeEvent::Warning(message))),
                Outcome::Failure(message) => (false, Some(ProbeEvent::Failure(message))),
                Outcome::Errored(message) => {
                    tell(kind, ProbeEvent::Errored(message));
                    continue;
                }
            };
            tell(kind, ProbeEvent::Attempt { is_success, duration });
            if let Some(event) = event {
                tell(kind, event);
            }
            let verdict = count.take(is_success, &probe);
            if verdict.is_some() && verdict != last_reported {
                last_reported = verdict;
                tell(kind, ProbeEvent::Verdict(verdict == Some(true)));
            }
            // Stop probing once startup has succeeded, or once the container is about to be killed.
            let over = match kind {
                Kind::Startup => verdict.is_some(),
                Kind::Liveness => verdict == Some(false),
                Kind::Readiness => false,
            };
            if over {
                return;
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = cancel.cancelled() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_count_consecutive_results() {
        let probe =
            Probe { failure_threshold: Some(3), success_threshold: Some(2), ..Probe::default() };
        let mut count = Count::default();
        let answers = [false, false, true, false, false, false, true, true];
        let verdicts: Vec<_> = answers.iter().map(|answer| count.take(*answer, &probe)).collect();
        assert_eq!(verdicts, [None, None, None, None, None, Some(false), None, Some(true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn early_readiness_attempts_wait_briefly_for_server_to_listen() {
        let began = tokio::time::Instant::now();
        let listens_after = |millis: u64| {
            move || async move {
                let is_there = began.elapsed() >= Duration::from_millis(millis);
                let outcome = if is_there {
                    Outcome::Success
                } else {
                    Outcome::Failure("connection refused".to_owned())
                };
                (outcome, Duration::from_millis(5))
            }
        };
        assert_eq!(
            early(listens_after(100)).await,
            Some((Outcome::Success, Duration::from_millis(5)))
        );
        assert!(began.elapsed() < Duration::from_secs(1));
        assert_eq!(
            early(listens_after(60_000)).await,
            None,
            "the regular probe takes over after the early attempts fail"
        );
    }
}

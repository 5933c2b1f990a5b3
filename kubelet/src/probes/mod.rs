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
pub struct ProbeResults {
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
    pub fn probe_in(self, container: &ContainerSpec) -> Option<&Probe> {
        match self {
            Self::Liveness => container.liveness_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
            Self::Startup => container.startup_probe.as_ref(),
        }
    }
}

/// Counts consecutive successes or failures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ResultRun {
    is_success: bool,
    length: i32,
}

impl ResultRun {
    /// Records one attempt, and returns the result if its threshold is reached.
    fn record(&mut self, success: bool, probe: &Probe) -> Option<bool> {
        self.length = if self.length > 0 && self.is_success == success {
            self.length.saturating_add(1)
        } else {
            1
        };
        self.is_success = success;
        let threshold = if success {
            probe.success_threshold.unwrap_or(1)
        } else {
            probe.failure_threshold.unwrap_or(3)
        };
        (self.length >= threshold).then_some(success)
    }
}

/// Delivers a prober's events to its worker.
pub type Callback = Arc<dyn Fn(Kind, ProbeEvent) + Send + Sync>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeEvent {
    /// An attempt completed.
    Attempt { is_success: bool, duration: Duration },
    /// The probe's result changed.
    ResultChanged(bool),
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
pub fn initial_delay(probe: &Probe, age: Duration, predates_kubelet: bool) -> Duration {
    let jitter = if predates_kubelet { rand::rng().random_range(0.0..1.0) } else { 0.0 };
    seconds(probe.initial_delay_seconds, 0).saturating_sub(age).max(period(probe).mul_f64(jitter))
}

/// Delays after the initial readiness attempts on a newly started container.
const EARLY_RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(250), Duration::from_millis(750)];

/// Probes the readiness of a newly started container, whose server may not be listening yet.
/// Failures are retried quickly and not reported, since the next regular attempt is a full period
/// away.
async fn probe_early<F: Future<Output = (Outcome, Duration)>>(
    attempt: impl Fn() -> F,
) -> Option<(Outcome, Duration)> {
    for delay in EARLY_RETRY_DELAYS {
        let result = attempt().await;
        if matches!(result.0, Outcome::Success | Outcome::Warning(_)) {
            return Some(result);
        }
        tokio::time::sleep(delay).await;
    }
    None
}

/// Probes periodically, starting after `start_delay`, until `cancel`. Liveness and readiness probes
/// also wait for `started`.
pub async fn run(
    kind: Kind,
    probe: Probe,
    start_delay: Duration,
    runner: ProbeRunner,
    mut started: tokio::sync::watch::Receiver<bool>,
    callback: Callback,
    cancel: CancellationToken,
) {
    let timeout = seconds(probe.timeout_seconds.filter(|timeout| *timeout > 0), 1);
    let work = async {
        tokio::time::sleep(start_delay).await;
        if kind != Kind::Startup && started.wait_for(|started| *started).await.is_err() {
            return;
        }
        let attempt = || async {
            let started_at = Instant::now();
            let outcome = runner.run(&probe, timeout).await;
            (outcome, started_at.elapsed())
        };
        let is_new = kind == Kind::Readiness && start_delay.is_zero();
        let mut first = if is_new { probe_early(&attempt).await } else { None };
        let mut run = ResultRun::default();
        let mut last_reported = None;
        let mut ticks = tokio::time::interval(period(&probe));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let (outcome, duration) = match first.take() {
                Some(result) => result,
                None => attempt().await,
            };
            let (is_success, event) = match outcome {
                Outcome::Success => (true, None),
                Outcome::Warning(message) => (true, Some(ProbeEvent::Warning(message))),
                Outcome::Failure(message) => (false, Some(ProbeEvent::Failure(message))),
                Outcome::Errored(message) => {
                    callback(kind, ProbeEvent::Errored(message));
                    continue;
                }
            };
            callback(kind, ProbeEvent::Attempt { is_success, duration });
            if let Some(event) = event {
                callback(kind, event);
            }
            let threshold_result = run.record(is_success, &probe);
            if threshold_result.is_some() && threshold_result != last_reported {
                last_reported = threshold_result;
                callback(kind, ProbeEvent::ResultChanged(threshold_result == Some(true)));
            }
            // Stop probing once startup has succeeded, or once the container is about to be killed.
            let is_final = match kind {
                Kind::Startup => threshold_result.is_some(),
                Kind::Liveness => threshold_result == Some(false),
                Kind::Readiness => false,
            };
            if is_final {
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
        let mut run = ResultRun::default();
        let attempts = [false, false, true, false, false, false, true, true];
        let results: Vec<_> = attempts.iter().map(|result| run.record(*result, &probe)).collect();
        assert_eq!(results, [None, None, None, None, None, Some(false), None, Some(true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn early_readiness_attempts_wait_briefly_for_server_to_listen() {
        let started_at = tokio::time::Instant::now();
        let listens_after = |millis: u64| {
            move || async move {
                let is_listening = started_at.elapsed() >= Duration::from_millis(millis);
                let outcome = if is_listening {
                    Outcome::Success
                } else {
                    Outcome::Failure("connection refused".to_owned())
                };
                (outcome, Duration::from_millis(5))
            }
        };
        assert_eq!(
            probe_early(listens_after(100)).await,
            Some((Outcome::Success, Duration::from_millis(5)))
        );
        assert!(started_at.elapsed() < Duration::from_secs(1));
        assert_eq!(
            probe_early(listens_after(60_000)).await,
            None,
            "the regular probe takes over after the early attempts fail"
        );
    }
}

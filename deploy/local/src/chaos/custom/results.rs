//! The measurements of a run and their comparison with the limits. No I/O. Times are relative to
//! the start of the run.

use std::{collections::BTreeSet, time::Duration};

use super::scenario::{Limits, Probe};

/// A probe is steady after this many consecutive successes. Such a run is unlikely while a dead
/// endpoint still receives part of the traffic.
const STEADY_REQUESTS: usize = 30;
/// Minimum time that the consecutive successes must span for a probe to be steady.
const STEADY_TIME: Duration = Duration::from_secs(1);

pub struct Request {
    pub started_at: Duration,
    pub ended_at: Duration,
    /// The hash of the HTTP body, or the error.
    pub outcome: anyhow::Result<u64>,
}

impl Request {
    pub fn error_message(&self) -> Option<String> {
        self.outcome.as_ref().err().map(|error| format!("{error:#}"))
    }
}

/// One injection of a fault, with the recovery from it.
#[derive(Default)]
pub struct Injection {
    /// Display name, such as `power-cut of agent-1`.
    pub name: String,
    pub limits: Limits,
    pub started_at: Duration,
    pub ended_at: Duration,
    /// Time from `started_at` until the pods selected by the `podsReady` limit were Ready on other
    /// nodes.
    pub pods_ready: Option<Duration>,
    /// The requests of each probe, ordered by start time.
    pub requests: Vec<Vec<Request>>,
}

/// One probe's results for one injection.
pub struct Summary {
    pub requests: usize,
    pub failed: usize,
    /// Failed requests that started after the fault was undone.
    pub failed_in_recovery: usize,
    pub longest_outage: Duration,
    /// Time from the start of the fault to the start of the last failed request that was sent
    /// during the fault.
    pub last_failure: Duration,
    pub last_error: Option<String>,
}

/// The result of one check, shown as a test case in the reports.
pub struct Check {
    pub name: String,
    pub message: String,
    pub passed: bool,
}

fn is_steady(successes: &[Request]) -> bool {
    matches!(
        successes,
        [
            first,
            ..,
            last,
        ] if successes.len() >= STEADY_REQUESTS && last.started_at >= first.started_at + STEADY_TIME,
    )
}

/// The number of distinct responses in the trailing run of successful requests started after
/// `since`. `None` if that run is too short to be steady.
pub fn steady_responses(requests: &[Request], since: Duration) -> Option<usize> {
    let series =
        requests.rsplit(|request| request.outcome.is_err() || request.started_at < since).next()?;
    is_steady(series).then(|| {
        series
            .iter()
            .filter_map(|request| request.outcome.as_ref().ok())
            .collect::<BTreeSet<_>>()
            .len()
    })
}

impl Injection {
    /// Summarizes one probe's requests, ignoring requests that completed before the fault.
    pub fn summarize(&self, probe: &Probe, requests: &[Request]) -> Summary {
        let relevant_requests = || {
            requests.iter().enumerate().filter(|(_, request)| request.ended_at >= self.started_at)
        };
        let failed: Vec<usize> = relevant_requests()
            .filter(|(_, request)| request.outcome.is_err())
            .map(|(index, _)| index)
            .collect();
        let start = |index: usize| requests[index].started_at;
        let outages = failed.chunk_by(|earlier, later| !is_steady(&requests[earlier + 1..*later]));
        let durations = outages.map(|outage| {
            start(outage[outage.len() - 1]).saturating_sub(start(outage[0])) + probe.interval()
        });
        let (during, after) =
            failed.split_at(failed.partition_point(|index| start(*index) < self.ended_at));
        Summary {
            requests: relevant_requests().count(),
            failed: failed.len(),
            failed_in_recovery: after.len(),
            longest_outage: durations.max().unwrap_or_default(),
            last_failure: during
                .last()
                .map_or(Duration::ZERO, |index| start(*index).saturating_sub(self.started_at)),
            last_error: failed.last().and_then(|index| requests[*index].error_message()),
        }
    }

    /// Compares the measurements with the limits. `ordinal` is the 1-based index of this injection.
    /// A measurement without a limit always passes.
    pub fn check_limits(&self, ordinal: usize, probes: &[Probe]) -> Vec<Check> {
        let mut checks = Vec::new();
        let mut add = |subject: String, measured: String, limit: Option<(String, bool)>| {
            let (limit, passed) = limit.unwrap_or_else(|| ("none".to_owned(), true));
            checks.push(Check {
                name: format!("fault {ordinal}: {subject}"),
                message: format!("{}: {measured}; limit {limit}", self.name),
                passed,
            });
        };
        for (probe, requests) in probes.iter().zip(&self.requests) {
            let Summary { requests, failed, longest_outage, last_error, .. } =
                self.summarize(probe, requests);
            let limit = self
                .limits
                .longest_outage
                .map(|limit| (format_seconds(limit), longest_outage <= limit));
            add(
                format!("longestOutage of {}", probe.name()),
                format_seconds(longest_outage),
                limit,
            );
            let limit = self
                .limits
                .failed_share
                .map(|limit| (limit.to_string(), limit.allows(failed, requests)));
            let error = last_error.map(|error| format!(" ({error})")).unwrap_or_default();
            add(
                format!("failedShare of {}", probe.name()),
                format!("{failed} of {requests} requests failed{error}"),
                limit,
            );
        }
        if let Some(pods) = &self.limits.pods_ready {
            let measured = self
                .pods_ready
                .map_or_else(|| "not Ready on other nodes".to_owned(), format_seconds);
            let passed = self.pods_ready.is_some_and(|time| time <= pods.within);
            add(
                format!("podsReady of {}", pods.selector),
                measured,
                Some((format_seconds(pods.within), passed)),
            );
        }
        checks
    }
}

fn format_seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

#[cfg(test)]
pub(super) mod tests {
    use super::{super::Scenario, *};

    /// An injection with a fault from 1 s to 5 s and 200 requests over 10 s. `failed` lists the
    /// indexes of the requests that fail.
    pub fn injection(failed: &[u64]) -> Injection {
        let request = |index: u64| {
            let started_at = Duration::from_millis(50 * index);
            Request {
                started_at,
                ended_at: started_at,
                outcome: if failed.contains(&index) {
                    Err(anyhow::anyhow!("refused"))
                } else {
                    Ok(index % 2)
                },
            }
        };
        let started_at = Duration::from_secs(1);
        let ended_at = Duration::from_secs(5);
        Injection {
            started_at,
            ended_at,
            requests: vec![(0..200).map(request).collect()],
            ..Injection::default()
        }
    }

    #[test]
    fn outage_lasts_until_the_probe_is_steady() {
        let injection = injection(&[3, 22, 23, 41, 150]);
        let summary = injection.summarize(&Probe::default(), &injection.requests[0]);
        assert_eq!((summary.requests, summary.failed, summary.failed_in_recovery), (180, 4, 1));
        assert_eq!(
            (summary.longest_outage.as_millis(), summary.last_failure.as_millis()),
            (1000, 1050)
        );
    }

    #[test]
    fn probe_is_steady_only_after_enough_recent_consecutive_successes() {
        let steady = |failed, since| {
            steady_responses(&injection(&[failed]).requests[0], Duration::from_secs(since))
        };
        assert_eq!([steady(169, 0), steady(170, 0), steady(0, 9)], [Some(2), None, None]);
    }

    #[test]
    fn each_exceeded_limit_fails_its_check() {
        let text = "probes: [{tcp: 'a:1'}]\n\
                    faults: [{kind: kill, target: leader}]\n\
                    limits: {longestOutage: 50ms, failedShare: 1%, podsReady: {selector: a, \
                    within: 2s}}";
        let scenario = Scenario::parse(text.as_bytes()).unwrap();
        let passed = |failed: &[u64], pods: Option<u64>| -> Vec<bool> {
            let limits = scenario.faults[0].limits.clone();
            let pods_ready = pods.map(Duration::from_secs);
            Injection { limits, pods_ready, ..injection(failed) }
                .check_limits(1, &scenario.probes)
                .iter()
                .map(|request| request.passed)
                .collect()
        };
        assert_eq!(passed(&[30], Some(2)), [true; 3]);
        assert_eq!(passed(&[30, 31], Some(3)), [false; 3]);
        assert_eq!(passed(&[30, 130], None), [true, false, false]);
    }
}

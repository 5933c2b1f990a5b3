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
    pub started: Duration,
    pub ended: Duration,
    /// The hash of the HTTP body, or the error.
    pub outcome: Result<u64, String>,
}

/// One injection of a fault, with the recovery from it.
#[derive(Default)]
pub struct Injection {
    /// Display name, such as `power-cut of agent-1`.
    pub name: String,
    pub limits: Limits,
    pub began: Duration,
    pub ended: Duration,
    /// Time from `began` until the pods selected by the `podsReady` limit were Ready on other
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
        [first, .., last]
            if successes.len() >= STEADY_REQUESTS && last.started >= first.started + STEADY_TIME
    )
}

/// The number of distinct responses in the trailing run of successful requests started after
/// `since`. `None` if that run is too short to be steady.
pub fn steady_responses(requests: &[Request], since: Duration) -> Option<usize> {
    let series =
        requests.rsplit(|request| request.outcome.is_err() || request.started < since).next()?;
    is_steady(series)
        .then(|| series.iter().map(|request| &request.outcome).collect::<BTreeSet<_>>().len())
}

impl Injection {
    /// Summarizes one probe's requests, ignoring requests that completed before the fault.
    pub fn summarize(&self, probe: &Probe, requests: &[Request]) -> Summary {
        let counted =
            || requests.iter().enumerate().filter(|(_, request)| request.ended >= self.began);
        let failed: Vec<usize> = counted()
            .filter(|(_, request)| request.outcome.is_err())
            .map(|(index, _)| index)
            .collect();
        let start = |index: usize| requests[index].started;
        let outages = failed.chunk_by(|earlier, later| !is_steady(&requests[earlier + 1..*later]));
        let lengths = outages.map(|outage| {
            start(outage[outage.len() - 1]).saturating_sub(start(outage[0])) + probe.period()
        });
        let (during, after) =
            failed.split_at(failed.partition_point(|index| start(*index) < self.ended));
        Summary {
            requests: counted().count(),
            failed: failed.len(),
            failed_in_recovery: after.len(),
            longest_outage: lengths.max().unwrap_or_default(),
            last_failure: during
                .last()
                .map_or(Duration::ZERO, |index| start(*index).saturating_sub(self.began)),
            last_error: failed.last().and_then(|index| requests[*index].outcome.clone().err()),
        }
    }

    /// Compares the measurements with the limits. `number` is the 1-based index of this injection.
    /// A measurement without a limit always passes.
    pub fn checks(&self, number: usize, probes: &[Probe]) -> Vec<Check> {
        let mut checks = Vec::new();
        let mut add = |subject: String, found: String, limit: Option<(String, bool)>| {
            let (limit, passed) = limit.unwrap_or_else(|| ("none".to_owned(), true));
            checks.push(Check {
                name: format!("fault {number}: {subject}"),
                message: format!("{}: {found}; limit {limit}", self.name),
                passed,
            });
        };
        for (probe, requests) in probes.iter().zip(&self.requests) {
            let Summary { requests, failed, longest_outage, last_error, .. } =
                self.summarize(probe, requests);
            let limit =
                self.limits.longest_outage.map(|limit| (seconds(limit), longest_outage <= limit));
            add(format!("longestOutage of {}", probe.name()), seconds(longest_outage), limit);
            let limit = self
                .limits
                .failed_share
                .map(|limit| (limit.to_string(), limit.covers(failed, requests)));
            let error = last_error.map(|error| format!(" ({error})")).unwrap_or_default();
            add(
                format!("failedShare of {}", probe.name()),
                format!("{failed} of {requests} requests failed{error}"),
                limit,
            );
        }
        if let Some(pods) = &self.limits.pods_ready {
            let found =
                self.pods_ready.map_or_else(|| "not Ready on other nodes".to_owned(), seconds);
            let passed = self.pods_ready.is_some_and(|time| time <= pods.within);
            add(
                format!("podsReady of {}", pods.selector),
                found,
                Some((seconds(pods.within), passed)),
            );
        }
        checks
    }
}

fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

#[cfg(test)]
pub(super) mod tests {
    use super::{super::Scenario, *};

    /// An injection with a fault from 1 s to 5 s and 200 requests over 10 s. `failed` lists the
    /// indexes of the requests that fail.
    pub fn injection(failed: &[u64]) -> Injection {
        let request = |number: u64| {
            let started = Duration::from_millis(50 * number);
            Request {
                started,
                ended: started,
                outcome: if failed.contains(&number) {
                    Err("refused".into())
                } else {
                    Ok(number % 2)
                },
            }
        };
        let began = Duration::from_secs(1);
        let ended = Duration::from_secs(5);
        Injection {
            began,
            ended,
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
                .checks(1, &scenario.probes)
                .iter()
                .map(|one| one.passed)
                .collect()
        };
        assert_eq!(passed(&[30], Some(2)), [true; 3]);
        assert_eq!(passed(&[30, 31], Some(3)), [false; 3]);
        assert_eq!(passed(&[30, 130], None), [true, false, false]);
    }
}

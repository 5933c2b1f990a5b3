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
    /// The hash of the HTTP body or the ID of an acknowledged write, or the error.
    pub outcome: anyhow::Result<u64>,
}

impl Request {
    pub fn error_message(&self) -> Option<String> {
        self.outcome.as_ref().err().map(|error| format!("{error:#}"))
    }
}

/// What one probe recorded during one injection.
#[derive(Default)]
pub struct ProbeRun {
    /// Ordered by start time.
    pub requests: Vec<Request>,
    /// The number of connections that the probe keeps, or 0.
    pub connections: usize,
    /// How many of those connections were replaced after the start of the fault.
    pub reconnects: usize,
    /// Present for a write probe, if the cluster has recovered.
    pub verification: Option<Verification>,
}

pub struct Verification {
    /// The number of acknowledged writes that were read back, which can include those of earlier
    /// injections.
    pub verified: usize,
    /// The IDs of those that were missing.
    pub lost: BTreeSet<u64>,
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
    /// The number of system calls that a disk fault held or failed.
    pub affected_calls: Option<u64>,
    /// One entry for each probe.
    pub probes: Vec<ProbeRun>,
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

/// The result of one check, shown as a test case and as a table row in the reports.
pub struct Check {
    /// The 1-based index and the name of the injection. `None` for a check of the whole run.
    pub injection: Option<(usize, String)>,
    /// What was measured, such as `longestOutage of http://web/`.
    pub subject: String,
    pub measured: String,
    pub limit: Option<String>,
    pub passed: bool,
}

impl Check {
    pub fn name(&self) -> String {
        match &self.injection {
            Some((ordinal, _)) => format!("fault {ordinal}: {}", self.subject),
            None => self.subject.clone(),
        }
    }

    pub fn message(&self) -> String {
        let limit = self.limit.as_deref().unwrap_or("none");
        match &self.injection {
            Some((_, name)) => format!("{name}: {}; limit {limit}", self.measured),
            None => self.measured.clone(),
        }
    }
}

/// The successes must include each of the probe's kept `connections`, which are used in turn.
fn is_steady(successes: &[Request], connections: usize) -> bool {
    let [first, .., last] = successes else { return false };
    successes.len() >= STEADY_REQUESTS.max(connections)
        && last.started_at >= first.started_at + STEADY_TIME
}

/// The number of distinct responses in the trailing run of successful requests started after
/// `since`. `None` if that run is too short to be steady.
pub fn steady_responses(
    requests: &[Request],
    connections: usize,
    since: Duration,
) -> Option<usize> {
    let series =
        requests.rsplit(|request| request.outcome.is_err() || request.started_at < since).next()?;
    is_steady(series, connections).then(|| {
        series
            .iter()
            .filter_map(|request| request.outcome.as_ref().ok())
            .collect::<BTreeSet<_>>()
            .len()
    })
}

impl Injection {
    /// Summarizes one probe's requests, ignoring requests that completed before the fault.
    pub fn summarize(&self, probe: &Probe, run: &ProbeRun) -> Summary {
        let requests = &run.requests;
        let relevant_requests = || {
            requests.iter().enumerate().filter(|(_, request)| request.ended_at >= self.started_at)
        };
        let failed: Vec<usize> = relevant_requests()
            .filter(|(_, request)| request.outcome.is_err())
            .map(|(index, _)| index)
            .collect();
        let start = |index: usize| requests[index].started_at;
        let outages = failed
            .chunk_by(|earlier, later| !is_steady(&requests[earlier + 1..*later], run.connections));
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
            checks.push(Check {
                injection: Some((ordinal, self.name.clone())),
                subject,
                measured,
                passed: limit.as_ref().is_none_or(|(_, passed)| *passed),
                limit: limit.map(|(limit, _)| limit),
            });
        };
        for (probe, run) in probes.iter().zip(&self.probes) {
            let Summary { requests, failed, longest_outage, last_error, .. } =
                self.summarize(probe, run);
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
            if run.connections > 0 {
                add(
                    format!("reconnects of {}", probe.name()),
                    format!("{} on {} connections", run.reconnects, run.connections),
                    None,
                );
            }
            if let Some(Verification { verified, lost }) = &run.verification {
                let limit = self.limits.lost_writes.unwrap_or(0);
                let first = lost.first().map(|id| format!(" (the first is {id})"));
                add(
                    format!("lostWrites of {}", probe.name()),
                    format!(
                        "{} of {verified} acknowledged writes are missing{}",
                        lost.len(),
                        first.unwrap_or_default()
                    ),
                    Some((limit.to_string(), lost.len() <= limit)),
                );
            }
        }
        if let Some(count) = self.affected_calls {
            add("affectedCalls".to_owned(), format!("{count} system calls held or failed"), None);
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
            probes: vec![ProbeRun {
                requests: (0..200).map(request).collect(),
                ..ProbeRun::default()
            }],
            ..Injection::default()
        }
    }

    #[test]
    fn outage_lasts_until_the_probe_is_steady() {
        let injection = injection(&[3, 22, 23, 41, 150]);
        let summary = injection.summarize(&Probe::default(), &injection.probes[0]);
        assert_eq!((summary.requests, summary.failed, summary.failed_in_recovery), (180, 4, 1));
        assert_eq!(
            (summary.longest_outage.as_millis(), summary.last_failure.as_millis()),
            (1000, 1050)
        );
    }

    #[test]
    fn probe_is_steady_only_after_enough_recent_consecutive_successes() {
        let steady = |failed, since| {
            steady_responses(
                &injection(&[failed]).probes[0].requests,
                0,
                Duration::from_secs(since),
            )
        };
        assert_eq!([steady(169, 0), steady(170, 0), steady(0, 9)], [Some(2), None, None]);
    }

    #[test]
    fn one_dead_connection_among_many_is_one_outage() {
        let mut injection = injection(&[20, 70, 120, 170]);
        injection.probes[0].connections = 50;
        let summary = injection.summarize(&Probe::default(), &injection.probes[0]);
        assert_eq!(summary.longest_outage.as_millis(), 7550);
        let requests = &injection.probes[0].requests;
        assert_eq!(steady_responses(&requests[..170], 50, Duration::ZERO), None);
    }

    #[test]
    fn lost_write_fails_the_run_unless_a_limit_allows_it() {
        let passed = |lost_writes: Option<usize>| {
            let mut injection = injection(&[]);
            injection.limits.lost_writes = lost_writes;
            injection.probes[0].verification = Some(Verification { verified: 9, lost: [7].into() });
            injection.check_limits(1, &[Probe::default()]).iter().all(|check| check.passed)
        };
        assert_eq!([None, Some(0), Some(1)].map(passed), [false, false, true]);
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

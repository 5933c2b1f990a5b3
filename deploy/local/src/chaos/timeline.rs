//! Turns observations of a cluster into timeline entries, and checks for recovery and lost writes.
//! Does no I/O.

use std::{collections::BTreeSet, time::Duration};

use kontiki_cluster::status::{ApiState, ProcessState};

use super::load::{ProbeResults, Write};
use crate::processes::HostStatus;

/// The state of a cluster at one moment.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The nodes' processes.
    pub host: HostStatus,
    /// Absent if no server responds.
    pub api: Option<ApiState>,
}

const fn describe(process: ProcessState) -> &'static str {
    match process {
        ProcessState::Running => "is running again",
        ProcessState::Stopped => "is stopped",
        ProcessState::Paused => "is paused",
        ProcessState::Down => "is not running",
    }
}

/// One line for each difference between two observations.
#[must_use]
pub fn changes(before: &Sample, current: &Sample) -> Vec<String> {
    let mut lines = Vec::new();
    for node in &current.host.nodes {
        let Some(old) = before.host.nodes.iter().find(|old| old.name == node.name) else {
            continue;
        };
        let name = &node.name;
        if node.process != old.process {
            lines.push(format!("{name} {}", describe(node.process)));
        }
        if node.api_ready != old.api_ready && node.api.is_some() {
            lines.push(format!(
                "{name}: the API server is {}",
                if node.api_ready { "ready again" } else { "not ready" }
            ));
        }
    }
    if current.api.is_none() != before.api.is_none() {
        lines.push(
            if current.api.is_none() {
                "the API is unavailable"
            } else {
                "the API is available again"
            }
            .to_owned(),
        );
    }
    if let (Some(before), Some(current)) = (&before.api, &current.api) {
        lines.extend(api_changes(before, current));
    }
    lines
}

fn api_changes(before: &ApiState, current: &ApiState) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, is_ready) in &current.nodes {
        let was_ready = before.nodes.contains(&(name.clone(), true));
        if *is_ready != was_ready {
            lines.push(format!("{name} is {}", if *is_ready { "Ready again" } else { "NotReady" }));
        }
    }
    if current.unready != before.unready {
        lines.push(if current.unready == 0 {
            "all pods are ready again".to_owned()
        } else {
            format!("{} pods are not ready", current.unready)
        });
    }
    lines
}

/// Whether the cluster, including its pods, is as healthy as before the fault.
#[must_use]
pub fn has_recovered(before: &Sample, current: &Sample) -> bool {
    let all_running = current.host.nodes.iter().all(|node| {
        node.process == ProcessState::Running && (node.api_ready || node.api.is_none())
    });
    let (Some(baseline_api), Some(api)) = (&before.api, &current.api) else { return false };
    let all_ready =
        baseline_api.nodes.iter().all(|(name, _)| api.nodes.contains(&(name.clone(), true)));
    all_running
        && current.host.supervised
        && all_ready
        && api.unready <= baseline_api.unready
        && api.failing <= baseline_api.failing
}

/// The longest time between two acknowledgements from `started_at` to `ended_at`.
#[must_use]
pub fn longest_write_gap(writes: &[Write], started_at: Duration, ended_at: Duration) -> Duration {
    let acknowledgements = writes
        .iter()
        .map(|write| write.acknowledged_at)
        .filter(|time| (started_at..=ended_at).contains(time));
    let mut times: Vec<Duration> = acknowledgements.chain([started_at, ended_at]).collect();
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

/// Objects whose creation was acknowledged but that are missing from `stored`.
#[must_use]
pub fn lost_writes<'a>(writes: &'a [Write], stored: &BTreeSet<String>) -> Vec<&'a str> {
    writes.iter().map(|write| write.name.as_str()).filter(|name| !stored.contains(*name)).collect()
}

/// A one-line summary of the requests to one URL.
#[must_use]
pub fn probe_summary(probe: &ProbeResults) -> String {
    let (Some(first), Some(last)) = (probe.failures.first(), probe.failures.last()) else {
        return format!("{}: all {} requests succeeded", probe.address, probe.requests);
    };
    let from = first.time.as_secs_f64();
    let to = last.time.as_secs_f64();
    let failed = probe.failures.len();
    let total = probe.requests;
    format!(
        "{}: {failed} of {total} requests failed, from {from:.1} s to {to:.1} s; last error: {}",
        probe.address, last.message
    )
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::chaos::load::Failure;
    use crate::{processes::ObservedNode, spec::Role};

    fn healthy() -> Sample {
        let node_status = |name: &str, role| ObservedNode {
            name: name.into(),
            api: (role == Role::Server).then_some((Ipv4Addr::LOCALHOST, 6443).into()),
            process: ProcessState::Running,
            api_ready: role == Role::Server,
            cannot_decrypt: false,
        };
        let nodes =
            vec![node_status("server-1", Role::Server), node_status("agent-1", Role::Agent)];
        let ready = |name: &str| (name.to_owned(), true);
        let api =
            ApiState { nodes: vec![ready("server-1"), ready("agent-1")], unready: 0, failing: 0 };
        Sample { host: HostStatus { name: "dev".into(), supervised: true, nodes }, api: Some(api) }
    }

    fn check(degrade: impl Fn(&mut Sample), lines: &[&str]) {
        let before = healthy();
        let mut current = healthy();
        degrade(&mut current);
        assert!(!has_recovered(&before, &current), "{current:?}");
        assert_eq!(changes(&before, &current), lines);
    }

    #[test]
    fn degraded_state_is_reported_and_does_not_count_as_recovered() {
        assert!(
            has_recovered(&healthy(), &healthy()) && changes(&healthy(), &healthy()).is_empty()
        );
        check(
            |current| current.host.nodes[1].process = ProcessState::Paused,
            &["agent-1 is paused"],
        );
        check(
            |current| current.host.nodes[0].api_ready = false,
            &["server-1: the API server is not ready"],
        );
        check(|current| current.api = None, &["the API is unavailable"]);
        check(|current| current.host.supervised = false, &[]);
        let api = |change: fn(&mut ApiState)| {
            move |current: &mut Sample| current.api.iter_mut().for_each(change)
        };
        check(api(|api| api.nodes[1].1 = false), &["agent-1 is NotReady"]);
        check(api(|api| api.unready = 2), &["2 pods are not ready"]);
        check(api(|api| api.failing = 1), &[]);
    }

    #[test]
    fn lost_writes_and_write_gaps_are_detected() {
        let write = |second: u64, name: &str| Write {
            acknowledged_at: Duration::from_secs(second),
            name: name.into(),
        };
        let writes = [write(1, "a"), write(2, "b"), write(7, "c")];
        assert_eq!(
            lost_writes(&writes, &["a", "c", "unanswered"].map(str::to_owned).into()),
            ["b"]
        );
        let second = Duration::from_secs;
        assert_eq!(longest_write_gap(&writes, second(0), second(8)), second(5));
        assert_eq!(longest_write_gap(&writes, second(3), second(4)), second(1));
    }

    #[test]
    fn probe_summary_reports_failure_count_and_time_range() {
        let mut probe = ProbeResults { address: "http://a/".into(), requests: 9, failures: vec![] };
        assert_eq!(probe_summary(&probe), "http://a/: all 9 requests succeeded");
        probe.failures = vec![
            Failure { time: Duration::from_secs(2), message: "refused".into() },
            Failure { time: Duration::from_secs(3), message: "timed out".into() },
        ];
        assert_eq!(
            probe_summary(&probe),
            "http://a/: 2 of 9 requests failed, from 2.0 s to 3.0 s; last error: timed out"
        );
    }
}

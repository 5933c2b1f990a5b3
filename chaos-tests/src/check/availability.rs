//! Availability: Services respond on every node that can reach their endpoints, and the API keeps
//! acknowledging writes.

use std::time::Duration;

use crate::history::{FaultWindow, Request, Write};

fn is_during_fault(request: &Request, fault_windows: &[FaultWindow]) -> bool {
    fault_windows.iter().any(|window| {
        window.nodes.contains(&request.node)
            && request.started_at <= window.ended_at
            && request.ended_at >= window.started_at
    })
}

/// Reports failed requests, except those sent while their node was affected by an injected fault.
#[must_use]
pub fn failures(requests: &[Request], fault_windows: &[FaultWindow]) -> Vec<String> {
    let failed = requests
        .iter()
        .filter_map(|request| request.failure.as_ref().map(|failure| (request, failure)));
    let unexpected = failed.filter(|(request, _)| !is_during_fault(request, fault_windows));
    unexpected
        .map(|(request, failure)| {
            format!(
                "a request from {} at {:.1} s: {failure}",
                request.node,
                request.started_at.as_secs_f64()
            )
        })
        .collect()
}

/// The longest time without an acknowledged write.
#[must_use]
pub fn longest_write_gap(writes: &[Write], started_at: Duration, ended_at: Duration) -> Duration {
    let mut times: Vec<Duration> =
        writes.iter().map(|write| write.acknowledged_at).chain([started_at, ended_at]).collect();
    times.sort();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn request(node: &str, sent_at: u64, failure: Option<&str>) -> Request {
        Request {
            node: node.into(),
            started_at: seconds(sent_at),
            ended_at: seconds(sent_at),
            failure: failure.map(str::to_owned),
        }
    }

    #[test]
    fn failure_is_tolerated_only_during_a_fault_on_its_node() {
        let windows = [FaultWindow {
            nodes: BTreeSet::from(["a".into()]),
            started_at: seconds(5),
            ended_at: seconds(9),
        }];
        let valid =
            [request("a", 7, Some("timed out")), request("b", 7, None), request("a", 20, None)];
        assert_eq!(failures(&valid, &windows), [""; 0]);
        let faulty = [request("b", 7, Some("refused")), request("a", 10, Some("refused"))];
        let violations = failures(&faulty, &windows);
        assert_eq!(
            violations,
            ["a request from b at 7.0 s: refused", "a request from a at 10.0 s: refused"]
        );
    }

    #[test]
    fn longest_write_gap_includes_the_end_of_the_run() {
        let write = |acknowledged_at| Write {
            name: String::new(),
            version: 0,
            sequence: 0,
            acknowledged_at: seconds(acknowledged_at),
        };
        assert_eq!(longest_write_gap(&[write(1), write(2)], seconds(0), seconds(3)), seconds(1));
        assert_eq!(longest_write_gap(&[write(1), write(8)], seconds(0), seconds(9)), seconds(7));
        assert_eq!(longest_write_gap(&[], seconds(0), seconds(30)), seconds(30));
    }
}

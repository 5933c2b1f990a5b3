//! Decides which nodes are lost, based on peer reports, this server's probes and the node Leases.
//! No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use tokio::time::Instant;

use super::{REPORT_ANNOTATION, Report, is_marked};
use crate::{
    model::{ConditionStatus, condition_type},
    node_lifecycle::Node,
};

/// Consecutive unanswered probes after which this server considers a node unreachable.
const MISSED_PROBES_MIN: u32 = 3;
/// Number of peers that must report a node as unreachable. Lowered to one if only one peer is
/// available.
const REPORTERS_MIN: usize = 2;
/// How long a node counts as alive after renewing its Lease, despite peer reports and failed
/// probes. Kubelets renew every ten seconds.
const RENEWAL_TTL: Duration = Duration::from_secs(20);

/// The result of connecting to a kubelet's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    Connected,
    /// The connection was refused, or failed with a local error. Neither indicates that the node is
    /// down.
    Failed,
    Unresponsive,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Alive,
    /// This server's probes get no response, but there are too few missed probes or peer reports to
    /// declare the node lost.
    Unresponsive,
    /// Both this server and enough peers cannot reach the node. It has been unreachable for at
    /// least this duration.
    Lost(Duration),
}

#[derive(Default)]
struct Suspect {
    missed_probes: u32,
    responded_at: Option<Instant>,
    renew_time: Option<Timestamp>,
    renewed_at: Option<Instant>,
    /// By reporting peer.
    reports: BTreeMap<String, PeerReport>,
}

/// One peer's report of an unreachable node.
#[derive(Clone, Copy)]
struct PeerReport {
    /// For how long the node had been unreachable.
    seconds: u32,
    /// When that value was first observed.
    observed_at: Instant,
}

impl PeerReport {
    fn unreachable_for(self, now: Instant) -> Duration {
        Duration::from_secs(self.seconds.into()) + (now - self.observed_at)
    }
}

/// Failure detection state of each suspect: a node that a peer reports as unreachable, or that has
/// the failover taint or condition.
#[derive(Default)]
pub struct FailureDetector(BTreeMap<String, Suspect>);

/// Parses a node's report of unreachable peers. `None` if the node has failure detection disabled,
/// or if its Ready condition is Unknown or missing, so that the report may be stale.
pub fn parse_report(node: &Node) -> Option<Report> {
    node.condition(condition_type::READY)
        .filter(|ready| ready.status != ConditionStatus::Unknown)?;
    serde_json::from_str(node.metadata.annotations.get(REPORT_ANNOTATION)?).ok()
}

/// The nodes to probe: every node that is reported or marked as unreachable, and the peers that
/// report them.
pub fn probe_targets(nodes: &[Arc<Node>]) -> Vec<Arc<Node>> {
    let pairs = |node: &Arc<Node>| {
        let reporter = node.metadata.name.clone();
        parse_report(node)
            .into_iter()
            .flatten()
            .flat_map(move |(suspect, _)| [suspect, reporter.clone()])
    };
    let names: BTreeSet<String> = nodes.iter().flat_map(pairs).collect();
    nodes
        .iter()
        .filter(|node| is_marked(node) || names.contains(&node.metadata.name))
        .cloned()
        .collect()
}

/// Whether a reporter suspects itself only because of nodes that are known to be down. An agent
/// does that if it has booted since they failed, or if it is of release 0.3.0.
fn is_doubt_explained(report: &Report, known_down: &BTreeSet<&String>) -> bool {
    let unexplained = report.keys().filter(|name| !known_down.contains(name)).take(2).count();
    unexplained <= 1 && unexplained < report.len()
}

impl FailureDetector {
    /// Records a round of probes, and returns a verdict for each suspect. `lease_renew_time`
    /// returns the time in a node's Lease.
    pub fn update(
        &mut self,
        nodes: &[Arc<Node>],
        probes: &BTreeMap<String, ProbeResult>,
        lease_renew_time: impl Fn(&str) -> Option<Timestamp>,
        now: Instant,
    ) -> BTreeMap<String, Verdict> {
        let known_down: BTreeSet<&String> = nodes
            .iter()
            .filter(|node| is_marked(node))
            .map(|node| &node.metadata.name)
            .filter(|name| probes.get(*name) == Some(&ProbeResult::Unresponsive))
            .collect();
        // A node that is known to be down cannot report the next failure or retract its last
        // report.
        let mut reports: Vec<_> = nodes
            .iter()
            .filter(|node| !known_down.contains(&node.metadata.name))
            .filter_map(|node| Some((&node.metadata.name, parse_report(node)?)))
            .collect();
        let detecting: Vec<&String> = reports.iter().map(|(name, _)| *name).collect();
        reports.retain(|(_, report)| !report.is_empty());
        let reported: BTreeSet<&String> =
            reports.iter().flat_map(|(_, report)| report.keys()).collect();
        let mut previous = std::mem::take(&mut self.0);
        for name in nodes
            .iter()
            .filter(|node| is_marked(node) || reported.contains(&node.metadata.name))
            .map(|node| &node.metadata.name)
        {
            let mut suspect = previous.remove(name).unwrap_or_else(|| Suspect {
                renew_time: lease_renew_time(name),
                ..Suspect::default()
            });
            let reporters = reports.iter().filter_map(|(reporter, report)| {
                let seconds = *report.get(name)?;
                (seconds.is_some() || is_doubt_explained(report, &known_down))
                    .then_some((*reporter, seconds))
            });
            suspect.record(
                probes.get(name) == Some(&ProbeResult::Unresponsive),
                lease_renew_time(name),
                reporters,
                now,
            );
            self.0.insert(name.clone(), suspect);
        }
        let available = detecting.iter().filter(|name| {
            self.0.get(**name).is_none_or(|suspect| suspect.missed_probes < MISSED_PROBES_MIN)
        });
        let needed = available.count().clamp(1, REPORTERS_MIN);
        self.0
            .iter()
            .map(|(name, suspect)| (name.clone(), suspect.verdict(probes, needed, now)))
            .collect()
    }
}

impl Suspect {
    fn record<'a>(
        &mut self,
        is_unresponsive: bool,
        lease_renew_time: Option<Timestamp>,
        reporters: impl Iterator<Item = (&'a String, Option<u32>)>,
        now: Instant,
    ) {
        if std::mem::replace(&mut self.renew_time, lease_renew_time) != lease_renew_time {
            self.renewed_at = Some(now);
        }
        if is_unresponsive && self.renewed_at.is_none_or(|at| now >= at + RENEWAL_TTL) {
            self.missed_probes = self.missed_probes.saturating_add(1);
        } else {
            self.missed_probes = 0;
            self.responded_at = Some(now);
        }
        // Each report is only a lower bound and may arrive late, so keep a peer's earlier report if
        // it implies a longer outage. A report without a duration counts from when it is observed.
        let longest_report = |reporter: &String, seconds: Option<u32>| {
            let latest = PeerReport { seconds: seconds.unwrap_or(0), observed_at: now };
            let is_longer = |earlier: &PeerReport| {
                seconds.is_none_or(|seconds| earlier.seconds <= seconds)
                    && earlier.unreachable_for(now) >= latest.unreachable_for(now)
            };
            self.reports.get(reporter).copied().filter(is_longer).unwrap_or(latest)
        };
        self.reports = reporters
            .map(|(reporter, seconds)| (reporter.clone(), longest_report(reporter, seconds)))
            .collect();
    }

    fn verdict(
        &self,
        probes: &BTreeMap<String, ProbeResult>,
        reporters: usize,
        now: Instant,
    ) -> Verdict {
        // Count only reports from peers that this server can reach. That shows that the peer's
        // agent is running and able to retract its report, and that this server's own network
        // works.
        let current = self
            .reports
            .iter()
            .filter(|(reporter, _)| probes.get(*reporter) == Some(&ProbeResult::Connected));
        let mut outages: Vec<_> = current.map(|(_, report)| report.unreachable_for(now)).collect();
        outages.sort_unstable();
        match (self.missed_probes, outages.into_iter().nth_back(reporters - 1)) {
            (0, _) => Verdict::Alive,
            (MISSED_PROBES_MIN.., Some(outage)) => {
                Verdict::Lost(self.responded_at.map_or(outage, |at| outage.min(now - at)))
            }
            _ => Verdict::Unresponsive,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{
        ProbeResult::{Connected, Failed, Unresponsive},
        *,
    };

    /// The verdict on node 0 after four rounds, a second apart. `peers` has each other node's
    /// report and probe.
    fn verdict(
        suspect_probes: [ProbeResult; 4],
        peers: &[(&Value, ProbeResult)],
        renews: bool,
    ) -> Verdict {
        let empty = json!({});
        let start = Instant::now();
        let mut detector = FailureDetector::default();
        let node = |(name, (report, _)): (usize, &(&Value, ProbeResult))| {
            let metadata = json!({
                "name": name.to_string(),
                "annotations": { REPORT_ANNOTATION: report.to_string() },
            });
            let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
            serde_json::from_value(json!({ "metadata": metadata, "status": status })).unwrap()
        };
        [0_u8, 1, 2, 3].map(|second| {
            let members = [&[(&empty, suspect_probes[usize::from(second)])], peers].concat();
            let probes = members
                .iter()
                .enumerate()
                .map(|(name, (_, probe))| (name.to_string(), *probe))
                .collect();
            let nodes: Vec<_> = members.iter().enumerate().map(node).collect();
            let lease_renew_time =
                |_: &str| (renews && second > 0).then_some(Timestamp::UNIX_EPOCH);
            detector.update(
                &nodes,
                &probes,
                lease_renew_time,
                start + Duration::from_secs(second.into()),
            )["0"]
        })[3]
    }

    #[test]
    fn a_node_is_lost_only_if_the_server_and_enough_peers_agree() {
        let none = &json!({});
        let unsure = &json!({ "0": null });
        let short = &json!({ "0": 1 });
        let long = &json!({ "0": 64, "2": 64 });
        let lost = |seconds| Verdict::Lost(Duration::from_secs(seconds));
        let both = [(long, Connected), (short, Connected)];
        assert_eq!(verdict([Unresponsive; 4], &both, false), lost(4));
        assert_eq!(
            verdict([Unresponsive; 4], &both[1..], false),
            lost(4),
            "one report suffices if there is only one peer"
        );
        assert_eq!(
            verdict([Connected, Unresponsive, Unresponsive, Unresponsive], &both, false),
            lost(3)
        );
        assert_eq!(
            verdict([Unresponsive, Connected, Unresponsive, Unresponsive], &both, false),
            Verdict::Unresponsive
        );
        assert_eq!(
            verdict([Failed; 4], &both, false),
            Verdict::Alive,
            "a node that refuses connections is alive"
        );
        assert_eq!(
            verdict([Unresponsive; 4], &both, true),
            Verdict::Alive,
            "a node that renews its Lease is alive"
        );
        for second in [(none, Connected), (unsure, Connected), (short, Failed)] {
            assert_eq!(
                verdict([Unresponsive; 4], &[(long, Connected), second], false),
                Verdict::Unresponsive,
                "{second:?}"
            );
        }
        assert_eq!(
            verdict([Unresponsive; 4], &[(short, Unresponsive), (short, Unresponsive)], false),
            Verdict::Unresponsive,
            "a partitioned server does not declare a node lost"
        );
    }

    /// A Ready node. The one named `down` is marked as unreachable.
    fn reporting_node(name: &str, report: &Value) -> Arc<Node> {
        let mut conditions = vec![json!({ "type": "Ready", "status": "True" })];
        if name == "down" {
            conditions.push(json!({ "type": "Unreachable", "status": "True" }));
        }
        let annotations = json!({ REPORT_ANNOTATION: report.to_string() });
        serde_json::from_value(json!({
            "metadata": { "name": name, "annotations": annotations },
            "status": { "conditions": conditions },
        }))
        .unwrap()
    }

    #[test]
    fn nodes_known_to_be_down_do_not_discredit_reporters() {
        let verdict_on_next = |report: Value, down_probe| {
            let mut nodes =
                ["down", "next", "other"].map(|name| reporting_node(name, &json!({}))).to_vec();
            nodes.extend(["a", "b"].map(|name| reporting_node(name, &report)));
            let probes = [
                ("down", down_probe),
                ("next", Unresponsive),
                ("other", Unresponsive),
                ("a", Connected),
                ("b", Connected),
            ];
            let probes = probes.map(|(name, probe)| (name.to_owned(), probe)).into();
            let start = Instant::now();
            let mut detector = FailureDetector::default();
            [0, 1, 2, 3].map(|second| {
                let now = start + Duration::from_secs(second);
                detector.update(&nodes, &probes, |_| None, now)["next"]
            })[3]
        };
        assert_eq!(
            verdict_on_next(json!({ "down": null, "next": null }), Unresponsive),
            Verdict::Lost(Duration::from_secs(3))
        );
        for (report, down_probe) in [
            (json!({ "down": null, "next": null }), Connected),
            (json!({ "down": null, "next": null, "other": null }), Unresponsive),
            (json!({ "next": null }), Unresponsive),
        ] {
            assert_eq!(
                verdict_on_next(report.clone(), down_probe),
                Verdict::Unresponsive,
                "{report}"
            );
        }
    }

    #[test]
    fn last_report_of_a_node_known_to_be_down_makes_no_suspect() {
        let nodes = [reporting_node("down", &json!({ "a": 1 })), reporting_node("a", &json!({}))];
        let probes = [("down".to_owned(), Unresponsive), ("a".to_owned(), Connected)].into();
        let verdicts = FailureDetector::default().update(&nodes, &probes, |_| None, Instant::now());
        assert_eq!(Vec::from_iter(verdicts.keys()), ["down"]);
    }
}

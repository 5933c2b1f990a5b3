//! Summarizes the health of a local cluster and suggests remedies. Does no I/O.
//!
//! Takes the state that [`super::status`] collected and returns the lines of `kontiki status`, most severe first.

use crate::spec::{Node, Role};

/// Most lines about pods: the rest is counted.
const PODS_MAX: usize = 3;

/// What became of a node's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    /// They run.
    Running,
    /// Somebody stopped the node; it stays down.
    Stopped,
    /// Somebody paused it.
    Paused,
    /// It should run and does not.
    Down,
}

/// A node as this machine sees it.
#[derive(Clone, Debug)]
pub struct ObservedNode {
    /// Which one.
    pub node: Node,
    /// Its processes.
    pub process: Process,
    /// Whether its API server says that it is ready; of agents `false`.
    pub api_ready: bool,
    /// Whether it is not ready because it cannot decrypt its Secrets.
    pub cannot_decrypt: bool,
}

/// A node as the API tells of it.
#[derive(Clone, Debug, Default)]
pub struct NodeState {
    /// Its name.
    pub name: String,
    /// Whether it is Ready.
    pub ready: bool,
    /// What its conditions say where they are not as they should be.
    pub complaints: Vec<String>,
    /// Whether it takes no new pods.
    pub cordoned: bool,
}

/// A pod that is not well.
#[derive(Clone, Debug, Default)]
pub struct PodProblem {
    /// `namespace/name`.
    pub name: String,
    /// Why, in Kubernetes' words.
    pub reason: String,
}

/// What the API tells.
#[derive(Clone, Debug, Default)]
pub struct ApiState {
    /// All nodes.
    pub nodes: Vec<NodeState>,
    /// How many pods run.
    pub running: usize,
    /// How many have not ended and are not Ready.
    pub unready: usize,
    /// Those that are not well.
    pub problems: Vec<PodProblem>,
}

/// All that was seen.
#[derive(Clone, Debug)]
pub struct Observed {
    /// Name of the cluster.
    pub name: String,
    /// Whether the supervisor runs.
    pub supervised: bool,
    /// Every node.
    pub nodes: Vec<ObservedNode>,
    /// What the API tells; none if no server answers.
    pub api: Option<ApiState>,
}

/// What to say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Whether nothing is wrong.
    pub healthy: bool,
    /// How it is.
    pub lines: Vec<String>,
    /// What to do about it.
    pub advice: Vec<String>,
}

impl Report {
    /// Adds a line for each of the cluster autoscaler's node groups, and its problems.
    #[must_use]
    pub fn with_node_groups(mut self, cluster: &str, groups: Vec<String>, problems: Vec<String>) -> Self {
        let printable = |text: String| text.replace(char::is_control, " ");
        self.lines.extend(groups.into_iter().map(|group| format!("group    {}", printable(group))));
        if let Some(verdict) = self.lines.first_mut().filter(|_| self.healthy && !problems.is_empty()) {
            (*verdict, self.healthy) = (format!("cluster {cluster}: unhealthy"), false);
        }
        self.advice.extend(problems.into_iter().map(printable));
        self
    }
}

/// Judges what was seen.
#[must_use]
pub fn diagnose(seen: &Observed) -> Report {
    let name = &seen.name;
    if is_stopped(seen) {
        let line = format!("cluster {name} is stopped; `kontiki up --name {name}` starts it");
        return Report { healthy: false, lines: vec![line], advice: Vec::new() };
    }
    let mut advice = Vec::new();
    if !seen.supervised {
        advice.push(format!("the supervisor is not running: `kontiki up --name {name}` starts it"));
    }
    let mut lines = vec![servers(seen, &mut advice)];
    processes(seen, &mut advice);
    match &seen.api {
        None => lines.push("nodes    unknown: no API server responds".to_owned()),
        Some(api) => {
            lines.push(nodes(seen, api, &mut advice));
            lines.extend(pods(api));
            if let Some(first) = api.problems.first() {
                let (namespace, pod) = first.name.split_once('/').unwrap_or(("default", &first.name));
                advice.push(format!("`kubectl -n {namespace} describe pod {pod}` shows the pod's events"));
            }
        }
    }
    let healthy = advice.is_empty();
    lines.insert(0, format!("cluster {name}: {}", if healthy { "healthy" } else { "unhealthy" }));
    Report { healthy, lines, advice }
}

/// Whether nothing runs and nothing is trying to: after `down --keep-data`, a reboot, or `node stop` of every node.
fn is_stopped(seen: &Observed) -> bool {
    seen.nodes.iter().all(|node| node.process == Process::Stopped || node.process == Process::Down && !seen.supervised)
}

fn servers(seen: &Observed, advice: &mut Vec<String>) -> String {
    let servers: Vec<&ObservedNode> = seen.nodes.iter().filter(|seen| seen.node.role == Role::Server).collect();
    let ready = servers.iter().filter(|server| server.api_ready).count();
    let alive = servers.iter().filter(|server| server.process == Process::Running).count();
    let needed = servers.len() / 2 + 1;
    if alive < needed {
        advice.push(format!(
            "the store has no quorum ({alive} of {} servers running, {needed} needed): writes fail until more servers start",
            servers.len()
        ));
    }
    for server in servers.iter().filter(|server| server.process == Process::Running && !server.api_ready && alive >= needed) {
        if server.cannot_decrypt {
            advice.push(format!(
                "{} cannot decrypt its Secrets: restore the cluster's pki/encryption.yaml, then run `kontiki up --name {}`",
                server.node.name, seen.name
            ));
            continue;
        }
        advice.push(format!(
            "{} is running but not ready: see `kontiki logs {} --name {}`",
            server.node.name, server.node.name, seen.name
        ));
    }
    format!("servers  {ready} of {} ready", servers.len())
}

fn processes(seen: &Observed, advice: &mut Vec<String>) {
    for one in &seen.nodes {
        let (node, name) = (&one.node.name, &seen.name);
        match one.process {
            Process::Running => {}
            Process::Stopped => advice.push(format!("{node} was stopped: `kontiki node start {node} --name {name}`")),
            Process::Paused => advice.push(format!("{node} is paused: `kontiki node resume {node} --name {name}`")),
            Process::Down => advice.push(format!("{node} is not running: see the end of `kontiki logs {node} --name {name}`")),
        }
    }
}

fn nodes(seen: &Observed, api: &ApiState, advice: &mut Vec<String>) -> String {
    let runs = |name: &str| seen.nodes.iter().any(|one| one.node.name == name && one.process == Process::Running);
    for node in &api.nodes {
        let (name, cluster) = (&node.name, &seen.name);
        if !node.complaints.is_empty() {
            advice.push(format!("{name}: {}", node.complaints.join("; ")));
        }
        if !node.ready && runs(name) {
            advice.push(format!("{name} is running but NotReady: if isolated, `kontiki node rejoin {name} --name {cluster}`"));
        }
        if node.cordoned {
            advice.push(format!("{name} is cordoned: `kubectl uncordon {name}`"));
        }
    }
    for one in seen.nodes.iter().filter(|one| !api.nodes.iter().any(|node| node.name == one.node.name)) {
        advice.push(format!("{} never registered: see `kontiki logs {} --name {}`", one.node.name, one.node.name, seen.name));
    }
    format!("nodes    {} of {} Ready", api.nodes.iter().filter(|node| node.ready).count(), seen.nodes.len())
}

fn pods(api: &ApiState) -> Vec<String> {
    let mut lines = vec![format!("pods     {} running, {} failing", api.running, api.problems.len())];
    lines.extend(api.problems.iter().take(PODS_MAX).map(|pod| format!("         {}: {}", pod.name, pod.reason)));
    if api.problems.len() > PODS_MAX {
        lines.push(format!("         and {} more", api.problems.len() - PODS_MAX));
    }
    lines
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn seen(name: &str, process: Process) -> ObservedNode {
        let role = if name.starts_with("server") { Role::Server } else { Role::Agent };
        let node = Node { name: name.into(), role, address: Ipv4Addr::LOCALHOST };
        ObservedNode { node, process, api_ready: role == Role::Server && process == Process::Running, cannot_decrypt: false }
    }

    fn ready(name: &str) -> NodeState {
        NodeState { name: name.into(), ready: true, ..NodeState::default() }
    }

    fn observed(processes: [Process; 4]) -> Observed {
        let names = ["server-1", "server-2", "server-3", "agent-1"];
        let nodes = names.into_iter().zip(processes).map(|(name, process)| seen(name, process)).collect();
        let api = ApiState { nodes: names.map(ready).to_vec(), running: 7, unready: 0, problems: vec![] };
        Observed { name: "dev".into(), supervised: true, nodes, api: Some(api) }
    }

    #[test]
    fn a_healthy_cluster_needs_no_advice() {
        let report = diagnose(&observed([Process::Running; 4]));
        assert!(report.healthy && report.advice.is_empty(), "{report:?}");
        assert_eq!(
            report.lines,
            ["cluster dev: healthy", "servers  3 of 3 ready", "nodes    4 of 4 Ready", "pods     7 running, 0 failing"]
        );
    }

    #[test]
    fn each_trouble_comes_with_what_to_do() {
        let mut seen = observed([Process::Running, Process::Stopped, Process::Running, Process::Paused]);
        if let Some(api) = &mut seen.api {
            api.nodes[0].complaints.push("MemoryPressure".into());
            api.nodes[2].ready = false;
            let trouble = |number: usize| PodProblem { name: format!("shop/web-{number}"), reason: "ImagePullBackOff".into() };
            api.problems = (0..5).map(trouble).collect();
        }
        let report = diagnose(&seen);
        let all = [report.lines.join("\n"), report.advice.join("\n")].join("\n");
        for part in [
            "unhealthy",
            "servers  2 of 3 ready",
            "nodes    3 of 4 Ready",
            "shop/web-0: ImagePullBackOff",
            "and 2 more",
            "`kontiki node start server-2 --name dev`",
            "`kontiki node resume agent-1 --name dev`",
            "server-1: MemoryPressure",
            "server-3 is running but NotReady",
            "`kubectl -n shop describe pod web-0`",
        ] {
            assert!(all.contains(part), "{part} is not in:\n{all}");
        }
        assert!(!report.healthy);
    }

    #[test]
    fn without_a_quorum_that_is_said() {
        let mut seen = observed([Process::Running, Process::Down, Process::Down, Process::Running]);
        seen.api = None;
        let report = diagnose(&seen);
        assert!(report.advice.iter().any(|line| line.contains("1 of 3 servers running, 2 needed")), "{report:?}");
        assert!(report.lines.iter().any(|line| line.contains("no API server responds")), "{report:?}");
    }
}

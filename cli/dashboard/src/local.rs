//! What root can do with a local cluster beyond its API: diagnose it and inject faults. Every method blocks.

use anyhow::Result;
use kontiki_deploy::local::{
    diagnosis::{self, ObservedNode, Process},
    faults::{self, Action},
    paths::Paths,
    preflight, provision, status,
};
use kontiki_node::cluster::autoscaler;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The subcommands of `kontiki node` that the page offers.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    Kill,
    Pause,
    Resume,
    Isolate,
    Rejoin,
}

#[derive(Clone)]
pub struct LocalCluster {
    name: String,
}

impl LocalCluster {
    /// The cluster for which `kontiki up` wrote this context, if this process is root's.
    pub fn of_context(context: &str, server: &str) -> Option<Self> {
        preflight::require_root().ok()?;
        let name = context.strip_prefix("kontiki-")?;
        let spec = provision::read_spec(&Paths::new(name).ok()?).ok()?;
        (server == format!("https://{}", spec.api_endpoint())).then(|| Self { name: name.to_owned() })
    }

    pub fn inject(&self, node: &str, fault: Fault) -> Result<()> {
        let action = match fault {
            Fault::Kill => Action::Kill,
            Fault::Pause => Action::Pause,
            Fault::Resume => Action::Resume,
            Fault::Isolate => Action::Isolate,
            Fault::Rejoin => Action::Rejoin,
        };
        faults::act(&self.name, node, action)
    }

    /// The result of [`crate::health::status`].
    pub fn status(&self) -> Result<Value> {
        let observed = status::observe(&self.name)?;
        let (groups, problems) = autoscaler::local::status(&observed)?;
        let report = diagnosis::diagnose(&observed).with_node_groups(&self.name, groups, problems);
        // The report of a stopped cluster has only a line.
        let mut problems = if report.healthy || !report.advice.is_empty() { report.advice } else { report.lines };
        if let Some(pod) = observed.api.as_ref().and_then(|api| api.problems.first()) {
            // The advice to describe a pod does not say what is wrong with it.
            let at = problems.iter().position(|line| line.contains("describe pod")).unwrap_or(0);
            problems.insert(at, format!("pod {}: {}", pod.name, pod.reason));
        }
        let process = |seen: &ObservedNode| {
            let state = match seen.process {
                Process::Running => "running",
                Process::Stopped => "stopped",
                Process::Paused => "paused",
                Process::Down => "down",
            };
            (seen.node.name.clone(), Value::from(state))
        };
        Ok(json!({ "problems": problems, "processes": observed.nodes.iter().map(process).collect::<Map<_, _>>() }))
    }
}

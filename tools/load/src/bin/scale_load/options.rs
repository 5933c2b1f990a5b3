//! Command-line options, and the workload sizes derived from them.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Parser, value_parser};

/// The kubelet's default `maxPods`.
pub const PODS_PER_NODE_MAX: u32 = 110;
const DEPLOYMENTS_PER_NAMESPACE: u32 = 100;

/// Run a scale test with simulated nodes. Use a disposable cluster: the test saturates its control
/// plane
#[derive(Parser)]
pub struct Options {
    /// Kubeconfig of a cluster administrator
    pub kubeconfig: PathBuf,
    /// API server to spread the nodes over, as https://HOST:PORT; repeatable [default: the
    /// kubeconfig's]
    #[arg(long = "server", value_name = "URL")]
    pub servers: Vec<String>,
    /// Number of simulated nodes
    #[arg(long, default_value_t = 500, value_parser = value_parser!(u32).range(1..=32_768))]
    pub nodes: u32,
    /// Number of pods [default: 30 for each node]
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    pods: Option<u32>,
    /// Pods in each Deployment
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u32).range(1..))]
    replicas: u32,
    /// Number of Deployments that have a Service [default: one in ten]
    #[arg(long)]
    services: Option<u32>,
    /// Deployments that are being created, rolled or deleted at any time
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u16).range(1..))]
    pub concurrency: u16,
    /// Maximum pods per second to create, roll or delete [default: unlimited]
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Shell command that kills the leader; it runs when half of the pods have been rolled
    #[arg(long, value_name = "COMMAND")]
    pub fault: Option<String>,
    /// Duration of the idle phase. Keep it above the node monitor's grace period, or a lost
    /// heartbeat can go unnoticed
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    pub idle: u32,
    /// Time between renewals of a node's Lease
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 10,
        value_parser = value_parser!(u32).range(1..=3600)
    )]
    pub lease_interval: u32,
    /// Do not record the kubelet's four Events for each pod
    #[arg(long)]
    pub no_events: bool,
    /// Accepted for existing scripts: every node watches the other Nodes
    #[arg(long = "watch-nodes", hide = true)]
    _watch_nodes: bool,
    /// Skip the roll and delete phases
    #[arg(long)]
    pub create_only: bool,
    /// Leave the test's objects in the cluster
    #[arg(long)]
    pub no_cleanup: bool,
    /// Local process whose CPU time and memory are reported; repeatable
    #[arg(long = "process", value_name = "NAME=PID", value_parser = parse_process)]
    pub processes: Vec<(String, u32)>,
    /// Deadline of each wait, such as for one node to register or one Deployment to roll
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 300,
        value_parser = value_parser!(u32).range(1..)
    )]
    timeout: u32,
}

/// One Deployment of the workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct App {
    /// The Deployment's position in [`Options::apps`], which is also the value of its `app` label.
    pub index: usize,
    /// Index of the Deployment's namespace.
    pub namespace: u32,
    pub replicas: u32,
    pub has_service: bool,
}

fn parse_process(text: &str) -> Result<(String, u32)> {
    let parsed =
        text.rsplit_once('=').and_then(|(name, pid)| Some((name.to_owned(), pid.parse().ok()?)));
    parsed.context("expected NAME=PID")
}

impl Options {
    pub fn pods(&self) -> u32 {
        self.pods.unwrap_or(30 * self.nodes)
    }

    pub fn deployments(&self) -> u32 {
        self.pods().div_ceil(self.replicas)
    }

    pub fn services(&self) -> u32 {
        self.services.unwrap_or_else(|| self.deployments().div_ceil(10))
    }

    pub fn namespaces(&self) -> u32 {
        self.deployments().div_ceil(DEPLOYMENTS_PER_NAMESPACE)
    }

    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }

    /// Rejects sizes that cannot converge.
    pub fn validate(&self) -> Result<()> {
        let pods = self.pods();
        let capacity = self.nodes * PODS_PER_NODE_MAX;
        ensure!(
            pods <= capacity,
            "--pods {pods} exceeds the capacity of {} nodes, which is {capacity}",
            self.nodes
        );
        let services = self.services();
        let deployments = self.deployments();
        ensure!(
            services <= deployments,
            "--services {services} exceeds the number of Deployments, which is {deployments}"
        );
        Ok(())
    }

    /// The workload's Deployments. The Services are spread evenly over them, and the last
    /// Deployment gets the remaining pods.
    pub fn apps(&self) -> Vec<App> {
        let services = u64::from(self.services());
        let deployments = u64::from(self.deployments());
        let app = |index: u32| App {
            index: index as usize,
            namespace: index / DEPLOYMENTS_PER_NAMESPACE,
            replicas: self.replicas.min(self.pods() - index * self.replicas),
            has_service: u64::from(index) * services % deployments < services,
        };
        (0..self.deployments()).map(app).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(flags: &str) -> Options {
        Options::parse_from(["scale_load", "kubeconfig"].into_iter().chain(flags.split(' ')))
    }

    #[test]
    fn deployments_add_up_to_requested_pod_and_service_counts() {
        let cases = [
            ("--nodes 5000", 150_000, 500),
            ("--pods 100 --services 3", 100, 3),
            ("--pods 1 --services 0", 1, 0),
        ];
        for (flags, pods, services) in cases {
            let apps = options(flags).apps();
            assert_eq!(apps.iter().map(|app| app.replicas).sum::<u32>(), pods, "{flags}");
            assert_eq!(apps.iter().filter(|app| app.has_service).count(), services, "{flags}");
        }
    }

    #[test]
    fn impossible_sizes_are_rejected() {
        assert!(options("--nodes 1 --pods 110").validate().is_ok());
        assert!(options("--nodes 1 --pods 111").validate().is_err());
        assert!(options("--pods 60 --services 3").validate().is_err());
    }
}

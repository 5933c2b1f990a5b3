//! Runs a scenario: starts the load, injects the faults, runs the checkers and prints a timeline.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use http::Method;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::{
    inject::inject,
    list::Scenario,
    schedule::{Step, schedule},
};
use crate::{
    api::{Api, StatusError, version},
    check::{
        acknowledged, availability,
        converged::{self, Observed},
        leadership,
        leaks::{self, Footprint},
        once, watched,
    },
    cluster::{Cluster, eventually},
    disk::Disk,
    footprint::{self, footprint},
    history::FaultWindow,
    workload::{
        Clock,
        jobs::{self, Jobs},
        requests::Requests,
        watches::{self, ResumingWatch},
        writers::{self, Writers},
    },
};

/// Timeout for the cluster to converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for deleting the namespace: thousands of objects, one transaction each, on slow disks.
const NAMESPACE_DELETION_TIMEOUT: Duration = Duration::from_secs(300);
/// Time after convergence for endpoints to propagate to every node.
const PROPAGATION_DELAY: Duration = Duration::from_secs(1);
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

/// The result of a scenario.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Violated guarantees; empty on success.
    pub findings: Vec<String>,
    /// Log of the run, one line per event.
    pub timeline: Vec<String>,
}

/// The state of a running scenario.
struct Run<'a> {
    runtime: Handle,
    api: Api,
    cluster: &'a Cluster,
    scenario: &'a Scenario,
    clock: Clock,
    outcome: Outcome,
}

/// The running load generators and watches.
struct Load {
    writers: Writers,
    configmaps: ResumingWatch,
    pods: ResumingWatch,
    leases: ResumingWatch,
    requests: Requests,
    jobs: Option<Jobs>,
}

/// Runs a scenario on a healthy cluster. `disks` holds the servers' fault-injecting disks, if any.
pub fn run(
    runtime: &Handle,
    cluster: &Cluster,
    disks: &[(String, Disk)],
    scenario: &Scenario,
    seed: u64,
) -> Result<Outcome> {
    let api = Api::new(cluster)?;
    let outcome = Outcome::default();
    let mut run =
        Run { runtime: runtime.clone(), api, cluster, scenario, clock: Clock::start(), outcome };
    run.log(&format!("scenario {}, SEED={seed}", scenario.name));
    let before = run.baseline_footprint()?;
    let mut load = run.start().context("start the load")?;
    let mut fault_windows = Vec::new();
    let started_at = run.clock.now();
    for step in schedule(scenario, &cluster.handle(), seed) {
        run.step(disks, &step, &load, &mut fault_windows)
            .with_context(|| format!("{} {}", step.fault, step.node))?;
    }
    let ended_at = run.clock.now();
    load.jobs = None;
    load.writers.stop();
    run.wait_for_convergence().context("after the last fault")?;
    load.requests.stop();
    run.run_checkers(&load, &fault_windows, started_at..ended_at)?;
    drop(load);
    run.clean_up(&before)?;
    Ok(run.outcome)
}

impl Run<'_> {
    fn log(&mut self, message: &str) {
        let line = format!("{:7.1} s  {message}", self.clock.now().as_secs_f64());
        println!("{line}");
        self.outcome.timeline.push(line);
    }

    fn record_findings(&mut self, findings: Vec<String>) {
        for finding in findings {
            self.log(&format!("FOUND: {finding}"));
            self.outcome.findings.push(finding);
        }
    }

    fn namespace(&self) -> String {
        format!("chaos-{}", self.scenario.name)
    }

    fn get(&self, path: &str) -> Result<Value> {
        self.runtime.block_on(self.api.get(path))
    }

    /// Creates an object, or reads it back if an earlier attempt's response was lost.
    fn create(&self, path: &str, object: &Value) -> Result<Value> {
        let name = object["metadata"]["name"].as_str().context("an object has a name")?;
        eventually(CONVERGENCE_TIMEOUT, &format!("{name} is created"), || {
            match self.runtime.block_on(self.api.call(Method::POST, path, Some(object))) {
                Err(error) if has_status(&error, 409) => {
                    self.get(&format!("{path}/{name}")).map(Some)
                }
                created => created.map(Some),
            }
        })
    }

    fn observe(&self) -> Result<Observed> {
        let namespace = self.namespace();
        let list = |group: &str, plural: &str| {
            self.get(&format!("{group}/namespaces/{namespace}/{plural}"))
        };
        Ok(Observed {
            nodes: self.get("/api/v1/nodes")?,
            deployments: list("/apis/apps/v1", "deployments")?,
            jobs: list("/apis/batch/v1", "jobs")?,
            pods: list("/api/v1", "pods")?,
            slices: list("/apis/discovery.k8s.io/v1", "endpointslices")?,
        })
    }

    /// Waits until the cluster has converged to its desired state.
    fn wait_for_convergence(&self) -> Result<()> {
        eventually(CONVERGENCE_TIMEOUT, "the cluster is as declared", || {
            let differences = converged::differences(&self.observe()?);
            ensure!(differences.is_empty(), differences.join("; "));
            Ok(Some(()))
        })
    }

    fn start(&mut self) -> Result<Load> {
        let namespace = self.namespace();
        self.create(
            "/api/v1/namespaces",
            &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}),
        )?;
        eventually(CONVERGENCE_TIMEOUT, "a service account", || {
            self.get(&format!("/api/v1/namespaces/{namespace}/serviceaccounts/default")).map(Some)
        })?;
        let paths = [
            format!("/api/v1/namespaces/{namespace}/configmaps"),
            format!("/api/v1/namespaces/{namespace}/pods"),
            LEASES.to_owned(),
        ];
        let mut started_watches = Vec::new();
        for path in &paths {
            let after = version(&self.get(path)?);
            started_watches.push(watches::start(&self.runtime, &self.api, path, after));
        }
        let mut requests = Requests::new();
        if self.scenario.replicas > 0 {
            let service = self.deploy_service()?;
            for node in self.cluster.handle().agents() {
                requests.add_node(
                    &self.cluster.handle(),
                    self.clock,
                    &node,
                    service,
                    REQUEST_INTERVAL,
                );
            }
        }
        let [configmaps, pods, leases] =
            <[ResumingWatch; 3]>::try_from(started_watches).ok().context("three watches")?;
        let writers =
            writers::start(&self.runtime, &self.api, self.clock, &namespace, self.scenario.writers);
        let jobs =
            (self.scenario.replicas > 0).then(|| jobs::start(&self.runtime, &self.api, &namespace));
        self.log(&format!(
            "{} writers, {} pods behind a Service",
            self.scenario.writers, self.scenario.replicas
        ));
        Ok(Load { writers, configmaps, pods, leases, requests, jobs })
    }

    /// Creates a Deployment and a Service, waits for the endpoints to propagate, and returns the
    /// Service's address.
    fn deploy_service(&self) -> Result<SocketAddr> {
        let namespace = self.namespace();
        let labels = json!({"app": "served"});
        let container = json!({
            "name": "main",
            "image": "nginx:1.21",
            "ports": [{"containerPort": 80}],
            "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1},
        });
        let pod = json!({
            "metadata": {"labels": labels},
            "spec": {"terminationGracePeriodSeconds": 2, "containers": [container]},
        });
        let spec = json!({
            "replicas": self.scenario.replicas,
            "selector": {"matchLabels": labels},
            "template": pod,
        });
        let deployment = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "served"},
            "spec": spec,
        });
        self.create(&format!("/apis/apps/v1/namespaces/{namespace}/deployments"), &deployment)?;
        let spec = json!({"selector": labels, "ports": [{"port": 80}]});
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "served"},
            "spec": spec,
        });
        let created = self.create(&format!("/api/v1/namespaces/{namespace}/services"), &service)?;
        self.wait_for_convergence().context("before the first fault")?;
        std::thread::sleep(PROPAGATION_DELAY);
        let address =
            created["spec"]["clusterIP"].as_str().context("the Service has no address")?;
        Ok(SocketAddr::new(address.parse()?, 80))
    }

    fn step(
        &mut self,
        disks: &[(String, Disk)],
        step: &Step,
        load: &Load,
        fault_windows: &mut Vec<FaultWindow>,
    ) -> Result<()> {
        std::thread::sleep(step.delay);
        let started_at = self.clock.now();
        let failed = failures(load);
        let target = if step.node.is_empty() { "the cluster" } else { &step.node };
        self.log(&format!("{target}: {}", step.fault));
        inject(self.cluster, disks, step)?;
        let fault_ended_at = self.clock.now();
        self.cluster.up().context("every server ready and every node Ready again")?;
        self.wait_for_convergence()?;
        let converged_at = self.clock.now();
        if step.fault.disrupts_services(&step.node) {
            let nodes: BTreeSet<String> = self.cluster.handle().nodes().into_iter().collect();
            fault_windows.push(FaultWindow {
                nodes,
                started_at,
                ended_at: converged_at + PROPAGATION_DELAY,
            });
            std::thread::sleep(PROPAGATION_DELAY);
        }
        let requests = failures(load) - failed;
        self.log(&format!(
            "as declared again {:.1} s after the fault; {requests} requests failed",
            (converged_at - fault_ended_at).as_secs_f64()
        ));
        Ok(())
    }

    fn run_checkers(
        &mut self,
        load: &Load,
        fault_windows: &[FaultWindow],
        span: std::ops::Range<Duration>,
    ) -> Result<()> {
        let list = self.get(&format!("/api/v1/namespaces/{}/configmaps", self.namespace()))?;
        let items = || list["items"].as_array().into_iter().flatten();
        let name = |item: &Value| item["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let versions: BTreeMap<String, u64> =
            items().map(|item| (name(item), version(item))).collect();
        let counter = |item: &Value| item["data"]["number"].as_str()?.parse().ok();
        let counters: BTreeMap<String, u64> =
            items().filter_map(|item| Some((name(item), counter(item)?))).collect();
        let created = load.writers.created.entries();
        let updated = load.writers.updated.entries();
        self.record_findings(acknowledged::lost_creates(&created, &versions));
        self.record_findings(acknowledged::reverted_updates(&updated, &counters));
        let written: BTreeMap<String, u64> =
            versions.into_iter().filter(|(name, _)| name != "kube-root-ca.crt").collect();
        // The last event may still be in flight.
        let _ = eventually(CONVERGENCE_TIMEOUT / 3, "the watch has told everything", || {
            Ok(watched::missed_events(&load.configmaps.events.entries(), &written)
                .is_empty()
                .then_some(()))
        });
        let events = load.configmaps.events.entries();
        self.record_findings(watched::ordering_violations(&events));
        self.record_findings(watched::missed_events(&events, &written));
        self.record_findings(watched::ordering_violations(&load.pods.events.entries()));
        let leases = load.leases.events.entries();
        let mut changes = 0;
        for lease in ["kube-controller-manager", "kube-scheduler"] {
            let lease_events: Vec<_> =
                leases.iter().filter(|event| event.name == lease).cloned().collect();
            self.record_findings(leadership::early_takeovers(&lease_events));
            changes += leadership::leader_changes(&lease_events);
        }
        self.record_findings(once::duplicate_pods(&load.pods.events.entries()));
        let requests = load.requests.record.entries();
        self.record_findings(availability::failures(&requests, fault_windows));
        let write_gap = availability::longest_write_gap(
            &[created.as_slice(), &updated].concat(),
            span.start,
            span.end,
        );
        if write_gap > self.scenario.write_gap_max {
            self.record_findings(vec![format!(
                "no write was acknowledged for {:.1} s",
                write_gap.as_secs_f64()
            )]);
        }
        let failed = requests.iter().filter(|request| request.failure.is_some()).count();
        self.log(&format!(
            "{} creates and {} updates acknowledged, longest silence {:.1} s",
            created.len(),
            updated.len(),
            write_gap.as_secs_f64()
        ));
        self.log(&format!(
            "{} events of {} objects, leadership changed {changes} times",
            events.len(),
            written.len()
        ));
        self.log(&format!(
            "{failed} of {} requests failed, all of them where a fault explains it or listed above",
            requests.len()
        ));
        Ok(())
    }

    /// Returns the baseline footprint, once all servers are API endpoints, every node has Service
    /// rules, and the counts are stable.
    fn baseline_footprint(&self) -> Result<Footprint> {
        let handle = self.cluster.handle();
        eventually(CONVERGENCE_TIMEOUT, "all servers are the API's endpoints", || {
            let slice =
                self.get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes")?;
            Ok((slice["endpoints"].as_array().map_or(0, Vec::len) == handle.servers().len())
                .then_some(()))
        })?;
        let mut last = Footprint::new();
        eventually(CONVERGENCE_TIMEOUT, "the nodes are set up", || {
            let now = footprint(&handle)?;
            let has_rules =
                now.iter().all(|((_, kind), count)| *kind != footprint::NFT_ELEMENTS || *count > 0);
            let is_steady = has_rules && now == last;
            last = now;
            Ok(is_steady.then(|| last.clone()))
        })
    }

    /// Deletes the workload and reports leaks relative to `before`.
    fn clean_up(&mut self, before: &Footprint) -> Result<()> {
        let path = format!("/api/v1/namespaces/{}", self.namespace());
        eventually(NAMESPACE_DELETION_TIMEOUT, "the namespace is gone", || {
            match self.runtime.block_on(self.api.call(Method::DELETE, &path, None)) {
                // Deletion is in progress.
                Ok(_) => Ok(None),
                Err(error) if has_status(&error, 409) => Ok(None),
                Err(error) if has_status(&error, 404) => Ok(Some(())),
                Err(error) => Err(error),
            }
        })?;
        let handle = self.cluster.handle();
        let clean = eventually(CONVERGENCE_TIMEOUT / 3, "nothing is left", || {
            Ok(leaks::leaked_resources(before, &footprint(&handle)?).is_empty().then_some(()))
        });
        if clean.is_err() {
            self.record_findings(leaks::leaked_resources(before, &footprint(&handle)?));
        }
        Ok(())
    }
}

fn has_status(error: &anyhow::Error, code: u16) -> bool {
    error.downcast_ref::<StatusError>().is_some_and(|status| status.code == code)
}

fn failures(load: &Load) -> usize {
    load.requests.record.entries().iter().filter(|request| request.failure.is_some()).count()
}

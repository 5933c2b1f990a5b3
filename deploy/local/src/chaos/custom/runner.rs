//! Runs a scenario file and writes its reports. An injected fault is undone on every path,
//! including errors and cancellation.

use std::{
    fmt::Display,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tokio_util::sync::CancellationToken;

use super::{
    cluster::Cluster,
    probe::{Endpoint, Prober},
    report,
    results::{Check, Injection},
    scenario::{Fault, Scenario, Target},
};
use crate::{
    chaos::timeline::{self, Sample},
    faults,
    paths::Paths,
    provision,
    spec::Node,
    status,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for each precondition that must be met before a fault is injected.
const PRECONDITION_TIMEOUT: Duration = Duration::from_secs(60);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// The environment of a run. The callbacks take the cluster's name.
pub struct Options {
    /// Name of the local cluster.
    pub cluster: String,
    /// Created if it does not exist. Earlier reports in it are overwritten.
    pub report_dir: PathBuf,
}

struct Runner<'a> {
    scenario: &'a Scenario,
    options: &'a Options,
    cancel: &'a CancellationToken,
    cluster: Cluster,
    epoch: Instant,
    injections: Vec<Injection>,
    checks: Vec<Check>,
}

/// Returns whether every limit was met. Fails if the run is cancelled or the cluster does not
/// recover. Blocks.
pub fn run(scenario: &Scenario, options: &Options, cancel: &CancellationToken) -> Result<bool> {
    let paths = Paths::new(&options.cluster)?;
    let cluster = Cluster {
        spec: provision::read_spec(&paths)?,
        paths,
        namespace: scenario.namespace.clone(),
    };
    let lock = cluster.paths.chaos_lock();
    let lock = fs::File::create(&lock).with_context(|| format!("create {}", lock.display()))?;
    ensure!(lock.try_lock().is_ok(), "another scenario is running on cluster {}", options.cluster);
    // Each request in flight holds a socket.
    kontiki_kubelet::open_files::raise().context("raise the limit on open files")?;
    let mut runner = Runner {
        scenario,
        options,
        cancel,
        cluster,
        epoch: Instant::now(),
        injections: Vec::new(),
        checks: Vec::new(),
    };
    // Write failing reports first. This detects an unwritable directory early, and ensures that no
    // passing report from an earlier run remains if this process is killed.
    runner.write_reports(Some("the run did not finish"))?;
    let outcome = runner.run_faults().with_context(|| scenario.name.clone());
    let written =
        runner.write_reports(outcome.as_ref().err().map(|error| format!("{error:#}")).as_deref());
    outcome.and(written)?;
    let failed = runner.checks.iter().filter(|check| !check.passed).count();
    runner.log(format_args!(
        "{failed} of {} checks failed; reports are in {}",
        runner.checks.len(),
        options.report_dir.display()
    ));
    Ok(failed == 0)
}

impl Runner<'_> {
    fn log(&self, text: impl Display) {
        // Ignore a closed stdout: the run must finish so that it undoes its fault.
        drop(kontiki_host::output::line(format_args!(
            "{:7.1} s  {text}",
            self.epoch.elapsed().as_secs_f64()
        )));
    }

    fn write_reports(&self, error: Option<&str>) -> Result<()> {
        let directory = &self.options.report_dir;
        fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
        report::render_files(self.scenario, &self.injections, &self.checks, error)
            .into_iter()
            .try_for_each(|(name, text)| {
                let path = directory.join(name);
                fs::write(&path, text).with_context(|| format!("write {}", path.display()))
            })
    }

    /// Retries until success or cancellation. After the deadline it returns the last error.
    fn retry<T>(&self, timeout: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let deadline = Instant::now() + timeout;
        loop {
            let result = attempt();
            ensure!(!self.cancel.is_cancelled(), "interrupted");
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn run_faults(&mut self) -> Result<()> {
        let scenario = self.scenario;
        let options = self.options;
        let name = options.cluster.as_str();
        self.log(format_args!("cluster {name}, scenario {}", scenario.name));
        let baseline = self.retry(PRECONDITION_TIMEOUT, || {
            ensure!(
                status::is_healthy(name)?,
                "cluster {name} is not healthy: see `kontiki status --name {name}`"
            );
            Some(status::sample(name)?)
                .filter(|observed| observed.api.is_some())
                .context("the API does not respond")
        })?;
        let mut endpoints = Vec::new();
        for (index, probe) in scenario.probes.iter().enumerate() {
            let protocol = probe.protocol()?;
            let address = self
                .cluster
                .resolve_address(&protocol)
                .with_context(|| format!("probes[{index}]"))?;
            endpoints.push(Endpoint { probe: probe.clone(), protocol, address });
        }
        for (index, fault) in scenario.faults.iter().enumerate() {
            self.select_victim(fault, 0).with_context(|| format!("faults[{index}].target"))?;
            self.count_pods(fault, None)
                .with_context(|| format!("faults[{index}]: limits.podsReady"))?;
        }
        for (index, fault) in scenario.faults.iter().enumerate() {
            for repetition in 0..fault.repeat.unwrap_or(1) {
                let victim =
                    self.retry(PRECONDITION_TIMEOUT, || self.select_victim(fault, repetition));
                victim
                    .and_then(|victim| self.inject(fault, &victim, &endpoints, &baseline))
                    .with_context(|| format!("faults[{index}]"))?;
            }
        }
        Ok(())
    }

    fn select_victim(&self, fault: &Fault, repetition: usize) -> Result<Node> {
        let name = match &fault.target {
            Target::Node(name) => name.clone(),
            Target::Leader => status::leader(&self.options.cluster)?
                .context("no server reports that it is the leader")?,
            Target::Pod(selector) => {
                let nodes = self.cluster.nodes_of_ready_pods(selector, None)?;
                nodes[repetition % nodes.len()].clone()
            }
        };
        self.cluster.spec.find_node(&name)
    }

    /// Counts the Ready pods that match the `podsReady` selector and are not on `victim`. Returns 0
    /// if the fault has no such limit.
    fn count_pods(&self, fault: &Fault, victim: Option<&str>) -> Result<usize> {
        fault.limits.pods_ready.as_ref().map_or(Ok(0), |pods| {
            Ok(self.cluster.nodes_of_ready_pods(&pods.selector, victim)?.len())
        })
    }

    fn start_probe(&self, endpoint: &Endpoint, victim: &Node) -> Result<Prober> {
        let source = self.cluster.spec.nodes().into_iter().rfind(|node| node.name != victim.name);
        let source = source
            .context("probes need a node other than the victim; `kontiki node add` adds one")?;
        Ok(Prober::start(
            endpoint.clone(),
            faults::network_namespace(&self.cluster.paths, &source)?,
            self.epoch,
        ))
    }

    fn inject(
        &mut self,
        fault: &Fault,
        victim: &Node,
        endpoints: &[Endpoint],
        baseline: &Sample,
    ) -> Result<()> {
        let actions = fault.actions()?;
        // Wait until every node routes traffic to the victim: a fault on a node that receives no
        // traffic would trivially pass every limit.
        self.retry(PRECONDITION_TIMEOUT, || {
            for node in self.cluster.spec.nodes() {
                ensure!(
                    !faults::considers_unreachable(&self.cluster.paths, &node, &victim.name)?,
                    "{} cannot reach {}",
                    node.name,
                    victim.name
                );
            }
            Ok(())
        })?;
        let probers = endpoints
            .iter()
            .map(|endpoint| self.start_probe(endpoint, victim))
            .collect::<Result<Vec<_>>>()?;
        let expected_pods = self.retry(PRECONDITION_TIMEOUT, || {
            probers.iter().try_for_each(|prober| {
                prober.check_steady(Duration::ZERO, prober.probe.distinct_responses)
            })?;
            self.count_pods(fault, None)
        })?;
        let name = format!("{} of {}", fault.kind, victim.name);
        self.log(&name);

        let started_at = self.epoch.elapsed();
        let mut pods_ready = None::<Duration>;
        let mut poll_pods = || {
            if expected_pods > 0
                && pods_ready.is_none()
                && self
                    .count_pods(fault, Some(&victim.name))
                    .is_ok_and(|count| count >= expected_pods)
            {
                pods_ready = Some(self.epoch.elapsed().saturating_sub(started_at));
            }
            expected_pods == 0 || pods_ready.is_some()
        };
        let check_steady =
            |since: Duration| probers.iter().try_for_each(|prober| prober.check_steady(since, 1));
        let injected = faults::apply(&self.options.cluster, &victim.name, actions.inject);
        let injected_at = self.epoch.elapsed();
        while injected.is_ok()
            && !self.cancel.is_cancelled()
            && self.epoch.elapsed() < injected_at + fault.duration
        {
            if poll_pods() && fault.until_recovered && check_steady(injected_at).is_ok() {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let ended_at = self.epoch.elapsed();
        // Undo the fault even if its injection failed, because it may have been partially applied.
        let undone = actions
            .undo
            .map_or(Ok(()), |undo| faults::apply(&self.options.cluster, &victim.name, undo));
        self.log(format_args!(
            "{name} {}",
            if undone.is_ok() { "has ended" } else { "could not be undone" }
        ));

        let mut recovered_at: Option<Instant> = None;
        let outcome = injected.and(undone).and_then(|()| {
            self.retry(RECOVERY_TIMEOUT + self.scenario.settle, || {
                poll_pods();
                // A failed check restarts the settling time.
                let since = recovered_at.take();
                let is_recovered = self.cluster.is_kubelet_listening(victim)
                    && timeline::has_recovered(baseline, &status::sample(&self.options.cluster)?);
                recovered_at = is_recovered.then(|| since.unwrap_or_else(Instant::now));
                let has_settled =
                    recovered_at.is_some_and(|time| time.elapsed() >= self.scenario.settle);
                ensure!(
                    has_settled,
                    "the cluster did not recover within {RECOVERY_TIMEOUT:?}: see `kontiki status`"
                );
                check_steady(ended_at)
            })
        });
        let requests = probers.into_iter().map(Prober::finish).collect::<Result<_>>()?;
        self.record(Injection {
            name,
            limits: fault.limits.clone(),
            started_at,
            ended_at,
            pods_ready,
            requests,
        });
        outcome
    }

    fn record(&mut self, injection: Injection) {
        for check in injection.check_limits(self.injections.len() + 1, &self.scenario.probes) {
            self.log(format_args!(
                "  {} {}: {}",
                report::verdict(&check),
                check.name,
                check.message
            ));
            self.checks.push(check);
        }
        self.injections.push(injection);
    }
}

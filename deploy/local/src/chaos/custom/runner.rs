//! Runs a scenario file and writes its reports. An injected fault is undone on every path,
//! including errors and cancellation.

use std::{
    collections::BTreeSet,
    fmt::Display,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tokio_util::sync::CancellationToken;

use super::{
    client::{self, Client},
    cluster::Cluster,
    probe::{Endpoint, Prober},
    report,
    results::{Check, Injection, ProbeRun, Verification},
    scenario::{Fault, Mechanism, Probe, Scenario, Target},
};
use crate::{
    chaos::timeline::{self, Sample},
    faults::{self, Action, disk::Tracer},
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
    /// For each probe, the acknowledged writes of earlier injections that are not known to be lost.
    stored_writes: Vec<BTreeSet<u64>>,
}

/// A fault that has been injected.
enum ActiveFault {
    /// The action that undoes it, if it needs one.
    Node(Option<Action>),
    Disk(Tracer),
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
        stored_writes: vec![BTreeSet::new(); scenario.probes.len()],
    };
    // Write failing reports first. This detects an unwritable directory early, and ensures that no
    // passing report from an earlier run remains if this process is killed.
    runner.write_reports(Some("the run did not finish"))?;
    let outcome = runner.run_faults().with_context(|| scenario.name.clone());
    runner.delete_client_pods();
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
        // A killed run leaves its pod behind.
        self.delete_client_pods();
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
            let endpoint = Endpoint::resolve(probe, &self.cluster);
            endpoints.push(endpoint.with_context(|| format!("probes[{index}]"))?);
        }
        for (index, fault) in scenario.faults.iter().enumerate() {
            self.check_fault(index, fault)?;
        }
        for (index, fault) in scenario.faults.iter().enumerate() {
            let repetitions = fault.repeat.unwrap_or(1);
            for repetition in 0..repetitions {
                let is_last = index + 1 == scenario.faults.len() && repetition + 1 == repetitions;
                let victim =
                    self.retry(PRECONDITION_TIMEOUT, || self.select_victim(fault, repetition));
                victim
                    .and_then(|victim| self.inject(fault, &victim, &endpoints, &baseline, is_last))
                    .with_context(|| format!("faults[{index}]"))?;
            }
        }
        Ok(())
    }

    /// Rejects a fault that cannot run on this cluster, before any fault is injected.
    fn check_fault(&self, index: usize, fault: &Fault) -> Result<()> {
        let victim =
            self.select_victim(fault, 0).with_context(|| format!("faults[{index}].target"))?;
        self.count_pods(fault, None)
            .with_context(|| format!("faults[{index}]: limits.podsReady"))?;
        for (probe_index, probe) in self.scenario.probes.iter().enumerate() {
            let Some(selector) = &probe.from else { continue };
            Client::in_pod(&self.cluster, selector, &victim)
                .with_context(|| format!("faults[{index}]: probes[{probe_index}].from"))?;
        }
        if let Mechanism::Disk(_) = fault.mechanism()? {
            Tracer::check(&self.cluster.paths, &victim)
                .with_context(|| format!("faults[{index}]: {} is not possible", fault.kind))?;
        }
        Ok(())
    }

    fn select_victim(&self, fault: &Fault, repetition: usize) -> Result<Node> {
        let name = match &fault.target {
            Target::Node(name) => name.clone(),
            Target::Leader => status::leader(&self.options.cluster)?
                .context("no server reports that it is the leader")?,
            Target::Pod(selector) => {
                let pods = self.cluster.ready_pods(selector, None)?;
                pods[repetition % pods.len()].node.clone()
            }
        };
        self.cluster.spec.find_node(&name)
    }

    /// Counts the Ready pods that match the `podsReady` selector and are not on `victim`. Returns 0
    /// if the fault has no such limit.
    fn count_pods(&self, fault: &Fault, victim: Option<&str>) -> Result<usize> {
        fault
            .limits
            .pods_ready
            .as_ref()
            .map_or(Ok(0), |pods| Ok(self.cluster.ready_pods(&pods.selector, victim)?.len()))
    }

    /// The node of the clients that the scenario does not choose.
    fn client_node(&self, victim: &Node) -> Result<Node> {
        let node = self.cluster.spec.nodes().into_iter().rfind(|node| node.name != victim.name);
        node.context("probes need a node other than the victim; `kontiki node add` adds one")
    }

    /// Returns the client of each probe.
    fn start_clients(&self, victim: &Node) -> Result<Vec<Client>> {
        let probes = &self.scenario.probes;
        let pod_name = format!("kontiki-chaos-client-{:08x}", rand::random::<u32>());
        if probes.iter().any(Probe::needs_client_pod) {
            self.delete_client_pods();
            let pod = client::pod_manifest(&pod_name, &self.client_node(victim)?);
            self.cluster.create_pod(pod).context("create the probes' pod")?;
        }
        let own_pod = format!("{}={pod_name}", client::POD_LABEL);
        let start = |probe: &Probe| match probe
            .from
            .as_ref()
            .or(probe.needs_client_pod().then_some(&own_pod))
        {
            Some(selector) => {
                self.retry(PRECONDITION_TIMEOUT, || Client::in_pod(&self.cluster, selector, victim))
            }
            None => Client::on_node(&self.cluster, &self.client_node(victim)?),
        };
        probes.iter().map(start).collect()
    }

    fn delete_client_pods(&self) {
        if self.scenario.probes.iter().any(Probe::needs_client_pod)
            && let Err(error) = self.cluster.delete_pods(client::POD_LABEL)
        {
            let label = client::POD_LABEL;
            self.log(format_args!("warning: cannot delete the pods labelled {label}: {error:#}"));
        }
    }

    /// Returns the fault also if its injection failed but may have been partially applied.
    fn start_fault(&self, mechanism: Mechanism, victim: &Node) -> (ActiveFault, Result<()>) {
        match mechanism {
            Mechanism::Node { inject, undo } => (
                ActiveFault::Node(undo),
                faults::apply(&self.options.cluster, &victim.name, inject),
            ),
            Mechanism::Disk(fault) => match Tracer::start(&self.cluster.paths, victim, fault) {
                Ok(tracer) => (ActiveFault::Disk(tracer), Ok(())),
                Err(error) => (ActiveFault::Node(None), Err(error)),
            },
        }
    }

    /// Returns the number of system calls that a disk fault has affected.
    fn end_fault(&self, fault: ActiveFault, victim: &Node) -> Result<Option<u64>> {
        match fault {
            ActiveFault::Node(None) => Ok(None),
            ActiveFault::Node(Some(undo)) => {
                faults::apply(&self.options.cluster, &victim.name, undo).map(|()| None)
            }
            ActiveFault::Disk(tracer) => tracer.end().map(Some),
        }
    }

    /// Reads back the acknowledged writes of `runs`. Those of earlier injections are included if
    /// that takes no further request, and after the last injection.
    fn verify_writes(
        &mut self,
        endpoints: &[Endpoint],
        clients: &[Client],
        runs: &mut [ProbeRun],
        is_last: bool,
    ) -> Result<()> {
        for (index, run) in runs.iter_mut().enumerate() {
            let endpoint = &endpoints[index];
            if !endpoint.probe.writes() {
                continue;
            }
            let stored = &mut self.stored_writes[index];
            let outcomes = run.requests.iter().map(|request| request.outcome.as_ref());
            let mut ids: BTreeSet<u64> = outcomes.flatten().copied().collect();
            if is_last || endpoint.verifies_by_listing() {
                ids.append(stored);
            }
            let lost = endpoint.find_lost(ids.clone(), &clients[index], self.cancel)?;
            stored.extend(ids.difference(&lost));
            run.verification = Some(Verification { verified: ids.len(), lost });
        }
        Ok(())
    }

    fn inject(
        &mut self,
        fault: &Fault,
        victim: &Node,
        endpoints: &[Endpoint],
        baseline: &Sample,
        is_last: bool,
    ) -> Result<()> {
        let mechanism = fault.mechanism()?;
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
        let clients = self.start_clients(victim)?;
        let mut probers: Vec<Prober> = std::iter::zip(endpoints, &clients)
            .map(|(endpoint, client)| Prober::start(endpoint, client, self.epoch))
            .collect();
        let expected_pods = self.retry(PRECONDITION_TIMEOUT, || {
            probers.iter().try_for_each(Prober::check_ready)?;
            self.count_pods(fault, None)
        })?;
        probers.iter().try_for_each(Prober::check_connections)?;
        if self.injections.is_empty() {
            probers.iter().try_for_each(|prober| prober.check_verification(self.cancel))?;
        }
        probers.iter_mut().for_each(Prober::mark_fault_start);
        let name = format!("{} of {}", fault.kind, victim.name);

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
        let (mut active_fault, injected) = self.start_fault(mechanism, victim);
        let injected_at = self.epoch.elapsed();
        self.log(&name);
        while injected.is_ok()
            && !self.cancel.is_cancelled()
            && self.epoch.elapsed() < injected_at + fault.duration
        {
            if let ActiveFault::Disk(tracer) = &mut active_fault
                && tracer.has_exited()
            {
                break;
            }
            if poll_pods() && fault.until_recovered && check_steady(injected_at).is_ok() {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let ended_at = self.epoch.elapsed();
        // A disk fault always ends, and fails only if it ended too early.
        let is_disk_fault = matches!(active_fault, ActiveFault::Disk(_));
        let undone = self.end_fault(active_fault, victim);
        let affected_calls = undone.as_ref().ok().copied().flatten();
        self.log(format_args!(
            "{name} {}",
            if undone.is_ok() || is_disk_fault { "has ended" } else { "could not be undone" }
        ));

        let mut recovered_at: Option<Instant> = None;
        let outcome = injected.and(undone).and_then(|_| {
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
        let mut runs = probers.into_iter().map(Prober::finish).collect::<Result<Vec<_>>>()?;
        let outcome =
            outcome.and_then(|()| self.verify_writes(endpoints, &clients, &mut runs, is_last));
        self.record(Injection {
            name,
            limits: fault.limits.clone(),
            started_at,
            ended_at,
            pods_ready,
            affected_calls,
            probes: runs,
        });
        outcome
    }

    fn record(&mut self, injection: Injection) {
        for check in injection.check_limits(self.injections.len() + 1, &self.scenario.probes) {
            self.log(format_args!(
                "  {} {}: {}",
                report::verdict(&check),
                check.name(),
                check.message()
            ));
            self.checks.push(check);
        }
        self.injections.push(injection);
    }
}

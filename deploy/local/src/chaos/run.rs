//! Runs a scenario against a healthy cluster and prints the timeline as it happens.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use http::Uri;
use kontiki_api::object::Identity;
use kontiki_api::resources::{CONFIG_MAPS, NAMESPACES};
use kontiki_client::{
    Client, DeleteOptions, ListParams,
    https::{HttpsConfig, HttpsTransport},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::{
    load::Load,
    scenario::{Fault, SCENARIOS, Step, schedule},
    timeline::{self, Sample},
};
use crate::{
    faults::{self, Action},
    paths::Paths,
    provision,
    spec::ClusterSpec,
    status,
};

/// Namespace of the written objects. It is created before a run and deleted afterwards.
const NAMESPACE: &str = "kontiki-chaos";
/// Interval between observations of the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the cluster must stay recovered, because nodes report terminated containers with a
/// delay.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Timeout for recovery from a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// A longer gap between acknowledged writes is reported in the timeline.
const WRITE_GAP_THRESHOLD: Duration = Duration::from_secs(1);
/// Timeout for deleting the namespace.
const NAMESPACE_DELETION_TIMEOUT: Duration = Duration::from_secs(120);

/// The parameters of a run.
pub struct Options {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the scenario.
    pub scenario: String,
    /// Determines the order and targets of the faults. The same seed reproduces them.
    pub seed: u64,
    /// URLs to probe in addition to the API writes.
    pub addresses: Vec<Uri>,
}

/// The state of a running scenario.
struct Run<'a> {
    cluster: &'a str,
    load: Load,
    baseline: Sample,
    last_observation: Sample,
    are_writes_stalled: bool,
    passed: bool,
    cancel: &'a CancellationToken,
}

/// Runs a scenario. On cancellation, the current fault is reverted first. Returns whether the
/// cluster recovered from every fault and lost no acknowledged write.
pub fn run(runtime: &Handle, options: &Options, cancel: &CancellationToken) -> Result<bool> {
    let Some(scenario) = SCENARIOS.iter().find(|scenario| scenario.name == options.scenario) else {
        bail!("unknown scenario {}; `kontiki chaos list` shows the scenarios", options.scenario);
    };
    let paths = Paths::new(&options.cluster)?;
    let baseline = status::sample(&options.cluster)?;
    let spec = provision::read_spec(&paths)?;
    ensure!(
        status::is_healthy(&options.cluster)?,
        "cluster {} is not healthy, so the results would be meaningless: see `kontiki status \
         --name {}`",
        options.cluster,
        options.cluster
    );
    let mut steps = schedule(scenario, &spec, options.seed);
    let scheduled_count = steps.len();
    steps.retain(|step| step.fault != Fault::Isolate || !paths.is_simulated());
    ensure!(
        scheduled_count == 0 || !steps.is_empty(),
        "scenario {} needs real nodes: simulated ones cannot be partitioned",
        scenario.name
    );
    let client = client(&paths, &spec)?;
    runtime.block_on(create_namespace(&client))?;
    let load = Load::start(runtime, client.clone(), NAMESPACE, &options.addresses);
    let last = baseline.clone();
    let mut run = Run {
        cluster: &options.cluster,
        load,
        baseline,
        last_observation: last,
        are_writes_stalled: false,
        passed: true,
        cancel,
    };
    run.log(&format!(
        "cluster {}, scenario {}, seed {}",
        options.cluster, scenario.name, options.seed
    ));
    if steps.len() < scheduled_count {
        run.log("the nodes are simulated, so the network partitions are left out");
    }
    let outcome = run.run_steps(steps).and_then(|()| run.verify(runtime, &client));
    let passed = run.passed;
    drop(run);
    let cleanup = runtime.block_on(remove_namespace(&client));
    outcome.and(cleanup).map(|()| passed)
}

/// An admin client that connects through the host port, as users do.
fn client(paths: &Paths, spec: &ClusterSpec) -> Result<Client> {
    let servers = vec![format!("https://{}", spec.api_endpoint())];
    let config = HttpsConfig {
        servers,
        identity: Some(crate::credentials::supervisor_certificate(paths)?),
        ..HttpsConfig::default()
    };
    let transport = HttpsTransport::with_ca_file(config, paths.pki().join("ca.crt"))
        .context("create an API client")?;
    Ok(Client::new(std::sync::Arc::new(transport), "kontiki-chaos"))
}

async fn create_namespace(client: &Client) -> Result<()> {
    // An interrupted run may have left the namespace behind.
    remove_namespace(client).await?;
    let namespace =
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    client
        .create::<Value>(NAMESPACES, "", &namespace)
        .await
        .with_context(|| format!("create namespace {NAMESPACE}"))
        .map(drop)
}

async fn remove_namespace(client: &Client) -> Result<()> {
    let deadline = Instant::now() + NAMESPACE_DELETION_TIMEOUT;
    loop {
        let deleted = client.delete(NAMESPACES, "", NAMESPACE, &DeleteOptions::default()).await;
        match deleted {
            Err(error) if error.status().is_some_and(|status| status.code == 404) => return Ok(()),
            _ if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            Ok(()) => bail!(
                "namespace {NAMESPACE} still exists after {NAMESPACE_DELETION_TIMEOUT:?}: see \
                 `kubectl describe namespace {NAMESPACE}`"
            ),
            Err(error) => {
                return Err(error).with_context(|| format!("delete namespace {NAMESPACE}"));
            }
        }
    }
}

impl Run<'_> {
    fn log(&self, message: &str) {
        // Ignore a closed stdout: the run must finish so that it reverts its faults.
        drop(kontiki_host::output::line(format_args!(
            "{:7.1} s  {message}",
            self.load.elapsed().as_secs_f64()
        )));
    }

    fn fail(&mut self, message: &str) {
        self.passed = false;
        self.log(&format!("FAILED: {message}"));
    }

    fn apply_action(&self, step: &Step, action: Action) -> Result<()> {
        step.nodes.iter().try_for_each(|node| faults::apply(self.cluster, node, action))
    }

    fn run_steps(&mut self, steps: Vec<Step>) -> Result<()> {
        for step in steps {
            let deadline = Instant::now() + step.delay;
            while Instant::now() < deadline && !self.cancel.is_cancelled() {
                std::thread::sleep(
                    POLL_INTERVAL.min(deadline.saturating_duration_since(Instant::now())),
                );
            }
            if self.cancel.is_cancelled() {
                bail!("interrupted");
            }
            self.run_step(&step)?;
        }
        Ok(())
    }

    fn run_step(&mut self, step: &Step) -> Result<()> {
        self.log(&format!("{}: {}", step.nodes.join(", "), step.fault.description()));
        let started_at = self.load.elapsed();
        let failed_before = self.failed_request_count();
        let injected = self.apply_action(step, step.fault.inject_action());
        if let Some(undo) = step.fault.undo() {
            if injected.is_ok() {
                self.poll_until(started_at + undo.delay);
            }
            // Revert the fault even if its injection failed or the run was cancelled.
            let reverted = step
                .nodes
                .iter()
                .map(|node| faults::apply(self.cluster, node, undo.action))
                .collect::<Result<Vec<()>>>();
            injected.and(reverted.map(drop))?;
        } else {
            injected?;
        }
        let reverted_at = self.load.elapsed();
        let Some(recovered_at) = self.wait_for_recovery()? else {
            self.fail(&format!(
                "the cluster did not recover within {} s of the fault",
                RECOVERY_TIMEOUT.as_secs()
            ));
            return Ok(());
        };
        let longest_gap = timeline::longest_write_gap(
            &self.load.results().writes,
            started_at,
            self.load.elapsed(),
        );
        let failed = self.failed_request_count() - failed_before;
        self.log(&format!(
            "recovered {:.1} s after the fault; longest gap between writes {:.1} s; {failed} \
             requests failed",
            recovered_at.saturating_sub(reverted_at).as_secs_f64(),
            longest_gap.as_secs_f64()
        ));
        Ok(())
    }

    fn failed_request_count(&self) -> usize {
        self.load.results().probes.iter().map(|probe| probe.failures.len()).sum()
    }

    /// Observes the cluster once and prints the changes. Returns whether it has recovered.
    fn poll(&mut self) -> bool {
        // Observation can fail while a node is starting; the next poll retries.
        let Ok(observation) = status::sample(self.cluster) else { return false };
        for line in timeline::changes(&self.last_observation, &observation) {
            self.log(&format!("  {line}"));
        }
        let are_writes_stalled =
            self.load.elapsed().saturating_sub(self.load.last_write_time()) > WRITE_GAP_THRESHOLD;
        if are_writes_stalled != self.are_writes_stalled {
            self.log(if are_writes_stalled {
                "  writes are not acknowledged"
            } else {
                "  writes are acknowledged again"
            });
            self.are_writes_stalled = are_writes_stalled;
        }
        self.last_observation = observation;
        !are_writes_stalled && timeline::has_recovered(&self.baseline, &self.last_observation)
    }

    fn poll_until(&mut self, deadline: Duration) {
        while self.load.elapsed() < deadline && !self.cancel.is_cancelled() {
            self.poll();
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the cluster has stayed recovered for `SETTLE_TIME`. Returns the time at which it
    /// recovered, or `None` on timeout.
    fn wait_for_recovery(&mut self) -> Result<Option<Duration>> {
        let deadline = self.load.elapsed() + RECOVERY_TIMEOUT;
        let mut since = None;
        while self.load.elapsed() < deadline {
            if self.cancel.is_cancelled() {
                bail!("interrupted");
            }
            let is_recovered = self.poll();
            since = is_recovered.then(|| since.unwrap_or_else(|| self.load.elapsed()));
            match since {
                Some(since) if self.load.elapsed() >= since + SETTLE_TIME => {
                    return Ok(Some(since));
                }
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
        Ok(None)
    }

    fn verify(&mut self, runtime: &Handle, client: &Client) -> Result<()> {
        let results = self.load.results();
        let list = runtime.block_on(client.list::<NamedObject>(
            CONFIG_MAPS,
            NAMESPACE,
            &ListParams::default(),
        ));
        let stored: BTreeSet<String> = list
            .context("list the written objects")?
            .items
            .into_iter()
            .map(|object| object.metadata.name)
            .collect();
        let lost = timeline::lost_writes(&results.writes, &stored);
        let longest_gap =
            timeline::longest_write_gap(&results.writes, Duration::ZERO, self.load.elapsed())
                .as_secs_f64();
        if let Some(first) = lost.first() {
            self.fail(&format!(
                "{} acknowledged writes were lost, starting with {first}",
                lost.len()
            ));
        }
        let acknowledged_count = results.writes.len();
        let found_count = results.writes.len() - lost.len();
        self.log(&format!(
            "{acknowledged_count} writes acknowledged, {found_count} of them found; longest gap \
             between writes {longest_gap:.1} s"
        ));
        for probe in &results.probes {
            self.log(&timeline::probe_summary(probe));
        }
        Ok(())
    }
}

#[derive(Deserialize)]
struct NamedObject {
    metadata: Identity,
}

//! Chaos tests: a loaded cluster keeps its guarantees while nodes are killed, stopped, partitioned
//! and rebooted.
//!
//! `make test` runs the short scenarios. `make chaos` runs all of them, or the one that `SCENARIO`
//! names. A failed scenario prints its seed; setting `SEED` to it replays the run.

mod commands;
mod dual_stack;
mod host_changes;
mod node_loss;
mod one_member;
mod restored;
mod store_alone;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{Cluster, ClusterSize, binary},
    disk::{self, Disk},
    host::Host,
    registry::{self, Registry},
    scenario::{
        list::{LONG, SHORT, SHORT_POWER, Scenario},
        run::run,
    },
    suites::{Case, Test},
};

const SIZE: ClusterSize = ClusterSize { servers: 3, agents: 2 };
/// Cluster size for the short scenario with in-memory disks.
const SINGLE_SERVER: ClusterSize = ClusterSize { servers: 1, agents: 0 };
const SERVERS: ClusterSize = ClusterSize { servers: 3, agents: 0 };

pub fn cases() -> Vec<Case> {
    let scenario = |scenario: Scenario| {
        Case::new(scenario.name, move |host| run_scenario(host, &scenario))
            .skip_if(disk::skip_reason().filter(|_| scenario.disks))
    };
    let with_disks = |name: &str, test: Test| Case::new(name, test).skip_if(disk::skip_reason());
    let mut cases = vec![
        scenario(SHORT),
        scenario(SHORT_POWER),
        with_disks("short-store", |_| {
            store_alone::store_stays_durable_and_consistent_under_faults(1, seed()?)
        }),
        with_disks("disks_that_ignore_fsync_are_detected", |_| {
            store_alone::disks_that_ignore_fsync_are_detected(seed()?)
        }),
        with_disks("flushed_data_survives_a_power_cut", |host| {
            one_member::flushed_data_survives_a_power_cut(&host.cluster_address())
        }),
        Case::new("a_lost_node_is_replaced_and_cleans_up", lose_a_node),
        Case::new("node_resyncs_after_store_restore", restore),
        Case::new("pods_communicate_over_ipv4_and_ipv6", run_dual_stack),
        Case::new("kind_config_is_applied_and_status_is_reported", commands),
        Case::new("cluster_survives_replacement_of_its_binary", |host| {
            host_changes::cluster_survives_replacement_of_its_binary(
                &binary().context("no binary")?,
                &host.cluster_address(),
            )
        }),
    ];
    if std::env::var_os("KONTIKI_CHAOS").is_some() {
        cases.extend(LONG.map(scenario));
        cases.push(with_disks("store", |_| {
            store_alone::store_stays_durable_and_consistent_under_faults(
                store_alone::ROUNDS,
                seed()?,
            )
        }));
    }
    cases
}

fn lose_a_node(host: &Host) -> Result<()> {
    let cluster = Cluster::prepare(
        &binary().context("no binary")?,
        &host.cluster_address(),
        node_loss::SIZE,
        &registry::mirrors(),
    )?;
    let cluster = cluster.with_env(&node_loss::SETTINGS);
    cluster.up()?;
    let _registry = start_registry(&cluster)?;
    node_loss::lost_node_pods_are_replaced_and_cleaned_up_on_rejoin(&cluster)
}

fn run_dual_stack(host: &Host) -> Result<()> {
    let cluster = Cluster::prepare(
        &binary().context("no binary")?,
        &host.cluster_address(),
        dual_stack::SIZE,
        &registry::mirrors(),
    )?;
    let cluster = cluster.with_env(&dual_stack::SETTINGS);
    cluster.up()?;
    let _registry = start_registry(&cluster)?;
    dual_stack::pods_communicate_over_ipv4_and_ipv6(&cluster)
}

fn commands(host: &Host) -> Result<()> {
    let cluster = Cluster::prepare(
        &binary().context("no binary")?,
        &host.cluster_address(),
        commands::SIZE,
        &registry::mirrors(),
    )?;
    commands::kind_config_is_applied_and_status_is_reported(&cluster)
}

fn restore(host: &Host) -> Result<()> {
    let cluster = Cluster::start(
        &binary().context("no binary")?,
        &host.cluster_address(),
        restored::SIZE,
        &registry::mirrors(),
    )?;
    restored::node_resyncs_after_store_restore(&cluster)
}

fn start_registry(cluster: &Cluster) -> Result<Registry> {
    let files = registry::test_files().context("no test files")?;
    Registry::start(&files, &cluster.name, cluster.directory()).context("start the registry")
}

fn seed() -> Result<u64> {
    std::env::var("SEED")
        .ok()
        .filter(|text| !text.is_empty())
        .map_or_else(|| Ok(rand::random()), |text| text.parse().context("SEED"))
}

/// Runs a scenario on its own cluster, so that leftovers cannot affect other scenarios.
fn run_scenario(host: &Host, scenario: &Scenario) -> Result<()> {
    let seed = seed()?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let size = match (scenario.disks, scenario.name.starts_with("short")) {
        (true, true) => SINGLE_SERVER,
        (true, false) => SERVERS,
        _ => SIZE,
    };
    let cluster = Cluster::prepare(
        &binary().context("no binary")?,
        &host.cluster_address(),
        size,
        &registry::mirrors(),
    )?;
    let mut disks = Vec::new();
    if scenario.disks {
        for server in cluster.handle().servers() {
            let directory = cluster.node_directory(&server).join("store");
            disks.push((server, Disk::mount(&directory)?));
        }
    }
    let result = run_on(&runtime, &cluster, &disks, scenario, seed);
    // Stop first: the servers' namespaces keep the disks mounted, which prevents removing the
    // cluster's directory.
    let stopped = cluster.stop();
    drop(disks);
    let outcome = result.with_context(|| format!("SEED={seed}"))?;
    ensure!(outcome.findings.is_empty(), "SEED={seed}\n{}", outcome.timeline.join("\n"));
    stopped.map(drop)
}

fn run_on(
    runtime: &tokio::runtime::Runtime,
    cluster: &Cluster,
    disks: &[(String, Disk)],
    scenario: &Scenario,
    seed: u64,
) -> Result<kontiki_chaos_tests::scenario::run::Outcome> {
    cluster.up()?;
    let _registry = start_registry(cluster)?;
    run(runtime.handle(), cluster, disks, scenario, seed)
}

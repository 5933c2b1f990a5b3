//! Kubernetes features on a local cluster. Each test has a new cluster and a registry.
//!
//! With `KONTIKI_RUNTIME=containerd` the clusters run on containerd.

mod clients;
mod containers;
mod devices;
mod disk;
mod extensions;
mod fail_points;
mod features;
mod kubectl;
mod kubelet;
mod metrics;
mod node;
mod on_etcd;
mod operator;
mod pods;
mod policies;
mod rollout;
mod servers;
mod services;
mod storage;
mod users;
mod workloads;

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{Cluster, Size, binary},
    host::{DEADLINE, Host},
    kubectl::{Kubectl, program},
    registry::{self, Registry},
    suites::Case,
};

const FULL_SIZE: Size = Size { servers: 3, agents: 2 };
const ONE_SERVER: Size = Size { servers: 1, ..FULL_SIZE };
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const DEPLOYMENT: &str = include_str!("../../../examples/nginx.yaml");

/// Names each test after its function.
macro_rules! on_new_clusters {
    ($size:expr; $($test:path),* $(,)?) => { [$(Case::new(stringify!($test), move |host| run(host, $size, $test))),*] };
}

pub fn cases() -> Vec<Case> {
    // A server of the quick build costs more CPU time than most tests. `make test-release` sets the variable.
    let small = if std::env::var_os("KONTIKI_TEST_FULL_SIZE").is_some() { FULL_SIZE } else { ONE_SERVER };
    let with_three_servers = on_new_clusters![FULL_SIZE;
        disk::writes_are_answered_after_a_quorums_fsync,
        kubectl::every_kubectl_reads,
        kubelet::nodes_start_together,
        metrics::metrics_have_kubernetes_names,
        pods::nginx_runs_behind_a_service,
        pods::scaling_fills_the_workers,
        servers::a_server_ends_when_it_is_asked_to,
        servers::etcdctl_works_against_any_member,
        servers::killed_servers_lose_nothing,
        servers::up_is_idempotent,
        users::root_in_a_pod_is_nobody_on_the_node,
    ];
    let with_any_servers = on_new_clusters![small;
        clients::a_chart_is_installed_changed_and_removed,
        clients::a_python_program_works,
        containers::a_pod_changes_in_place_and_ends_in_time,
        containers::containers_find_what_they_know_from_elsewhere,
        devices::a_device_stands_for_an_extended_resource,
        devices::a_vendor_brings_devices,
        extensions::extensions_are_part_of_the_api,
        fail_points::a_member_ends_at_the_moment_that_is_asked_for,
        kubectl::bad_input_is_refused_in_kubernetes_words,
        kubectl::objects_are_created_changed_and_deleted,
        kubelet::a_container_has_a_processor_for_itself,
        kubelet::a_node_keeps_some_for_itself,
        kubelet::a_node_says_that_it_lives,
        kubelet::logs_go_on_in_new_files,
        kubelet::one_end_restarts_a_whole_pod,
        kubelet::pods_end_before_their_node,
        kubelet::pods_that_write_too_much_are_evicted,
        kubelet::static_pods_run_and_are_shown,
        kubelet::system_calls_are_refused_by_profile,
        node::a_pod_is_resized_as_a_whole,
        node::a_running_pod_is_resized,
        node::pods_do_not_reach_the_nodes_way_out,
        node::sessions_of_every_kind,
        node::volumes_follow_what_they_show,
        on_etcd::an_api_server_alone_works_on_etcd,
        operator::an_operator_follows_its_objects_and_hands_over,
        pods::a_pod_that_drains_is_not_ready,
        pods::a_rollout_replaces_pods_within_its_limits,
        pods::an_imported_image_runs,
        pods::containers_outlive_the_agent,
        pods::namespaces_and_owners_take_theirs_along,
        pods::pods_are_fed_probed_and_restarted,
        pods::pods_are_replaced_and_looked_into,
        policies::policies_say_who_may_speak_to_whom,
        rollout::a_drain_keeps_the_budget,
        rollout::a_rollout_costs_no_request,
        services::pods_keep_apart_and_make_room,
        services::services_lead_where_they_should,
        storage::a_driver_brings_volumes,
        storage::mounts_are_passed_on,
        users::a_pod_waits_for_its_runtime,
        users::a_private_image_is_for_who_may_pull_it,
        workloads::workloads_do_what_they_say,
    ];
    let without_cluster = [Case::new("commands_end_when_nobody_reads", commands_end_when_nobody_reads)];
    with_three_servers.into_iter().chain(with_any_servers).chain(without_cluster).collect()
}

struct Fixture {
    registry: Registry,
    cluster: Cluster,
    files: PathBuf,
}

impl Fixture {
    fn kubectl(&self) -> Result<Kubectl> {
        Ok(Kubectl::new(&program()?, &self.cluster.kubeconfig))
    }
}

/// Runs a test on a new cluster, then checks that `kontiki down` removes the cluster in whatever state the test left it.
fn run(host: &Host, size: Size, test: fn(&Fixture) -> Result<()>) -> Result<()> {
    let files = registry::test_files().context("no test files")?;
    let cluster = Cluster::prepare(&binary().context("no binary")?, &host.place(), size, &registry::mirrors())?;
    let provider = registry::provider(cluster.folder()).context("write a provider of credentials")?;
    let cluster = cluster.with(&provider.iter().map(|(name, value)| (*name, value.as_str())).collect::<Vec<_>>());
    cluster.up().context("kontiki up")?;
    let registry = Registry::start(&files, &cluster.name, cluster.folder()).context("start the registry")?;
    let fixture = Fixture { registry, cluster, files };
    test(&fixture)?;
    down_leaves_nothing_behind(&fixture)
}

/// A command exits cleanly on a broken pipe, as when piped to `head`.
fn commands_end_when_nobody_reads(_: &Host) -> Result<()> {
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let command = Command::new(binary().context("no binary")?).args(["completion", "bash"]).stdout(writer).output()?;
    ensure!(command.status.success() && command.stderr.is_empty(), "{}", String::from_utf8_lossy(&command.stderr));
    Ok(())
}

fn down_leaves_nothing_behind(fixture: &Fixture) -> Result<()> {
    fixture.cluster.down()?;
    for node in SERVERS {
        ensure!(fixture.cluster.processes(node, "server")?.is_empty(), "{node} still runs");
    }
    let name = &fixture.cluster.name;
    for path in [format!("/run/netns/kontiki-{name}"), format!("/sys/fs/cgroup/memory/kontiki/{name}")] {
        ensure!(!Path::new(&path).exists(), "{path} is left");
    }
    ensure!(!fixture.cluster.state().join(name).exists(), "the state is left");
    let config = std::fs::read_to_string(&fixture.cluster.kubeconfig)?;
    ensure!(!config.contains(&format!("kontiki-{name}")), "the kubeconfig still names the cluster");
    Ok(())
}

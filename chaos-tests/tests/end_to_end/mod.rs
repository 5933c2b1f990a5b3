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
    cluster::{Cluster, ClusterSize, binary},
    host::{Host, WAIT_TIMEOUT},
    kubectl::{Kubectl, program},
    registry::{self, Registry},
    suites::Case,
};

const FULL_SIZE: ClusterSize = ClusterSize { servers: 3, agents: 2 };
const ONE_SERVER: ClusterSize = ClusterSize { servers: 1, ..FULL_SIZE };
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const DEPLOYMENT: &str = include_str!("../../../examples/nginx.yaml");

/// Names each test after its function.
macro_rules! on_new_clusters {
    ($size:expr; $($test:path),* $(,)?) => { [$(Case::new(stringify!($test), move |host| run(host, $size, $test))),*] };
}

pub fn cases() -> Vec<Case> {
    // Default to one server, because each server of the quick build uses more CPU time than most
    // tests. `make test-release` sets this variable to use three.
    let small =
        if std::env::var_os("KONTIKI_TEST_FULL_SIZE").is_some() { FULL_SIZE } else { ONE_SERVER };
    let with_three_servers = on_new_clusters![FULL_SIZE;
        disk::writes_are_acknowledged_after_quorum_fsync,
        kubectl::read_commands_work_with_every_kubectl_version,
        kubelet::nodes_start_together,
        metrics::metrics_have_kubernetes_names,
        pods::nginx_runs_behind_a_service,
        pods::scaling_fills_the_workers,
        servers::server_shuts_down_on_sigterm,
        servers::etcdctl_works_against_any_member,
        servers::killed_servers_lose_nothing,
        servers::up_is_idempotent,
        users::user_namespace_maps_root_to_unprivileged_uid,
    ];
    let with_any_servers = on_new_clusters![small;
        clients::helm_installs_upgrades_and_uninstalls_a_chart,
        clients::python_client_works,
        containers::image_changes_in_place_and_sidecars_share_grace_period,
        containers::container_defaults_match_other_runtimes,
        devices::dra_device_satisfies_extended_resource_request,
        devices::device_plugin_and_dra_driver_allocate_devices,
        extensions::custom_resources_and_metrics_api_work,
        fail_points::member_crashes_at_failpoint_and_keeps_its_writes,
        kubectl::invalid_requests_get_kubernetes_error_messages,
        kubectl::objects_are_created_changed_and_deleted,
        kubelet::static_cpu_policy_assigns_exclusive_cpu,
        kubelet::system_reserved_and_pod_pids_limit_apply,
        kubelet::node_marked_unknown_becomes_ready_again,
        kubelet::log_rotation_loses_no_lines,
        kubelet::restart_all_containers_rule_restarts_the_pod,
        kubelet::graceful_node_shutdown_terminates_pods,
        kubelet::pods_over_ephemeral_storage_limit_are_evicted,
        kubelet::static_pods_run_and_have_mirror_pods,
        kubelet::seccomp_profiles_block_system_calls,
        node::pod_level_resources_are_resized_in_place,
        node::a_running_pod_is_resized,
        node::pods_cannot_reach_the_image_pull_proxy,
        node::exec_attach_port_forward_cp_and_debug_work,
        node::volumes_update_when_their_sources_change,
        on_etcd::standalone_api_server_works_on_etcd,
        operator::operator_reconciles_and_fails_over,
        pods::terminating_pod_becomes_unready_when_probe_fails,
        pods::a_rollout_replaces_pods_within_its_limits,
        pods::an_imported_image_runs,
        pods::containers_outlive_the_agent,
        pods::namespace_and_owner_deletion_cascades,
        pods::pods_are_configured_probed_and_restarted,
        pods::pods_are_replaced_and_serve_logs_and_exec,
        policies::network_policies_allow_only_selected_clients,
        rollout::drain_respects_pod_disruption_budget,
        rollout::rolling_update_drops_no_request,
        services::anti_affinity_and_preemption_work,
        services::services_resolve_and_route_to_their_endpoints,
        storage::csi_volumes_are_set_up_and_torn_down_in_order,
        storage::mounts_propagate_between_containers,
        users::pod_with_unknown_runtime_handler_stays_pending,
        users::cached_private_image_requires_credentials,
        workloads::every_workload_kind_is_reconciled,
    ];
    let without_cluster =
        [Case::new("commands_exit_cleanly_on_broken_pipe", commands_exit_cleanly_on_broken_pipe)];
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

/// Runs a test on a new cluster, then checks that `kontiki down` removes the cluster in whatever
/// state the test left it.
fn run(host: &Host, size: ClusterSize, test: fn(&Fixture) -> Result<()>) -> Result<()> {
    let files = registry::test_files().context("no test files")?;
    let cluster = Cluster::prepare(
        &binary().context("no binary")?,
        &host.cluster_address(),
        size,
        &registry::mirrors(),
    )?;
    let provider =
        registry::provider(cluster.directory()).context("write a provider of credentials")?;
    let cluster = cluster.with_env(
        &provider.iter().map(|(name, value)| (*name, value.as_str())).collect::<Vec<_>>(),
    );
    cluster.up().context("kontiki up")?;
    let registry = Registry::start(&files, &cluster.name, cluster.directory())
        .context("start the registry")?;
    let fixture = Fixture { registry, cluster, files };
    test(&fixture)?;
    down_leaves_nothing_behind(&fixture)
}

/// A command exits cleanly on a broken pipe, as when piped to `head`.
fn commands_exit_cleanly_on_broken_pipe(_: &Host) -> Result<()> {
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let command = Command::new(binary().context("no binary")?)
        .args(["completion", "bash"])
        .stdout(writer)
        .output()?;
    ensure!(
        command.status.success() && command.stderr.is_empty(),
        "{}",
        String::from_utf8_lossy(&command.stderr)
    );
    Ok(())
}

fn down_leaves_nothing_behind(fixture: &Fixture) -> Result<()> {
    fixture.cluster.down()?;
    for node in SERVERS {
        ensure!(fixture.cluster.processes(node, "server")?.is_empty(), "{node} still runs");
    }
    let name = &fixture.cluster.name;
    for path in
        [format!("/run/netns/kontiki-{name}"), format!("/sys/fs/cgroup/memory/kontiki/{name}")]
    {
        ensure!(!Path::new(&path).exists(), "{path} was not removed");
    }
    ensure!(!fixture.cluster.state().join(name).exists(), "the state directory was not removed");
    let config = std::fs::read_to_string(&fixture.cluster.kubeconfig)?;
    ensure!(
        !config.contains(&format!("kontiki-{name}")),
        "the kubeconfig still contains the cluster"
    );
    Ok(())
}

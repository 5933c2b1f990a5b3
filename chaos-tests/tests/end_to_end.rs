//! A user's first minutes: `kontiki up`, kubectl in several versions, servers that are killed, `kontiki down`.
//!
//! One cluster serves all tests, in order. Without root or kubectl they are skipped, with the reason.
//! With `KONTIKI_RUNTIME=containerd` the cluster runs on containerd.

#[path = "end_to_end/clients.rs"]
mod clients;
#[path = "end_to_end/containers.rs"]
mod containers;
#[path = "end_to_end/devices.rs"]
mod devices;
#[path = "end_to_end/disk.rs"]
mod disk;
#[path = "end_to_end/extensions.rs"]
mod extensions;
#[path = "end_to_end/fail_points.rs"]
mod fail_points;
#[path = "end_to_end/features.rs"]
mod features;
#[path = "end_to_end/kubelet.rs"]
mod kubelet;
#[path = "end_to_end/metrics.rs"]
mod metrics;
#[path = "end_to_end/node.rs"]
mod node;
#[path = "end_to_end/on_etcd.rs"]
mod on_etcd;
#[path = "end_to_end/operator.rs"]
mod operator;
#[path = "end_to_end/pods.rs"]
mod pods;
#[path = "end_to_end/policies.rs"]
mod policies;
#[path = "end_to_end/rollout.rs"]
mod rollout;
#[path = "end_to_end/services.rs"]
mod services;
#[path = "end_to_end/storage.rs"]
mod storage;
#[path = "end_to_end/users.rs"]
mod users;
#[path = "end_to_end/workloads.rs"]
mod workloads;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_chaos_tests::{
    cluster::{Cluster, Place, Size, binary, eventually},
    etcd::Etcdctl,
    host::isolate_network,
    kubectl::{Kubectl, programs},
    registry::{self, Registry},
};
use libtest_mimic::{Arguments, Failed, Trial};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use serde_json::Value;

/// Of whatever ends sooner where the machine has nothing else to do.
const DEADLINE: Duration = Duration::from_secs(120);
const FIRST_LIGHT: Size = Size { servers: 3, agents: 2 };
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const DEPLOYMENT: &str = include_str!("../../examples/nginx.yaml");

/// Why this machine cannot run the tests.
fn lacking() -> Option<&'static str> {
    if binary().is_none() {
        return Some("KONTIKI_BINARY names no file: run `make end-to-end`");
    }
    if !geteuid().is_root() {
        return Some("needs root for namespaces");
    }
    if registry::test_files().is_none() {
        return Some("KONTIKI_TEST_FILES names no folder with test files: run `make end-to-end`");
    }
    programs().is_empty().then_some("needs kubectl on the PATH")
}

struct Shared {
    registry: Registry,
    cluster: Cluster,
    kubectls: Vec<PathBuf>,
    files: PathBuf,
}

impl Shared {
    fn kubectl(&self) -> Result<Kubectl> {
        Ok(Kubectl::new(self.kubectls.last().context("no kubectl")?, &self.cluster.kubeconfig))
    }
}

/// What needs more than most machines have begins so.
const OTHER_CLIENTS: &str = "d_clients";

type Test = fn(&Shared) -> Result<()>;
/// In this order: libtest-mimic sorts by name.
const TESTS: [(&str, Test); 56] = [
    ("a_commands_end_when_nobody_reads", commands_end_when_nobody_reads),
    ("a_every_kubectl_reads", every_kubectl_reads),
    ("b_objects_are_created_changed_and_deleted", objects_are_created_changed_and_deleted),
    ("c_bad_input_is_refused_in_kubernetes_words", bad_input_is_refused_in_kubernetes_words),
    ("c_an_api_server_alone_works_on_etcd", on_etcd::an_api_server_alone_works_on_etcd),
    ("c_b_a_member_ends_at_the_moment_that_is_asked_for", fail_points::a_member_ends_at_the_moment_that_is_asked_for),
    ("c_etcdctl_works_against_any_member", etcdctl_works_against_any_member),
    ("c_writes_are_answered_after_a_quorums_fsync", disk::writes_are_answered_after_a_quorums_fsync),
    ("d_an_operator_follows_its_objects_and_hands_over", operator::an_operator_follows_its_objects_and_hands_over),
    ("d_nginx_runs_behind_a_service", pods::nginx_runs_behind_a_service),
    ("d_clients_a_chart_is_installed_changed_and_removed", clients::a_chart_is_installed_changed_and_removed),
    ("d_clients_a_python_program_works", clients::a_python_program_works),
    ("e_scaling_fills_the_workers", pods::scaling_fills_the_workers),
    ("f_a_rollout_replaces_pods_within_its_limits", pods::a_rollout_replaces_pods_within_its_limits),
    ("f_pods_are_replaced_and_looked_into", pods::pods_are_replaced_and_looked_into),
    ("g_pods_are_fed_probed_and_restarted", pods::pods_are_fed_probed_and_restarted),
    ("g_p_a_pod_that_drains_is_not_ready", pods::a_pod_that_drains_is_not_ready),
    ("g_q_volumes_follow_what_they_show", node::volumes_follow_what_they_show),
    ("g_r_sessions_of_every_kind", node::sessions_of_every_kind),
    ("g_r_b_pods_do_not_reach_the_nodes_way_out", node::pods_do_not_reach_the_nodes_way_out),
    ("g_s_a_running_pod_is_resized", node::a_running_pod_is_resized),
    ("g_t_a_pod_is_resized_as_a_whole", node::a_pod_is_resized_as_a_whole),
    ("g_t_b_containers_find_what_they_know_from_elsewhere", containers::containers_find_what_they_know_from_elsewhere),
    ("g_t_c_a_pod_changes_in_place_and_ends_in_time", containers::a_pod_changes_in_place_and_ends_in_time),
    ("g_s_a_node_says_that_it_lives", kubelet::a_node_says_that_it_lives),
    ("g_s_nodes_start_together", kubelet::nodes_start_together),
    ("g_s_one_end_restarts_a_whole_pod", kubelet::one_end_restarts_a_whole_pod),
    ("g_t_logs_go_on_in_new_files", kubelet::logs_go_on_in_new_files),
    ("g_t_a_node_keeps_some_for_itself", kubelet::a_node_keeps_some_for_itself),
    ("g_t_b_a_container_has_a_processor_for_itself", kubelet::a_container_has_a_processor_for_itself),
    ("g_u_system_calls_are_refused_by_profile", kubelet::system_calls_are_refused_by_profile),
    ("g_u_root_in_a_pod_is_nobody_on_the_node", users::root_in_a_pod_is_nobody_on_the_node),
    ("g_u_a_private_image_is_for_who_may_pull_it", users::a_private_image_is_for_who_may_pull_it),
    ("g_u_a_pod_waits_for_its_runtime", users::a_pod_waits_for_its_runtime),
    ("g_v_static_pods_run_and_are_shown", kubelet::static_pods_run_and_are_shown),
    ("g_w_pods_that_write_too_much_are_evicted", kubelet::pods_that_write_too_much_are_evicted),
    ("h_an_imported_image_runs", pods::an_imported_image_runs),
    ("i_containers_outlive_the_agent", pods::containers_outlive_the_agent),
    ("j_up_is_idempotent", up_is_idempotent),
    ("k_killed_servers_lose_nothing", killed_servers_lose_nothing),
    ("k_l_a_server_ends_when_it_is_asked_to", a_server_ends_when_it_is_asked_to),
    ("l_extensions_are_part_of_the_api", extensions::extensions_are_part_of_the_api),
    ("l_namespaces_and_owners_take_theirs_along", pods::namespaces_and_owners_take_theirs_along),
    ("l_pods_keep_apart_and_make_room", services::pods_keep_apart_and_make_room),
    ("l_policies_say_who_may_speak_to_whom", policies::policies_say_who_may_speak_to_whom),
    ("l_r_a_rollout_costs_no_request", rollout::a_rollout_costs_no_request),
    ("l_r_b_a_drain_keeps_the_budget", rollout::a_drain_keeps_the_budget),
    ("l_services_lead_where_they_should", services::services_lead_where_they_should),
    ("l_u_a_driver_brings_volumes", storage::a_driver_brings_volumes),
    ("l_v_mounts_are_passed_on", storage::mounts_are_passed_on),
    ("l_w_a_vendor_brings_devices", devices::a_vendor_brings_devices),
    ("l_w_b_a_device_stands_for_an_extended_resource", devices::a_device_stands_for_an_extended_resource),
    ("l_w_metrics_have_kubernetes_names", metrics::metrics_have_kubernetes_names),
    ("l_workloads_do_what_they_say", workloads::workloads_do_what_they_say),
    ("l_x_pods_end_before_their_node", kubelet::pods_end_before_their_node),
    ("m_down_leaves_nothing_behind", down_leaves_nothing_behind),
];

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);
    if let Some(reason) = lacking() {
        eprintln!("skipped: {reason}");
        if std::env::var_os("CI").is_some() {
            eprintln!("in CI a skip is a failure");
            return ExitCode::FAILURE;
        }
        let ignored = TESTS.map(|(name, _)| Trial::test(name, || Ok(())).with_ignored_flag(true));
        return libtest_mimic::run(&arguments, ignored.into()).exit_code();
    }
    if let Err(error) = isolate_network() {
        eprintln!("{error:#}");
        return ExitCode::FAILURE;
    }
    let shared: Arc<Mutex<Option<Shared>>> = Arc::default();
    let fetched = || registry::test_files().is_some_and(|files| clients::programs(&files).iter().all(|program| program.exists()));
    let has_clients = std::env::var_os("CI").is_some() || fetched();
    if !has_clients {
        eprintln!("skipped: {OTHER_CLIENTS}..., which need what npm and pip fetch");
    }
    let trials = TESTS.map(|(name, test)| {
        let shared = Arc::clone(&shared);
        let trial = Trial::test(name, move || run(&shared, test).map_err(|error| Failed::from(format!("{error:#}"))));
        trial.with_ignored_flag(name.starts_with(OTHER_CLIENTS) && !has_clients)
    });
    let conclusion = libtest_mimic::run(&arguments, trials.into());
    // The cluster is taken down with its last owner.
    drop(locked(&shared).take());
    conclusion.exit_code()
}

/// A test that failed leaves the others their data.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run(shared: &Mutex<Option<Shared>>, test: Test) -> Result<()> {
    let mut slot = locked(shared);
    if slot.is_none() {
        let files = registry::test_files().context("no test files")?;
        let place = Place::from_environment("first-light", 26_443)?;
        let cluster = Cluster::prepare(&binary().context("no binary")?, &place, FIRST_LIGHT, &registry::mirrors())?;
        let provider = registry::provider(cluster.folder()).context("write a provider of credentials")?;
        let cluster = cluster.with(&provider.iter().map(|(name, value)| (*name, value.as_str())).collect::<Vec<_>>());
        cluster.up().context("kontiki up")?;
        let registry = Registry::start(&files, &cluster.name, cluster.folder()).context("start the registry")?;
        *slot = Some(Shared { registry, cluster, kubectls: programs(), files });
    }
    test(slot.as_ref().context("no cluster")?)
}

fn every_kubectl_reads(shared: &Shared) -> Result<()> {
    let named: Vec<_> = shared.kubectls.iter().filter_map(|program| program.file_name()?.to_str()).collect();
    println!("kubectl: {}", named.join(", "));
    ensure!(
        std::env::var_os("CI").is_none() || named.len() >= 5,
        "CI needs five versions of kubectl, this machine has {named:?}"
    );
    for program in &shared.kubectls {
        let kubectl = Kubectl::new(program, &shared.cluster.kubeconfig);
        let checks: [(&[&str], &str); 8] = [
            (&["version"], "v1.36.2+kontiki"),
            (&["cluster-info"], "is running at"),
            (&["get", "nodes", "-o", "wide"], "agent-2    Ready    <none>          "),
            (&["describe", "node", "server-1"], "node-role.kubernetes.io/control-plane:NoSchedule"),
            (&["get", "namespaces"], "kube-system"),
            (&["get", "all", "-A"], "service/kubernetes"),
            (&["api-resources"], "deployments"),
            (&["get", "namespace", "default", "-o", "yaml"], "phase: Active"),
        ];
        for (arguments, expected) in checks {
            let text = kubectl.run(arguments).with_context(|| format!("{} {arguments:?}", program.display()))?;
            ensure!(text.contains(expected), "{} {arguments:?} lacks {expected:?}:\n{text}", program.display());
        }
    }
    let nodes = shared.kubectl()?.run(&["get", "nodes", "--no-headers"])?;
    ensure!(nodes.lines().filter(|line| line.contains(" Ready ")).count() == 5, "{nodes}");
    explain(shared)?;
    may_i(shared)
}

/// kubectl before 1.29 reads the old document in protobuf, later ones the new one.
fn explain(shared: &Shared) -> Result<()> {
    for program in &shared.kubectls {
        let said = Kubectl::new(program, &shared.cluster.kubeconfig).run(&["explain", "deployment.spec.strategy"])?;
        ensure!(said.contains("rollingUpdate"), "{}: {said}", program.display());
    }
    Ok(())
}

/// kubectl from 1.32 on asks and creates in protobuf, earlier ones in JSON.
fn may_i(shared: &Shared) -> Result<()> {
    for (number, program) in shared.kubectls.iter().enumerate() {
        let kubectl = Kubectl::new(program, &shared.cluster.kubeconfig);
        let said = kubectl.run(&["auth", "can-i", "create", "pods"])?;
        ensure!(said.trim() == "yes", "{}: {said}", program.display());
        let name = format!("made-{number}");
        kubectl.run(&["create", "configmap", &name, "--from-literal=color=blue"])?;
        let read = kubectl.run(&["get", "configmap", &name, "-o", "jsonpath={.data.color}"])?;
        ensure!(read == "blue", "{}: {read:?}", program.display());
        kubectl.run(&["delete", "configmap", &name])?;
    }
    Ok(())
}

/// What etcd's own client does, through each member in turn.
fn etcdctl_works_against_any_member(shared: &Shared) -> Result<()> {
    let etcdctl = Etcdctl::new(&shared.files, &shared.cluster);
    for member in 0..SERVERS.len() {
        let other = (member + 1) % SERVERS.len();
        let value = format!("from {member}");
        ensure!(etcdctl.run(member, &["put", "test/key", &value])?.trim() == "OK");
        let read = etcdctl.run(other, &["get", "test/key", "--print-value-only"])?;
        ensure!(read.trim() == value, "{read}");
        let granted = etcdctl.run(member, &["lease", "grant", "60"])?;
        let lease = granted.split_whitespace().nth(1).context("no lease")?;
        etcdctl.run(other, &["put", "test/leased", "x", &format!("--lease={lease}")])?;
        let time = etcdctl.run(other, &["lease", "timetolive", lease, "--keys"])?;
        ensure!(time.contains("test/leased"), "{time}");
        etcdctl.run(member, &["lease", "revoke", lease])?;
        ensure!(etcdctl.run(other, &["get", "test/leased"])?.is_empty(), "a revoked lease leaves its key");
        let members = etcdctl.run(member, &["member", "list"])?;
        ensure!(members.lines().filter(|line| line.contains("started")).count() == 3, "{members}");
    }
    etcdctl.run(0, &["del", "test/key"])?;
    etcdctl.leader().map(drop)
}

fn objects_are_created_changed_and_deleted(shared: &Shared) -> Result<()> {
    let kubectl = shared.kubectl()?;
    let apply = |manifest: &str| kubectl.run_with(&["apply", "-f", "-"], manifest);
    let said = apply(DEPLOYMENT)?;
    ensure!(said.contains("deployment.apps/nginx created"), "{said}");
    let again = apply(DEPLOYMENT)?;
    ensure!(again.contains("deployment.apps/nginx unchanged"), "{again}");
    let changed = apply(&DEPLOYMENT.replace("replicas: 3", "replicas: 4"))?;
    ensure!(changed.contains("deployment.apps/nginx configured"), "{changed}");
    let read = kubectl.run(&["get", "deployment", "nginx", "-o", "json"])?;
    let object: Value = serde_json::from_str(&read)?;
    ensure!(object["spec"]["replicas"] == 4 && object["metadata"]["generation"] == 2, "{read}");
    ensure!(object["spec"]["strategy"]["rollingUpdate"]["maxSurge"] == "25%", "{read}");
    let deleted = kubectl.run(&["delete", "deployment", "nginx"])?;
    ensure!(deleted.contains("deleted"), "{deleted}");
    Ok(())
}

fn bad_input_is_refused_in_kubernetes_words(shared: &Shared) -> Result<()> {
    let kubectl = shared.kubectl()?;
    let long = "a".repeat(300);
    let cases = [
        (
            DEPLOYMENT.replace("replicas: 3", "replicas: -1"),
            "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
        ),
        (DEPLOYMENT.replace("replicas: 3", "replcas: 3"), "unknown field \"spec.replcas\""),
        (DEPLOYMENT.replacen("      app: nginx", "      app: other", 1), "`selector` does not match template `labels`"),
        (DEPLOYMENT.replacen("name: nginx", &format!("name: {long}"), 1), "must be no more than 253 "),
        ("a: [".to_owned(), "error"),
    ];
    for (manifest, expected) in cases {
        match kubectl.run_with(&["apply", "-f", "-"], &manifest) {
            Ok(said) => bail!("accepted: {said}"),
            Err(error) => ensure!(error.to_string().contains(expected), "lacks {expected:?}: {error}"),
        }
    }
    let large = format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: large}}, data: {{a: {}}}}}", "x".repeat(5 << 20));
    let refused = kubectl.run_with(&["create", "-f", "-"], &large).err().context("5 MB were accepted")?;
    ensure!(refused.to_string().contains("equest entity too large"), "{refused}");
    let old = r#"{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"default","resourceVersion":"1"}}"#;
    let refused = kubectl.run_with(&["replace", "-f", "-"], old).err().context("a stale version was accepted")?;
    ensure!(
        refused.to_string().contains("the object has been modified; please apply your changes to the latest version"),
        "{refused}"
    );
    let token = kubectl.run(&["create", "token", "default"])?;
    kubectl.run(&["config", "set-credentials", "nobody", &format!("--token={}", token.trim())])?;
    let refused = kubectl.run(&["--user=nobody", "get", "secrets"]).err().context("anybody reads secrets")?;
    let words = "secrets is forbidden: User \"system:serviceaccount:default:default\" cannot list resource \"secrets\" in API group \"\" \
                 in the namespace \"default\"";
    ensure!(refused.to_string().contains(words), "{refused}");
    let missing = kubectl.run(&["get", "pod", "nobody"]).err().context("found a pod that is not there")?;
    ensure!(missing.to_string().contains("pods \"nobody\" not found"), "{missing}");
    Ok(())
}

/// As before `head`, once that has seen enough.
fn commands_end_when_nobody_reads(_: &Shared) -> Result<()> {
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let command = Command::new(binary().context("no binary")?).args(["completion", "bash"]).stdout(writer).output()?;
    ensure!(command.status.success() && command.stderr.is_empty(), "{}", String::from_utf8_lossy(&command.stderr));
    Ok(())
}

fn up_is_idempotent(shared: &Shared) -> Result<()> {
    let before = shared.cluster.processes("server-1", "server")?;
    ensure!(before.len() == 1, "server-1 runs {before:?}");
    shared.cluster.up()?;
    ensure!(before == shared.cluster.processes("server-1", "server")?, "the servers were started again");
    Ok(())
}

/// Aim: what was acknowledged is there after any server's death, and a watch loses and repeats nothing. Method:
/// eight writers create numbered objects and note each answer before the next request; a watcher has followed
/// since the first revision; the leader is killed with -9, then whoever leads next, then the last one.
fn killed_servers_lose_nothing(shared: &Shared) -> Result<()> {
    let kubectl = shared.kubectl()?;
    let etcdctl = Etcdctl::new(&shared.files, &shared.cluster);
    let watcher = etcdctl.watch("/registry/configmaps/default/write-", &shared.cluster.folder().join("watch.log"))?;
    let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(BTreeMap::new())));
    let start = |writer| {
        let (kubectl, stop, acknowledged) = (kubectl.clone(), Arc::clone(&stop), Arc::clone(&acknowledged));
        std::thread::spawn(move || write_until(&kubectl, writer, &stop, &acknowledged))
    };
    let writers: Vec<_> = (0..8).map(start).collect();
    let killed = kill_leaders(shared, &etcdctl, || locked(&acknowledged).len());
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.join().map_err(|_| anyhow::anyhow!("a writer panicked"))?;
    }
    killed?;
    let listed: Value = serde_json::from_str(&kubectl.run(&["get", "--raw", "/api/v1/namespaces/default/configmaps"])?)?;
    let version = |item: &Value| {
        let field = |name: &str| item["metadata"][name].as_str().map(str::to_owned);
        Some((field("name")?, field("resourceVersion")?))
    };
    let there: BTreeMap<_, _> = listed["items"].as_array().context("no items")?.iter().filter_map(version).collect();
    let acknowledged = locked(&acknowledged);
    ensure!(acknowledged.len() >= 100, "only {} writes were acknowledged", acknowledged.len());
    for (name, version) in acknowledged.iter() {
        ensure!(there.get(name) == Some(version), "{name} was acknowledged at {version}, the cluster has {:?}", there.get(name));
    }
    let written: BTreeMap<_, _> = there.into_iter().filter(|(name, _)| name.starts_with("write-")).collect();
    let seen = eventually(DEADLINE, "the watcher has seen all", || {
        let seen = watcher.seen()?;
        Ok((seen.len() >= written.len()).then_some(seen))
    })?;
    ensure!(seen.windows(2).all(|pair| pair[0].1 < pair[1].1), "events out of order or repeated");
    let told: BTreeMap<String, String> = seen
        .iter()
        .map(|(key, at)| (key.trim_start_matches("/registry/configmaps/default/").to_owned(), at.to_string()))
        .collect();
    ensure!(told == written && seen.len() == written.len(), "the watcher saw {} events of {} writes", seen.len(), written.len());
    println!("{} acknowledged writes, all there; {} events, each once and in order", acknowledged.len(), seen.len());
    Ok(())
}

fn kill_leaders(shared: &Shared, etcdctl: &Etcdctl, acknowledged: impl Fn() -> usize) -> Result<()> {
    for _ in 0..SERVERS.len() {
        let before = acknowledged();
        eventually(DEADLINE, "writes before a kill", || Ok((acknowledged() >= before + 40).then_some(())))?;
        let node = SERVERS[etcdctl.leader()?];
        let running = shared.cluster.processes(node, "server")?;
        ensure!(running.len() == 1, "{node} runs {running:?}");
        kill(Pid::from_raw(running[0]), Signal::SIGKILL)?;
        eventually(DEADLINE, "the server comes back", || {
            let now = shared.cluster.processes(node, "server")?;
            Ok((now.len() == 1 && now != running).then_some(()))
        })?;
        shared.cluster.up().context("all servers are ready again")?;
    }
    Ok(())
}

fn a_server_ends_when_it_is_asked_to(shared: &Shared) -> Result<()> {
    let node = SERVERS[1];
    let log = shared.cluster.node(node).join("init.log");
    let ends = || -> Result<usize> {
        Ok(std::fs::read_to_string(&log)?.lines().filter(|line| line.starts_with("server exited: Exited")).count())
    };
    let (before, running) = (ends()?, shared.cluster.processes(node, "server")?);
    ensure!(running.len() == 1, "{node} runs {running:?}");
    kill(Pid::from_raw(running[0]), Signal::SIGTERM)?;
    eventually(DEADLINE, "the server ends by itself", || Ok((ends()? > before).then_some(())))?;
    shared.cluster.up().context("it is started again").map(drop)
}

fn write_until(kubectl: &Kubectl, writer: usize, stop: &AtomicBool, acknowledged: &Mutex<BTreeMap<String, String>>) {
    for number in 0..10_000 {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let name = format!("write-{writer}-{number}");
        let object = format!(r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}"}}}}"#);
        let said = kubectl.run_with(&["create", "--validate=false", "-o", "json", "-f", "-"], &object);
        // An answer that did not come says nothing about the write.
        let answer = said.ok().and_then(|text| serde_json::from_str::<Value>(&text).ok());
        if let Some(version) = answer.and_then(|object| object["metadata"]["resourceVersion"].as_str().map(str::to_owned)) {
            locked(acknowledged).insert(name, version);
        }
    }
}

fn down_leaves_nothing_behind(shared: &Shared) -> Result<()> {
    shared.cluster.down()?;
    for node in SERVERS {
        ensure!(shared.cluster.processes(node, "server")?.is_empty(), "{node} still runs");
    }
    let name = &shared.cluster.name;
    for path in [format!("/run/netns/kontiki-{name}"), format!("/sys/fs/cgroup/memory/kontiki/{name}")] {
        ensure!(!Path::new(&path).exists(), "{path} is left");
    }
    ensure!(!shared.cluster.state().join(name).exists(), "the state is left");
    let config = std::fs::read_to_string(&shared.cluster.kubeconfig)?;
    ensure!(!config.contains(&format!("kontiki-{name}")), "the kubeconfig still names the cluster");
    Ok(())
}

//! `kontiki up`: creates or starts a local cluster.

mod server_flags;

use std::{
    io::Read,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::builder::BoolishValueParser;
use kontiki_host::output;
use kontiki_local::{
    access, cgroup,
    foreground::Foreground,
    kind_config::{self, KindCluster, yaml},
    paths::Paths,
    provision::{RegistrySources, inputs},
    spec::{ClusterSpec, IpFamily, Request, Runtime},
    up,
};

use super::{node_flags::SHIM, profile::Profile, stop_flags::StopFlags};

/// Flags of `kontiki up`. For an existing cluster, an omitted flag has the value that the cluster
/// was created with.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the cluster; an existing one starts with its stored settings [default: kontiki]
    #[arg(long, env = "KONTIKI_NAME")]
    name: Option<String>,
    /// Number of servers; an odd number tolerates the most failures [default: 3]
    #[arg(long, env = "KONTIKI_SERVERS")]
    servers: Option<u8>,
    /// Number of agents [default: 2]
    #[arg(long, env = "KONTIKI_AGENTS")]
    agents: Option<u8>,
    /// Turn the cluster autoscaler on: it adds agents for unschedulable pods, up to this total, and
    /// removes them when unneeded
    #[arg(long, value_name = "COUNT", env = "KONTIKI_MAX_AGENTS")]
    max_agents: Option<u8>,
    /// Container runtime of the nodes; containerd needs containerd, runc or crun, and CNI plugins
    /// on this machine [default: embedded]
    #[arg(long, env = "KONTIKI_RUNTIME")]
    runtime: Option<Runtime>,
    /// IP family of nodes, pods and Services: ipv4, or dual for IPv4 and IPv6 [default: ipv4]
    #[arg(long, env = "KONTIKI_IP_FAMILY")]
    ip_family: Option<IpFamily>,
    /// Path to a kind cluster configuration (kind.x-k8s.io/v1alpha4); - reads standard input
    #[arg(long = "config", value_name = "FILE", conflicts_with_all = ["servers", "agents"])]
    kind_config: Option<PathBuf>,
    /// Registry mirrors and credentials for the nodes, in the format of k3s' registries.yaml
    #[arg(long, value_name = "FILE", env = "KONTIKI_REGISTRIES")]
    registries: Option<PathBuf>,
    /// Security settings; hardened turns on an audit log, restricted Pod Security and default
    /// seccomp, and anonymous access off
    #[arg(long, env = "KONTIKI_PROFILE")]
    profile: Option<Profile>,
    /// Let the nodes run pods whose RuntimeClass has the handler `process`: programs of the node,
    /// without an image
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true,
        env = "KONTIKI_ENABLE_PROCESS_RUNTIME"
    )]
    enable_process_runtime: Option<bool>,
    /// Serve PodGroups and Workloads (alpha), and place a gang's pods all together or not at all
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true,
        env = "KONTIKI_ENABLE_GANG_SCHEDULING"
    )]
    enable_gang_scheduling: Option<bool>,
    /// Turn off the built-in Ingress and Gateway controller
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true,
        env = "KONTIKI_DISABLE_INGRESS"
    )]
    disable_ingress: Option<bool>,
    /// Replace the pods of a node that has been unreachable or had a failed disk this long, such
    /// as 5s [default: never]
    #[arg(long, value_name = "DURATION", env = "KONTIKI_FAILOVER_AFTER")]
    failover_after: Option<kontiki_controllers::failover::Delay>,
    /// Keep sending traffic to an unreachable node until it is NotReady, as Kubernetes does
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true,
        env = "KONTIKI_DISABLE_FAILURE_DETECTION"
    )]
    disable_failure_detection: Option<bool>,
    /// Reset TCP connections to the pods of a dead node, so that their clients reconnect [default:
    /// true]
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true,
        env = "KONTIKI_RESET_CONNECTIONS"
    )]
    reset_connections: Option<bool>,
    /// Give LoadBalancer Services floating addresses on the nodes' network, within
    /// 10.89.0.201-10.89.0.254, instead of addresses on the host's loopback
    #[arg(long, value_name = "RANGE", env = "KONTIKI_LOAD_BALANCER_POOL")]
    load_balancer_pool: Option<kontiki_controllers::load_balancer::pool::Pool>,
    /// Host port of the API server [default: 6443, or a free one with --simulate-nodes]
    #[arg(long, env = "KONTIKI_PORT")]
    port: Option<u16>,
    /// Host address of the API server, and besides 127.0.0.1 of the ingress and node ports; 0.0.0.0
    /// for all [default: 127.0.0.1]
    #[arg(long, value_name = "ADDRESS", env = "KONTIKI_LISTEN")]
    listen: Option<IpAddr>,
    /// Additional host names and IP addresses for the API's certificate, comma-separated
    #[arg(
        long,
        value_delimiter = ',',
        value_parser = super::server::parse_tls_san,
        env = "KONTIKI_TLS_SAN"
    )]
    tls_san: Vec<String>,
    /// Run real servers with simulated nodes, whose pods become Ready and run nothing; needs no
    /// privileges
    #[arg(long, value_parser = BoolishValueParser::new(), env = "KONTIKI_SIMULATE_NODES")]
    simulate_nodes: bool,
    /// Keep running, and stop the cluster as `down --keep-data` does on SIGTERM or SIGINT
    #[arg(long, value_parser = BoolishValueParser::new(), env = "KONTIKI_FOREGROUND")]
    foreground: bool,
    /// Block traffic from pods to destinations outside the cluster; image pulls still work
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = BoolishValueParser::new(),
        hide_possible_values = true,
        env = "KONTIKI_OFFLINE"
    )]
    offline: Option<bool>,
    #[command(flatten)]
    stop: StopFlags,
}

/// Validates every input, starts the cluster or finds it running, and returns when every node is
/// Ready.
pub fn run(arguments: &Arguments) -> Result<()> {
    let mut registries = RegistrySources::default();
    let file = arguments
        .kind_config
        .as_deref()
        .map(|path| read_config(path, &mut registries))
        .transpose()?;
    if let Some(path) = &arguments.registries {
        for warning in registries.set_file(path)? {
            eprintln!("note: {}: {warning}", path.display());
        }
    }
    let name =
        arguments.name.as_deref().or_else(|| file.as_ref()?.name.as_deref()).unwrap_or("kontiki");
    let paths = select_mode(Paths::new(name)?, arguments)?;
    let creation_guard = access::enter_to_start(&paths)?;
    let spec = inputs::resolve(&paths, build_request(arguments, file.as_ref()), &registries)?;
    for note in inputs::create_host_paths(&spec)? {
        eprintln!("note: {note}");
    }
    let foreground = arguments.foreground.then(Foreground::new).transpose()?;
    up::run(&paths, &spec, Some(&registries), SHIM, arguments.stop.stop_timeout)?;
    drop(creation_guard);
    print_allocated_ports(&spec)?;
    if paths.is_simulated() {
        output::line(format_args!(
            "the nodes are simulated, and their pods run nothing; the API is at {}",
            spec.api_endpoint()
        ))?;
    }
    let controllers = cgroup::unenforced_limits(&paths);
    if !controllers.is_empty() {
        eprintln!("warning: limits {}", describe_unenforced_limits(&controllers));
    }
    if kontiki_local::rootless::ends_at_logout(&paths) {
        eprintln!("note: logging out kills this cluster; `loginctl enable-linger` prevents that");
    }
    foreground.map_or(Ok(()), |foreground| foreground.run(&paths, arguments.stop.stop_timeout))
}

/// Describes the limits of the cgroup controllers that a cluster lacks.
pub(super) fn describe_unenforced_limits(controllers: &[&str]) -> String {
    format!(
        "of {} are not enforced, for lack of a delegated controller; `kontiki doctor` has the \
         remedy",
        controllers.join(" and ")
    )
}

/// Only `--simulate-nodes` creates a simulated cluster, and an existing cluster keeps its mode.
fn select_mode(paths: Paths, arguments: &Arguments) -> Result<Paths> {
    let paths =
        if paths.spec().exists() { paths } else { paths.for_new_cluster(arguments.simulate_nodes) };
    ensure!(
        paths.is_simulated() || !arguments.simulate_nodes,
        "cluster {} has real nodes; choose another --name for --simulate-nodes",
        paths.name()
    );
    for (flag, is_set) in [
        ("--config", arguments.kind_config.is_some()),
        ("--registries", arguments.registries.is_some()),
    ] {
        ensure!(
            !is_set || !paths.is_simulated(),
            "{flag} needs real nodes, and those of cluster {} are simulated",
            paths.name()
        );
    }
    Ok(paths)
}

/// Reads and validates a kind configuration, and prints its notes.
fn read_config(path: &Path, registries: &mut RegistrySources) -> Result<KindCluster> {
    let (name, contents) = if path == Path::new("-") {
        let mut contents = Vec::new();
        ("standard input".to_owned(), std::io::stdin().read_to_end(&mut contents).map(|_| contents))
    } else {
        (path.display().to_string(), std::fs::read(path))
    };
    let contents = contents.with_context(|| format!("read {name}"))?;
    let mut parse = || {
        let config = kind_config::parse(&yaml::decode(&contents)?)?;
        server_flags::validate(&config)?;
        registries.set_kind(config.registries.clone())?;
        anyhow::Ok(config)
    };
    let config = parse().with_context(|| name.clone())?;
    for note in &config.notes {
        eprintln!("note: {name}: {note}");
    }
    Ok(config)
}

/// Merges the flags with the kind configuration. Flags take precedence.
fn build_request(arguments: &Arguments, file: Option<&KindCluster>) -> Request {
    let file = file.map(KindCluster::request).unwrap_or_default();
    Request {
        servers: arguments.servers.or(file.servers),
        agents: arguments.agents.or(file.agents),
        max_agents: arguments.max_agents,
        gang_scheduling: arguments.enable_gang_scheduling,
        disable_ingress: arguments.disable_ingress,
        process_runtime: arguments.enable_process_runtime,
        profile: arguments.profile.map(|profile| profile.name().to_owned()),
        port: arguments.port.or(file.port),
        listen: arguments.listen,
        tls_sans: arguments.tls_san.clone(),
        runtime: arguments.runtime,
        ip_family: arguments.ip_family.or(file.ip_family),
        offline: arguments.offline,
        failover_after: arguments.failover_after.map(|delay| delay.to_string()),
        disable_failure_detection: arguments.disable_failure_detection,
        reset_connections: arguments.reset_connections,
        load_balancer_pool: arguments.load_balancer_pool.clone(),
        ..file
    }
}

fn print_allocated_ports(spec: &ClusterSpec) -> Result<()> {
    for (node, extras) in &spec.extras {
        for port in extras.ports.iter().filter(|port| port.any_host_port) {
            let protocol = if port.udp { "udp" } else { "tcp" };
            output::line(format_args!(
                "port {}/{protocol} of {node} is at {}",
                port.node_port,
                SocketAddr::new(port.listen, port.host_port)
            ))?;
        }
    }
    Ok(())
}

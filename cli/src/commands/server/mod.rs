//! `kontiki server`: runs a control-plane node. It either creates or joins a cluster, or takes its
//! members and certificates from flags.

mod autoscaler_flags;
mod backup_flags;
mod flags;
mod options;
mod store_flags;

use std::{os::unix::process::CommandExt, process::Command};

use anyhow::{Context, Result, ensure};
use kontiki_cluster as cluster;
use kontiki_cluster::{
    install,
    join_client::JoinConfig,
    server::{CreatedCluster, EmbeddedAgent},
    settings::RequestedSettings,
};
use kontiki_host::output;
use kontiki_local::node_init::OUTPUT_IS_LOG;
use kontiki_node::server;

use self::{
    autoscaler_flags::AutoscalerFlags, backup_flags::BackupFlags, flags::ClusterFlags,
    options::Identity,
};
pub use self::{
    backup_flags::S3Flags,
    flags::{Arguments, parse_tls_san},
};
use super::{
    controller_flags::ControllerFlags,
    node_flags::{NodeFlags, cancel_on_sigpwr},
    vpa_flags::VpaControllerFlags,
};
use crate::config_file::FlagValues;

pub const DEFAULT_DATA_DIR: &str = install::DATA_DIR;

/// Runs the server until SIGTERM or SIGINT.
pub fn run(arguments: &Arguments, flags: &FlagValues) -> Result<()> {
    super::start_nonblocking_logging()?;
    arguments.backups.reserve_variables();
    if arguments.enable_gang_scheduling {
        ensure!(
            kontiki_api::gates::enable_gang_scheduling(),
            "cannot enable gang scheduling: the API's registry is already in use"
        );
    }
    check_controller_flags(arguments, flags)?;
    let runtime = super::server_runtime()?;
    let join = arguments.join.read()?;
    if arguments.cluster_reset.is_some() {
        let revision =
            runtime.block_on(cluster::server::reset(cluster_options(arguments, flags, join)?))?;
        output::line(format_args!(
            "This server is now the cluster's only member, at revision {revision}."
        ))?;
        return output::line(
            "Start it without --cluster-reset. The other servers must delete their data and join \
             again.",
        );
    }
    if arguments.cluster_init.is_some() || join.is_some() {
        let options = cluster_options(arguments, flags, join)?;
        let agent_runtime = options.kubelet_port.map(|_| super::runtime()).transpose()?;
        return runtime.block_on(run_managed(arguments, flags, options, agent_runtime.as_ref()));
    }
    flags.reject_group::<ClusterFlags>("requires --cluster-init or --join")?;
    flags.reject_group::<BackupFlags>("requires --cluster-init or --join")?;
    flags.reject_group::<AutoscalerFlags>("requires --cluster-init or --join")?;
    flags.reject_group::<NodeFlags>(
        "requires --cluster-init or --join; with explicit certificates, give it to `kontiki agent`",
    )?;
    runtime.block_on(async {
        let cancel = super::cancel_on_signal()?;
        let options = options::server_options(
            arguments,
            options::explicit_identity(arguments)?,
            flags.by_name.clone(),
        )?;
        // A local node with explicit certificates may share the host's /etc, where `kontiki down`
        // would not remove a marker.
        let is_local_node = std::env::var_os(OUTPUT_IS_LOG).is_some();
        if is_local_node {
            Box::pin(server::run(options, cancel)).await
        } else {
            Box::pin(cluster::server::run_explicit(options, cancel)).await
        }
    })
}

/// Validates the flags of `kontiki install server`, and reads the token.
pub fn validate_for_install(
    arguments: &Arguments,
    flags: &FlagValues,
) -> Result<Option<JoinConfig>> {
    ensure!(
        arguments.cluster_reset.is_none(),
        "--cluster-reset runs once: stop the service and give it to `kontiki server`"
    );
    check_controller_flags(arguments, flags)?;
    let join = cluster_options(arguments, flags, arguments.join.read()?)?.join;
    ensure!(
        arguments.cluster_init.is_some() || join.is_some(),
        "`kontiki install server` requires --cluster-init or --join"
    );
    options::validate(arguments)?;
    arguments.node.validate()?;
    Ok(join)
}

fn check_controller_flags(arguments: &Arguments, flags: &FlagValues) -> Result<()> {
    const REASON: &str =
        "has no effect with --disable-controllers; give it to `kontiki controllers`";
    if !arguments.disable_controllers {
        return Ok(());
    }
    ensure!(
        arguments.explicit.cluster_signing_cert_file.is_none(),
        "--cluster-signing-cert-file {REASON}"
    );
    flags.reject_group::<VpaControllerFlags>(REASON)?;
    flags.reject_group::<ControllerFlags>(REASON)
}

fn cluster_options(
    arguments: &Arguments,
    flags: &FlagValues,
    join: Option<JoinConfig>,
) -> Result<cluster::server::Options> {
    let cluster = &arguments.cluster;
    if cluster.disable_agent {
        flags.reject_group::<NodeFlags>("has no effect with --disable-agent")?;
    }
    let mut addresses = arguments.node.addresses()?;
    if let Some(address) = arguments.advertise_address {
        ensure!(
            addresses.first().is_none_or(|first| *first == address),
            "--node-ip must start with --advertise-address"
        );
        addresses = if addresses.is_empty() { vec![address] } else { addresses };
    }
    let data_dir = arguments.data_dir.clone().unwrap_or_else(|| DEFAULT_DATA_DIR.into());
    let data_dir = std::path::absolute(data_dir).context("--data-dir")?;
    Ok(cluster::server::Options {
        backups: arguments.backups.options(&data_dir, flags)?,
        autoscaler: arguments.autoscaler.options(flags)?,
        data_dir,
        store_dir: cluster
            .store_dir
            .as_ref()
            .map(std::path::absolute)
            .transpose()
            .context("--store-dir")?,
        encryption: arguments.encryption(),
        service_account_key: arguments.service_account_signing_key_file.clone(),
        name: arguments.name.clone(),
        addresses,
        join,
        initial_settings: options::cluster_settings(arguments),
        requested_settings: RequestedSettings {
            cluster_cidr: flags.if_set("cluster-cidr", &arguments.cluster_cidr),
            service_cidr: flags
                .if_set("service-cluster-ip-range", &arguments.service_cluster_ip_range),
            cluster_domain: flags.if_set("cluster-domain", &arguments.cluster_domain),
            api_port: flags.if_set("secure-port", &arguments.secure_port),
            cluster_dns: None,
        },
        vip: cluster.control_plane_vip.map(|vip| vip.0),
        load_balancer: cluster.disable_load_balancer.map(|is_disabled| !is_disabled),
        load_balancer_pool: cluster.load_balancer_pool.clone(),
        pod_network: cluster.pod_network,
        tls_sans: cluster.tls_san.clone(),
        certificate_lifetime: cluster.certificate_lifetime,
        kubeconfig: std::path::absolute(&cluster.write_kubeconfig).context("--write-kubeconfig")?,
        store_client_port: arguments.store_client_port,
        store_peer_port: arguments.store_peer_port,
        has_controllers: !arguments.disable_controllers,
        has_scheduler: !arguments.disable_scheduler,
        kubelet_port: (!cluster.disable_agent).then_some(arguments.node.port),
    })
}

async fn run_managed(
    arguments: &Arguments,
    flags: &FlagValues,
    options: cluster::server::Options,
    agent_runtime: Option<&tokio::runtime::Runtime>,
) -> Result<()> {
    let cancel = super::cancel_on_signal()?;
    options::validate(arguments)?;
    // Validate the node flags only for an embedded agent. In a local cluster, the server inherits
    // environment variables that are valid only together with the separate agent process's flags.
    if agent_runtime.is_some() {
        arguments.node.validate()?;
    }
    options.backups.check()?;
    let store_directory = options.store_directory();
    let Some(enrolled) =
        cancel.run_until_cancelled(cluster::server::enroll(options)).await.transpose()?
    else {
        return Ok(());
    };
    let Some(()) =
        cancel.run_until_cancelled(Box::pin(enrolled.await_resync())).await.transpose()?
    else {
        return Ok(());
    };
    let agent = |runtime: &tokio::runtime::Runtime| {
        let (identity, data_dir) = enrolled.agent_identity()?;
        let options =
            arguments.node.options(identity, data_dir, arguments.profile, flags.by_name.clone())?;
        anyhow::Ok(EmbeddedAgent {
            options,
            runtime: runtime.handle().clone(),
            machine_shutdown: cancel_on_sigpwr()?,
        })
    };
    let agent = agent_runtime.map(agent).transpose()?;
    let identity = Identity {
        name: enrolled.name(),
        address: enrolled.address(),
        settings: enrolled.settings(),
        credentials: enrolled.credentials(),
        store: enrolled.store_options(),
    };
    let options = options::server_options(arguments, identity, flags.by_name.clone())?;
    // The server cancels its own token when it fails, so `cancel` stands for a signal alone.
    let result =
        Box::pin(enrolled.run(options, agent, print_join_commands, cancel.child_token())).await;
    if result.is_err()
        && !cancel.is_cancelled()
        && cluster::server::is_quarantined(&store_directory)
    {
        return restart().context("restart in quarantine");
    }
    result
}

/// Replaces the process with a new run of the same command. That closes every connection and stops
/// every task that has seen the diverged data, and does not depend on a supervisor. Returns only on
/// failure.
fn restart() -> std::io::Result<()> {
    let mut arguments = std::env::args_os();
    let mut command = Command::new(kontiki_local::launch::this_program());
    command.arg0(arguments.next().unwrap_or_default());
    Err(command.args(arguments).exec())
}

fn print_join_commands(created: &CreatedCluster) {
    // Keep tokens out of logs: a server token grants access to the server's keys, and logs are more
    // widely readable.
    let is_log =
        ["JOURNAL_STREAM", OUTPUT_IS_LOG].iter().any(|name| std::env::var_os(name).is_some());
    let command = |role: &str, token: &cluster::token::Token| {
        let token = if is_log {
            format!("TOKEN   # from: kontiki token create --role {role}")
        } else {
            token.to_string()
        };
        format!("  kontiki {role} --join {} --token {token}", created.url)
    };
    let text = format!(
        "The cluster is ready. A token is valid for 24 hours.\n\
         To add a server, run on its machine:\n\
         {}\n\
         To add an agent:\n\
         {}",
        command("server", &created.server_token),
        command("agent", &created.agent_token)
    );
    // A closed standard output must not stop the server.
    drop(output::line(text));
    if created.backups.is_scheduled {
        drop(output::line(format_args!(
            "Backups are saved in {}. Copy {} to a safe place now: no backup can be restored \
             without it.",
            created.backups.location, created.backups.secret_file
        )));
    }
}

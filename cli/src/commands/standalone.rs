//! `kontiki scheduler` and `kontiki controllers`: run one control-plane component as a separate
//! process.

use std::{net::IpAddr, path::PathBuf};

use anyhow::{Result, ensure};
use kontiki_node::{
    server::{CONTROLLERS_PORT, SCHEDULER_PORT},
    standalone::{self, EndpointOptions},
};

use super::{controller_flags::ControllerFlags, vpa_flags::VpaFlags};
use crate::config_file::ConfigFlag;

#[derive(clap::Args)]
#[group(skip)]
struct CommonFlags {
    #[command(flatten)]
    _config: ConfigFlag,
    /// Kubeconfig with the API server and a client certificate or token; read again when they stop
    /// working
    #[arg(long, value_name = "FILE", env = "KONTIKI_KUBECONFIG")]
    kubeconfig: PathBuf,
    /// IP address on which health checks and metrics are served
    #[arg(long, value_name = "ADDRESS", default_value = "0.0.0.0", env = "KONTIKI_BIND_ADDRESS")]
    bind_address: IpAddr,
    /// Serving certificate for health checks and metrics [default: a self-signed one]
    #[arg(
        long,
        value_name = "FILE",
        requires = "tls_private_key_file",
        env = "KONTIKI_TLS_CERT_FILE"
    )]
    tls_cert_file: Option<PathBuf>,
    /// Private key for --tls-cert-file
    #[arg(
        long,
        value_name = "FILE",
        requires = "tls_cert_file",
        env = "KONTIKI_TLS_PRIVATE_KEY_FILE"
    )]
    tls_private_key_file: Option<PathBuf>,
    /// CA certificate that verifies the clients of the metrics; without it they need a bearer token
    #[arg(long, value_name = "FILE", env = "KONTIKI_CLIENT_CA_FILE")]
    client_ca_file: Option<PathBuf>,
}

impl CommonFlags {
    fn options(&self, port: u16) -> Result<standalone::Options> {
        let endpoints = EndpointOptions {
            address: (self.bind_address, port).into(),
            certificate: self.tls_cert_file.clone().zip(self.tls_private_key_file.clone()),
            client_ca: self.client_ca_file.clone(),
        };
        let has_tls_files = endpoints.certificate.is_some() || endpoints.client_ca.is_some();
        ensure!(
            port != 0 || !has_tls_files,
            "--tls-cert-file and --client-ca-file have no effect with --secure-port 0"
        );
        Ok(standalone::Options {
            kubeconfig: self.kubeconfig.clone(),
            endpoints: (port != 0).then_some(endpoints),
        })
    }
}

#[derive(clap::Args)]
pub struct SchedulerArguments {
    #[command(flatten)]
    common: CommonFlags,
    /// HTTPS port of health checks and metrics; 0 serves none
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = SCHEDULER_PORT,
        env = "KONTIKI_SCHEDULER_PORT"
    )]
    secure_port: u16,
}

#[derive(clap::Args)]
pub struct ControllersArguments {
    #[command(flatten)]
    common: CommonFlags,
    /// HTTPS port of health checks and metrics; 0 serves none
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = CONTROLLERS_PORT,
        env = "KONTIKI_CONTROLLERS_PORT"
    )]
    secure_port: u16,
    /// CA certificate that is published to pods as the cluster's CA [default: that of the
    /// kubeconfig]
    #[arg(long, value_name = "FILE", env = "KONTIKI_ROOT_CA_FILE")]
    root_ca_file: Option<PathBuf>,
    /// CA certificate that signs approved CertificateSigningRequests; without it they stay unsigned
    #[arg(
        long,
        value_name = "FILE",
        requires = "cluster_signing_key_file",
        env = "KONTIKI_CLUSTER_SIGNING_CERT_FILE"
    )]
    cluster_signing_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-cert-file
    #[arg(
        long,
        value_name = "FILE",
        requires = "cluster_signing_cert_file",
        env = "KONTIKI_CLUSTER_SIGNING_KEY_FILE"
    )]
    cluster_signing_key_file: Option<PathBuf>,
    /// CA certificate that signs kubernetes.io/kubelet-serving requests [default:
    /// --cluster-signing-cert-file]
    #[arg(long, value_name = "FILE", requires = "cluster_signing_kubelet_serving_key_file")]
    #[arg(env = "KONTIKI_CLUSTER_SIGNING_KUBELET_SERVING_CERT_FILE")]
    cluster_signing_kubelet_serving_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-kubelet-serving-cert-file
    #[arg(long, value_name = "FILE", requires = "cluster_signing_kubelet_serving_cert_file")]
    #[arg(env = "KONTIKI_CLUSTER_SIGNING_KUBELET_SERVING_KEY_FILE")]
    cluster_signing_kubelet_serving_key_file: Option<PathBuf>,
    /// The cluster's pod CIDR, or IPV4_CIDR,IPV6_CIDR for dual-stack; each node gets a range of it
    #[arg(long, default_value = "10.244.0.0/16", env = "KONTIKI_CLUSTER_CIDR")]
    cluster_cidr: String,
    #[command(flatten)]
    controllers: ControllerFlags,
    #[command(flatten, next_help_heading = "Vertical Pod Autoscaler")]
    vpa: VpaFlags,
}

/// Runs the scheduler until SIGTERM or SIGINT.
pub fn run_scheduler(arguments: &SchedulerArguments) -> Result<()> {
    super::start_logging();
    let options = arguments.common.options(arguments.secure_port)?;
    super::runtime()?
        .block_on(async { standalone::run_scheduler(options, super::cancel_on_signal()?).await })
}

/// Runs the controllers until SIGTERM or SIGINT.
pub fn run_controllers(arguments: &ControllersArguments) -> Result<()> {
    super::start_logging();
    let options = arguments.common.options(arguments.secure_port)?;
    let signing_ca =
        arguments.cluster_signing_cert_file.clone().zip(arguments.cluster_signing_key_file.clone());
    let mut controllers =
        arguments.controllers.options(&arguments.cluster_cidr, signing_ca, &arguments.vpa)?;
    let node_ca = arguments.cluster_signing_kubelet_serving_cert_file.clone();
    controllers.kubelet_serving_ca =
        node_ca.zip(arguments.cluster_signing_kubelet_serving_key_file.clone());
    let root_ca = arguments.root_ca_file.as_deref();
    super::runtime()?.block_on(async {
        standalone::run_controllers(options, controllers, root_ca, super::cancel_on_signal()?).await
    })
}

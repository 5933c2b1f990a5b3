//! The flags of `kontiki server`.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use kontiki_cluster::{operator::ADMIN_KUBECONFIG, server::CERTIFICATE_LIFETIME_MAX};
use kontiki_node::api_server::EncryptionConfigFile;

use super::{
    autoscaler_flags::AutoscalerFlags, backup_flags::BackupFlags, store_flags::StoreFlags,
};
use crate::{
    api_flags::{admission, authorization, general, oidc, webhooks},
    commands::{
        controller_flags::ControllerFlags, join_flags::JoinFlags, node_flags::NodeFlags,
        profile::Profile, vpa_flags::VpaFlags,
    },
    config_file::ConfigFlag,
    path_flags::LogPath,
};

/// If any of these flags is set, the server manages its own certificates and membership.
const MANAGED_MODE_FLAGS: [&str; 3] = ["cluster_init", "join", "cluster_reset"];

#[derive(clap::Args)]
#[command(
    override_usage = "kontiki server --cluster-init [OPTIONS]\n       kontiki server --join \
                            <URL> --token <TOKEN> [OPTIONS]"
)]
// `kontiki up` reads KONTIKI_PORT as the port of the API, and its servers inherit it.
#[command(mut_arg("port", |port| port.env("KONTIKI_KUBELET_PORT")))]
#[command(group(
    clap::ArgGroup::new("audit_policy").args(["audit_policy_file", "profile"]).multiple(true)
))]
pub struct Arguments {
    #[command(flatten)]
    _config: ConfigFlag,
    /// Create a cluster at the first start, with its CAs and keys
    #[arg(
        long,
        num_args = 0..=1,
        default_missing_value = "true",
        value_parser = parse_only_true,
        conflicts_with = "join",
        env = "KONTIKI_CLUSTER_INIT"
    )]
    pub(super) cluster_init: Option<bool>,
    #[command(flatten)]
    pub(super) join: JoinFlags,
    /// After a lost quorum: make this stopped server the cluster's only member, with all its data,
    /// and exit
    #[arg(long, num_args = 0..=1, default_missing_value = "true", value_parser = parse_only_true)]
    pub(super) cluster_reset: Option<bool>,
    #[command(flatten)]
    pub(super) cluster: ClusterFlags,
    /// Name of this server and its Node; the host name by default
    #[arg(
        long,
        visible_alias = "node-name",
        required_unless_present_any = MANAGED_MODE_FLAGS,
        env = "KONTIKI_SERVER_NAME"
    )]
    pub(super) name: Option<String>,
    /// Data directory; /var/lib/kontiki by default. With explicit certificates it holds only the
    /// store
    #[arg(long, required_unless_present_any = MANAGED_MODE_FLAGS, env = "KONTIKI_DATA_DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// IP address at which clients and peers reach this server; detected by default
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        env = "KONTIKI_ADVERTISE_ADDRESS"
    )]
    pub(super) advertise_address: Option<IpAddr>,
    /// Port of the Kubernetes API
    #[arg(long, default_value_t = 6443, env = "KONTIKI_SECURE_PORT")]
    pub(super) secure_port: u16,
    /// Unix socket over which a local proxy passes accepted client connections; `kontiki up` sets
    /// it
    #[arg(long, env = "KONTIKI_HANDOVER_SOCKET")]
    pub(super) handover_socket: Option<PathBuf>,
    /// The store's client port
    #[arg(long, default_value_t = 2379, env = "KONTIKI_STORE_CLIENT_PORT")]
    pub(super) store_client_port: u16,
    /// The store's peer port
    #[arg(long, default_value_t = 2380, env = "KONTIKI_STORE_PEER_PORT")]
    pub(super) store_peer_port: u16,
    #[command(flatten)]
    pub(super) store: StoreFlags,
    /// Additional public or private keys that verify ServiceAccount tokens, comma-separated. To
    /// rotate the signing key, first add the new key here on every server, and keep the old one
    /// here until its tokens have expired
    #[arg(long, value_delimiter = ',', env = "KONTIKI_SERVICE_ACCOUNT_KEY_FILE")]
    pub(super) service_account_key_file: Vec<PathBuf>,
    /// Private key that signs ServiceAccount tokens, instead of the one that the cluster manages
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        env = "KONTIKI_SERVICE_ACCOUNT_SIGNING_KEY_FILE"
    )]
    pub(super) service_account_signing_key_file: Option<PathBuf>,
    /// Encryption at rest: path to an EncryptionConfiguration (apiserver.config.k8s.io/v1), instead
    /// of the key that the cluster manages
    #[arg(long, env = "KONTIKI_ENCRYPTION_PROVIDER_CONFIG")]
    pub(super) encryption_provider_config: Option<PathBuf>,
    /// Reload the EncryptionConfiguration when it changes
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        requires = "encryption_provider_config",
        env = "KONTIKI_ENCRYPTION_PROVIDER_CONFIG_AUTOMATIC_RELOAD"
    )]
    pub(super) encryption_provider_config_automatic_reload: bool,
    /// Common names of trusted front proxies, comma-separated; empty allows any
    #[arg(long, default_value = "front-proxy-client", env = "KONTIKI_REQUESTHEADER_ALLOWED_NAMES")]
    pub(super) requestheader_allowed_names: String,
    /// Request headers that carry the user name, comma-separated
    #[arg(long, default_value = "X-Remote-User", env = "KONTIKI_REQUESTHEADER_USERNAME_HEADERS")]
    pub(super) requestheader_username_headers: String,
    /// Request headers that carry the user's UID, comma-separated
    #[arg(long, default_value = "X-Remote-Uid", env = "KONTIKI_REQUESTHEADER_UID_HEADERS")]
    pub(super) requestheader_uid_headers: String,
    /// Request headers that carry the user's groups, comma-separated
    #[arg(long, default_value = "X-Remote-Group", env = "KONTIKI_REQUESTHEADER_GROUP_HEADERS")]
    pub(super) requestheader_group_headers: String,
    /// Prefix of the request headers that carry a user's extra attributes
    #[arg(
        long,
        default_value = "X-Remote-Extra-",
        env = "KONTIKI_REQUESTHEADER_EXTRA_HEADERS_PREFIX"
    )]
    pub(super) requestheader_extra_headers_prefix: String,
    #[command(flatten)]
    pub(super) oidc: oidc::Arguments,
    #[command(flatten)]
    pub(super) admission: admission::Arguments,
    #[command(flatten)]
    pub(super) general: general::Arguments,
    #[command(flatten)]
    pub(super) webhooks: webhooks::Arguments,
    #[command(flatten)]
    pub(super) authorization: authorization::Arguments,
    /// Security settings; hardened turns on an audit log, restricted Pod Security and default
    /// seccomp, and anonymous access off
    #[arg(long, env = "KONTIKI_PROFILE")]
    pub(super) profile: Option<Profile>,
    /// Path to an audit Policy (audit.k8s.io/v1)
    #[arg(long, env = "KONTIKI_AUDIT_POLICY_FILE")]
    pub(super) audit_policy_file: Option<PathBuf>,
    /// File to write audit events to, as JSON lines
    #[arg(long, requires = "audit_policy", env = "KONTIKI_AUDIT_LOG_PATH")]
    pub(super) audit_log_path: Option<LogPath>,
    /// Pod CIDR, or IPV4_CIDR,IPV6_CIDR for dual-stack
    #[arg(long, default_value = "10.244.0.0/16", env = "KONTIKI_CLUSTER_CIDR")]
    pub(super) cluster_cidr: String,
    #[command(flatten)]
    pub(super) controllers: ControllerFlags,
    /// Run no controllers; `kontiki controllers` or another server has to
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_CONTROLLERS"
    )]
    pub(super) disable_controllers: bool,
    /// Run no scheduler; `kontiki scheduler` or another server has to
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_SCHEDULER"
    )]
    pub(super) disable_scheduler: bool,
    /// Serve PodGroups and Workloads (alpha), and place a gang's pods all together or not at all;
    /// give it to every server
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_ENABLE_GANG_SCHEDULING"
    )]
    pub(super) enable_gang_scheduling: bool,
    /// Service CIDR, or one for each IP family, comma-separated; the first is the default family
    #[arg(long, default_value = "10.96.0.0/16", env = "KONTIKI_SERVICE_CLUSTER_IP_RANGE")]
    pub(super) service_cluster_ip_range: String,
    /// DNS suffix of Services and pods
    #[arg(long, default_value = "cluster.local", env = "KONTIKI_CLUSTER_DOMAIN")]
    pub(super) cluster_domain: String,
    /// Accept requests without credentials as system:anonymous; on by default. Machines join and
    /// renew certificates either way
    #[arg(long, num_args = 0..=1, default_missing_value = "true", env = "KONTIKI_ANONYMOUS_AUTH")]
    pub(super) anonymous_auth: Option<bool>,
    /// Authenticate bootstrap tokens, which are stored as Secrets in kube-system
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_ENABLE_BOOTSTRAP_TOKEN_AUTH"
    )]
    pub(super) enable_bootstrap_token_auth: bool,
    #[command(flatten, next_help_heading = "Vertical Pod Autoscaler")]
    pub(super) vpa: VpaFlags,
    #[command(flatten, next_help_heading = "Backups")]
    pub(super) backups: BackupFlags,
    #[command(flatten, next_help_heading = "Cluster autoscaler")]
    pub(super) autoscaler: AutoscalerFlags,
    #[command(flatten, next_help_heading = "The server's node")]
    pub(super) node: NodeFlags,
    #[command(
        flatten,
        next_help_heading = "Explicit certificates and members, instead of --cluster-init or --join"
    )]
    pub(super) explicit: ExplicitFlags,
}

impl Arguments {
    pub(super) fn encryption(&self) -> Option<EncryptionConfigFile> {
        let automatic_reload = self.encryption_provider_config_automatic_reload;
        self.encryption_provider_config
            .clone()
            .map(|path| EncryptionConfigFile { path, automatic_reload })
    }
}

fn parse_only_true(text: &str) -> Result<bool> {
    if text == "true" { Ok(true) } else { bail!("omit the setting to turn it off") }
}

#[derive(clap::Args)]
#[group(skip)]
pub struct ClusterFlags {
    /// Additional host names and IP addresses for the API's certificate, comma-separated
    #[arg(long, value_delimiter = ',', value_parser = parse_tls_san, env = "KONTIKI_TLS_SAN")]
    pub(super) tls_san: Vec<String>,
    /// Directory of the store, for example on a disk of its own [default: DATA_DIR/server/store]
    #[arg(long, value_name = "DIRECTORY", env = "KONTIKI_STORE_DIR")]
    pub(super) store_dir: Option<PathBuf>,
    /// Where to write the admin kubeconfig, with mode 0600
    #[arg(
        long,
        value_name = "FILE",
        default_value = ADMIN_KUBECONFIG,
        env = "KONTIKI_WRITE_KUBECONFIG"
    )]
    pub(super) write_kubeconfig: PathBuf,
    /// Run no kubelet, so that this server is not a node
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_AGENT"
    )]
    pub(super) disable_agent: bool,
    /// Share this machine with the other servers, each on its own loopback address. For
    /// `kontiki up --simulate-nodes`
    #[arg(
        long,
        hide = true,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_LOOPBACK_ONLY"
    )]
    pub(super) loopback_only: bool,
    /// An unused IPv4 address on the servers' network, which their leader holds; `none` turns it
    /// off. Joining servers inherit it
    #[arg(
        long,
        value_name = "ADDRESS",
        value_parser = parse_vip,
        env = "KONTIKI_CONTROL_PLANE_VIP"
    )]
    pub(super) control_plane_vip: Option<Vip>,
    /// Do not give LoadBalancer Services any address. Joining servers inherit it
    #[arg(
        long,
        num_args = 0..=1,
        default_missing_value = "true",
        env = "KONTIKI_DISABLE_LOAD_BALANCER"
    )]
    pub(super) disable_load_balancer: Option<bool>,
    /// Unused addresses on the nodes' network, of which each LoadBalancer Service and the ingress
    /// get one that survives a node: FIRST-LAST or a CIDR, comma-separated; `none` turns it off.
    /// Changing it on one server changes the cluster's pool
    #[arg(long, value_name = "RANGE", env = "KONTIKI_LOAD_BALANCER_POOL")]
    pub(super) load_balancer_pool: Option<kontiki_controllers::load_balancer::pool::Pool>,
    /// How pod traffic travels between nodes: vxlan (the default of a new cluster), direct or
    /// wireguard. Changing it on one server switches the cluster
    #[arg(long, value_name = "MODE", env = "KONTIKI_POD_NETWORK")]
    pub(super) pod_network: Option<kontiki_kubelet::network::routes::Mode>,
    /// Lifetime of the certificates that this server signs, at most a year
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "8760h",
        value_parser = parse_certificate_lifetime,
        env = "KONTIKI_CERTIFICATE_LIFETIME"
    )]
    pub(super) certificate_lifetime: Duration,
}

/// `None` turns the VIP off.
#[derive(Clone, Copy)]
pub struct Vip(pub Option<Ipv4Addr>);

fn parse_vip(text: &str) -> Result<Vip> {
    if text == "none" {
        Ok(Vip(None))
    } else {
        text.parse().map(|vip| Vip(Some(vip))).ok().context("expected an IPv4 address or `none`")
    }
}

pub fn parse_tls_san(text: &str) -> Result<String> {
    let san = text.trim().to_lowercase();
    let is_valid = san.parse::<IpAddr>().is_ok()
        || kontiki_api::names::dns_subdomain(san.strip_prefix("*.").unwrap_or(&san)).is_empty();
    if is_valid { Ok(san) } else { bail!("expected a host name or an IP address") }
}

fn parse_certificate_lifetime(text: &str) -> Result<Duration> {
    let range = Duration::from_secs(5)..=CERTIFICATE_LIFETIME_MAX;
    Some(general::parse_duration(text)?)
        .filter(|lifetime| range.contains(lifetime))
        .context("expected 5s to 8760h")
}

#[derive(clap::Args)]
#[group(skip)]
pub struct ExplicitFlags {
    /// All members as NAME=PEER_URL, comma-separated
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_INITIAL_CLUSTER"
    )]
    pub(super) initial_cluster: Option<String>,
    /// CA certificate of the store's members and clients
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_STORE_CA_FILE"
    )]
    pub(super) store_ca_file: Option<PathBuf>,
    /// This member's client and serving certificate
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_STORE_CERT_FILE"
    )]
    pub(super) store_cert_file: Option<PathBuf>,
    /// Private key for --store-cert-file
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_STORE_KEY_FILE"
    )]
    pub(super) store_key_file: Option<PathBuf>,
    /// CA certificate that verifies API clients and kubelets; also published to pods as the
    /// cluster's CA
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_CLIENT_CA_FILE"
    )]
    pub(super) client_ca_file: Option<PathBuf>,
    /// The API server's serving certificate
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_TLS_CERT_FILE"
    )]
    pub(super) tls_cert_file: Option<PathBuf>,
    /// Private key for --tls-cert-file
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_TLS_PRIVATE_KEY_FILE"
    )]
    pub(super) tls_private_key_file: Option<PathBuf>,
    /// Client certificate for requests to kubelets
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_KUBELET_CLIENT_CERTIFICATE_FILE"
    )]
    pub(super) kubelet_client_certificate_file: Option<PathBuf>,
    /// Private key for --kubelet-client-certificate-file
    #[arg(
        long,
        required_unless_present_any = MANAGED_MODE_FLAGS,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_KUBELET_CLIENT_KEY_FILE"
    )]
    pub(super) kubelet_client_key_file: Option<PathBuf>,
    /// `new`, or `existing` for a member that was added to a running cluster and has not run before
    #[arg(
        long,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        default_value = "new",
        value_parser = ["new", "existing"],
        env = "KONTIKI_INITIAL_CLUSTER_STATE"
    )]
    pub(super) initial_cluster_state: String,
    /// Client certificate for requests to aggregated API servers
    #[arg(
        long,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        requires = "proxy_client_key_file",
        env = "KONTIKI_PROXY_CLIENT_CERT_FILE"
    )]
    pub(super) proxy_client_cert_file: Option<PathBuf>,
    /// Private key for --proxy-client-cert-file
    #[arg(
        long,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        requires = "proxy_client_cert_file",
        env = "KONTIKI_PROXY_CLIENT_KEY_FILE"
    )]
    pub(super) proxy_client_key_file: Option<PathBuf>,
    /// CA certificate of front proxies, which may identify users in request headers to this server
    /// and to aggregated ones
    #[arg(
        long,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        env = "KONTIKI_REQUESTHEADER_CLIENT_CA_FILE"
    )]
    pub(super) requestheader_client_ca_file: Option<PathBuf>,
    /// CA certificate that signs approved CertificateSigningRequests
    #[arg(
        long,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        requires = "cluster_signing_key_file",
        env = "KONTIKI_CLUSTER_SIGNING_CERT_FILE"
    )]
    pub(super) cluster_signing_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-cert-file
    #[arg(
        long,
        conflicts_with_all = MANAGED_MODE_FLAGS,
        requires = "cluster_signing_cert_file",
        env = "KONTIKI_CLUSTER_SIGNING_KEY_FILE"
    )]
    pub(super) cluster_signing_key_file: Option<PathBuf>,
}

//! `kontiki server`: the flags of a control-plane node, and their translation to [`server::Options`].

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use kontiki_apiserver::{
    Settings,
    addresses::ServiceNetworks,
    audit,
    auth::{front_proxy::UserHeaders, user::Anonymous},
    server::ListenOptions,
};
use kontiki_controllers::{node_ipam, node_lifecycle::Rates};
use kontiki_node::{
    api_server::{self, Audit, Signing},
    server::{self, ControllerOptions},
};
use kontiki_store::{ClusterState, Options as StoreOptions, TlsFiles};

use crate::{
    api_flags::{admission, authorization, general, oidc, webhooks},
    config_file::ConfigFlag,
};

/// Flags; each is also an environment variable and a key of the file that `--config` names.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    _config: ConfigFlag,
    /// Name of this store member
    #[arg(long, env = "KONTIKI_SERVER_NAME")]
    name: String,
    /// Directory for the store's data
    #[arg(long, env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// IP address at which clients and peers reach this server
    #[arg(long, env = "KONTIKI_ADVERTISE_ADDRESS")]
    advertise_address: IpAddr,
    /// Port of the Kubernetes API
    #[arg(long, default_value_t = 6443, env = "KONTIKI_SECURE_PORT")]
    secure_port: u16,
    /// Unix socket over which a local proxy passes accepted client connections; `kontiki up` sets it
    #[arg(long, env = "KONTIKI_HANDOVER_SOCKET")]
    handover_socket: Option<PathBuf>,
    /// The store's client port
    #[arg(long, default_value_t = 2379, env = "KONTIKI_STORE_CLIENT_PORT")]
    store_client_port: u16,
    /// The store's peer port
    #[arg(long, default_value_t = 2380, env = "KONTIKI_STORE_PEER_PORT")]
    store_peer_port: u16,
    /// All members as NAME=PEER_URL, comma-separated
    #[arg(long, env = "KONTIKI_INITIAL_CLUSTER")]
    initial_cluster: String,
    /// `new`, or `existing` for a member that was added to a running cluster, such as a replacement after a lost disk
    #[arg(long, default_value = "new", value_parser = ["new", "existing"], env = "KONTIKI_INITIAL_CLUSTER_STATE")]
    initial_cluster_state: String,
    /// CA certificate of the store's members and clients
    #[arg(long, env = "KONTIKI_STORE_CA_FILE")]
    store_ca_file: PathBuf,
    /// This member's client and serving certificate
    #[arg(long, env = "KONTIKI_STORE_CERT_FILE")]
    store_cert_file: PathBuf,
    /// Private key for --store-cert-file
    #[arg(long, env = "KONTIKI_STORE_KEY_FILE")]
    store_key_file: PathBuf,
    /// CA certificate that verifies API clients and kubelets; also published to pods as the cluster's CA
    #[arg(long, env = "KONTIKI_CLIENT_CA_FILE")]
    client_ca_file: PathBuf,
    /// The API server's serving certificate
    #[arg(long, env = "KONTIKI_TLS_CERT_FILE")]
    tls_cert_file: PathBuf,
    /// Private key for --tls-cert-file
    #[arg(long, env = "KONTIKI_TLS_PRIVATE_KEY_FILE")]
    tls_private_key_file: PathBuf,
    /// Private key that signs ServiceAccount tokens
    #[arg(long, env = "KONTIKI_SERVICE_ACCOUNT_SIGNING_KEY_FILE")]
    service_account_signing_key_file: PathBuf,
    /// Additional public or private keys that verify ServiceAccount tokens, comma-separated. To rotate the signing key, first add
    /// the new key here on every server, and keep the old one here until its tokens have expired
    #[arg(long, value_delimiter = ',', env = "KONTIKI_SERVICE_ACCOUNT_KEY_FILE")]
    service_account_key_file: Vec<PathBuf>,
    /// Client certificate for requests to kubelets
    #[arg(long, env = "KONTIKI_KUBELET_CLIENT_CERTIFICATE_FILE")]
    kubelet_client_certificate_file: PathBuf,
    /// Private key for --kubelet-client-certificate-file
    #[arg(long, env = "KONTIKI_KUBELET_CLIENT_KEY_FILE")]
    kubelet_client_key_file: PathBuf,
    /// Client certificate for requests to aggregated API servers
    #[arg(long, requires = "proxy_client_key_file", env = "KONTIKI_PROXY_CLIENT_CERT_FILE")]
    proxy_client_cert_file: Option<PathBuf>,
    /// Private key for --proxy-client-cert-file
    #[arg(long, requires = "proxy_client_cert_file", env = "KONTIKI_PROXY_CLIENT_KEY_FILE")]
    proxy_client_key_file: Option<PathBuf>,
    /// CA certificate of front proxies, which may identify users in request headers to this server and to aggregated ones
    #[arg(long, env = "KONTIKI_REQUESTHEADER_CLIENT_CA_FILE")]
    requestheader_client_ca_file: Option<PathBuf>,
    /// Common names of trusted front proxies, comma-separated; empty allows any
    #[arg(long, default_value = "front-proxy-client", env = "KONTIKI_REQUESTHEADER_ALLOWED_NAMES")]
    requestheader_allowed_names: String,
    /// Request headers that carry the user name, comma-separated
    #[arg(long, default_value = "X-Remote-User", env = "KONTIKI_REQUESTHEADER_USERNAME_HEADERS")]
    requestheader_username_headers: String,
    /// Request headers that carry the user's UID, comma-separated
    #[arg(long, default_value = "X-Remote-Uid", env = "KONTIKI_REQUESTHEADER_UID_HEADERS")]
    requestheader_uid_headers: String,
    /// Request headers that carry the user's groups, comma-separated
    #[arg(long, default_value = "X-Remote-Group", env = "KONTIKI_REQUESTHEADER_GROUP_HEADERS")]
    requestheader_group_headers: String,
    /// Prefix of the request headers that carry a user's extra attributes
    #[arg(long, default_value = "X-Remote-Extra-", env = "KONTIKI_REQUESTHEADER_EXTRA_HEADERS_PREFIX")]
    requestheader_extra_headers_prefix: String,
    #[command(flatten)]
    oidc: oidc::Arguments,
    #[command(flatten)]
    admission: admission::Arguments,
    #[command(flatten)]
    general: general::Arguments,
    /// CA certificate that signs approved CertificateSigningRequests
    #[arg(long, requires = "cluster_signing_key_file", env = "KONTIKI_CLUSTER_SIGNING_CERT_FILE")]
    cluster_signing_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-cert-file
    #[arg(long, requires = "cluster_signing_cert_file", env = "KONTIKI_CLUSTER_SIGNING_KEY_FILE")]
    cluster_signing_key_file: Option<PathBuf>,
    #[command(flatten)]
    webhooks: webhooks::Arguments,
    #[command(flatten)]
    authorization: authorization::Arguments,
    /// Path to an audit Policy (audit.k8s.io/v1)
    #[arg(long, env = "KONTIKI_AUDIT_POLICY_FILE")]
    audit_policy_file: Option<PathBuf>,
    /// File to write audit events to, as JSON lines
    #[arg(long, requires = "audit_policy_file", env = "KONTIKI_AUDIT_LOG_PATH")]
    audit_log_path: Option<PathBuf>,
    /// Encryption at rest: path to an EncryptionConfiguration (apiserver.config.k8s.io/v1)
    #[arg(long, env = "KONTIKI_ENCRYPTION_PROVIDER_CONFIG")]
    encryption_provider_config: Option<PathBuf>,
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
    encryption_provider_config_automatic_reload: bool,
    /// Pod CIDR, or IPV4_CIDR,IPV6_CIDR for dual-stack
    #[arg(long, default_value = "10.244.0.0/16", env = "KONTIKI_CLUSTER_CIDR")]
    cluster_cidr: String,
    /// Prefix length of each node's IPv4 pod CIDR
    #[arg(long, visible_alias = "node-cidr-mask-size-ipv4", default_value_t = 24, env = "KONTIKI_NODE_CIDR_MASK_SIZE")]
    node_cidr_mask_size: u8,
    /// Prefix length of each node's IPv6 pod CIDR
    #[arg(long, default_value_t = 64, env = "KONTIKI_NODE_CIDR_MASK_SIZE_IPV6")]
    node_cidr_mask_size_ipv6: u8,
    /// Seconds without a heartbeat after which a node is marked not ready
    #[arg(long, default_value_t = 50, env = "KONTIKI_NODE_MONITOR_GRACE_PERIOD_SECONDS")]
    node_monitor_grace_period_seconds: u64,
    /// Failed nodes per second and zone whose pods are evicted; 0 disables eviction
    #[arg(long, default_value_t = 0.1, env = "KONTIKI_NODE_EVICTION_RATE")]
    node_eviction_rate: f64,
    /// Replaces --node-eviction-rate in a large, unhealthy zone
    #[arg(long, default_value_t = 0.01, env = "KONTIKI_SECONDARY_NODE_EVICTION_RATE")]
    secondary_node_eviction_rate: f64,
    /// Fraction of not-ready nodes at which a zone is unhealthy, from 0 to 1
    #[arg(long, default_value_t = 0.55, env = "KONTIKI_UNHEALTHY_ZONE_THRESHOLD")]
    unhealthy_zone_threshold: f64,
    /// Number of nodes above which a zone is large; eviction stops in an unhealthy zone that is not large
    #[arg(long, default_value_t = 50, env = "KONTIKI_LARGE_CLUSTER_SIZE_THRESHOLD")]
    large_cluster_size_threshold: usize,
    /// Hours that an auto-generated legacy ServiceAccount token Secret may stay unused before it is cleaned up
    #[arg(long, default_value_t = 8760, env = "KONTIKI_LEGACY_SERVICE_ACCOUNT_TOKEN_CLEAN_UP_PERIOD_HOURS")]
    legacy_service_account_token_clean_up_period_hours: u64,
    /// Service CIDR, or one for each IP family, comma-separated; the first is the default family
    #[arg(long, default_value = "10.96.0.0/16", env = "KONTIKI_SERVICE_CLUSTER_IP_RANGE")]
    service_cluster_ip_range: String,
    /// DNS suffix of Services and pods
    #[arg(long, default_value = "cluster.local", env = "KONTIKI_CLUSTER_DOMAIN")]
    cluster_domain: String,
    /// Authenticate bootstrap tokens, which are stored as Secrets in kube-system
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_ENABLE_BOOTSTRAP_TOKEN_AUTH"
    )]
    enable_bootstrap_token_auth: bool,
}

/// Runs the server until SIGTERM or SIGINT.
pub fn run(arguments: &Arguments, flags: BTreeMap<String, String>) -> Result<()> {
    super::start_logging();
    super::server_runtime()?.block_on(async {
        let cancel = super::until_signal()?;
        let options = server::Options {
            api_server: api_server_options(arguments, flags)?,
            store: store_options(arguments)?,
            controllers: controller_options(arguments)?,
        };
        server::run(options, cancel).await
    })
}

fn settings(arguments: &Arguments, issuer: &str, flags: BTreeMap<String, String>) -> Result<Settings> {
    let joined = |errors: Vec<String>| anyhow!(errors.join("; "));
    let users = arguments.oidc.clone().users(issuer).map_err(joined)?;
    let mut settings = Settings {
        flags,
        bootstrap_tokens: arguments.enable_bootstrap_token_auth,
        issuers: users.issuers,
        issuers_file: users.file,
        anonymous: users.anonymous.unwrap_or(Anonymous::Everywhere),
        authorities: arguments.authorization.server_authorizers().map_err(anyhow::Error::msg)?,
        ..Settings::default()
    };
    arguments.webhooks.apply_tokens(&mut settings).map_err(anyhow::Error::msg)?;
    arguments.admission.clone().apply(&mut settings).map_err(joined)?;
    arguments.general.clone().apply(&mut settings).map_err(joined)?;
    Ok(settings)
}

fn api_server_options(arguments: &Arguments, flags: BTreeMap<String, String>) -> Result<api_server::Options> {
    let service_networks =
        ServiceNetworks::parse(&arguments.service_cluster_ip_range, arguments.advertise_address).map_err(anyhow::Error::msg)?;
    let issuer = format!("https://kubernetes.default.svc.{}", arguments.cluster_domain);
    let advertise = SocketAddr::from((arguments.advertise_address, arguments.secure_port));
    let pair = |certificate: &Option<PathBuf>, key: &Option<PathBuf>| certificate.clone().zip(key.clone());
    let headers = UserHeaders::parse(
        &arguments.requestheader_username_headers,
        &arguments.requestheader_uid_headers,
        &arguments.requestheader_group_headers,
        &arguments.requestheader_extra_headers_prefix,
    );
    let headers = headers.context("--requestheader-* flags")?;
    let webhook = arguments.webhooks.audit().map_err(anyhow::Error::msg)?;
    if arguments.audit_policy_file.is_some() && arguments.audit_log_path.is_none() && webhook.is_none() {
        bail!("--audit-policy-file requires --audit-log-path or --audit-webhook-config-file");
    }
    let names = arguments.requestheader_allowed_names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    Ok(api_server::Options {
        name: arguments.name.clone(),
        entrances: ListenOptions { address: advertise, handover: arguments.handover_socket.clone(), components: Vec::new() },
        advertise,
        service_networks,
        client_ca: Some(arguments.client_ca_file.clone()),
        certificate: (arguments.tls_cert_file.clone(), arguments.tls_private_key_file.clone()),
        named_certificates: Vec::new(),
        signing: Signing::Local {
            key: arguments.service_account_signing_key_file.clone(),
            others: arguments.service_account_key_file.clone(),
        },
        kubelet_client: Some((arguments.kubelet_client_certificate_file.clone(), arguments.kubelet_client_key_file.clone())),
        kubelet_ca: Some(arguments.client_ca_file.clone()),
        proxy_client: pair(&arguments.proxy_client_cert_file, &arguments.proxy_client_key_file),
        front_proxy: arguments.requestheader_client_ca_file.clone().map(|authority| (authority, names, headers)),
        audit: arguments.audit_policy_file.clone().map(|policy| Audit {
            policy,
            place: arguments.audit_log_path.clone().map(audit::FileSettings::new),
            webhook,
        }),
        encryption: arguments
            .encryption_provider_config
            .clone()
            .map(|path| (path, arguments.encryption_provider_config_automatic_reload)),
        settings: settings(arguments, &issuer, flags)?,
        issuer,
    })
}

fn controller_options(arguments: &Arguments) -> Result<ControllerOptions> {
    let masks = node_ipam::Masks { v4: arguments.node_cidr_mask_size, v6: arguments.node_cidr_mask_size_ipv6 };
    Ok(ControllerOptions {
        root_ca: arguments.client_ca_file.clone(),
        signing_ca: arguments.cluster_signing_cert_file.clone().zip(arguments.cluster_signing_key_file.clone()),
        pod_networks: node_ipam::networks(&arguments.cluster_cidr, masks).map_err(anyhow::Error::msg)?,
        legacy_token_clean_up_period: Duration::from_secs(arguments.legacy_service_account_token_clean_up_period_hours * 3600),
        node_monitor_grace_period: Duration::from_secs(arguments.node_monitor_grace_period_seconds),
        eviction_rates: Rates {
            node_eviction_rate: arguments.node_eviction_rate,
            secondary_node_eviction_rate: arguments.secondary_node_eviction_rate,
            unhealthy_zone_threshold: arguments.unhealthy_zone_threshold,
            large_cluster_size_threshold: arguments.large_cluster_size_threshold,
        },
    })
}

fn store_options(arguments: &Arguments) -> Result<StoreOptions> {
    let address = |port: u16| SocketAddr::from((arguments.advertise_address, port));
    let (client, peer) = (address(arguments.store_client_port), address(arguments.store_peer_port));
    let mut options = StoreOptions::new(&arguments.name, arguments.data_dir.clone(), client, peer);
    options.advertise_client_urls = vec![format!("https://{client}")];
    options.initial_cluster.clear();
    for member in arguments.initial_cluster.split(',') {
        let Some((name, url)) = member.split_once('=') else {
            bail!("--initial-cluster {member:?}: expected NAME=URL");
        };
        options.initial_cluster.push((name.to_owned(), url.to_owned()));
    }
    if arguments.initial_cluster_state == "existing" {
        options.initial_cluster_state = ClusterState::Existing;
    }
    let (cert, key) = (arguments.store_cert_file.clone(), arguments.store_key_file.clone());
    let tls = TlsFiles::mutual(cert, key, arguments.store_ca_file.clone());
    Ok(options.with_client_tls(tls.clone()).with_peer_tls(tls))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        arguments: Arguments,
    }

    #[test]
    fn additional_service_account_keys_are_trusted() {
        let needed = [
            "name",
            "data-dir",
            "initial-cluster",
            "store-ca-file",
            "store-cert-file",
            "store-key-file",
            "client-ca-file",
            "tls-cert-file",
            "tls-private-key-file",
            "service-account-signing-key-file",
            "kubelet-client-certificate-file",
            "kubelet-client-key-file",
        ];
        let given = needed.map(|flag| format!("--{flag}=x")).into_iter();
        let given = given.chain(["--advertise-address=10.0.0.1", "--service-account-key-file=old,next"].map(str::to_owned));
        let program = Program::parse_from(std::iter::once("server".to_owned()).chain(given));
        let options = api_server_options(&program.arguments, BTreeMap::new()).unwrap();
        let Signing::Local { others, .. } = options.signing else { panic!("this server has the key") };
        assert_eq!(others, ["old", "next"].map(PathBuf::from));
    }
}

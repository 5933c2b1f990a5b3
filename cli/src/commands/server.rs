//! `kontiki server`: one member of the store with an API server beside it.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use kontiki_apiserver::{
    Settings,
    addresses::ServiceNetworks,
    audit,
    auth::{front_proxy::UserHeaders, user::Anonymous},
    component::Component,
    server::Entrances,
    service,
};
use kontiki_controllers::node_ipam;
use kontiki_store::{ClusterState, Options as StoreOptions, Service, TlsFiles};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::{
    admission,
    api_server::{Audit, Plan, Signing},
    authorization, choices, in_process, openid, webhooks,
};

/// Port of Kubernetes' kube-controller-manager.
const CONTROLLERS_PORT: u16 = 10257;
/// Port of Kubernetes' kube-scheduler.
const SCHEDULER_PORT: u16 = 10259;

/// Flags; each is also an environment variable and a key of the file that `--config` names.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of this member
    #[arg(long, env = "KONTIKI_SERVER_NAME")]
    name: String,
    /// Folder for the store's data
    #[arg(long, env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// Address that clients and peers reach this server at
    #[arg(long, env = "KONTIKI_ADVERTISE_ADDRESS")]
    advertise_address: IpAddr,
    /// Port of the API
    #[arg(long, default_value_t = 6443, env = "KONTIKI_SECURE_PORT")]
    secure_port: u16,
    /// Socket in a file in which whoever has accepted a client's connection hands it over
    #[arg(long, env = "KONTIKI_HANDOVER_SOCKET")]
    handover_socket: Option<PathBuf>,
    /// Port of the store for clients
    #[arg(long, default_value_t = 2379, env = "KONTIKI_STORE_CLIENT_PORT")]
    store_client_port: u16,
    /// Port of the store for its peers
    #[arg(long, default_value_t = 2380, env = "KONTIKI_STORE_PEER_PORT")]
    store_peer_port: u16,
    /// Every member as NAME=URL, separated by commas
    #[arg(long, env = "KONTIKI_INITIAL_CLUSTER")]
    initial_cluster: String,
    /// new, or existing for a member that was added to a running store, such as one that had lost its disk
    #[arg(long, default_value = "new", value_parser = ["new", "existing"], env = "KONTIKI_INITIAL_CLUSTER_STATE")]
    initial_cluster_state: String,
    /// Authority of the store's members and clients
    #[arg(long, env = "KONTIKI_STORE_CA_FILE")]
    store_ca_file: PathBuf,
    /// Certificate of this member
    #[arg(long, env = "KONTIKI_STORE_CERT_FILE")]
    store_cert_file: PathBuf,
    /// Key of this member
    #[arg(long, env = "KONTIKI_STORE_KEY_FILE")]
    store_key_file: PathBuf,
    /// Authority of the API's clients
    #[arg(long, env = "KONTIKI_CLIENT_CA_FILE")]
    client_ca_file: PathBuf,
    /// Certificate of the API server
    #[arg(long, env = "KONTIKI_TLS_CERT_FILE")]
    tls_cert_file: PathBuf,
    /// Key of the API server
    #[arg(long, env = "KONTIKI_TLS_PRIVATE_KEY_FILE")]
    tls_private_key_file: PathBuf,
    /// Key that signs service-account tokens
    #[arg(long, env = "KONTIKI_SERVICE_ACCOUNT_SIGNING_KEY_FILE")]
    service_account_signing_key_file: PathBuf,
    /// Further keys, public or private, separated by commas: tokens that they have signed are believed as well. To change the key,
    /// name the new one here on every server first, and the old one here for as long as its tokens live
    #[arg(long, value_delimiter = ',', env = "KONTIKI_SERVICE_ACCOUNT_KEY_FILE")]
    service_account_key_file: Vec<PathBuf>,
    /// Certificate that this server shows to kubelets
    #[arg(long, env = "KONTIKI_KUBELET_CLIENT_CERTIFICATE_FILE")]
    kubelet_client_certificate_file: PathBuf,
    /// Its key
    #[arg(long, env = "KONTIKI_KUBELET_CLIENT_KEY_FILE")]
    kubelet_client_key_file: PathBuf,
    /// Certificate that this server shows to aggregated API servers
    #[arg(long, requires = "proxy_client_key_file", env = "KONTIKI_PROXY_CLIENT_CERT_FILE")]
    proxy_client_cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long, requires = "proxy_client_cert_file", env = "KONTIKI_PROXY_CLIENT_KEY_FILE")]
    proxy_client_key_file: Option<PathBuf>,
    /// Authority of front proxies: whom it has signed may name users in headers, to this server and to aggregated ones
    #[arg(long, env = "KONTIKI_REQUESTHEADER_CLIENT_CA_FILE")]
    requestheader_client_ca_file: Option<PathBuf>,
    /// Common names of front proxies that are believed, separated by commas; any, where it is empty
    #[arg(long, default_value = "front-proxy-client", env = "KONTIKI_REQUESTHEADER_ALLOWED_NAMES")]
    requestheader_allowed_names: String,
    /// Headers that a user's name stands in, separated by commas
    #[arg(long, default_value = "X-Remote-User", env = "KONTIKI_REQUESTHEADER_USERNAME_HEADERS")]
    requestheader_username_headers: String,
    /// Headers that a user's UID stands in
    #[arg(long, default_value = "X-Remote-Uid", env = "KONTIKI_REQUESTHEADER_UID_HEADERS")]
    requestheader_uid_headers: String,
    /// Headers that a user's groups stand in
    #[arg(long, default_value = "X-Remote-Group", env = "KONTIKI_REQUESTHEADER_GROUP_HEADERS")]
    requestheader_group_headers: String,
    /// What headers begin with that further facts about a user stand in
    #[arg(long, default_value = "X-Remote-Extra-", env = "KONTIKI_REQUESTHEADER_EXTRA_HEADERS_PREFIX")]
    requestheader_extra_headers_prefix: String,
    #[command(flatten)]
    openid: openid::Arguments,
    #[command(flatten)]
    admission: admission::Arguments,
    #[command(flatten)]
    choices: choices::Arguments,
    /// Certificate of the authority that signs what CertificateSigningRequests ask for
    #[arg(long, requires = "cluster_signing_key_file", env = "KONTIKI_CLUSTER_SIGNING_CERT_FILE")]
    cluster_signing_cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long, requires = "cluster_signing_cert_file", env = "KONTIKI_CLUSTER_SIGNING_KEY_FILE")]
    cluster_signing_key_file: Option<PathBuf>,
    #[command(flatten)]
    webhooks: webhooks::Arguments,
    #[command(flatten)]
    authorization: authorization::Arguments,
    /// What is recorded in the audit log: a Policy of audit.k8s.io/v1
    #[arg(long, env = "KONTIKI_AUDIT_POLICY_FILE")]
    audit_policy_file: Option<PathBuf>,
    /// Where it is recorded: lines of JSON
    #[arg(long, requires = "audit_policy_file", env = "KONTIKI_AUDIT_LOG_PATH")]
    audit_log_path: Option<PathBuf>,
    /// How objects lie in the store: an EncryptionConfiguration of apiserver.config.k8s.io/v1
    #[arg(long, env = "KONTIKI_ENCRYPTION_PROVIDER_CONFIG")]
    encryption_provider_config: Option<PathBuf>,
    /// Read that file again when it changes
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
    /// Networks of pods: one, or one of each family, IPv4 first, separated by a comma
    #[arg(long, default_value = "10.244.0.0/16", env = "KONTIKI_CLUSTER_CIDR")]
    cluster_cidr: String,
    /// Length of the prefix of each node's part of the IPv4 network
    #[arg(long, visible_alias = "node-cidr-mask-size-ipv4", default_value_t = 24, env = "KONTIKI_NODE_CIDR_MASK_SIZE")]
    node_cidr_mask_size: u8,
    /// Length of the prefix of each node's part of the IPv6 network
    #[arg(long, default_value_t = 64, env = "KONTIKI_NODE_CIDR_MASK_SIZE_IPV6")]
    node_cidr_mask_size_ipv6: u8,
    /// Seconds that a node may be silent before it counts as not ready
    #[arg(long, default_value_t = 50, env = "KONTIKI_NODE_MONITOR_GRACE_PERIOD_SECONDS")]
    node_monitor_grace_period_seconds: u64,
    /// Nodes of a zone whose pods are driven away in a second once they are not ready; none where 0
    #[arg(long, default_value_t = 0.1, env = "KONTIKI_NODE_EVICTION_RATE")]
    node_eviction_rate: f64,
    /// The same in a large zone of which much is not ready
    #[arg(long, default_value_t = 0.01, env = "KONTIKI_SECONDARY_NODE_EVICTION_RATE")]
    secondary_node_eviction_rate: f64,
    /// Part of a zone that has to be not ready for that, from 0 to 1
    #[arg(long, default_value_t = 0.55, env = "KONTIKI_UNHEALTHY_ZONE_THRESHOLD")]
    unhealthy_zone_threshold: f64,
    /// Nodes that a zone has at most without being large: there nobody is driven away then
    #[arg(long, default_value_t = 50, env = "KONTIKI_LARGE_CLUSTER_SIZE_THRESHOLD")]
    large_cluster_size_threshold: usize,
    /// Hours that a token in a Secret that nobody has asked for may lie unused
    #[arg(long, default_value_t = 8760, env = "KONTIKI_LEGACY_SERVICE_ACCOUNT_TOKEN_CLEAN_UP_PERIOD_HOURS")]
    legacy_service_account_token_clean_up_period_hours: u64,
    /// Networks of Services: one, or two of different families separated by a comma; the first one's is the default
    #[arg(long, default_value = "10.96.0.0/16", env = "KONTIKI_SERVICE_CLUSTER_IP_RANGE")]
    service_cluster_ip_range: String,
    /// Domain of the cluster's names
    #[arg(long, default_value = "cluster.local", env = "KONTIKI_CLUSTER_DOMAIN")]
    cluster_domain: String,
    /// Let nodes join with tokens in Secrets of kube-system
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

/// Serves until it is told to end.
pub fn run(arguments: Arguments, flags: BTreeMap<String, String>) -> Result<()> {
    super::start_logging();
    let networks = ServiceNetworks::parse(&arguments.service_cluster_ip_range, arguments.advertise_address);
    super::server_runtime()?.block_on(serve(arguments, flags, networks.map_err(anyhow::Error::msg)?))
}

async fn serve(arguments: Arguments, flags: BTreeMap<String, String>, service_networks: ServiceNetworks) -> Result<()> {
    let cancel = super::until_signal()?;
    let mut plan = plan(&arguments, service_networks)?;
    plan.settings.flags = flags;
    plan.settings.bootstrap_tokens = arguments.enable_bootstrap_token_auth;
    let users = arguments.openid.clone().users(&plan.issuer).map_err(|mistakes| anyhow::anyhow!(mistakes.join("; ")))?;
    (plan.settings.issuers, plan.settings.issuers_file) = (users.issuers, users.file);
    plan.settings.anonymous = users.anonymous.unwrap_or(Anonymous::Everywhere);
    arguments.webhooks.settle_tokens(&mut plan.settings).map_err(anyhow::Error::msg)?;
    plan.settings.authorities = arguments.authorization.after_own_rules().map_err(anyhow::Error::msg)?;
    for settled in [arguments.admission.clone().settle(&mut plan.settings), arguments.choices.clone().settle(&mut plan.settings)]
    {
        settled.map_err(|mistakes| anyhow::anyhow!(mistakes.join("; ")))?;
    }
    let server = plan.prepare()?;
    let store = Service::start(store_options(&arguments)?).await.context("start the store")?;
    super::keep_private(&arguments.data_dir);
    if store.is_restored() {
        tokio::select! {
            ready = store.ready() => ready.context("the store's member has failed")?,
            () = cancel.cancelled() => {}
        }
    }
    let mut metrics = Registry::default();
    store.register_metrics(&mut metrics);
    kontiki_controllers::metrics::register(&mut metrics);
    kontiki_scheduler::metrics::register(&mut metrics);
    kontiki_client::metrics::register(&mut metrics);
    let server = server.start(Arc::new(store.clone()), metrics, &cancel).await?;
    start_components(&arguments, &server.handle, &cancel)?;
    let served = tokio::select! {
        served = server.serve(&cancel) => served,
        // Whoever watches over this process starts it again.
        () = store.failed() => Err(anyhow::anyhow!("the store's member has failed")),
        () = store.removed() => {
            tracing::warn!("this member was removed from the store for good: this server has nothing to serve any more");
            Ok(())
        }
    };
    cancel.cancel();
    store.shutdown().await;
    served
}

fn plan(arguments: &Arguments, service_networks: ServiceNetworks) -> Result<Plan> {
    let advertise = SocketAddr::from((arguments.advertise_address, arguments.secure_port));
    let pair = |certificate: &Option<PathBuf>, key: &Option<PathBuf>| certificate.clone().zip(key.clone());
    let headers = UserHeaders::parse(
        &arguments.requestheader_username_headers,
        &arguments.requestheader_uid_headers,
        &arguments.requestheader_group_headers,
        &arguments.requestheader_extra_headers_prefix,
    );
    let headers = headers.context("headers of front proxies")?;
    let webhook = arguments.webhooks.audit().map_err(anyhow::Error::msg)?;
    if arguments.audit_policy_file.is_some() && arguments.audit_log_path.is_none() && webhook.is_none() {
        bail!("--audit-policy-file needs --audit-log-path or --audit-webhook-config-file: nothing says where events go");
    }
    let names = arguments.requestheader_allowed_names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    Ok(Plan {
        name: arguments.name.clone(),
        entrances: Entrances {
            address: advertise,
            handover: arguments.handover_socket.clone(),
            components: components(arguments.advertise_address),
        },
        advertise,
        service_networks,
        client_authority: Some(arguments.client_ca_file.clone()),
        certificate: (arguments.tls_cert_file.clone(), arguments.tls_private_key_file.clone()),
        named_certificates: Vec::new(),
        issuer: format!("https://kubernetes.default.svc.{}", arguments.cluster_domain),
        signing: Signing::Here {
            key: arguments.service_account_signing_key_file.clone(),
            others: arguments.service_account_key_file.clone(),
        },
        kubelet_client: Some((arguments.kubelet_client_certificate_file.clone(), arguments.kubelet_client_key_file.clone())),
        kubelet_authority: Some(arguments.client_ca_file.clone()),
        proxy_client: pair(&arguments.proxy_client_cert_file, &arguments.proxy_client_key_file),
        front_proxy: arguments.requestheader_client_ca_file.clone().map(|authority| (authority, names, headers)),
        audit: arguments.audit_policy_file.clone().map(|policy| Audit {
            policy,
            place: arguments.audit_log_path.clone().map(audit::Place::new),
            webhook,
        }),
        encryption: arguments
            .encryption_provider_config
            .clone()
            .map(|path| (path, arguments.encryption_provider_config_automatic_reload)),
        settings: Settings::default(),
    })
}

/// What is monitored apart from the API server in Kubernetes, at the ports where it is looked for.
fn components(address: IpAddr) -> Vec<Component> {
    let component = |port: u16, register: fn(&mut Registry)| {
        let mut metrics = Registry::default();
        register(&mut metrics);
        kontiki_client::metrics::register(&mut metrics);
        kontiki_metrics::process::register(&mut metrics);
        Component::new((address, port).into(), metrics)
    };
    vec![
        component(CONTROLLERS_PORT, kontiki_controllers::metrics::register),
        component(SCHEDULER_PORT, kontiki_scheduler::metrics::register),
    ]
}

/// Controllers and scheduler run on every server and act on the one that holds their Lease.
fn start_components(arguments: &Arguments, handle: &service::Handle, cancel: &CancellationToken) -> Result<()> {
    let identity = format!("{}_{}", arguments.name, uuid::Uuid::new_v4());
    let authority = std::fs::read_to_string(&arguments.client_ca_file)
        .with_context(|| format!("read {}", arguments.client_ca_file.display()))?;
    let signer = match (&arguments.cluster_signing_cert_file, &arguments.cluster_signing_key_file) {
        (Some(certificate), Some(key)) => {
            let read = |path: &PathBuf| std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
            let signer = kontiki_controllers::certificates::Signer::from_pem(&read(certificate)?, &read(key)?);
            Some(Arc::new(signer.context("authority that signs certificates")?))
        }
        _ => None,
    };
    let masks = node_ipam::Masks { v4: arguments.node_cidr_mask_size, v6: arguments.node_cidr_mask_size_ipv6 };
    let controllers = kontiki_controllers::Options {
        signer,
        client: in_process::client(handle, "system:kube-controller-manager"),
        identity: identity.clone(),
        root_ca: authority,
        pod_networks: node_ipam::networks(&arguments.cluster_cidr, masks).map_err(anyhow::Error::msg)?,
        legacy_token_clean_up_period: Duration::from_secs(arguments.legacy_service_account_token_clean_up_period_hours * 3600),
        node_monitor_grace_period: Duration::from_secs(arguments.node_monitor_grace_period_seconds),
        eviction_rates: kontiki_controllers::node_lifecycle::Rates {
            node_eviction_rate: arguments.node_eviction_rate,
            secondary_node_eviction_rate: arguments.secondary_node_eviction_rate,
            unhealthy_zone_threshold: arguments.unhealthy_zone_threshold,
            large_cluster_size_threshold: arguments.large_cluster_size_threshold,
        },
    };
    let scheduler = kontiki_scheduler::Options::new(in_process::client(handle, "system:kube-scheduler"), identity);
    let (handle, cancel) = (handle.clone(), cancel.clone());
    tokio::spawn(async move {
        // Until then nothing allows them to ask for their Leases, and whoever is refused rests before it asks again.
        if cancel.run_until_cancelled(handle.bootstrapped()).await.is_some() {
            tokio::spawn(kontiki_controllers::run(controllers, cancel.clone()));
            tokio::spawn(kontiki_scheduler::run(scheduler, cancel));
        }
    });
    Ok(())
}

fn store_options(arguments: &Arguments) -> Result<StoreOptions> {
    let address = |port: u16| SocketAddr::from((arguments.advertise_address, port));
    let (client, peer) = (address(arguments.store_client_port), address(arguments.store_peer_port));
    let mut options = StoreOptions::new(&arguments.name, arguments.data_dir.clone(), client, peer);
    options.advertise_client_urls = vec![format!("https://{client}")];
    options.initial_cluster.clear();
    for member in arguments.initial_cluster.split(',') {
        let Some((name, url)) = member.split_once('=') else {
            bail!("--initial-cluster {member:?}: a member is NAME=URL");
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
    fn tokens_of_the_key_before_are_believed() {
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
        let networks = ServiceNetworks::parse("10.96.0.0/16", program.arguments.advertise_address).unwrap();
        let plan = plan(&program.arguments, networks).unwrap();
        let Signing::Here { others, .. } = plan.signing else { panic!("this server has the key") };
        assert_eq!(others, ["old", "next"].map(PathBuf::from));
    }
}

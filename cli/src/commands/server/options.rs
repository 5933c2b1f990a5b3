//! Translates the flags of `kontiki server` to [`server::Options`].

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use anyhow::{Context, Result, anyhow, bail};
use kontiki_apiserver::{
    Settings,
    addresses::ServiceNetworks,
    audit,
    auth::{front_proxy::UserHeaders, user::Anonymous},
    server::ListenOptions,
};
use kontiki_cluster as cluster;
use kontiki_node::{
    api_server::{self, Audit, AuditPolicy, FrontProxyOptions, Signing},
    server::{self, Credentials},
};
use kontiki_store::{ClusterState, Options as StoreOptions, TlsFiles};

use super::Arguments;
use crate::commands::profile::{self, Profile};

/// Server identity and credentials, from explicit flags or from enrollment in a cluster.
pub struct Identity {
    pub name: String,
    pub address: IpAddr,
    pub settings: cluster::settings::Settings,
    pub credentials: Credentials,
    pub store: StoreOptions,
}

/// Builds the cluster-wide settings from the flags and their defaults.
pub fn cluster_settings(arguments: &Arguments) -> cluster::settings::Settings {
    cluster::settings::Settings {
        cluster_cidr: arguments.cluster_cidr.clone(),
        service_cidr: arguments.service_cluster_ip_range.clone(),
        cluster_domain: arguments.cluster_domain.clone(),
        api_port: arguments.secure_port,
        vip: arguments.cluster.control_plane_vip.and_then(|vip| vip.0),
        load_balancer: true,
        loopback_only: arguments.cluster.loopback_only,
    }
}

/// Checks the flags and the files that they name, before the server creates or joins a cluster.
pub fn validate(arguments: &Arguments) -> Result<()> {
    let initial = cluster_settings(arguments);
    ServiceNetworks::parse(&initial.service_cidr, IpAddr::from([0; 4]))?;
    arguments.controllers.options(&initial.cluster_cidr, None, &arguments.vpa)?;
    api_server_settings(arguments, &service_account_issuer(&initial), BTreeMap::new())?;
    arguments.store.timing()?;
    user_headers(arguments)?;
    audit_options(arguments).map(drop)
}

pub fn server_options(
    arguments: &Arguments,
    identity: Identity,
    flags: BTreeMap<String, String>,
) -> Result<server::Options> {
    let Identity { name, address, settings: cluster, credentials, mut store } = identity;
    arguments.store.apply(&mut store)?;
    let advertise = SocketAddr::new(address, cluster.api_port);
    let issuer = service_account_issuer(&cluster);
    let allowed_names = arguments
        .requestheader_allowed_names
        .split(',')
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect();
    let headers = user_headers(arguments)?;
    let api_server = api_server::Options {
        name,
        listen: ListenOptions {
            address: advertise,
            handover: arguments.handover_socket.clone(),
            components: Vec::new(),
        },
        advertise,
        service_networks: ServiceNetworks::parse(&cluster.service_cidr, address)?,
        client_ca: Some(credentials.client_ca),
        certificate: credentials.serving,
        named_certificates: Vec::new(),
        signing: Signing::Local {
            key: credentials.service_account_key,
            verification_keys: arguments.service_account_key_file.clone(),
        },
        kubelet_client: Some(credentials.kubelet_client),
        kubelet_ca: Some(credentials.kubelet_ca),
        proxy_client: credentials.proxy_client,
        front_proxy: credentials.front_proxy_ca.map(|ca| FrontProxyOptions {
            ca,
            allowed_names,
            headers,
        }),
        audit: audit_options(arguments)?,
        encryption: credentials.encryption,
        settings: api_server_settings(arguments, &issuer, flags)?,
        issuer,
    };
    let controllers = || {
        arguments.controllers.options(&cluster.cluster_cidr, credentials.signing_ca, &arguments.vpa)
    };
    let controllers = (!arguments.disable_controllers).then(controllers).transpose()?;
    let kubelet_serving_ca = credentials.kubelet_serving_ca;
    let controllers =
        controllers.map(|options| server::ControllerOptions { kubelet_serving_ca, ..options });
    Ok(server::Options {
        store,
        api_server,
        controllers,
        root_ca: credentials.root_ca,
        has_scheduler: !arguments.disable_scheduler,
    })
}

fn service_account_issuer(cluster: &cluster::settings::Settings) -> String {
    format!("https://kubernetes.default.svc.{}", cluster.cluster_domain)
}

fn user_headers(arguments: &Arguments) -> Result<UserHeaders> {
    let headers = UserHeaders::parse(
        &arguments.requestheader_username_headers,
        &arguments.requestheader_uid_headers,
        &arguments.requestheader_group_headers,
        &arguments.requestheader_extra_headers_prefix,
    );
    headers.context("--requestheader-* flags")
}

fn audit_options(arguments: &Arguments) -> Result<Option<Audit>> {
    let webhook = arguments.webhooks.audit()?;
    let log_file = arguments.audit_log_path.clone().map(|path| audit::FileSettings::new(path.0));
    let has_backend = log_file.is_some() || webhook.is_some();
    let is_hardened = arguments.profile == Some(Profile::Hardened);
    let policy = match &arguments.audit_policy_file {
        Some(path) if has_backend || is_hardened => AuditPolicy::File(path.clone()),
        Some(_) => {
            bail!("--audit-policy-file requires --audit-log-path or --audit-webhook-config-file")
        }
        None if is_hardened => AuditPolicy::BuiltIn(profile::audit_policy()?),
        None if has_backend => {
            bail!("--audit-log-path and --audit-webhook-config-file require --audit-policy-file")
        }
        None => return Ok(None),
    };
    Ok(Some(Audit {
        policy,
        log_file: if has_backend { log_file } else { Some(profile::audit_log()) },
        webhook,
    }))
}

/// Combines `--anonymous-auth` with the `anonymous` field of `--authentication-config`.
fn anonymous_access(flag: Option<bool>, configured: Option<Anonymous>) -> Result<Anonymous> {
    match (flag, configured) {
        (Some(_), Some(_)) => bail!(
            "--anonymous-auth cannot be set when --authentication-config configures anonymous \
             access"
        ),
        (Some(false), None) => Ok(Anonymous::Nowhere),
        (_, configured) => Ok(configured.unwrap_or(Anonymous::Everywhere)),
    }
}

fn api_server_settings(
    arguments: &Arguments,
    issuer: &str,
    flags: BTreeMap<String, String>,
) -> Result<Settings> {
    let join_errors = |errors: Vec<String>| anyhow!(errors.join("; "));
    let authentication =
        arguments.oidc.clone().authentication_config(issuer).map_err(join_errors)?;
    let is_anonymous_explicit =
        arguments.anonymous_auth.is_some() || authentication.anonymous.is_some();
    let mut settings = Settings {
        flags,
        bootstrap_tokens: arguments.enable_bootstrap_token_auth,
        issuers: authentication.issuers,
        issuers_file: authentication.file,
        anonymous: anonymous_access(arguments.anonymous_auth, authentication.anonymous)?,
        authorization: arguments.authorization.server_authorizers()?,
        ..Settings::default()
    };
    arguments.webhooks.apply_tokens(&mut settings)?;
    arguments.admission.clone().apply(&mut settings).map_err(join_errors)?;
    arguments.vpa.apply(&mut settings)?;
    arguments.general.clone().apply(&mut settings).map_err(join_errors)?;
    if arguments.profile == Some(Profile::Hardened) {
        profile::harden(&mut settings, is_anonymous_explicit)?;
    }
    Ok(settings)
}

/// Builds the server's identity from the explicit member and certificate flags, which clap requires
/// in this mode.
pub fn explicit_identity(arguments: &Arguments) -> Result<Identity> {
    let flags = &arguments.explicit;
    let path = |path: &Option<PathBuf>| path.clone().unwrap_or_default();
    let pair =
        |certificate: &Option<PathBuf>, key: &Option<PathBuf>| certificate.clone().zip(key.clone());
    let name = arguments.name.clone().unwrap_or_default();
    let address = arguments.advertise_address.context("--advertise-address is required")?;
    let client = SocketAddr::new(address, arguments.store_client_port);
    let peer = SocketAddr::new(address, arguments.store_peer_port);
    let mut store = StoreOptions::new(&name, path(&arguments.data_dir), client, peer);
    store.advertise_client_urls = vec![format!("https://{client}")];
    for member in flags.initial_cluster.as_deref().unwrap_or_default().split(',') {
        let (name, url) = member
            .split_once('=')
            .with_context(|| format!("--initial-cluster {member:?}: expected NAME=URL"))?;
        store.initial_cluster.push((name.to_owned(), url.to_owned()));
    }
    if flags.initial_cluster_state == "existing" {
        store.initial_cluster_state = ClusterState::Existing;
    }
    let tls = TlsFiles::mutual(
        path(&flags.store_cert_file),
        path(&flags.store_key_file),
        path(&flags.store_ca_file),
    );
    let credentials = Credentials {
        root_ca: path(&flags.client_ca_file),
        client_ca: path(&flags.client_ca_file),
        kubelet_ca: path(&flags.client_ca_file),
        serving: (path(&flags.tls_cert_file), path(&flags.tls_private_key_file)),
        service_account_key: path(&arguments.service_account_signing_key_file),
        kubelet_client: (
            path(&flags.kubelet_client_certificate_file),
            path(&flags.kubelet_client_key_file),
        ),
        proxy_client: pair(&flags.proxy_client_cert_file, &flags.proxy_client_key_file),
        front_proxy_ca: flags.requestheader_client_ca_file.clone(),
        kubelet_serving_ca: None,
        signing_ca: pair(&flags.cluster_signing_cert_file, &flags.cluster_signing_key_file),
        encryption: arguments.encryption(),
    };
    let store = store.with_client_tls(tls.clone()).with_peer_tls(tls);
    Ok(Identity { name, address, settings: cluster_settings(arguments), credentials, store })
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
    fn hardened_profile_supplies_the_audit_settings_that_are_not_given() {
        let log = |flags: &str| {
            let program =
                Program::try_parse_from(format!("server --cluster-init {flags}").split(' '))?;
            anyhow::Ok(
                audit_options(&program.arguments)?
                    .and_then(|audit| audit.log_file)
                    .map(|file| file.path),
            )
        };
        assert_eq!(log("--profile default").unwrap(), None);
        assert_eq!(
            log("--profile hardened").unwrap(),
            Some(PathBuf::from("/var/log/kontiki/audit.log"))
        );
        assert_eq!(
            log("--profile hardened --audit-log-path /logs/a").unwrap(),
            Some(PathBuf::from("/logs/a"))
        );
        for flags in [
            "--audit-log-path /logs/a",
            "--profile default --audit-log-path /logs/a",
            "--audit-policy-file /a",
        ] {
            assert!(log(flags).is_err(), "{flags}");
        }
    }

    #[test]
    fn additional_service_account_keys_are_trusted() {
        let required_flags = [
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
        let arguments = required_flags.map(|flag| format!("--{flag}=x=x")).into_iter();
        let arguments = arguments.chain(
            ["--advertise-address=10.0.0.1", "--service-account-key-file=old,next"]
                .map(str::to_owned),
        );
        let program = Program::parse_from(std::iter::once("server".to_owned()).chain(arguments));
        let options = server_options(
            &program.arguments,
            explicit_identity(&program.arguments).unwrap(),
            BTreeMap::new(),
        )
        .unwrap()
        .api_server;
        let Signing::Local { verification_keys, .. } = options.signing else {
            panic!("this server has the key")
        };
        assert_eq!(verification_keys, ["old", "next"].map(PathBuf::from));
    }
}

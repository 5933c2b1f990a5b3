//! Validates the flags and converts them to the API server's options.

mod external;

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{anyhow, bail};
use kontiki_api::registry;
use kontiki_apiserver::{
    Settings as ServerSettings,
    addresses::{NodePortRange, ServiceNetworks},
    audit,
    auth::{front_proxy::UserHeaders, openid::AuthenticationConfig, user::Anonymous},
    authorization::AuthorizationConfig,
    server::ListenOptions,
    storage::key_prefix::KeyPrefix,
};
use kontiki_node::{
    api_server::{Audit, AuditPolicy, EncryptionConfigFile, FrontProxyOptions, Options, Signing},
    files::CertKeyPaths,
};
use kontiki_pki::{CertificateAuthority, LeafSubject};
use kontiki_store::ClientFiles;

use crate::{
    api_flags::{admission, authorization, general, oidc, webhooks},
    flags::Settings,
};

/// File stem and common name of the certificate generated in `--cert-dir`.
const CERTIFICATE_NAME: &str = "apiserver";

/// Legacy flags that are mutually exclusive with `--authorization-config`.
const LEGACY_AUTHORIZATION_FLAGS: [&str; 5] = [
    "authorization-mode",
    "authorization-webhook-config-file",
    "authorization-webhook-version",
    "authorization-webhook-cache-authorized-ttl",
    "authorization-webhook-cache-unauthorized-ttl",
];

/// Validated options for the API server and its connection to the store.
pub struct ValidatedOptions {
    pub server: Options,
    pub etcd_servers: Vec<String>,
    /// TLS files for connecting to the store.
    pub store_files: ClientFiles,
    /// How long the server keeps serving after a termination signal.
    pub shutdown_delay: Duration,
}

/// Converts the flags to options, or returns the validation errors.
pub fn from_settings(settings: &Settings) -> Result<ValidatedOptions, Vec<String>> {
    let mut errors = Vec::new();
    let options = OptionsBuilder { settings, errors: &mut errors }.build();
    match options {
        Some(options) if errors.is_empty() => Ok(options),
        _ => Err(errors),
    }
}

struct OptionsBuilder<'a> {
    settings: &'a Settings,
    errors: &'a mut Vec<String>,
}

impl OptionsBuilder<'_> {
    fn add_error(&mut self, error: impl Into<String>) {
        self.errors.push(error.into());
    }

    /// Returns the value, or records the error for `flag`.
    fn ok_or_record<T>(
        &mut self,
        result: Result<T, impl std::fmt::Display>,
        flag: &str,
    ) -> Option<T> {
        result.map_err(|error| self.add_error(format!("--{flag}: {error:#}"))).ok()
    }

    fn file(&self, flag: &str) -> Option<PathBuf> {
        Some(self.settings.text(flag)).filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    fn required_file(&mut self, flag: &str, reason: &str) -> Option<PathBuf> {
        let file = self.file(flag);
        if file.is_none() {
            self.add_error(format!("--{flag} must be specified: {reason}"));
        }
        file
    }

    /// Returns the certificate and key paths. Records an error if only one of the two flags is set.
    fn key_pair(&mut self, certificate: &str, key: &str) -> Option<CertKeyPaths> {
        match (self.file(certificate), self.file(key)) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => {
                self.add_error(format!("--{certificate} and --{key} must be specified together"));
                None
            }
        }
    }

    fn build(mut self) -> Option<ValidatedOptions> {
        let etcd_servers = self.settings.list("etcd-servers");
        if etcd_servers.is_empty() {
            self.add_error("--etcd-servers must be specified");
        }
        let ca = self.file("etcd-cafile");
        let identity = self.key_pair("etcd-certfile", "etcd-keyfile");
        let store_files = ClientFiles { ca, identity, ..ClientFiles::default() };
        self.check_runtime_config();
        let audit = self.audit();
        let front_proxy = self.front_proxy();
        let server_settings = self.server_settings();
        let encryption = self.encryption();
        let kubelet_client = self.key_pair("kubelet-client-certificate", "kubelet-client-key");
        let proxy_client = self.key_pair("proxy-client-cert-file", "proxy-client-key-file");
        let signing = self.signing();
        let issuer = self.issuer();
        let (listen, advertise) = self.addresses()?;
        let service_networks = self.service_networks(advertise.ip())?;
        let certificate = self.certificate(advertise.ip(), service_networks)?;
        let server = Options {
            name: format!("apiserver-{advertise}"),
            listen: ListenOptions { address: listen, handover: None, components: Vec::new() },
            advertise,
            service_networks,
            client_ca: self.file("client-ca-file"),
            certificate,
            named_certificates: self.sni_certificates(),
            issuer: issuer?,
            signing: signing?,
            kubelet_client,
            kubelet_ca: self.file("kubelet-certificate-authority"),
            proxy_client,
            front_proxy,
            audit,
            encryption,
            settings: server_settings,
        };
        Some(ValidatedOptions {
            server,
            etcd_servers,
            store_files,
            shutdown_delay: self.settings.duration("shutdown-delay-duration"),
        })
    }

    /// Builds the authorizer chain from the authorization flags.
    fn authorizers(&mut self) -> AuthorizationConfig {
        let text = |flag: &str| self.settings.text(flag).to_owned();
        let arguments = authorization::Arguments {
            authorization_config: self.file("authorization-config"),
            authorization_webhook_config_file: self.file("authorization-webhook-config-file"),
            authorization_webhook_version: text("authorization-webhook-version"),
            authorization_webhook_cache_authorized_ttl: self
                .settings
                .duration("authorization-webhook-cache-authorized-ttl"),
            authorization_webhook_cache_unauthorized_ttl: self
                .settings
                .duration("authorization-webhook-cache-unauthorized-ttl"),
        };
        if arguments.authorization_config.is_some()
            && LEGACY_AUTHORIZATION_FLAGS.iter().any(|flag| self.settings.is_set(flag))
        {
            self.add_error(
                "--authorization-config can not be specified when --authorization-mode or \
                 --authorization-webhook-* flags are defined",
            );
        }
        arguments.authorizers(&self.settings.list("authorization-mode")).unwrap_or_else(|error| {
            self.add_error(format!("{error:#}"));
            AuthorizationConfig::default()
        })
    }

    /// Rejects `--runtime-config` entries that enable an unserved API version or disable any
    /// version.
    fn check_runtime_config(&mut self) {
        for entry in self.settings.list("runtime-config") {
            let (name, value) = entry.split_once('=').unwrap_or((entry.as_str(), "true"));
            let version = if name == "api/v1" { "v1" } else { name };
            let is_served = name == "api/ga"
                || registry::all().iter().any(|resource| resource.key.api_version() == version);
            if !is_served || value != "true" {
                self.add_error(format!(
                    "--runtime-config={entry} cannot be honoured: only the default API versions \
                     of Kubernetes 1.36 are served"
                ));
            }
        }
    }

    /// Returns the listen address and the advertised address.
    fn addresses(&mut self) -> Option<(SocketAddr, SocketAddr)> {
        let port =
            u16::try_from(self.settings.integer("secure-port")).ok().filter(|port| *port != 0);
        if port.is_none() {
            self.add_error("--secure-port must be between 1 and 65535");
        }
        let bind =
            self.ok_or_record(self.settings.text("bind-address").parse::<IpAddr>(), "bind-address");
        let advertise = match self.settings.text("advertise-address") {
            "" => bind.filter(|bind| !bind.is_unspecified()).map_or_else(default_route_address, Ok),
            address => address.parse::<IpAddr>().map_err(anyhow::Error::from),
        };
        let advertise = self.ok_or_record(advertise, "advertise-address");
        Some((SocketAddr::new(bind?, port?), SocketAddr::new(advertise?, port?)))
    }

    fn service_networks(&mut self, advertise: IpAddr) -> Option<ServiceNetworks> {
        let networks =
            ServiceNetworks::parse(self.settings.text("service-cluster-ip-range"), advertise);
        self.ok_or_record(networks, "service-cluster-ip-range")
    }

    fn issuer(&mut self) -> Option<String> {
        match self.settings.list("service-account-issuer").as_slice() {
            // The first issuer is used for new tokens. The rest are former issuers.
            [issuer, ..] => Some(issuer.clone()),
            [] => {
                self.add_error(
                    "--service-account-issuer must be specified: it is the issuer of \
                     ServiceAccount tokens",
                );
                None
            }
        }
    }

    fn signing(&mut self) -> Option<Signing> {
        let verification_keys: Vec<_> =
            self.settings.list("service-account-key-file").into_iter().map(PathBuf::from).collect();
        let socket = self.settings.text("service-account-signing-endpoint").to_owned();
        if socket.is_empty() {
            let key = self.required_file(
                "service-account-signing-key-file",
                "it signs ServiceAccount tokens",
            )?;
            return Some(Signing::Local { key, verification_keys });
        }
        if !verification_keys.is_empty() || self.settings.is_set("service-account-signing-key-file")
        {
            self.add_error(
                "can't set `--service-account-signing-key-file` and/or \
                 `--service-account-key-file` with `--service-account-signing-endpoint` (They are \
                 mutually exclusive)",
            );
        }
        let is_valid_label = |part: &str| {
            !part.is_empty()
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
        };
        if socket.strip_prefix('@').is_some_and(|name| !name.split('.').all(is_valid_label)) {
            self.add_error(format!(
                "invalid value {socket:?} passed for `--service-account-signing-endpoint`, when \
                 prefixed with @ must be a valid abstract socket name"
            ));
        }
        Some(Signing::External(socket.into()))
    }

    /// Returns the serving certificate and key from the flags, or a generated pair in `--cert-dir`
    /// if neither flag is set.
    fn certificate(
        &mut self,
        advertise: IpAddr,
        networks: ServiceNetworks,
    ) -> Option<CertKeyPaths> {
        if self.file("tls-cert-file").is_some() || self.file("tls-private-key-file").is_some() {
            return self.key_pair("tls-cert-file", "tls-private-key-file");
        }
        let directory = PathBuf::from(self.settings.text("cert-dir"));
        let generated = ensure_self_signed_certificate(
            &directory,
            &[advertise, networks.primary.address(1), IpAddr::from([127, 0, 0, 1])],
        );
        self.ok_or_record(generated, "cert-dir")
    }

    /// Returns the SNI certificates, each with its host names.
    fn sni_certificates(&mut self) -> Vec<(CertKeyPaths, Vec<String>)> {
        let entries = self.settings.semicolon_list("tls-sni-cert-key");
        entries
            .iter()
            .filter_map(|entry| self.ok_or_record(parse_sni_certificate(entry), "tls-sni-cert-key"))
            .collect()
    }

    fn audit(&mut self) -> Option<Audit> {
        let webhook = self.webhook_arguments().audit().unwrap_or_else(|error| {
            self.add_error(format!("{error:#}"));
            None
        });
        let log_file = self.file("audit-log-path").map(|log| self.audit_file(log));
        if log_file.is_none() && webhook.is_none() {
            return None;
        }
        // Without a policy, auditing is disabled even if a backend is configured.
        Some(Audit {
            policy: AuditPolicy::File(self.file("audit-policy-file")?),
            log_file,
            webhook,
        })
    }

    fn audit_file(&self, log: PathBuf) -> audit::FileSettings {
        let unsigned = |flag: &str| u64::try_from(self.settings.integer(flag)).unwrap_or(0);
        let log_file = audit::FileSettings {
            path: log.clone(),
            bytes_max: unsigned("audit-log-maxsize") << 20,
            files_max: usize::try_from(unsigned("audit-log-maxbackup")).unwrap_or(usize::MAX),
            age_max: Duration::from_secs(unsigned("audit-log-maxage").saturating_mul(24 * 3600)),
        };
        // Standard output cannot be rotated.
        let stdout =
            || audit::FileSettings { path: "/dev/stdout".into(), bytes_max: 0, ..log_file.clone() };
        if log == Path::new("-") { stdout() } else { log_file }
    }

    fn webhook_arguments(&self) -> webhooks::Arguments {
        let text = |flag: &str| self.settings.text(flag).to_owned();
        webhooks::Arguments {
            token_auth_file: self.file("token-auth-file"),
            authentication_token_webhook_config_file: self
                .file("authentication-token-webhook-config-file"),
            authentication_token_webhook_version: text("authentication-token-webhook-version"),
            authentication_token_webhook_cache_ttl: self
                .settings
                .duration("authentication-token-webhook-cache-ttl"),
            audit_webhook_config_file: self.file("audit-webhook-config-file"),
            audit_webhook_batch_max_size: usize::try_from(
                self.settings.integer("audit-webhook-batch-max-size"),
            )
            .unwrap_or(1),
            audit_webhook_batch_max_wait: self.settings.duration("audit-webhook-batch-max-wait"),
            audit_webhook_initial_backoff: self.settings.duration("audit-webhook-initial-backoff"),
        }
    }

    fn front_proxy(&mut self) -> Option<FrontProxyOptions> {
        let ca_file = self.file("requestheader-client-ca-file")?;
        let names = |flag: &str| self.settings.text(&format!("requestheader-{flag}"));
        let headers = UserHeaders::parse(
            names("username-headers"),
            names("uid-headers"),
            names("group-headers"),
            names("extra-headers-prefix"),
        );
        let headers =
            self.ok_or_record(headers, "requestheader-username-headers and related flags")?;
        let allowed_names = self.settings.list("requestheader-allowed-names");
        Some(FrontProxyOptions { ca: ca_file, allowed_names, headers })
    }

    fn encryption(&mut self) -> Option<EncryptionConfigFile> {
        let reload = self.settings.is_enabled("encryption-provider-config-automatic-reload");
        let file = self.file("encryption-provider-config");
        if reload && file.is_none() {
            self.add_error(
                "--encryption-provider-config-automatic-reload must be set with \
                 --encryption-provider-config",
            );
        }
        file.map(|path| EncryptionConfigFile { path, automatic_reload: reload })
    }

    fn server_settings(&mut self) -> ServerSettings {
        let requests = self.settings.integer("max-requests-inflight")
            + self.settings.integer("max-mutating-requests-inflight");
        let requests_max = u32::try_from(requests).unwrap_or(0);
        if requests_max == 0 {
            self.add_error(
                "the sum of --max-requests-inflight and --max-mutating-requests-inflight must be \
                 greater than 0",
            );
        }
        let authentication = self.authentication_config();
        if authentication.anonymous.is_some() && self.settings.is_set("anonymous-auth") {
            self.add_error(
                "--anonymous-auth cannot be set when --authentication-config configures anonymous \
                 access",
            );
        }
        let anonymous_from_flag = if self.settings.is_enabled("anonymous-auth") {
            Anonymous::Everywhere
        } else {
            Anonymous::Nowhere
        };
        let mut server_settings = ServerSettings {
            transport_security: self.transport_security(),
            cors_origins: self.origins(),
            external_address: self.external_address(),
            key_prefix: KeyPrefix::new(self.settings.text("etcd-prefix")),
            only_tls13: self.settings.text("tls-min-version") == "VersionTLS13",
            cipher_suites: self.settings.list("tls-cipher-suites"),
            audiences: self.settings.list("api-audiences"),
            former_issuers: self
                .settings
                .list("service-account-issuer")
                .into_iter()
                .skip(1)
                .collect(),
            anonymous: authentication.anonymous.unwrap_or(anonymous_from_flag),
            authorization: self.authorizers(),
            jwks_uri: self.jwks_uri(),
            kubelet_address_types: self.settings.list("kubelet-preferred-address-types"),
            bootstrap_tokens: self.settings.is_enabled("enable-bootstrap-token-auth"),
            requests_max,
            compaction_interval: self.settings.duration("etcd-compaction-interval"),
            issuers: authentication.issuers,
            issuers_file: authentication.file,
            flags: self.settings.to_map(),
            ..ServerSettings::default()
        };
        let admission = admission::Arguments {
            enable_admission_plugins: self.settings.list("enable-admission-plugins"),
            disable_admission_plugins: self.settings.list("disable-admission-plugins"),
            admission_control_config_file: self.file("admission-control-config-file"),
        };
        if let Err(error) = self.webhook_arguments().apply_tokens(&mut server_settings) {
            self.add_error(format!("{error:#}"));
        }
        let results = [
            admission.apply(&mut server_settings),
            self.general_arguments().map_or(Ok(()), |general| general.apply(&mut server_settings)),
        ];
        self.errors.extend(results.into_iter().filter_map(Result::err).flatten());
        server_settings
    }

    /// Parses the flags for timeouts, lifetimes and defaults.
    fn general_arguments(&mut self) -> Option<general::Arguments> {
        let settings = self.settings;
        let mut unsigned =
            |flag: &str| self.ok_or_record(u32::try_from(settings.integer(flag)), flag);
        let not_ready = unsigned("default-not-ready-toleration-seconds");
        let unreachable = unsigned("default-unreachable-toleration-seconds");
        let min_request_timeout = unsigned("min-request-timeout");
        let ports = self.ok_or_record(
            NodePortRange::parse(settings.text("service-node-port-range")),
            "service-node-port-range",
        );
        let chance = self.ok_or_record(settings.text("goaway-chance").parse(), "goaway-chance");
        Some(general::Arguments {
            service_node_port_range: ports?,
            default_not_ready_toleration_seconds: not_ready?,
            default_unreachable_toleration_seconds: unreachable?,
            request_timeout: settings.duration("request-timeout"),
            min_request_timeout: min_request_timeout?.into(),
            service_account_max_token_expiration: settings
                .duration("service-account-max-token-expiration"),
            service_account_extend_token_expiration: settings
                .is_enabled("service-account-extend-token-expiration"),
            goaway_chance: chance?,
            event_ttl: settings.duration("event-ttl"),
        })
    }

    /// Builds the authentication configuration: JWT issuers and anonymous access.
    fn authentication_config(&mut self) -> AuthenticationConfig {
        let text = |flag: &str| self.settings.text(flag).to_owned();
        let arguments = oidc::Arguments {
            authentication_config: self.file("authentication-config"),
            oidc_issuer_url: text("oidc-issuer-url"),
            oidc_client_id: text("oidc-client-id"),
            oidc_ca_file: self.file("oidc-ca-file").map(crate::path_flags::PublicPath),
            oidc_username_claim: text("oidc-username-claim"),
            oidc_username_prefix: text("oidc-username-prefix"),
            oidc_groups_claim: text("oidc-groups-claim"),
            oidc_groups_prefix: text("oidc-groups-prefix"),
            oidc_required_claim: self.settings.semicolon_list("oidc-required-claim"),
            oidc_signing_algs: self.settings.list("oidc-signing-algs"),
        };
        let service_account_issuer =
            self.settings.list("service-account-issuer").into_iter().next().unwrap_or_default();
        arguments.authentication_config(&service_account_issuer).unwrap_or_else(|errors| {
            self.errors.extend(errors);
            AuthenticationConfig::default()
        })
    }
}

/// Returns the source address of the default route. No packet is sent.
fn default_route_address() -> anyhow::Result<IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0))
        .and_then(|socket| socket.connect(("192.0.2.1", 9)).map(|()| socket));
    let address = socket.and_then(|socket| socket.local_addr());
    address
        .map(|address| address.ip())
        .map_err(|error| anyhow!("must be specified because there is no default route ({error})"))
}

/// Parses `CERT,KEY` or `CERT,KEY:NAME,NAME`.
fn parse_sni_certificate(entry: &str) -> anyhow::Result<(CertKeyPaths, Vec<String>)> {
    let (files, names) = entry.split_once(':').unwrap_or((entry, ""));
    let list = |text: &str| {
        text.split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    match (list(files).as_slice(), list(names)) {
        (_, names) if names.is_empty() && entry.contains(':') => {
            bail!("empty names list is not allowed")
        }
        ([certificate, key], names) => Ok(((certificate.into(), key.into()), names)),
        _ => bail!("expected comma separated certificate and key file paths"),
    }
}

/// Returns the certificate and key in `directory`, generating them if either is missing. The
/// certificate file includes its CA.
fn ensure_self_signed_certificate(
    directory: &Path,
    addresses: &[IpAddr],
) -> anyhow::Result<CertKeyPaths> {
    let file = |extension: &str| directory.join(format!("{CERTIFICATE_NAME}.{extension}"));
    if !(file("crt").exists() && file("key").exists()) {
        std::fs::create_dir_all(directory)?;
        let names = ["kubernetes.default.svc", "kubernetes.default", "kubernetes", "localhost"]
            .map(str::to_owned);
        let ca = CertificateAuthority::generate("kontiki-apiserver-ca")?;
        let leaf = LeafSubject {
            common_name: CERTIFICATE_NAME,
            organizations: &[],
            dns_names: &names,
            addresses,
        };
        let mut pair = ca.sign(&leaf)?;
        pair.certificate.push_str(ca.certificate());
        pair.write(directory, CERTIFICATE_NAME)?;
    }
    Ok((file("crt"), file("key")))
}

#[cfg(test)]
mod tests;

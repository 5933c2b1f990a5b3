//! Settings that the operator of a server can configure. The defaults match Kubernetes.

use std::{collections::BTreeMap, time::Duration};

use http::HeaderValue;
use tokio_util::sync::CancellationToken;

use crate::{
    addresses::NodePortRange,
    admission,
    auth::{
        openid::{self, Issuer},
        token_file::TokenFile,
        token_webhook,
        user::Anonymous,
    },
    authorization::AuthorizationConfig,
    cors::Origins,
    kubelet, limits,
    storage::key_prefix::KeyPrefix,
};

#[derive(Clone, Debug)]
pub struct Settings {
    /// Accepted audiences of ServiceAccount tokens. Defaults to the issuers if empty.
    pub audiences: Vec<String>,
    /// Previous ServiceAccount token issuers that are still accepted.
    pub former_issuers: Vec<String>,
    /// Value of the `Strict-Transport-Security` response header.
    pub transport_security: Option<HeaderValue>,
    /// Allowed CORS origins.
    pub cors_origins: Origins,
    /// Host and port reported in discovery. Defaults to the advertise address if empty.
    pub external_address: String,
    /// Key prefix in the store.
    pub key_prefix: KeyPrefix,
    /// Whether TLS 1.3 is the minimum version.
    pub only_tls13: bool,
    /// Allowed TLS 1.2 cipher suites. Empty allows all.
    pub cipher_suites: Vec<String>,
    /// The paths on which requests without credentials are accepted as `system:anonymous`.
    pub anonymous: Anonymous,
    /// Whether nodes may join with bootstrap tokens, stored as Secrets in `kube-system`.
    pub bootstrap_tokens: bool,
    /// Whether the controllers run in this process, which reserves their ServiceAccount names.
    pub has_controllers: bool,
    /// Names of optional admission plugins to enable.
    pub enabled_plugins: Vec<String>,
    /// Names of admission plugins to disable.
    pub disabled_plugins: Vec<String>,
    /// Per-plugin admission configuration.
    pub admission: admission::Configuration,
    /// The port range for NodePort Services.
    pub node_ports: NodePortRange,
    /// Maximum number of in-flight requests, excluding watches.
    pub requests_max: u32,
    /// Timeout for requests that are not long-running.
    pub request_timeout: Duration,
    /// Minimum duration of a watch that specifies no timeout.
    pub min_watch_timeout: Duration,
    /// Maximum lifetime of a requested ServiceAccount token. Zero means unlimited.
    pub token_lifetime_max: Duration,
    /// Extended lifetime of pod tokens, which are still refreshed hourly. `None` disables the
    /// extension.
    pub extended_token_lifetime: Option<Duration>,
    /// Fraction of HTTP/2 requests that trigger a GOAWAY, to rebalance clients across servers; 0 to
    /// 0.02.
    pub goaway_chance: f64,
    /// How long an Event is retained after its last update.
    pub event_ttl: Duration,
    /// Interval between store compactions. Up to twice this much history is kept. Zero disables
    /// compaction.
    pub compaction_interval: Duration,
    /// Trusted OIDC issuers of user tokens.
    pub issuers: Vec<Issuer>,
    /// The configuration file that `issuers` was loaded from, if any.
    pub issuers_file: Option<openid::ConfigurationFile>,
    /// Users from the static token file.
    pub token_file: TokenFile,
    /// Webhook that authenticates tokens that no other authenticator recognizes.
    pub token_webhook: Option<token_webhook::Settings>,
    /// JWKS URI for ServiceAccount tokens. Derived from the issuer if empty.
    pub jwks_uri: String,
    /// The authorizer chain.
    pub authorization: AuthorizationConfig,
    /// Node address types for kubelet connections, in order of preference.
    pub kubelet_address_types: Vec<String>,
    /// Cancelled ahead of shutdown. The server then reports not ready but keeps serving requests.
    pub draining: CancellationToken,
    /// The flags that the process runs with, for `/flagz`.
    pub flags: BTreeMap<String, String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            audiences: Vec::new(),
            former_issuers: Vec::new(),
            transport_security: None,
            cors_origins: Origins::default(),
            external_address: String::new(),
            key_prefix: KeyPrefix::default(),
            only_tls13: false,
            cipher_suites: Vec::new(),
            anonymous: Anonymous::Everywhere,
            bootstrap_tokens: false,
            has_controllers: false,
            enabled_plugins: Vec::new(),
            disabled_plugins: Vec::new(),
            admission: admission::Configuration::default(),
            node_ports: NodePortRange::default(),
            requests_max: 600,
            request_timeout: limits::REQUEST_TIMEOUT,
            min_watch_timeout: limits::WATCH_TIMEOUT_MIN,
            token_lifetime_max: Duration::ZERO,
            extended_token_lifetime: Some(limits::EXTENDED_TOKEN_LIFETIME),
            goaway_chance: 0.0,
            event_ttl: Duration::from_secs(3600),
            compaction_interval: Duration::from_secs(300),
            issuers: Vec::new(),
            issuers_file: None,
            token_file: TokenFile::default(),
            token_webhook: None,
            jwks_uri: String::new(),
            authorization: AuthorizationConfig::default(),
            kubelet_address_types: kubelet::ADDRESS_TYPES.map(str::to_owned).to_vec(),
            draining: CancellationToken::new(),
            flags: BTreeMap::new(),
        }
    }
}

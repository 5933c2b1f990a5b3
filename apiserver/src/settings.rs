//! Settings that the operator of a server can configure. The defaults match Kubernetes.

use std::{collections::BTreeMap, time::Duration};

use http::HeaderValue;
use tokio_util::sync::CancellationToken;

use crate::{
    addresses::NodePorts,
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
    storage::root::Root,
};

/// The choices.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Whom service accounts' tokens have to be meant for; the issuers, where there are none.
    pub audiences: Vec<String>,
    /// Issuers whose tokens are believed beside the server's own: it had their names before.
    pub former_issuers: Vec<String>,
    /// What browsers are told in `Strict-Transport-Security`.
    pub transport_security: Option<HeaderValue>,
    /// Whose pages may call from a browser.
    pub origins: Origins,
    /// Host and port that discovery tells; the advertised ones, where this is empty.
    pub external_address: String,
    /// What keys begin with in the store.
    pub root: Root,
    /// Whether clients that speak nothing newer than TLS 1.2 are refused.
    pub only_tls13: bool,
    /// Names of the cipher suites that TLS 1.2 may have; none is all.
    pub cipher_suites: Vec<String>,
    /// Where who shows nothing is let in, as `system:anonymous`.
    pub anonymous: Anonymous,
    /// Whether nodes may join with tokens that lie in Secrets of `kube-system`.
    pub bootstrap_tokens: bool,
    /// Optional admission plugins that are wanted, by name.
    pub plugins_on: Vec<String>,
    /// Admission plugins that are left out, by name.
    pub plugins_off: Vec<String>,
    /// What admission plugins do that can be told.
    pub admission: admission::Configuration,
    /// Ports of nodes that lead to Services.
    pub node_ports: NodePorts,
    /// Requests that are worked on at once; watches do not count.
    pub requests_max: u32,
    /// How long a request that is no watch may take.
    pub request_timeout: Duration,
    /// Shortest life of a watch that names none.
    pub watch_life: Duration,
    /// Longest life of a service account's token that somebody asks for; zero is as long as they like.
    pub token_life_max: Duration,
    /// How long tokens of pods are good, though they are renewed each hour; no longer than that, where there is nothing.
    pub extended_token_life: Option<Duration>,
    /// Share of requests over HTTP/2 whose client is asked to connect again, so that it finds another server; 0 to 0.02.
    pub goaway_chance: f64,
    /// How long an Event lives.
    pub event_ttl: Duration,
    /// Time between two compactions of the store: half of the history that is kept. There are none where it is zero.
    pub compaction_interval: Duration,
    /// Who signs the tokens of users.
    pub issuers: Vec<Issuer>,
    /// The file that names them, if one does.
    pub issuers_file: Option<openid::ConfigurationFile>,
    /// Users whose tokens stand in a file.
    pub token_file: TokenFile,
    /// Who knows the tokens that nobody here knows.
    pub token_webhook: Option<token_webhook::Settings>,
    /// Where the keys of service accounts' tokens are published; below their issuer, where it is empty.
    pub keys_uri: String,
    /// Who decides what users may do.
    pub authorities: AuthorizationConfig,
    /// Types of a node's addresses, in the order in which its kubelet is looked for there.
    pub kubelet_addresses: Vec<String>,
    /// Cancelled before the server ends: it says that it is not ready, and serves those who have not heard of that yet.
    pub leaving: CancellationToken,
    /// The flags that the process runs with, for `/flagz`.
    pub flags: BTreeMap<String, String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            audiences: Vec::new(),
            former_issuers: Vec::new(),
            transport_security: None,
            origins: Origins::default(),
            external_address: String::new(),
            root: Root::default(),
            only_tls13: false,
            cipher_suites: Vec::new(),
            anonymous: Anonymous::Everywhere,
            bootstrap_tokens: false,
            plugins_on: Vec::new(),
            plugins_off: Vec::new(),
            admission: admission::Configuration::default(),
            node_ports: NodePorts::default(),
            requests_max: 600,
            request_timeout: limits::REQUEST_DEADLINE,
            watch_life: limits::WATCH_LIFE,
            token_life_max: Duration::ZERO,
            extended_token_life: Some(limits::EXTENDED_TOKEN_LIFE),
            goaway_chance: 0.0,
            event_ttl: Duration::from_secs(3600),
            compaction_interval: Duration::from_secs(300),
            issuers: Vec::new(),
            issuers_file: None,
            token_file: TokenFile::default(),
            token_webhook: None,
            keys_uri: String::new(),
            authorities: AuthorizationConfig::default(),
            kubelet_addresses: kubelet::ADDRESS_TYPES.map(str::to_owned).to_vec(),
            leaving: CancellationToken::new(),
            flags: BTreeMap::new(),
        }
    }
}

//! The settings of a client: servers, credentials and defaults.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustls::client::ResolvesClientCert;

use super::{CredentialPlugin, Error, kubeconfig};

/// Where a server writes the admin kubeconfig by default.
const ADMIN_KUBECONFIG: &str = "/etc/kontiki/admin.kubeconfig";
/// Where the kubelet mounts a pod's ServiceAccount.
const SERVICE_ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The settings of a [`Client`](super::Client). Start with [`Config::load`] or [`Config::default`],
/// then set fields.
#[derive(Clone)]
#[non_exhaustive]
pub struct Config {
    /// URLs of the API servers, in order of preference.
    pub servers: Vec<String>,
    /// Also fail over to the endpoints of the `default/kubernetes` Service, if the user may read
    /// them. Default: true, unless the kubeconfig's server is a loopback address.
    pub discover_servers: bool,
    /// PEM CA certificates that verify the servers. If empty, the system's root certificates are
    /// used.
    pub ca_pem: String,
    /// The name to verify in the certificates of `servers`; if empty, each URL's host.
    pub tls_server_name: String,
    /// The client certificate, resolved at each handshake; see [`crate::https::identity`].
    pub identity: Option<Arc<dyn ResolvesClientCert>>,
    /// A bearer token. With `token_file`, it is used only while that file cannot be read.
    pub token: String,
    /// A file with a bearer token, which is read again every ten seconds.
    pub token_file: Option<PathBuf>,
    /// Supplies the token. A kubeconfig's plugin is also the `identity`.
    pub credential_plugin: Option<Arc<CredentialPlugin>>,
    /// The user to act as.
    pub impersonation: Impersonation,
    /// Name of the kubeconfig's context; empty without a kubeconfig.
    pub context: String,
    /// The context's namespace, or `default`. The client only reports it: each request names its
    /// own namespace.
    pub namespace: String,
    /// The `User-Agent` header. The part before the first slash is the default field manager.
    pub user_agent: String,
    /// Deadline of a unary call, retries included, and of opening a stream. Default: 60 s.
    pub timeout: Duration,
}

/// Another identity to act as, like kubectl's `--as`, `--as-uid` and `--as-group`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Impersonation {
    /// Empty for no impersonation. The other fields require it.
    pub user: String,
    /// The UID to impersonate; not sent if empty.
    pub uid: String,
    /// The groups to impersonate. The server adds `system:authenticated`.
    pub groups: Vec<String>,
    /// Extra attributes as key and value; a key can be repeated.
    pub extra: Vec<(String, String)>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            discover_servers: true,
            ca_pem: String::new(),
            tls_server_name: String::new(),
            identity: None,
            token: String::new(),
            token_file: None,
            credential_plugin: None,
            impersonation: Impersonation::default(),
            context: String::new(),
            namespace: "default".to_owned(),
            user_agent: concat!("kontiki/", env!("CARGO_PKG_VERSION")).to_owned(),
            timeout: Duration::from_secs(60),
        }
    }
}

/// Omits the credentials.
impl fmt::Debug for Config {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Config")
            .field("servers", &self.servers)
            .field("context", &self.context)
            .finish_non_exhaustive()
    }
}

impl Config {
    /// Reads `context`, or the current context, from the kubeconfig at `path`.
    ///
    /// Without a path, merges the files in `$KUBECONFIG` as kubectl does. If that variable is
    /// unset, falls back to `~/.kube/config`, then `/etc/kontiki/admin.kubeconfig`, then the pod's
    /// ServiceAccount.
    pub fn load(path: Option<&Path>, context: Option<&str>) -> Result<Self, Error> {
        let context = context.filter(|name| !name.is_empty());
        let paths = Self::kubeconfig_paths(path)?;
        if !paths.is_empty() {
            return kubeconfig::load(&paths, context);
        }
        if context.is_none() && std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
            return Self::in_cluster();
        }
        Err(Error::Configuration(format!(
            "no kubeconfig found: KUBECONFIG is not set, and neither ~/.kube/config nor \
             {ADMIN_KUBECONFIG} exists"
        )))
    }

    /// The files that [`Config::load`] reads, in order of precedence; empty if none is named and no
    /// default file exists.
    pub fn kubeconfig_paths(path: Option<&Path>) -> Result<Vec<PathBuf>, Error> {
        if let Some(path) = path.filter(|path| !path.as_os_str().is_empty()) {
            return Ok(vec![path.to_owned()]);
        }
        if let Some(list) = std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
            let paths: Vec<_> = std::env::split_paths(&list).filter(|path| path.exists()).collect();
            if paths.is_empty() {
                return Err(Error::Configuration(format!(
                    "KUBECONFIG names no existing file: {}",
                    list.display()
                )));
            }
            return Ok(paths);
        }
        let home_kubeconfig = std::env::home_dir().map(|home| home.join(".kube/config"));
        Ok(home_kubeconfig
            .into_iter()
            .chain([ADMIN_KUBECONFIG.into()])
            .filter(|path| path.exists())
            .take(1)
            .collect())
    }

    /// The settings of a program in a pod: the `kubernetes` Service and the pod's ServiceAccount.
    pub fn in_cluster() -> Result<Self, Error> {
        let variable = |name| {
            std::env::var(name).map_err(|error| Error::Configuration(format!("{name}: {error}")))
        };
        let read = |name| {
            let path = Path::new(SERVICE_ACCOUNT_DIRECTORY).join(name);
            std::fs::read_to_string(&path)
                .map_err(|error| Error::Configuration(format!("{}: {error}", path.display())))
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        Ok(Self {
            servers: vec![super::connection::url(&host, &port)],
            // The Service fails over by itself.
            discover_servers: false,
            ca_pem: read("ca.crt")?,
            token_file: Some(Path::new(SERVICE_ACCOUNT_DIRECTORY).join("token")),
            namespace: read("namespace")?.trim().to_owned(),
            ..Self::default()
        })
    }
}

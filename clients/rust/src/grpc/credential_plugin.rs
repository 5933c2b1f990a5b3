//! Credential plugins: the `exec` entry of a kubeconfig's user.
//!
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#client-go-credential-plugins>

use std::{
    fmt,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use jiff::Timestamp;
use parking_lot::Mutex;
use rustls::{SignatureScheme, client::ResolvesClientCert, sign::CertifiedKey};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt, process::Command};

use super::{Error, headers::set_token};
use crate::transport::{ResponseBody, Transport};

const API_VERSIONS: [&str; 2] =
    ["client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1"];
/// Long enough for a login in a browser.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ExecConfig {
    api_version: String,
    command: PathBuf,
    args: Vec<String>,
    env: Vec<EnvVar>,
    install_hint: String,
    provide_cluster_info: bool,
    interactive_mode: InteractiveMode,
}

#[derive(Deserialize)]
struct EnvVar {
    name: String,
    #[serde(default)]
    value: String,
}

#[derive(Default, Deserialize, PartialEq)]
enum InteractiveMode {
    Never,
    #[default]
    IfAvailable,
    Always,
}

/// Why a plugin cannot be configured, or has produced no credential.
#[derive(Debug, thiserror::Error)]
pub(super) enum PluginError {
    #[error(transparent)]
    InvalidSpec(serde_json::Error),
    #[error("apiVersion must be {}", API_VERSIONS.join(" or "))]
    UnsupportedApiVersion,
    #[error("command is not set")]
    MissingCommand,
    #[error("interactiveMode is Always, but standard input is not a terminal")]
    NoTerminal,
    #[error("{}", format!("{}\n{}", .cause, .install_hint).trim_end())]
    Spawn { cause: io::Error, install_hint: String },
    #[error("no pipe")]
    NoPipe,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Task(tokio::task::JoinError),
    #[error("no result within {0:?}")]
    Timeout(Duration),
    #[error("{0}")]
    Exited(std::process::ExitStatus),
    #[error("its output is too large")]
    OutputTooLarge,
    #[error("its output is not an ExecCredential of {api_version}")]
    NotExecCredential { api_version: String },
    #[error("it returned neither a token nor a client certificate")]
    NoCredential,
    #[error(transparent)]
    InvalidCertificate(crate::Error),
    #[error("expirationTimestamp is not an RFC 3339 time")]
    InvalidExpiration,
    #[error(transparent)]
    InvalidToken(Error),
}

/// A token, a client certificate or both.
#[derive(Clone, Default)]
pub(super) struct Credential {
    pub headers: HeaderMap,
    pub certificate: Option<Arc<CertifiedKey>>,
    expires: Timestamp,
}

/// A program that prints credentials. It runs for the first request, and again when they have
/// expired or were rejected.
///
/// As a [`ResolvesClientCert`], it yields the certificate of the last run.
pub struct CredentialPlugin {
    spec: ExecConfig,
    /// The `spec.cluster` of the program's input.
    cluster: Value,
    last_credential: Mutex<Credential>,
    /// Held while the program runs, so that concurrent requests cause one login.
    running: Arc<tokio::sync::Mutex<()>>,
}

impl CredentialPlugin {
    /// A command with a slash is relative to `directory`; any other is looked up in `PATH`.
    pub(super) fn new(exec: &Value, directory: &Path, cluster: Value) -> Result<Self, PluginError> {
        let mut spec = ExecConfig::deserialize(exec).map_err(PluginError::InvalidSpec)?;
        if !API_VERSIONS.contains(&spec.api_version.as_str()) {
            return Err(PluginError::UnsupportedApiVersion);
        }
        match spec.command.components().count() {
            0 => return Err(PluginError::MissingCommand),
            1 => {}
            _ => spec.command = std::path::absolute(directory.join(&spec.command))?,
        }
        Ok(Self { spec, cluster, last_credential: Mutex::default(), running: Arc::default() })
    }

    /// Sends a REST request with the plugin's token, through a transport that has the plugin as its
    /// identity.
    pub async fn send(
        self: &Arc<Self>,
        transport: &dyn Transport,
        mut request: Request<Bytes>,
    ) -> Result<Response<ResponseBody>, crate::Error> {
        let credential = self
            .credential()
            .await
            .map_err(|error| crate::Error::Configuration(error.to_string()))?;
        request.headers_mut().extend(credential.headers);
        let response = transport.send(request).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            self.invalidate();
        }
        Ok(response)
    }

    pub(super) fn cached(&self) -> Option<Credential> {
        let last_credential = self.last_credential.lock();
        (Timestamp::now() < last_credential.expires).then(|| last_credential.clone())
    }

    pub(super) fn invalidate(&self) {
        self.last_credential.lock().expires = Timestamp::MIN;
    }

    pub(super) async fn credential(self: &Arc<Self>) -> Result<Credential, Error> {
        let running = Arc::clone(&self.running).lock_owned().await;
        if let Some(credential) = self.cached() {
            return Ok(credential);
        }
        // A login in its own task outlasts a request with a short deadline.
        let plugin = Arc::clone(self);
        let login = tokio::spawn(async move {
            let _running = running;
            let output = tokio::time::timeout(RUN_TIMEOUT, plugin.run())
                .await
                .map_err(|_| PluginError::Timeout(RUN_TIMEOUT))??;
            let credential = parse(&output, &plugin.spec.api_version)?;
            plugin.last_credential.lock().clone_from(&credential);
            Ok::<_, PluginError>(credential)
        });
        let result = login.await.unwrap_or_else(|error| Err(PluginError::Task(error)));
        result.map_err(|error| {
            Error::Configuration(format!(
                "credential plugin {}: {error}",
                self.spec.command.display()
            ))
        })
    }

    async fn run(&self) -> Result<Vec<u8>, PluginError> {
        let spec = &self.spec;
        let interactive =
            spec.interactive_mode != InteractiveMode::Never && io::stdin().is_terminal();
        if spec.interactive_mode == InteractiveMode::Always && !interactive {
            return Err(PluginError::NoTerminal);
        }
        let mut input = json!({
            "apiVersion": spec.api_version,
            "kind": "ExecCredential",
            "spec": {"interactive": interactive},
        });
        if spec.provide_cluster_info {
            input["spec"]["cluster"] = self.cluster.clone();
        }
        let mut command = Command::new(&spec.command);
        for variable in &spec.env {
            command.env(&variable.name, &variable.value);
        }
        command.args(&spec.args).env("KUBERNETES_EXEC_INFO", input.to_string()).kill_on_drop(true);
        command
            .stdin(if interactive { Stdio::inherit() } else { Stdio::null() })
            .stdout(Stdio::piped());
        let mut child = command.spawn().map_err(|error| PluginError::Spawn {
            cause: error,
            install_hint: spec.install_hint.clone(),
        })?;
        let mut stdout = child.stdout.take().ok_or(PluginError::NoPipe)?.take(OUTPUT_BYTES_MAX);
        let mut output = Vec::new();
        stdout.read_to_end(&mut output).await?;
        if stdout.limit() == 0 {
            return Err(PluginError::OutputTooLarge);
        }
        let status = child.wait().await?;
        if status.success() { Ok(output) } else { Err(PluginError::Exited(status)) }
    }
}

/// Errors never quote the output, which may contain credentials.
fn parse(output: &[u8], api_version: &str) -> Result<Credential, PluginError> {
    let output = kontiki_yaml::decode(output).map(|document| document.value).unwrap_or_default();
    if output["apiVersion"] != api_version {
        return Err(PluginError::NotExecCredential { api_version: api_version.to_owned() });
    }
    let [token, certificate, key, expires] =
        ["token", "clientCertificateData", "clientKeyData", "expirationTimestamp"]
            .map(|field| output["status"][field].as_str().unwrap_or_default());
    let certificate = match (token.trim(), certificate, key) {
        ("", "", "") => {
            return Err(PluginError::NoCredential);
        }
        (_, "", "") => None,
        _ => crate::https::identity(certificate, key)
            .map_err(PluginError::InvalidCertificate)?
            .resolve(&[], &[]),
    };
    let expires = match expires {
        "" => Timestamp::MAX,
        time => time.parse::<Timestamp>().map_err(|_| PluginError::InvalidExpiration)?,
    };
    let mut headers = HeaderMap::new();
    set_token(&mut headers, token).map_err(PluginError::InvalidToken)?;
    Ok(Credential { headers, certificate, expires })
}

impl ResolvesClientCert for CredentialPlugin {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.last_credential.lock().certificate.clone()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Omits the arguments and the credentials.
impl fmt::Debug for CredentialPlugin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("CredentialPlugin").field(&self.spec.command).finish()
    }
}

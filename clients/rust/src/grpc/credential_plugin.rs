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

const VERSIONS: [&str; 2] =
    ["client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1"];
/// Long enough for a login in a browser.
const TIMEOUT: Duration = Duration::from_secs(300);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    api_version: String,
    command: PathBuf,
    args: Vec<String>,
    env: Vec<Variable>,
    install_hint: String,
    provide_cluster_info: bool,
    interactive_mode: InteractiveMode,
}

#[derive(Deserialize)]
struct Variable {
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
    spec: Spec,
    /// The `spec.cluster` of the program's input.
    cluster: Value,
    last: Mutex<Credential>,
    /// Held while the program runs, so that concurrent requests cause one login.
    running: Arc<tokio::sync::Mutex<()>>,
}

impl CredentialPlugin {
    /// A command with a slash is relative to `directory`; any other is looked up in `PATH`.
    pub(super) fn new(exec: &Value, directory: &Path, cluster: Value) -> Result<Self, String> {
        let mut spec = Spec::deserialize(exec).map_err(|error| error.to_string())?;
        if !VERSIONS.contains(&spec.api_version.as_str()) {
            return Err(format!("apiVersion must be {}", VERSIONS.join(" or ")));
        }
        match spec.command.components().count() {
            0 => return Err("command is not set".to_owned()),
            1 => {}
            _ => {
                spec.command = std::path::absolute(directory.join(&spec.command))
                    .map_err(|error| error.to_string())?
            }
        }
        Ok(Self { spec, cluster, last: Mutex::default(), running: Arc::default() })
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
        let last = self.last.lock();
        (Timestamp::now() < last.expires).then(|| last.clone())
    }

    pub(super) fn invalidate(&self) {
        self.last.lock().expires = Timestamp::MIN;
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
            let output = tokio::time::timeout(TIMEOUT, plugin.run())
                .await
                .map_err(|_| format!("no result within {TIMEOUT:?}"))??;
            let credential = parse(&output, &plugin.spec.api_version)?;
            plugin.last.lock().clone_from(&credential);
            Ok::<_, String>(credential)
        });
        let result = login.await.unwrap_or_else(|error| Err(error.to_string()));
        result.map_err(|error| {
            Error::Configuration(format!(
                "credential plugin {}: {error}",
                self.spec.command.display()
            ))
        })
    }

    async fn run(&self) -> Result<Vec<u8>, String> {
        let spec = &self.spec;
        let interactive =
            spec.interactive_mode != InteractiveMode::Never && io::stdin().is_terminal();
        if spec.interactive_mode == InteractiveMode::Always && !interactive {
            return Err(
                "interactiveMode is Always, but standard input is not a terminal".to_owned()
            );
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
        let mut child = command
            .spawn()
            .map_err(|error| format!("{error}\n{}", spec.install_hint).trim_end().to_owned())?;
        let mut stdout = child.stdout.take().ok_or("no pipe")?.take(OUTPUT_BYTES_MAX);
        let mut output = Vec::new();
        stdout.read_to_end(&mut output).await.map_err(|error| error.to_string())?;
        if stdout.limit() == 0 {
            return Err("its output is too large".to_owned());
        }
        let status = child.wait().await.map_err(|error| error.to_string())?;
        if status.success() { Ok(output) } else { Err(status.to_string()) }
    }
}

/// Errors never quote the output, which may contain credentials.
fn parse(output: &[u8], api_version: &str) -> Result<Credential, String> {
    let output = kontiki_yaml::decode(output).map(|document| document.value).unwrap_or_default();
    if output["apiVersion"] != api_version {
        return Err(format!("its output is not an ExecCredential of {api_version}"));
    }
    let [token, certificate, key, expires] =
        ["token", "clientCertificateData", "clientKeyData", "expirationTimestamp"]
            .map(|field| output["status"][field].as_str().unwrap_or_default());
    let certificate = match (token.trim(), certificate, key) {
        ("", "", "") => {
            return Err("it returned neither a token nor a client certificate".to_owned());
        }
        (_, "", "") => None,
        _ => crate::https::identity(certificate, key)
            .map_err(|error| error.to_string())?
            .resolve(&[], &[]),
    };
    let expires = match expires {
        "" => Timestamp::MAX,
        time => {
            time.parse::<Timestamp>().map_err(|_| "expirationTimestamp is not an RFC 3339 time")?
        }
    };
    let mut headers = HeaderMap::new();
    set_token(&mut headers, token).map_err(|error| error.to_string())?;
    Ok(Credential { headers, certificate, expires })
}

impl ResolvesClientCert for CredentialPlugin {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.last.lock().certificate.clone()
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

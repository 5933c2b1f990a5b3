//! The currently trusted issuers, reloaded from the authentication configuration file.
//!
//! In: the issuers at startup and the file that listed them. Out: the current issuers. A changed
//! file is reloaded; its issuers take effect once discovery has succeeded for all of them. If the
//! file is invalid, the previous issuers are kept.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::anyhow;
use jiff::Timestamp;
use kontiki_store::tls::stamp;
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::{AuthenticationConfig, Issuer, OpenId};
use crate::{
    auth::user::Anonymous,
    lasting_failures,
    metrics::reloads::{Reloads, hash},
};

/// Interval at which the file is polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for the discovery of all reloaded issuers.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The authentication configuration file and the state needed to reload it.
#[derive(Clone, Debug)]
pub struct ConfigurationFile {
    pub path: PathBuf,
    /// The contents at the last read.
    pub text: Vec<u8>,
    /// The ServiceAccount token issuer, which the file must not list.
    pub service_account_issuer: String,
    /// The anonymous access settings at startup, which a reload must not change.
    pub anonymous: Option<Anonymous>,
}

/// The issuers from one version of the configuration.
struct IssuerSet {
    issuers: Arc<[Arc<OpenId>]>,
    /// Cancels the background tasks of these issuers.
    cancel_token: CancellationToken,
}

impl IssuerSet {
    fn start(issuers: Vec<Issuer>, shutdown: &CancellationToken) -> Self {
        let cancel_token = shutdown.child_token();
        Self {
            issuers: issuers
                .into_iter()
                .map(|issuer| OpenId::start(issuer, cancel_token.clone()))
                .collect(),
            cancel_token,
        }
    }
}

/// The currently trusted issuers.
pub struct Issuers {
    current: RwLock<IssuerSet>,
    reloads: Reloads,
}

/// A reload failure.
struct ReloadError {
    error: anyhow::Error,
    /// Whether a retry with the same file may succeed.
    is_temporary: bool,
}

impl ReloadError {
    fn temporary(error: impl Into<anyhow::Error>) -> Self {
        Self { error: error.into(), is_temporary: true }
    }
}

impl Issuers {
    /// Starts the initial issuers and polls `file` for changes. `server` identifies this server in
    /// metrics.
    #[must_use]
    pub fn start(
        issuers: Vec<Issuer>,
        file: Option<ConfigurationFile>,
        server: &str,
        registry: &mut Registry,
        shutdown: &CancellationToken,
    ) -> Arc<Self> {
        let this = Self {
            current: RwLock::new(IssuerSet::start(issuers, shutdown)),
            reloads: Reloads::new(server),
        };
        let this = Arc::new(this);
        if let Some(file) = file {
            this.reloads.register("apiserver_authentication_config_controller", registry);
            this.reloads.set_active_hash(&hash(&file.text));
            tokio::spawn(Arc::clone(&this).poll_file(file, shutdown.clone()));
        }
        this
    }

    /// Returns the current issuers.
    pub fn current(&self) -> Arc<[Arc<OpenId>]> {
        Arc::clone(&self.current.read().issuers)
    }

    async fn poll_file(self: Arc<Self>, mut file: ConfigurationFile, shutdown: CancellationToken) {
        // Always read the file on the first iteration, in case it changed since startup.
        let mut last_stamp = None;
        let mut tracker = lasting_failures::ReloadTracker::default();
        loop {
            let current_stamp = Some(stamp(&file.path));
            if current_stamp != last_stamp {
                last_stamp = current_stamp;
                let previous = file.text.clone();
                let reloaded = self.reload(&mut file, &shutdown).await;
                let error = reloaded.as_ref().err().map(|failure| &failure.error);
                tracker.record(&file.path, file.text != previous, error);
                if let Err(ReloadError { error, is_temporary }) = reloaded {
                    self.reloads.record_reload(false, Timestamp::now());
                    let path = file.path.display();
                    tracing::error!(
                        %path, error = format!("{error:#}"),
                        "cannot reload the authentication configuration; keeping the previous one",
                    );
                    if is_temporary {
                        last_stamp = None;
                    }
                }
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Reloads the file and applies it if it changed.
    async fn reload(
        &self,
        file: &mut ConfigurationFile,
        shutdown: &CancellationToken,
    ) -> Result<(), ReloadError> {
        let text = tokio::fs::read(&file.path).await.map_err(ReloadError::temporary)?;
        if text == file.text {
            return Ok(());
        }
        let config = AuthenticationConfig::parse(&text, &file.service_account_issuer)
            .map_err(anyhow::Error::msg)
            .and_then(|config| {
                let is_same = config.anonymous == file.anonymous;
                is_same.then_some(config).ok_or_else(|| {
                    anyhow!("anonymous: Forbidden: changed from initial configuration file")
                })
            });
        let config = config.map_err(|error| {
            file.text.clone_from(&text);
            ReloadError { error, is_temporary: false }
        })?;
        let new_set = IssuerSet::start(config.issuers, shutdown);
        let ready = futures::future::join_all(new_set.issuers.iter().map(|issuer| issuer.ready()));
        if tokio::time::timeout(DISCOVERY_TIMEOUT, ready).await.is_err() {
            new_set.cancel_token.cancel();
            return Err(ReloadError::temporary(anyhow!(
                "timed out waiting for OIDC discovery of all issuers"
            )));
        }
        std::mem::replace(&mut *self.current.write(), new_set).cancel_token.cancel();
        self.reloads.record_reload(true, Timestamp::now());
        self.reloads.set_active_hash(&hash(&text));
        file.text = text;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::auth::openid::tests::{Signer, start};

    #[tokio::test]
    async fn changed_file_replaces_issuers_and_invalid_file_is_ignored() {
        let signer = Signer::new();
        let directory = tempfile::tempdir().unwrap();
        let (server, url, _) = start(&signer).await;
        let path = directory.path().join("authentication.yaml");
        let write = |issuers: serde_json::Value| {
            let kind = ("apiserver.config.k8s.io/v1", "AuthenticationConfiguration");
            std::fs::write(
                &path,
                json!({ "apiVersion": kind.0, "kind": kind.1, "jwt": issuers }).to_string(),
            )
            .unwrap();
        };
        let issuer = |prefix: &str| {
            let issuer = json!({
                "url": url,
                "audiences": ["kube"],
                "certificateAuthority": server.ca.certificate,
            });
            json!({
                "issuer": issuer,
                "claimMappings": { "username": { "claim": "sub", "prefix": prefix } },
            })
        };
        write(json!([]));
        let shutdown = CancellationToken::new();
        let issuers = Issuers::start(Vec::new(), None, "a", &mut Registry::default(), &shutdown);
        let mut file = ConfigurationFile {
            path: path.clone(),
            text: Vec::new(),
            service_account_issuer: "https://own".to_owned(),
            anonymous: None,
        };
        let now = Timestamp::now();
        let token = signer
            .sign(&json!({ "iss": url, "aud": "kube", "sub": "ann", "exp": now.as_second() + 60 }));
        let name = async || match issuers.current().first() {
            Some(issuer) => Some(issuer.user(&token, now).await.unwrap().unwrap().name),
            None => None,
        };
        for (configured, is_valid, expected) in [
            (json!([]), true, None),
            (json!([issuer("a:")]), true, Some("a:ann")),
            (json!([{ "issuer": {} }]), false, Some("a:ann")),
            (json!([issuer("b:")]), true, Some("b:ann")),
            (json!([]), true, None),
        ] {
            write(configured.clone());
            assert_eq!(
                issuers.reload(&mut file, &shutdown).await.is_ok(),
                is_valid,
                "{configured}"
            );
            assert_eq!(name().await.as_deref(), expected, "{configured}");
        }
    }
}

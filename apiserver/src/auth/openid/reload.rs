//! The currently trusted issuers, reloaded from the authentication configuration file.
//!
//! In: the issuers at startup and the file that listed them. Out: the current issuers. A changed file is reloaded; its issuers
//! take effect once discovery has succeeded for all of them. An invalid file changes nothing.

use std::{path::PathBuf, sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_store::tls::stamp;
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::{AuthenticationConfig, Issuer, OpenId};
use crate::{
    auth::user::Anonymous,
    metrics::reloads::{Reloads, hash},
};

/// How often the file is looked at.
const PERIOD: Duration = Duration::from_secs(5);
/// How long new issuers have to be found.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The file that names the issuers.
#[derive(Clone, Debug)]
pub struct ConfigurationFile {
    /// Where it is.
    pub path: PathBuf,
    /// What it said when it was last read.
    pub text: Vec<u8>,
    /// Who issues the tokens of service accounts, and may not stand in it.
    pub own: String,
    /// Where who shows nothing is let in by it: that stays as it was at the start.
    pub anonymous: Option<Anonymous>,
}

/// Issuers that count together.
struct IssuerSet {
    all: Arc<[Arc<OpenId>]>,
    /// Ends their work.
    ended: CancellationToken,
}

impl IssuerSet {
    fn start(issuers: Vec<Issuer>, shutdown: &CancellationToken) -> Self {
        let ended = shutdown.child_token();
        Self { all: issuers.into_iter().map(|issuer| OpenId::start(issuer, ended.clone())).collect(), ended }
    }
}

/// Those who are believed now.
pub struct Issuers {
    now: RwLock<IssuerSet>,
    reloads: Reloads,
}

/// Why new issuers do not count.
struct Refusal {
    error: String,
    /// The same file may work later.
    is_temporary: bool,
}

impl Refusal {
    fn temporary(error: impl std::fmt::Display) -> Self {
        Self { error: error.to_string(), is_temporary: true }
    }
}

impl Issuers {
    /// Begins with these, and follows their file. `server` is this server's name.
    #[must_use]
    pub fn start(
        issuers: Vec<Issuer>,
        file: Option<ConfigurationFile>,
        server: &str,
        registry: &mut Registry,
        shutdown: &CancellationToken,
    ) -> Arc<Self> {
        let own = Self { now: RwLock::new(IssuerSet::start(issuers, shutdown)), reloads: Reloads::new(server) };
        let own = Arc::new(own);
        if let Some(file) = file {
            own.reloads.register("apiserver_authentication_config_controller", registry);
            own.reloads.in_force(&hash(&file.text));
            tokio::spawn(Arc::clone(&own).follow(file, shutdown.clone()));
        }
        own
    }

    /// They themselves.
    pub fn now(&self) -> Arc<[Arc<OpenId>]> {
        Arc::clone(&self.now.read().all)
    }

    async fn follow(self: Arc<Self>, mut file: ConfigurationFile, shutdown: CancellationToken) {
        // What has changed since the start is seen at the first look.
        let mut seen = None;
        loop {
            let found = Some(stamp(&file.path));
            if found != seen {
                seen = found;
                if let Err(Refusal { error, is_temporary }) = self.look(&mut file, &shutdown).await {
                    self.reloads.reloaded(false, Timestamp::now());
                    let path = file.path.display();
                    tracing::error!(%path, error, "cannot reload the authentication configuration; keeping the previous one");
                    if is_temporary {
                        seen = None;
                    }
                }
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(PERIOD) => {}
            }
        }
    }

    /// Reads the file again, and puts in force what is new in it.
    async fn look(&self, file: &mut ConfigurationFile, shutdown: &CancellationToken) -> Result<(), Refusal> {
        let text = tokio::fs::read(&file.path).await.map_err(Refusal::temporary)?;
        if text == file.text {
            return Ok(());
        }
        let users = AuthenticationConfig::parse(&text, &file.own).map_err(|error| error.to_string()).and_then(|users| {
            let is_same = users.anonymous == file.anonymous;
            is_same.then_some(users).ok_or_else(|| "anonymous: Forbidden: changed from initial configuration file".to_owned())
        });
        let users = users.map_err(|error| {
            file.text.clone_from(&text);
            Refusal { error, is_temporary: false }
        })?;
        let fresh = IssuerSet::start(users.issuers, shutdown);
        let ready = futures::future::join_all(fresh.all.iter().map(|issuer| issuer.ready()));
        if tokio::time::timeout(DISCOVERY_TIMEOUT, ready).await.is_err() {
            fresh.ended.cancel();
            return Err(Refusal::temporary("timed out waiting for OIDC discovery of all issuers"));
        }
        std::mem::replace(&mut *self.now.write(), fresh).ended.cancel();
        self.reloads.reloaded(true, Timestamp::now());
        self.reloads.in_force(&hash(&text));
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
    async fn whom_a_changed_file_names_is_believed_and_a_wrong_file_changes_nothing() {
        let (signer, folder) = (Signer::new(), tempfile::tempdir().unwrap());
        let (server, url, _) = start(&signer).await;
        let path = folder.path().join("authentication.yaml");
        let write = |issuers: serde_json::Value| {
            let kind = ("apiserver.config.k8s.io/v1", "AuthenticationConfiguration");
            std::fs::write(&path, json!({ "apiVersion": kind.0, "kind": kind.1, "jwt": issuers }).to_string()).unwrap();
        };
        let issuer = |prefix: &str| {
            let issuer = json!({ "url": url, "audiences": ["kube"], "certificateAuthority": server.authority.certificate });
            json!({ "issuer": issuer, "claimMappings": { "username": { "claim": "sub", "prefix": prefix } } })
        };
        write(json!([]));
        let shutdown = CancellationToken::new();
        let issuers = Issuers::start(Vec::new(), None, "a", &mut Registry::default(), &shutdown);
        let mut file = ConfigurationFile { path: path.clone(), text: Vec::new(), own: "https://own".to_owned(), anonymous: None };
        let now = Timestamp::now();
        let token = signer.sign(&json!({ "iss": url, "aud": "kube", "sub": "ann", "exp": now.as_second() + 60 }));
        let name = async || match issuers.now().first() {
            Some(issuer) => Some(issuer.user(&token, now).await.unwrap().unwrap().name),
            None => None,
        };
        for (issuers_now, is_good, expected) in [
            (json!([]), true, None),
            (json!([issuer("a:")]), true, Some("a:ann")),
            (json!([{ "issuer": {} }]), false, Some("a:ann")),
            (json!([issuer("b:")]), true, Some("b:ann")),
            (json!([]), true, None),
        ] {
            write(issuers_now.clone());
            assert_eq!(issuers.look(&mut file, &shutdown).await.is_ok(), is_good, "{issuers_now}");
            assert_eq!(name().await.as_deref(), expected, "{issuers_now}");
        }
    }
}

//! Credential provider plugins: executables on the node that return registry credentials, typically
//! passwords valid for hours that a cloud registry issues to its machines.
//!
//! Runs the providers that match an image, optionally with the pod's ServiceAccount, and caches
//! each response for the duration that it specifies. Credentials obtained with a ServiceAccount are
//! used only for pods of that ServiceAccount.
//!
//! <https://kubernetes.io/docs/tasks/administer-cluster/kubelet-credential-provider/>

mod configuration;
mod service_account;

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::{io::AsyncWriteExt, time::Instant};

pub use self::{
    configuration::Error,
    service_account::{Account, Owner},
};
use self::{
    configuration::{CacheType, Provider},
    service_account::AccountInfo,
};
use super::matches_pattern;
use crate::{configuration::parse_duration, metrics, runtime::RegistryAuth};

/// Timeout for running a provider.
const DEADLINE: Duration = Duration::from_secs(60);
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: String,
    cache_key_type: String,
    cache_duration: Option<String>,
    #[serde(default)]
    auth: BTreeMap<String, Login>,
}

#[derive(Clone, Deserialize)]
struct Login {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
}

/// A cache entry: the expiry time, and credentials by image pattern.
type CacheEntry = (Instant, BTreeMap<String, Login>);

/// The configured credential providers and their response cache.
#[derive(Default)]
pub struct Providers {
    directory: PathBuf,
    all: Vec<Provider>,
    /// Cached responses, keyed by provider name, image scope and ServiceAccount key.
    known: Mutex<HashMap<[String; 3], CacheEntry>>,
}

impl Providers {
    /// Parses a `CredentialProviderConfig`. The provider executables are in `directory`.
    ///
    /// # Errors
    /// The configuration is invalid. All validation errors are reported together.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, Error> {
        let all = configuration::read(text)?;
        Ok(Self { directory: directory.to_owned(), all, known: Mutex::default() })
    }

    fn fitting(&self, repository: &str) -> impl Iterator<Item = &Provider> {
        self.all.iter().filter(move |provider| {
            provider.match_images.iter().any(|place| matches_pattern(place, repository))
        })
    }

    /// Node-level credentials for `repository`, a full image name without a tag. Failing providers
    /// are skipped. `has_account` is whether the pulling pod has a ServiceAccount.
    pub async fn credentials(&self, repository: &str, has_account: bool) -> Vec<RegistryAuth> {
        let mut found = Vec::new();
        let applies = |provider: &&Provider| {
            provider
                .token_attributes
                .as_ref()
                .is_none_or(|attributes| !has_account && !attributes.require_service_account)
        };
        for provider in self.fitting(repository).filter(applies) {
            found.extend(self.of(provider, repository, None).await);
        }
        found
    }

    /// Credentials that providers issue for the pulling pod's ServiceAccount, each with the
    /// ServiceAccount's UID.
    pub async fn credentials_of(
        &self,
        repository: &str,
        owner: &dyn Owner,
    ) -> Vec<(RegistryAuth, String)> {
        let mut found = Vec::new();
        for (provider, attributes) in self
            .fitting(repository)
            .filter_map(|provider| Some((provider, provider.token_attributes.as_ref()?)))
        {
            match AccountInfo::of(owner, attributes).await {
                Ok(Some(account)) => {
                    let logins = self.of(provider, repository, Some(&account)).await;
                    found.extend(logins.into_iter().map(|auth| (auth, account.uid.clone())));
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(
                        provider = provider.name,
                        image = repository,
                        error,
                        "cannot get the pod's ServiceAccount"
                    );
                }
            }
        }
        found
    }

    async fn of(
        &self,
        provider: &Provider,
        repository: &str,
        account: Option<&AccountInfo>,
    ) -> Vec<RegistryAuth> {
        let logins = match self.cached(&provider.name, repository, account) {
            Some(logins) => logins,
            None => self.fetch(provider, repository, account).await.unwrap_or_else(|error| {
                tracing::warn!(
                    provider = provider.name,
                    image = repository,
                    error,
                    "a credential provider failed"
                );
                BTreeMap::new()
            }),
        };
        let fitting =
            logins.into_iter().rev().filter(|(place, _)| matches_pattern(place, repository));
        fitting
            .map(|(_, Login { username, password })| RegistryAuth::login(username, password))
            .collect()
    }

    fn cached(
        &self,
        provider: &str,
        repository: &str,
        account: Option<&AccountInfo>,
    ) -> Option<BTreeMap<String, Login>> {
        let mut known = self.known.lock();
        let now = Instant::now();
        known.retain(|_, (until, _)| *until > now);
        let images = [repository, registry(repository), ""];
        images
            .iter()
            .find_map(|images| known.get(&key(provider, images, account)))
            .map(|(_, logins)| logins.clone())
    }

    async fn fetch(
        &self,
        provider: &Provider,
        repository: &str,
        account: Option<&AccountInfo>,
    ) -> Result<BTreeMap<String, Login>, String> {
        let began = Instant::now();
        let output = tokio::time::timeout(DEADLINE, self.run(provider, repository, account)).await;
        let output = output
            .unwrap_or_else(|_| Err("the provider did not respond within a minute".to_owned()));
        metrics::credential_provider_call(&provider.name, output.is_err(), began.elapsed());
        // The output may contain a password, so keep it out of the error.
        let answer: Response = serde_json::from_slice(&output?)
            .map_err(|_| "the response is not a CredentialProviderResponse")?;
        if answer.api_version != provider.api_version {
            return Err(format!(
                "the response has apiVersion {}, expected {}",
                answer.api_version, provider.api_version
            ));
        }
        let is_for_all = provider
            .token_attributes
            .as_ref()
            .is_some_and(|attributes| attributes.cache_type != CacheType::Token);
        if is_for_all
            && account.is_some_and(|account| {
                answer.auth.values().any(|login| login.password == account.token)
            })
        {
            return Err(
                "the response uses the ServiceAccount token as the password, so cacheType \
                 must be Token"
                    .to_owned(),
            );
        }
        let images = match answer.cache_key_type.as_str() {
            "Image" => repository,
            "Registry" => registry(repository),
            "Global" => "",
            other => {
                return Err(format!("cacheKeyType {other:?} is not Image, Registry or Global"));
            }
        };
        let lasts = answer.cache_duration.as_deref().unwrap_or(&provider.default_cache_duration);
        if let Some(lasts) = parse_duration(lasts).filter(|lasts| !lasts.is_zero()) {
            self.known.lock().insert(
                key(&provider.name, images, account),
                (Instant::now() + lasts, answer.auth.clone()),
            );
        }
        Ok(answer.auth)
    }

    async fn run(
        &self,
        provider: &Provider,
        repository: &str,
        account: Option<&AccountInfo>,
    ) -> Result<Vec<u8>, String> {
        let mut request = json!({
            "kind": "CredentialProviderRequest",
            "apiVersion": provider.api_version,
            "image": repository,
        });
        if let Some(account) = account {
            request["serviceAccountToken"] = json!(account.token);
            if !account.annotations.is_empty() {
                request["serviceAccountAnnotations"] = json!(account.annotations);
            }
        }
        let mut command =
            kontiki_host::environment::async_command(self.directory.join(&provider.name));
        command
            .args(&provider.args)
            .envs(provider.env.iter().map(|variable| (&variable.name, &variable.value)));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child =
            command.spawn().map_err(|error| format!("cannot start the provider: {error}"))?;
        if let Some(mut input) = child.stdin.take() {
            // A provider that does not read stdin may still respond.
            let _ = input.write_all(request.to_string().as_bytes()).await;
        }
        let output = child.wait_with_output().await.map_err(|error| error.to_string())?;
        if !output.status.success() {
            return Err(format!(
                "{}: {}",
                output.status,
                String::from_utf8_lossy(&output.stderr).trim()
            ));
        }
        Ok(output.stdout)
    }
}

fn key(provider: &str, images: &str, account: Option<&AccountInfo>) -> [String; 3] {
    [
        provider.to_owned(),
        images.to_owned(),
        account.map(|account| account.key.clone()).unwrap_or_default(),
    ]
}

fn registry(repository: &str) -> &str {
    repository.split('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    const CONFIGURATION: &str = "
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
- name: cloud
  apiVersion: credentialprovider.kubelet.k8s.io/v1
  matchImages: ['*.example.com']
  defaultCacheDuration: 0s
  args: [get]
  env: [{name: WHO, value: node}]
";

    /// Creates a provider script that logs its requests.
    fn program() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("cloud");
        let script = r#"#!/bin/sh
read -r question
echo "$question" >> "$0.asked"
echo '{"kind": "CredentialProviderResponse", "apiVersion": "credentialprovider.kubelet.k8s.io/v1", "cacheKeyType": "Registry",
  "cacheDuration": "1h", "auth": {"*.example.com": {"username": "'"$WHO"'", "password": "'"$1"'"}, "other.org": {"username": "no"}}}'
"#;
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        directory
    }

    fn asked(directory: &tempfile::TempDir) -> Vec<serde_json::Value> {
        let requests = fs::read_to_string(directory.path().join("cloud.asked")).unwrap_or_default();
        requests.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// A mock ServiceAccount: its UID and annotations.
    struct Builder(&'static str, &'static [(&'static str, &'static str)]);

    #[async_trait::async_trait]
    impl Owner for Builder {
        async fn account(&self) -> Result<Account, String> {
            let annotations = self
                .1
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect();
            Ok(Account { name: "ns/builder".into(), uid: self.0.into(), annotations })
        }

        async fn token(&self, audience: &str) -> Result<String, String> {
            Ok(format!("token of {} for {audience}", self.0))
        }
    }

    #[tokio::test]
    async fn provider_with_token_attributes_receives_the_service_account() {
        let directory = program();
        let attributes = "
  tokenAttributes: {serviceAccountTokenAudience: registry, cacheType: ServiceAccount, requireServiceAccount: true,
    requiredServiceAccountAnnotationKeys: [example.com/role]}
";
        let providers =
            Providers::parse(&format!("{CONFIGURATION}{attributes}"), directory.path()).unwrap();
        let image = "r.example.com/a";
        assert!(
            providers.credentials(image, true).await.is_empty(),
            "a ServiceAccount provider returns no node-level credentials"
        );
        assert!(
            providers.credentials_of(image, &Builder("1", &[])).await.is_empty(),
            "the ServiceAccount lacks the required annotation"
        );
        let annotated: &[_] = &[("example.com/role", "reader"), ("other", "secret")];
        for uid in ["1", "1", "2"] {
            let found = providers.credentials_of(image, &Builder(uid, annotated)).await;
            assert_eq!((found.len(), found[0].1.as_str()), (1, uid));
        }
        let requests = asked(&directory);
        assert_eq!(requests.len(), 2, "the provider runs once per ServiceAccount");
        assert_eq!(requests[0]["serviceAccountToken"], "token of 1 for registry");
        assert_eq!(requests[0]["serviceAccountAnnotations"], json!({"example.com/role": "reader"}));
    }

    #[tokio::test]
    async fn provider_response_is_cached_per_registry() {
        let directory = program();
        let providers = Providers::parse(CONFIGURATION, directory.path()).unwrap();
        for image in ["r.example.com/a", "r.example.com/b"] {
            let found = providers.credentials(image, true).await;
            let found: Vec<_> =
                found.iter().map(|auth| (auth.username.as_str(), auth.password.as_str())).collect();
            assert_eq!(found, [("node", "get")], "{image}");
        }
        assert!(providers.credentials("docker.io/library/nginx", true).await.is_empty());
        let requests = asked(&directory);
        assert_eq!(requests.len(), 1, "the response is cached for the whole registry");
        assert_eq!(requests[0]["image"], "r.example.com/a");
    }

    #[test]
    fn validation_errors_are_reported_together() {
        let text = CONFIGURATION.replace("cloud", "../cloud").replace("0s", "soon");
        let message = Providers::parse(&text, Path::new("/")).err().unwrap().to_string();
        assert!(
            message.contains("providers.name \"../cloud\"")
                && message.contains("providers.defaultCacheDuration \"soon\""),
            "{message}"
        );
        assert!(Providers::parse("kind: Pod", Path::new("/")).is_err());
    }
}

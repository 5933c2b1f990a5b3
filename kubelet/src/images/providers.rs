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

use anyhow::{Context, anyhow, bail};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::{io::AsyncWriteExt, time::Instant};

pub use self::{
    configuration::Error,
    service_account::{ServiceAccountMetadata, ServiceAccountSource},
};
use self::{
    configuration::{CacheType, Provider},
    service_account::ServiceAccountInfo,
};
use super::matches_pattern;
use crate::{configuration::parse_duration, metrics, runtime::RegistryAuth};

/// Timeout for running a provider.
const EXEC_TIMEOUT: Duration = Duration::from_secs(60);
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

struct CacheEntry {
    expires_at: Instant,
    /// Credentials by image pattern.
    logins: BTreeMap<String, Login>,
}

#[derive(PartialEq, Eq, Hash)]
struct CacheKey {
    provider: String,
    /// The repository or registry that the response covers; empty for all images.
    scope: String,
    /// [`ServiceAccountInfo::key`]; empty for node-level credentials.
    service_account: String,
}

impl CacheKey {
    fn new(provider: &str, scope: &str, account: Option<&ServiceAccountInfo>) -> Self {
        Self {
            provider: provider.to_owned(),
            scope: scope.to_owned(),
            service_account: account.map(|account| account.key.clone()).unwrap_or_default(),
        }
    }
}

/// The configured credential providers and their response cache.
#[derive(Default)]
pub struct Providers {
    directory: PathBuf,
    providers: Vec<Provider>,
    cache: Mutex<HashMap<CacheKey, CacheEntry>>,
}

impl Providers {
    /// Parses a `CredentialProviderConfig`. The provider executables are in `directory`.
    ///
    /// # Errors
    /// The configuration is invalid. All validation errors are reported together.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, Error> {
        let providers = configuration::parse(text)?;
        Ok(Self { directory: directory.to_owned(), providers, cache: Mutex::default() })
    }

    fn matching(&self, repository: &str) -> impl Iterator<Item = &Provider> {
        self.providers.iter().filter(move |provider| {
            provider.match_images.iter().any(|pattern| matches_pattern(pattern, repository))
        })
    }

    /// Node-level credentials for `repository`, a full image name without a tag. Failing providers
    /// are skipped. `has_service_account` is whether the pulling pod has a ServiceAccount.
    pub async fn node_credentials(
        &self,
        repository: &str,
        has_service_account: bool,
    ) -> Vec<RegistryAuth> {
        let mut credentials = Vec::new();
        let applies = |provider: &&Provider| {
            provider.token_attributes.as_ref().is_none_or(|attributes| {
                !has_service_account && !attributes.require_service_account
            })
        };
        for provider in self.matching(repository).filter(applies) {
            credentials.extend(self.get_or_fetch(provider, repository, None).await);
        }
        credentials
    }

    /// Credentials that providers issue for the pulling pod's ServiceAccount, each with the
    /// ServiceAccount's UID.
    pub async fn service_account_credentials(
        &self,
        repository: &str,
        source: &dyn ServiceAccountSource,
    ) -> Vec<(RegistryAuth, String)> {
        let mut credentials = Vec::new();
        for (provider, attributes) in self
            .matching(repository)
            .filter_map(|provider| Some((provider, provider.token_attributes.as_ref()?)))
        {
            match ServiceAccountInfo::fetch(source, attributes).await {
                Ok(Some(account)) => {
                    let logins = self.get_or_fetch(provider, repository, Some(&account)).await;
                    credentials.extend(logins.into_iter().map(|auth| (auth, account.uid.clone())));
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(
                        provider = provider.name,
                        image = repository,
                        error = format!("{error:#}"),
                        "cannot get the pod's ServiceAccount"
                    );
                }
            }
        }
        credentials
    }

    async fn get_or_fetch(
        &self,
        provider: &Provider,
        repository: &str,
        account: Option<&ServiceAccountInfo>,
    ) -> Vec<RegistryAuth> {
        let logins = match self.cached(&provider.name, repository, account) {
            Some(logins) => logins,
            None => self.fetch(provider, repository, account).await.unwrap_or_else(|error| {
                tracing::warn!(
                    provider = provider.name,
                    image = repository,
                    error = format!("{error:#}"),
                    "a credential provider failed"
                );
                BTreeMap::new()
            }),
        };
        let matching =
            logins.into_iter().rev().filter(|(pattern, _)| matches_pattern(pattern, repository));
        matching
            .map(|(_, Login { username, password })| RegistryAuth::login(username, password))
            .collect()
    }

    fn cached(
        &self,
        provider: &str,
        repository: &str,
        account: Option<&ServiceAccountInfo>,
    ) -> Option<BTreeMap<String, Login>> {
        let mut cache = self.cache.lock();
        let now = Instant::now();
        cache.retain(|_, entry| entry.expires_at > now);
        let scopes = [repository, registry(repository), ""];
        scopes
            .iter()
            .find_map(|scopes| cache.get(&CacheKey::new(provider, scopes, account)))
            .map(|entry| entry.logins.clone())
    }

    async fn fetch(
        &self,
        provider: &Provider,
        repository: &str,
        account: Option<&ServiceAccountInfo>,
    ) -> anyhow::Result<BTreeMap<String, Login>> {
        let started_at = Instant::now();
        let output =
            tokio::time::timeout(EXEC_TIMEOUT, self.run(provider, repository, account)).await;
        let output =
            output.unwrap_or_else(|_| Err(anyhow!("the provider did not respond within a minute")));
        metrics::record_credential_provider_call(
            &provider.name,
            output.is_err(),
            started_at.elapsed(),
        );
        // The output may contain a password, so keep it out of the error.
        let response: Response = serde_json::from_slice(&output?)
            .map_err(|_| anyhow!("the response is not a CredentialProviderResponse"))?;
        if response.api_version != provider.api_version {
            bail!(
                "the response has apiVersion {}, expected {}",
                response.api_version,
                provider.api_version
            );
        }
        let is_cached_across_tokens = provider
            .token_attributes
            .as_ref()
            .is_some_and(|attributes| attributes.cache_type != CacheType::Token);
        if is_cached_across_tokens
            && account.is_some_and(|account| {
                response.auth.values().any(|login| login.password == account.token)
            })
        {
            bail!(
                "the response uses the ServiceAccount token as the password, so cacheType must be \
                 Token"
            );
        }
        let scope = match response.cache_key_type.as_str() {
            "Image" => repository,
            "Registry" => registry(repository),
            "Global" => "",
            other => bail!("cacheKeyType {other:?} is not Image, Registry or Global"),
        };
        let ttl = response.cache_duration.as_deref().unwrap_or(&provider.default_cache_duration);
        if let Some(ttl) = parse_duration(ttl).filter(|ttl| !ttl.is_zero()) {
            self.cache.lock().insert(
                CacheKey::new(&provider.name, scope, account),
                CacheEntry { expires_at: Instant::now() + ttl, logins: response.auth.clone() },
            );
        }
        Ok(response.auth)
    }

    async fn run(
        &self,
        provider: &Provider,
        repository: &str,
        account: Option<&ServiceAccountInfo>,
    ) -> anyhow::Result<Vec<u8>> {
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
        let mut child = command.spawn().context("cannot start the provider")?;
        if let Some(mut input) = child.stdin.take() {
            // A provider that does not read stdin may still respond.
            let _ = input.write_all(request.to_string().as_bytes()).await;
        }
        let output = child.wait_with_output().await?;
        if !output.status.success() {
            bail!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(output.stdout)
    }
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
    fn provider_script() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let provider_script = directory.path().join("cloud");
        let script = r#"#!/bin/sh
read -r question
echo "$question" >> "$0.asked"
echo '{"kind": "CredentialProviderResponse", "apiVersion": "credentialprovider.kubelet.k8s.io/v1", "cacheKeyType": "Registry",
  "cacheDuration": "1h", "auth": {"*.example.com": {"username": "'"$WHO"'", "password": "'"$1"'"}, "other.org": {"username": "no"}}}'
"#;
        fs::write(&provider_script, script).unwrap();
        fs::set_permissions(&provider_script, fs::Permissions::from_mode(0o755)).unwrap();
        directory
    }

    fn logged_requests(directory: &tempfile::TempDir) -> Vec<serde_json::Value> {
        let requests = fs::read_to_string(directory.path().join("cloud.asked")).unwrap_or_default();
        requests.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// A mock ServiceAccount: its UID and annotations.
    struct MockServiceAccount(&'static str, &'static [(&'static str, &'static str)]);

    #[async_trait::async_trait]
    impl ServiceAccountSource for MockServiceAccount {
        async fn service_account(&self) -> anyhow::Result<ServiceAccountMetadata> {
            let annotations = self
                .1
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect();
            Ok(ServiceAccountMetadata {
                name: "ns/builder".into(),
                uid: self.0.into(),
                annotations,
            })
        }

        async fn token(&self, audience: &str) -> anyhow::Result<String> {
            Ok(format!("token of {} for {audience}", self.0))
        }
    }

    #[tokio::test]
    async fn provider_with_token_attributes_receives_the_service_account() {
        let directory = provider_script();
        let attributes = "
  tokenAttributes: {serviceAccountTokenAudience: registry, cacheType: ServiceAccount, requireServiceAccount: true,
    requiredServiceAccountAnnotationKeys: [example.com/role]}
";
        let providers =
            Providers::parse(&format!("{CONFIGURATION}{attributes}"), directory.path()).unwrap();
        let image = "r.example.com/a";
        assert!(
            providers.node_credentials(image, true).await.is_empty(),
            "a ServiceAccount provider returns no node-level credentials"
        );
        assert!(
            providers
                .service_account_credentials(image, &MockServiceAccount("1", &[]))
                .await
                .is_empty(),
            "the ServiceAccount lacks the required annotation"
        );
        let annotated: &[_] = &[("example.com/role", "reader"), ("other", "secret")];
        for uid in ["1", "1", "2"] {
            let credentials = providers
                .service_account_credentials(image, &MockServiceAccount(uid, annotated))
                .await;
            assert_eq!((credentials.len(), credentials[0].1.as_str()), (1, uid));
        }
        let requests = logged_requests(&directory);
        assert_eq!(requests.len(), 2, "the provider runs once per ServiceAccount");
        assert_eq!(requests[0]["serviceAccountToken"], "token of 1 for registry");
        assert_eq!(requests[0]["serviceAccountAnnotations"], json!({"example.com/role": "reader"}));
    }

    #[tokio::test]
    async fn provider_response_is_cached_per_registry() {
        let directory = provider_script();
        let providers = Providers::parse(CONFIGURATION, directory.path()).unwrap();
        for image in ["r.example.com/a", "r.example.com/b"] {
            let credentials = providers.node_credentials(image, true).await;
            let credentials: Vec<_> = credentials
                .iter()
                .map(|auth| (auth.username.as_str(), auth.password.as_str()))
                .collect();
            assert_eq!(credentials, [("node", "get")], "{image}");
        }
        assert!(providers.node_credentials("docker.io/library/nginx", true).await.is_empty());
        let requests = logged_requests(&directory);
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

//! Ensures that a container's image is on the node, according to its pull policy.
//!
//! <https://kubernetes.io/docs/concepts/containers/images/#image-pull-policy>

use std::{
    collections::BTreeMap,
    io,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, ServiceAccount};
use kontiki_api::resources::{SECRETS, SERVICE_ACCOUNTS};
use kontiki_client::events::EventType;
use serde_json::Value;

use super::{
    config,
    enums::WaitingReason,
    model::{self, Waiting},
    worker::{Worker, retry_runtime},
};
use crate::{
    images::{
        access::Credential,
        matches_pattern, name,
        providers::{self, ServiceAccountMetadata},
    },
    metrics,
    runtime::{RegistryAuth, RuntimeError, SandboxConfig},
};

/// A failure to obtain an image.
pub struct ImageError {
    pub reason: WaitingReason,
    pub message: String,
    /// The reason and message to report during the backoff.
    pub waiting: Waiting,
}

/// Strips the pull error from a waiting message, leaving the part that names the container's or
/// volume's image.
pub fn without_pull_error(message: &str) -> &str {
    message
        .split_once(": ErrImagePull")
        .map_or(message, |(without_pull_error, _)| without_pull_error)
}

/// Formats a duration in Go's style: milliseconds, or seconds with up to three decimals.
pub fn format_duration(duration: Duration) -> String {
    if duration < Duration::from_secs(1) {
        return format!("{}ms", duration.as_millis());
    }
    let text = format!("{:.3}", duration.as_secs_f64());
    format!("{}s", text.trim_end_matches('0').trim_end_matches('.'))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PullPolicy {
    Always,
    IfNotPresent,
    Never,
}

/// The declared pull policy, or the default for the image's tag. An unknown policy is treated as
/// `IfNotPresent`.
fn effective_pull_policy(image: &str, declared: Option<&str>) -> PullPolicy {
    let is_latest = image.ends_with(":latest")
        || !image.rsplit('/').next().unwrap_or_default().contains([':', '@']);
    match declared {
        Some("Always") => PullPolicy::Always,
        Some("Never") => PullPolicy::Never,
        None if is_latest => PullPolicy::Always,
        _ => PullPolicy::IfNotPresent,
    }
}

impl Worker {
    /// Returns the ID of a container's image, pulling it if necessary.
    pub(super) async fn image(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
    ) -> Result<String, ImageError> {
        let image = spec.image.as_deref().unwrap_or_default();
        self.ensure_image(pod, Some(spec), image, spec.image_pull_policy.as_deref()).await
    }

    /// Returns an image's ID, pulling it if necessary. Events refer to the container `spec`, or to
    /// the pod if it is `None`.
    pub(super) async fn ensure_image(
        &self,
        pod: &Pod,
        spec: Option<&ContainerSpec>,
        image: &str,
        pull_policy: Option<&str>,
    ) -> Result<String, ImageError> {
        let record_event = |kind, reason: &str, message: &str| match spec {
            Some(spec) => self.container_event(pod, spec, kind, reason, message),
            None => self.event(pod, kind, reason, message),
        };
        let name = match name::parse(image) {
            Ok(reference) => name::repository(&reference),
            Err(error) => {
                let message = error.to_string();
                record_event(EventType::Warning, "InspectFailed", &message);
                record_event(EventType::Warning, "Failed", "Error: InvalidImageName");
                return Err(ImageError {
                    reason: WaitingReason::InvalidImageName,
                    waiting: Waiting::new(WaitingReason::InvalidImageName, message.clone()),
                    message,
                });
            }
        };
        let present = retry_runtime(|| self.options.images.image_status(image)).await;
        let policy = effective_pull_policy(image, pull_policy);
        if let Some(present) = present.filter(|_| policy != PullPolicy::Always)
            && self.may_use(pod, image, &name, &present.id).await
        {
            let message = format!(
                "Container image \"{image}\" already present on machine and can be accessed by \
                 the pod"
            );
            record_event(EventType::Normal, "Pulled", &message);
            return Ok(present.id);
        }
        if policy == PullPolicy::Never {
            let message =
                format!("Container image \"{image}\" is not present with pull policy of Never");
            record_event(EventType::Warning, "ErrImageNeverPull", &message);
            record_event(EventType::Warning, "Failed", "Error: ErrImageNeverPull");
            return Err(ImageError {
                reason: WaitingReason::ErrImageNeverPull,
                waiting: Waiting::new(WaitingReason::ErrImageNeverPull, message.clone()),
                message,
            });
        }
        record_event(EventType::Normal, "Pulling", &format!("Pulling image \"{image}\""));
        let started_at = Instant::now();
        match self.pull(pod, image, &name).await {
            Ok(id) => {
                let duration = started_at.elapsed();
                let size_bytes = self
                    .options
                    .images
                    .image_status(image)
                    .await
                    .ok()
                    .flatten()
                    .map_or(0, |image| image.size);
                metrics::record_image_pull(size_bytes, duration);
                let elapsed = format_duration(duration);
                let message = format!(
                    "Successfully pulled image \"{image}\" in {elapsed} ({elapsed} including \
                     waiting). Image size: {size_bytes} bytes."
                );
                record_event(EventType::Normal, "Pulled", &message);
                Ok(id)
            }
            Err(error) => {
                let message = error.to_string();
                record_event(
                    EventType::Warning,
                    "Failed",
                    &format!("Failed to pull image \"{image}\": {message}"),
                );
                record_event(EventType::Warning, "Failed", "Error: ErrImagePull");
                let waiting =
                    format!("Back-off pulling image \"{image}\": ErrImagePull: {message}");
                let reason = if matches!(error, RuntimeError::InvalidImageName(_)) {
                    WaitingReason::InvalidImageName
                } else {
                    WaitingReason::ErrImagePull
                };
                Err(ImageError {
                    reason,
                    message,
                    waiting: Waiting::new(WaitingReason::ImagePullBackOff, waiting),
                })
            }
        }
    }

    /// Whether a pod may use an image that is already on the node. If not, the image is treated as
    /// absent.
    async fn may_use(&self, pod: &Pod, image: &str, name: &str, id: &str) -> bool {
        // A CRI runtime also resolves a prefix of the ID, with or without the algorithm.
        let is_by_id =
            id.trim_start_matches("sha256:").starts_with(image.trim_start_matches("sha256:"));
        let name = if is_by_id { "" } else { name };
        if self.images.is_public(name, id) {
            return true;
        }
        let pod_credentials: Vec<_> = self
            .credentials(pod, image)
            .await
            .into_iter()
            .map(|(_, credential)| credential)
            .collect();
        self.images.allows(name, id, &pod_credentials)
    }

    /// Pulls with each of the pod's credentials, then with the node's.
    async fn pull(&self, pod: &Pod, image: &str, name: &str) -> Result<String, RuntimeError> {
        let describe_save_error =
            |error: io::Error| format!("cannot save the image access records: {error}");
        let sandbox = config::sandbox(&self.options, pod, 0, String::new())
            .map_err(|error| RuntimeError::ImagePull(format!("{error:#}")))?;
        let mut first_error = None;
        for (auth, credential) in self.credentials(pod, image).await {
            let on_resolved = |id: &str| {
                let recorded = self.images.record_authenticated_pull(name, id, credential.clone());
                recorded.map_err(|error| io::Error::other(describe_save_error(error)))
            };
            match self.options.images.pull_image(image, Some(&auth), &sandbox, &on_resolved).await {
                Ok(id) => {
                    self.prune_image_access_records().await;
                    return Ok(id);
                }
                Err(error) => drop(first_error.get_or_insert(error)),
            }
        }
        let id = self
            .pull_with_node_credentials(pod, image, name, &sandbox)
            .await
            .map_err(|error| first_error.unwrap_or(error))?;
        self.images
            .record_anonymous_pull(name, &id)
            .map_err(|error| RuntimeError::ImagePull(describe_save_error(error)))?;
        Ok(id)
    }

    /// Pulls with the node's credentials, then anonymously. Such an image is available to all pods
    /// on the node.
    async fn pull_with_node_credentials(
        &self,
        pod: &Pod,
        image: &str,
        name: &str,
        sandbox: &SandboxConfig,
    ) -> Result<String, RuntimeError> {
        for auth in self
            .options
            .image_credentials
            .node_credentials(name, service_account_name(pod).is_some())
            .await
        {
            if let Ok(id) =
                self.options.images.pull_image(image, Some(&auth), sandbox, &|_| Ok(())).await
            {
                return Ok(id);
            }
        }
        self.options.images.pull_image(image, None, sandbox, &|_| Ok(())).await
    }

    /// Prunes the access records of removed images.
    async fn prune_image_access_records(&self) {
        // Read the records first, so that an image pulled in between is not mistaken for a removed
        // one.
        let recorded_ids = self.images.recorded_ids();
        let Ok(images) = self.options.images.list_images().await else { return };
        if let Err(error) =
            self.images.prune(&recorded_ids, |id| images.iter().any(|image| image.id == id))
        {
            tracing::debug!(%error, "cannot prune the access records of removed images yet");
        }
    }

    /// The pod's credentials for an image, from its `imagePullSecrets` and from credential
    /// providers that use its ServiceAccount.
    async fn credentials(&self, pod: &Pod, image: &str) -> Vec<(RegistryAuth, Credential)> {
        let secrets = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.image_pull_secrets.as_deref())
            .unwrap_or_default();
        let mut credentials = Vec::new();
        let mut missing = Vec::new();
        for reference in secrets.iter().filter(|reference| !reference.name.is_empty()) {
            let secret: Result<Value, _> =
                self.options.client.get(SECRETS, model::namespace(pod), &reference.name).await;
            let Ok(secret) = secret else {
                missing.push(reference.name.as_str());
                continue;
            };
            let uid = secret["metadata"]["uid"].as_str().unwrap_or_default();
            let data = crate::volumes::secret_bytes(&secret);
            let matching = data.iter().flat_map(|(key, config)| credentials_in(key, config, image));
            credentials.extend(matching.map(|auth| (auth.clone(), Credential::new(uid, &auth))));
        }
        if !missing.is_empty() {
            // No error: the image may be public.
            let consequence = "attempting to pull the image may not succeed.";
            let message = format!(
                "Unable to retrieve some image pull secrets ({}); {consequence}",
                missing.join(", ")
            );
            self.event(pod, EventType::Warning, "FailedToRetrieveImagePullSecret", &message);
        }
        if let (Some(service_account_name), Ok(reference)) =
            (service_account_name(pod), name::parse(image))
        {
            let owner = PodServiceAccount { worker: self, pod, name: service_account_name };
            let provided = self
                .options
                .image_credentials
                .service_account_credentials(&name::repository(&reference), &owner)
                .await;
            credentials.extend(
                provided
                    .into_iter()
                    .map(|(auth, uid)| (auth.clone(), Credential::new(&uid, &auth))),
            );
        }
        credentials
    }
}

/// The name of the pod's ServiceAccount. Static pods have none.
fn service_account_name(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.service_account_name.as_deref().filter(|name| !name.is_empty())
}

/// Gives credential providers access to a pod's ServiceAccount.
struct PodServiceAccount<'a> {
    worker: &'a Worker,
    pod: &'a Pod,
    name: &'a str,
}

#[async_trait]
impl providers::ServiceAccountSource for PodServiceAccount<'_> {
    async fn service_account(&self) -> anyhow::Result<ServiceAccountMetadata> {
        let namespace = model::namespace(self.pod);
        let service_account: ServiceAccount = self
            .worker
            .options
            .client
            .get(SERVICE_ACCOUNTS, namespace, self.name)
            .await
            .map_err(|error| anyhow!("{error}"))?;
        let uid = service_account.metadata.uid.unwrap_or_default();
        let annotations = service_account.metadata.annotations.unwrap_or_default();
        Ok(ServiceAccountMetadata { name: format!("{namespace}/{}", self.name), uid, annotations })
    }

    async fn token(&self, audience: &str) -> anyhow::Result<String> {
        let token =
            crate::volumes::token(&self.worker.volume_access(false), self.pod, audience, None)
                .await;
        token.map(|token| token.text)
    }
}

/// The credentials that match an image in a Secret's `.dockerconfigjson` or legacy `.dockercfg`
/// entry.
fn credentials_in(key: &str, config: &[u8], image: &str) -> Vec<RegistryAuth> {
    let repository =
        name::parse(image).map(|reference| name::repository(&reference)).unwrap_or_default();
    let config: Value = serde_json::from_slice(config).unwrap_or_default();
    let auths = match key {
        ".dockerconfigjson" => &config["auths"],
        ".dockercfg" => &config,
        _ => return Vec::new(),
    };
    // Reverse lexical order puts more specific patterns first.
    let entries =
        auths.as_object().into_iter().flatten().collect::<BTreeMap<_, _>>().into_iter().rev();
    let parse = |entry: &Value| {
        let field = |key: &str| entry[key].as_str().unwrap_or_default().to_owned();
        let (username, password) = match (field("username"), field("password")) {
            (username, password) if !username.is_empty() && !password.is_empty() => {
                (username, password)
            }
            incomplete => RegistryAuth::decode_login(&field("auth")).unwrap_or(incomplete),
        };
        let auth = RegistryAuth {
            username,
            password,
            identity_token: field("identitytoken"),
            registry_token: field("registrytoken"),
        };
        (auth != RegistryAuth::default()).then_some(auth)
    };
    entries
        .filter(|(pattern, _)| matches_pattern(pattern, &repository))
        .filter_map(|(_, entry)| parse(entry))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_pull_policy_depends_on_the_tag() {
        for (image, expected) in [
            ("nginx", PullPolicy::Always),
            ("nginx:latest", PullPolicy::Always),
            ("nginx:1.21", PullPolicy::IfNotPresent),
            ("r:5000/nginx", PullPolicy::Always),
        ] {
            assert_eq!(effective_pull_policy(image, None), expected, "{image}");
        }
    }

    #[test]
    fn pull_secret_credentials_are_matched_by_registry() {
        const JSON: &str = ".dockerconfigjson";
        let config = br#"{"auths": {"https://index.docker.io/v1/": {"auth": "bWU6cHc="}, "quay.io": {"username": "u", "password": "p"}}}"#;
        assert_eq!(credentials_in(JSON, config, "nginx")[0].password, "pw");
        assert_eq!(credentials_in(JSON, config, "quay.io/a/b")[0].username, "u");
        assert!(credentials_in(JSON, config, "ghcr.io/a").is_empty());
        let teams = br#"{"auths": {"quay.io": {"username": "all", "password": "p"}, "quay.io/a": {"username": "a", "password": "p"}}}"#;
        let names = |image| {
            credentials_in(JSON, teams, image)
                .into_iter()
                .map(|auth| auth.username)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (names("quay.io/a/b"), names("quay.io/b")),
            (vec!["a".to_owned(), "all".to_owned()], vec!["all".to_owned()])
        );
        let old = br#"{"quay.io": {"auth": "bWU6cHc="}}"#;
        assert_eq!(credentials_in(".dockercfg", old, "quay.io/a")[0].username, "me");
        assert!(credentials_in("other", old, "quay.io/a").is_empty());
    }

    #[test]
    fn pull_secrets_can_hold_tokens() {
        let entry = |entry: &str| {
            credentials_in(".dockercfg", format!(r#"{{"r.test": {entry}}}"#).as_bytes(), "r.test/a")
        };
        let identity = RegistryAuth { identity_token: "t".into(), ..RegistryAuth::login("me", "") };
        assert_eq!(
            entry(r#"{"username": "", "password": "", "auth": "bWU6", "identitytoken": "t"}"#),
            [identity]
        );
        assert_eq!(entry(r#"{"identitytoken": "t"}"#)[0].identity_token, "t");
        assert_eq!(entry(r#"{"registrytoken": "t"}"#)[0].registry_token, "t");
        assert_eq!(entry(r#"{"auth": "bWU6cHc"}"#), [RegistryAuth::login("me", "pw")]);
        assert!(entry("{}").is_empty());
    }

    #[test]
    fn awaited_image_is_extracted_from_the_waiting_message() {
        let message = "Back-off pulling image \"r/volume:1\": ErrImagePull: it is not there";
        assert_eq!(without_pull_error(message), "Back-off pulling image \"r/volume:1\"");
    }

    #[test]
    fn durations_are_formatted_as_in_go() {
        assert_eq!(format_duration(Duration::from_millis(250)), "250ms");
        assert_eq!(format_duration(Duration::from_millis(1500)), "1.5s");
    }
}

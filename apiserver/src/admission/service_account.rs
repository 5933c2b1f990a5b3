//! `ServiceAccount`: assigns a ServiceAccount of its namespace to each pod and mounts the token at
//! the well-known path.
//! <https://kubernetes.io/docs/reference/access-authn-authz/service-accounts-admin/#serviceaccount-admission-controller>

mod secrets;

use std::time::Duration;

use async_trait::async_trait;
use kontiki_api::{
    object::{Pointer, meta, text},
    resources::{PODS, SERVICE_ACCOUNTS},
    status::Status,
};
use serde_json::{Value, json};

pub(super) use self::secrets::references_secrets;
use super::{Context, Operation, Plugin, Request, lookup};

/// ServiceAccount of pods that specify none.
const DEFAULT_NAME: &str = "default";
/// Lookup attempts for the default ServiceAccount, and the minimum delay between them.
const LOOKUP_ATTEMPTS: u32 = 10;
const LOOKUP_RETRY_DELAY: Duration = Duration::from_millis(100);
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Token lifetime in seconds. The extra 7 distinguishes auto-mounted tokens from explicitly
/// requested ones.
const TOKEN_EXPIRATION_SECONDS: i64 = 3607;
/// Name prefix of the token volume.
const VOLUME_PREFIX: &str = "kube-api-access-";
/// Alphabet of the volume name's random suffix: no vowels, as for `generateName`.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

pub struct ServiceAccount;

#[async_trait]
impl Plugin for ServiceAccount {
    fn name(&self) -> &'static str {
        "ServiceAccount"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        match request.operation {
            Operation::Create => request.is(&PODS),
            Operation::Update => request.is_subresource(&PODS, "ephemeralcontainers"),
            Operation::Delete | Operation::Connect => false,
        }
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        pod: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        if request.operation != Operation::Create {
            return Ok(());
        }
        // Check mirror pods in this phase, so that these errors take precedence over those of
        // `NodeRestriction`.
        if is_mirror(pod) {
            return check_mirror(pod).map_err(|error| request.forbidden(error.to_string()));
        }
        if text(pod, "/spec/serviceAccountName").is_empty() {
            pod["spec"]["serviceAccountName"] = json!(DEFAULT_NAME);
        }
        let name = text(pod, "/spec/serviceAccountName").to_owned();
        pod["spec"]["serviceAccount"] = json!(name);
        let service_account = find_service_account(context, request, &name).await?;
        let suffix: String = (0..5)
            .map(|_| char::from(SUFFIX_ALPHABET[rand::random_range(0..SUFFIX_ALPHABET.len())]))
            .collect();
        apply_service_account(pod, &service_account, &suffix);
        Ok(())
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        pod: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        if is_mirror(pod) {
            return check_mirror(pod).map_err(|error| request.forbidden(error.to_string()));
        }
        let name = text(pod, "/spec/serviceAccountName");
        if name.is_empty() {
            let message = format!(
                "no service account specified for pod {}/{}",
                request.namespace, request.name
            );
            return Err(request.forbidden(message));
        }
        let service_account = find_service_account(context, request, name).await?;
        let is_ephemeral_update = request.operation == Operation::Update;
        secrets::check(pod, &service_account, is_ephemeral_update)
            .map_err(|error| request.forbidden(error.to_string()))
    }
}

/// Gets a ServiceAccount. Retries for `default`, which is created asynchronously in a new
/// namespace.
async fn find_service_account(
    context: &Context,
    request: &Request<'_>,
    name: &str,
) -> Result<Value, Status> {
    let attempts = if name == DEFAULT_NAME { LOOKUP_ATTEMPTS } else { 1 };
    for attempt in 1..=attempts {
        if let Some(service_account) =
            lookup::find(&context.storage, &SERVICE_ACCOUNTS, request.namespace, name).await?
        {
            return Ok(service_account);
        }
        if attempt < attempts {
            tokio::time::sleep(LOOKUP_RETRY_DELAY.mul_f64(rand::random_range(1.0..2.0))).await;
        }
    }
    let namespace = request.namespace;
    let message = format!(
        "error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not found"
    );
    Err(request.forbidden(message))
}

fn is_mirror(pod: &Value) -> bool {
    meta::annotation(pod, "kubernetes.io/config.mirror").is_some()
}

/// What a mirror pod references and may not.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum MirrorPodError {
    #[error("a mirror pod may not reference service accounts")]
    ServiceAccount,
    #[error("a mirror pod may not reference secrets")]
    Secret,
    #[error("a mirror pod may not use ServiceAccountToken volume projections")]
    TokenProjection,
}

fn check_mirror(pod: &Value) -> Result<(), MirrorPodError> {
    if !text(pod, "/spec/serviceAccountName").is_empty() {
        return Err(MirrorPodError::ServiceAccount);
    }
    if references_secrets(pod) {
        return Err(MirrorPodError::Secret);
    }
    let volumes = pod.at("/spec/volumes").and_then(Value::as_array).into_iter().flatten();
    let mut sources =
        volumes.filter_map(|volume| volume.at("/projected/sources")?.as_array()).flatten();
    if sources.any(|source| source.get("serviceAccountToken").is_some_and(Value::is_object)) {
        return Err(MirrorPodError::TokenProjection);
    }
    Ok(())
}

/// Adds the token volume and the ServiceAccount's image pull secrets.
fn apply_service_account(pod: &mut Value, service_account: &Value, suffix: &str) {
    if pod.at("/spec/imagePullSecrets").and_then(Value::as_array).is_none_or(Vec::is_empty)
        && let Some(secrets) =
            service_account.get("imagePullSecrets").filter(|secrets| secrets.is_array())
    {
        pod["spec"]["imagePullSecrets"] = secrets.clone();
    }
    let automount = pod
        .at("/spec/automountServiceAccountToken")
        .or(service_account.get("automountServiceAccountToken"));
    if automount == Some(&json!(false)) {
        return;
    }
    let volumes = pod.at("/spec/volumes").and_then(Value::as_array).into_iter().flatten();
    let existing_volume = volumes
        .map(|volume| text(volume, "/name"))
        .find(|name| name.starts_with(VOLUME_PREFIX))
        .map(str::to_owned);
    let has_volume = existing_volume.is_some();
    let volume = existing_volume.unwrap_or_else(|| format!("{VOLUME_PREFIX}{suffix}"));
    let mut needs_volume = false;
    for list in ["initContainers", "containers"] {
        for container in pod["spec"][list].as_array_mut().into_iter().flatten() {
            let mut mounts = container["volumeMounts"].as_array().cloned().unwrap_or_default();
            if mounts.iter().any(|mount| mount["mountPath"] == MOUNT_PATH) {
                continue;
            }
            mounts.push(json!({ "name": volume, "readOnly": true, "mountPath": MOUNT_PATH }));
            container["volumeMounts"] = Value::Array(mounts);
            needs_volume = true;
        }
    }
    // Mutable indexing above inserts a null `initContainers` if the field is absent.
    if let Some(spec) = pod["spec"].as_object_mut() {
        spec.retain(|name, value| name != "initContainers" || !value.is_null());
    }
    if has_volume || !needs_volume {
        return;
    }
    let mut volumes =
        pod.at("/spec/volumes").and_then(Value::as_array).cloned().unwrap_or_default();
    volumes.push(json!({
        "name": volume,
        "projected": {
            "defaultMode": 0o644,
            "sources": [
                {
                    "serviceAccountToken": {
                        "expirationSeconds": TOKEN_EXPIRATION_SECONDS,
                        "path": "token",
                    },
                },
                {
                    "configMap": {
                        "name": "kube-root-ca.crt",
                        "items": [{ "key": "ca.crt", "path": "ca.crt" }],
                    },
                },
                {
                    "downwardAPI": {
                        "items": [{
                            "path": "namespace",
                            "fieldRef": { "apiVersion": "v1", "fieldPath": "metadata.namespace" },
                        }],
                    },
                },
            ],
        },
    }));
    pod["spec"]["volumes"] = Value::Array(volumes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_mounted_in_every_container() {
        let mut pod = json!({
            "spec": {
                "containers": [
                    {"name": "a"},
                    {"name": "b", "volumeMounts": [{"name": "own", "mountPath": MOUNT_PATH}]},
                ],
            },
        });
        apply_service_account(&mut pod, &json!({}), "xxxxx");
        assert_eq!(pod["spec"]["containers"][0]["volumeMounts"][0]["mountPath"], MOUNT_PATH);
        assert_eq!(pod["spec"]["containers"][1]["volumeMounts"].as_array().map(Vec::len), Some(1));
        assert_eq!(pod["spec"]["volumes"][0]["name"], "kube-api-access-xxxxx");
        assert!(pod["spec"].get("initContainers").is_none());
    }

    #[test]
    fn automount_false_skips_token_volume() {
        let mut pod =
            json!({"spec": {"automountServiceAccountToken": false, "containers": [{"name": "a"}]}});
        apply_service_account(&mut pod, &json!({"imagePullSecrets": [{"name": "s"}]}), "x");
        assert!(pod["spec"].get("volumes").is_none());
        assert_eq!(pod["spec"]["imagePullSecrets"][0]["name"], "s");
    }
}

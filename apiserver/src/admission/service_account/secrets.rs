//! Limits a pod to the Secrets that its ServiceAccount lists, if the ServiceAccount has the
//! `enforce-mountable-secrets` annotation.

use kontiki_api::object::{Pointer, meta, text};
use serde_json::Value;

const ENFORCE_ANNOTATION: &str = "kubernetes.io/enforce-mountable-secrets";

fn items<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> {
    value.at(pointer).and_then(Value::as_array).into_iter().flatten()
}

/// Secret references in the environment of the containers in `list`, as (location, Secret name)
/// pairs.
fn env_references(pod: &Value, list: &str, container_kind: &str) -> Vec<(String, String)> {
    let mut references = Vec::new();
    for container in items(pod, &format!("/spec/{list}")) {
        let name = text(container, "/name");
        for variable in items(container, "/env") {
            let secret = text(variable, "/valueFrom/secretKeyRef/name");
            references.push((
                format!("{container_kind} {name} with envVar {}", text(variable, "/name")),
                secret.to_owned(),
            ));
        }
        for source in items(container, "/envFrom") {
            references.push((
                format!("{container_kind} {name} with envFrom"),
                text(source, "/secretRef/name").to_owned(),
            ));
        }
    }
    references.retain(|(_, secret)| !secret.is_empty());
    references
}

const CONTAINER_FIELDS: [(&str, &str); 2] =
    [("initContainers", "init container"), ("containers", "container")];
const EPHEMERAL_CONTAINER_FIELD: (&str, &str) = ("ephemeralContainers", "ephemeral container");
/// JSON pointers to Secret names within a volume source.
const SECRET_NAME_POINTERS: [&str; 3] =
    ["/secretName", "/secretRef/name", "/nodePublishSecretRef/name"];

/// Whether a pod references any Secret, in its image pull secrets, containers or volumes.
pub fn references_secrets(pod: &Value) -> bool {
    let has_name = |value: &Value, pointer: &str| !text(value, pointer).is_empty();
    let in_containers = CONTAINER_FIELDS
        .iter()
        .chain([&EPHEMERAL_CONTAINER_FIELD])
        .any(|(list, container_kind)| !env_references(pod, list, container_kind).is_empty());
    let mut sources = items(pod, "/spec/volumes")
        .filter_map(Value::as_object)
        .flatten()
        .map(|(_, source)| source);
    let in_volumes = sources.any(|source| {
        let in_projections =
            || items(source, "/sources").any(|projection| has_name(projection, "/secret/name"));
        SECRET_NAME_POINTERS.iter().any(|pointer| has_name(source, pointer)) || in_projections()
    });
    in_containers
        || in_volumes
        || items(pod, "/spec/imagePullSecrets").any(|secret| has_name(secret, "/name"))
}

/// A reference to a Secret that the pod's ServiceAccount does not list.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnlistedSecret {
    #[error(
        "{location} secret.secretName=\"{secret}\" is not allowed because service account \
         {service_account} does not reference that secret"
    )]
    Mounted { location: String, secret: String, service_account: String },
    #[error(
        "imagePullSecrets[{index}].name=\"{secret}\" is not allowed because service account \
         {service_account} does not reference that imagePullSecret"
    )]
    ImagePull { index: usize, secret: String, service_account: String },
}

/// Rejects Secrets that the ServiceAccount does not list, if it enforces mountable secrets.
pub fn check(
    pod: &Value,
    service_account: &Value,
    is_ephemeral_update: bool,
) -> Result<(), UnlistedSecret> {
    let is_enforced = matches!(
        meta::annotation(service_account, ENFORCE_ANNOTATION),
        Some("1" | "t" | "T" | "true" | "TRUE" | "True")
    );
    if !is_enforced {
        return Ok(());
    }
    let service_account_name = meta::name(service_account);
    let mountable = |secret: &str| {
        items(service_account, "/secrets").any(|listed| text(listed, "/name") == secret)
    };
    let unlisted = |location: String, secret: &str| {
        Err(UnlistedSecret::Mounted {
            location,
            secret: secret.to_owned(),
            service_account: service_account_name.to_owned(),
        })
    };
    let lists: &[(&str, &str)] =
        if is_ephemeral_update { &[EPHEMERAL_CONTAINER_FIELD] } else { &CONTAINER_FIELDS };
    if !is_ephemeral_update {
        for volume in items(pod, "/spec/volumes")
            .filter(|volume| volume.get("secret").is_some_and(Value::is_object))
        {
            let secret = text(volume, "/secret/secretName");
            if !mountable(secret) {
                return unlisted("volume with".to_owned(), secret);
            }
        }
    }
    for (list, container_kind) in lists {
        for (location, secret) in env_references(pod, list, container_kind) {
            if !mountable(&secret) {
                return unlisted(format!("{location} referencing"), &secret);
            }
        }
    }
    if is_ephemeral_update {
        return Ok(());
    }
    for (index, reference) in items(pod, "/spec/imagePullSecrets").enumerate() {
        let name = text(reference, "/name");
        if !items(service_account, "/imagePullSecrets").any(|listed| text(listed, "/name") == name)
        {
            return Err(UnlistedSecret::ImagePull {
                index,
                secret: name.to_owned(),
                service_account: service_account_name.to_owned(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use serde_json::json;

    #[test]
    fn secret_references_in_volumes_are_detected() {
        let volume = |volume: Value| references_secrets(&json!({"spec": {"volumes": [volume]}}));
        assert!(volume(json!({"name": "v", "rbd": {"secretRef": {"name": "s"}}})));
        assert!(volume(json!({
            "name": "v",
            "projected": {"sources": [{"configMap": {"name": "c"}}, {"secret": {"name": "s"}}]},
        })));
        assert!(!volume(json!({"name": "v", "configMap": {"name": "c"}})));
    }

    #[test]
    fn enforce_mountable_secrets_allows_only_listed_secrets() {
        let service_account = |value: &str| {
            json!({
                "metadata": {"name": "a", "annotations": {(ENFORCE_ANNOTATION): value}},
                "secrets": [{"name": "mine"}],
                "imagePullSecrets": [{"name": "pull"}],
            })
        };
        let volume = |name: &str| {
            json!({
                "spec": {"volumes": [{"name": "v", "secret": {"secretName": name}}]},
            })
        };
        let variable = json!({
            "spec": {
                "containers": [{
                    "name": "c",
                    "env": [{"name": "E", "valueFrom": {"secretKeyRef": {"name": "other"}}}],
                }],
            },
        });
        let pull = json!({"spec": {"imagePullSecrets": [{"name": "other"}]}});
        assert_eq!(check(&volume("other"), &service_account("false"), false), Ok(()));
        assert_eq!(check(&volume("mine"), &service_account("true"), false), Ok(()));
        for (pod, message) in [
            (
                volume("other"),
                "volume with secret.secretName=\"other\" is not allowed because service account a \
                 does not reference that secret",
            ),
            (
                variable,
                "container c with envVar E referencing secret.secretName=\"other\" is not allowed \
                 because service account a does not reference that secret",
            ),
            (
                pull,
                "imagePullSecrets[0].name=\"other\" is not allowed because service account a does \
                 not reference that imagePullSecret",
            ),
        ] {
            assert_eq!(
                check(&pod, &service_account("true"), false).unwrap_err().to_string(),
                message
            );
        }
    }
}

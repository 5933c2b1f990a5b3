//! Compares and hashes pod templates, and builds the ReplicaSet for a template. No I/O.

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{DESIRED_REPLICAS, MAX_REPLICAS, POD_TEMPLATE_HASH, REVISION, rolling::Bounds};
use crate::model::{Labels, Meta, Workload};

/// The hash alphabet. It has no vowels, to avoid spelling words by chance.
const HASH_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
/// Length of the hash, in characters.
const HASH_LENGTH: usize = 10;
/// Maximum length of a ReplicaSet's name.
const NAME_MAX: usize = 253;

fn normalize(template: &Value) -> Value {
    let mut normalized = template.clone();
    if let Some(labels) = normalized.pointer_mut("/metadata/labels").and_then(Value::as_object_mut)
    {
        labels.remove(POD_TEMPLATE_HASH);
    }
    if let Some(metadata) = normalized["metadata"].as_object_mut() {
        metadata.retain(|key, value| {
            key != "creationTimestamp"
                && !(value.is_object() && value.as_object().is_some_and(serde_json::Map::is_empty))
        });
    }
    normalized
}

/// Whether two templates are equal, ignoring the hash label, `creationTimestamp` and empty metadata
/// maps.
pub fn equal_ignoring_hash(left: &Value, right: &Value) -> bool {
    normalize(left) == normalize(right)
}

/// Computes the `pod-template-hash`. Each `collisions` count gives a different hash for the same
/// template.
pub fn hash(template: &Value, collisions: i64) -> String {
    let mut hasher = Sha256::new();
    // Map keys are ordered, so equal templates serialize identically.
    hasher.update(normalize(template).to_string());
    if collisions > 0 {
        hasher.update(collisions.to_le_bytes());
    }
    let digest = hasher.finalize();
    digest
        .iter()
        .take(HASH_LENGTH)
        .map(|byte| char::from(HASH_ALPHABET[usize::from(*byte) % HASH_ALPHABET.len()]))
        .collect()
}

/// The ReplicaSet's name: the Deployment's name, truncated if necessary, followed by the hash.
pub fn name(deployment: &str, hash: &str) -> String {
    let stem = deployment.get(..NAME_MAX - 1 - HASH_LENGTH).unwrap_or(deployment);
    format!("{}-{hash}", stem.trim_end_matches('.'))
}

/// The annotations that ReplicaSets inherit from their Deployment: all except the controller's own.
pub fn inherited_annotations(meta: &Meta) -> Labels {
    let mut annotations = Labels::clone(&meta.annotations);
    annotations.retain(|key, _| {
        !key.starts_with("deployment.kubernetes.io/") && !key.starts_with("kontiki.io/")
    });
    annotations
}

/// Builds the ReplicaSet for a Deployment's current template.
pub fn replica_set(
    deployment: &Workload,
    hash: &str,
    replicas: i64,
    revision: i64,
    bounds: Bounds,
    owner: Value,
) -> Value {
    let meta = &deployment.metadata;
    let mut template = deployment.spec.template.clone();
    template["metadata"]["labels"][POD_TEMPLATE_HASH] = json!(hash);
    let mut selector = deployment.spec.selector.clone().unwrap_or_default();
    selector.match_labels.insert(POD_TEMPLATE_HASH.to_owned(), hash.to_owned());
    let mut annotations = inherited_annotations(meta);
    annotations.insert(REVISION.to_owned(), revision.to_string());
    annotations.insert(DESIRED_REPLICAS.to_owned(), bounds.replicas.to_string());
    annotations.insert(MAX_REPLICAS.to_owned(), (bounds.replicas + bounds.surge).to_string());
    json!({
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "metadata": {
            "name": name(&meta.name, hash),
            "labels": template["metadata"]["labels"],
            "annotations": annotations,
            "ownerReferences": [owner],
        },
        "spec": {
            "replicas": replicas,
            "minReadySeconds": deployment.spec.min_ready_seconds,
            "selector": selector,
            "template": template,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_and_hash_ignore_the_hash_label() {
        let plain = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": []}});
        let hashed = json!({
            "metadata": {"labels": {"app": "a", POD_TEMPLATE_HASH: "x"}, "creationTimestamp": null},
            "spec": {"containers": []},
        });
        assert!(equal_ignoring_hash(&plain, &hashed));
        assert_eq!(hash(&plain, 0), hash(&hashed, 0));
        assert_ne!(hash(&plain, 0), hash(&plain, 1));
        assert!(!equal_ignoring_hash(
            &plain,
            &json!({"metadata": {"labels": {"app": "b"}}, "spec": {"containers": []}})
        ));
    }
}

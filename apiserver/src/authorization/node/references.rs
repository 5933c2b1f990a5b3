//! Extracts the objects that a pod or a volume references from its JSON.

use kontiki_api::object::Pointer;
use serde_json::Value;

use super::graph::{Kind, Vertex, Volume};

const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

pub(super) fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    kontiki_api::object::text(object, pointer)
}

fn items<'a>(object: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> {
    object.at(pointer).and_then(Value::as_array).into_iter().flatten()
}

/// The objects that a pod references in its namespace. Mirror pods grant no access, because nodes
/// create them.
pub(super) fn pod_references(namespace: &str, pod: &Value) -> Vec<Vertex> {
    if kontiki_api::object::meta::annotation(pod, MIRROR_POD_ANNOTATION).is_some() {
        return Vec::new();
    }
    let mut references = vec![(Kind::ServiceAccount, text(pod, "/spec/serviceAccountName"))];
    references.extend(
        items(pod, "/spec/imagePullSecrets").map(|secret| (Kind::Secret, text(secret, "/name"))),
    );
    for list in ["/spec/initContainers", "/spec/containers", "/spec/ephemeralContainers"] {
        for container in items(pod, list) {
            for variable in items(container, "/env") {
                references.push((Kind::Secret, text(variable, "/valueFrom/secretKeyRef/name")));
                references
                    .push((Kind::ConfigMap, text(variable, "/valueFrom/configMapKeyRef/name")));
            }
            for source in items(container, "/envFrom") {
                references.push((Kind::Secret, text(source, "/secretRef/name")));
                references.push((Kind::ConfigMap, text(source, "/configMapRef/name")));
            }
        }
    }
    let ephemeral_claim_name =
        |volume: &Value| format!("{}-{}", text(pod, "/metadata/name"), text(volume, "/name"));
    let mut references: Vec<Vertex> = references
        .into_iter()
        .map(|(kind, name)| (kind, namespace.to_owned(), name.to_owned()))
        .collect();
    let mut add = |kind, name: &str| references.push((kind, namespace.to_owned(), name.to_owned()));
    for volume in items(pod, "/spec/volumes") {
        add(Kind::ConfigMap, text(volume, "/configMap/name"));
        add(Kind::PersistentVolumeClaim, text(volume, "/persistentVolumeClaim/claimName"));
        if volume.get("ephemeral").is_some_and(Value::is_object) {
            add(Kind::PersistentVolumeClaim, &ephemeral_claim_name(volume));
        }
        add(Kind::Secret, text(volume, "/secret/secretName"));
        for source in items(volume, "/projected/sources") {
            add(Kind::Secret, text(source, "/secret/name"));
            add(Kind::ConfigMap, text(source, "/configMap/name"));
        }
        volume_secrets(volume).for_each(|(_, name)| add(Kind::Secret, name));
    }
    for claim in items(pod, "/spec/resourceClaims") {
        add(Kind::ResourceClaim, text(claim, "/resourceClaimName"));
    }
    for claim in items(pod, "/status/resourceClaimStatuses") {
        add(Kind::ResourceClaim, text(claim, "/resourceClaimName"));
    }
    add(Kind::ResourceClaim, text(pod, "/status/extendedResourceClaimStatus/resourceClaimName"));
    references.retain(|(_, _, name)| !name.is_empty());
    references
        .sort_unstable_by(|left, right| (left.0 as u8, &left.2).cmp(&(right.0 as u8, &right.2)));
    references.dedup();
    references
}

/// Secrets needed to mount a volume source, as (namespace, name). An empty namespace means the
/// namespace of the pod or claim.
fn volume_secrets(source: &Value) -> impl Iterator<Item = (&str, &str)> {
    const REFERENCES: [&str; 4] =
        ["secretRef", "nodePublishSecretRef", "nodeStageSecretRef", "nodeExpandSecretRef"];
    source.as_object().into_iter().flatten().flat_map(|(kind, source)| {
        let secret_refs = REFERENCES.iter().filter_map(|field| source.get(field));
        let secret_refs =
            secret_refs.map(|reference| (text(reference, "/namespace"), text(reference, "/name")));
        let azure_file = (kind == "azureFile")
            .then(|| (text(source, "/secretNamespace"), text(source, "/secretName")));
        secret_refs.chain(azure_file).filter(|(_, name)| !name.is_empty())
    })
}

/// The claim that a volume is bound to, and the secrets that mounting it needs; `None` while it is
/// not bound.
pub(super) fn volume_references(volume: &Value) -> Option<Volume> {
    let claim = volume.at("/spec/claimRef").filter(|claim| claim.is_object())?;
    let claim = (text(claim, "/namespace").to_owned(), text(claim, "/name").to_owned());
    let secrets = volume_secrets(&volume["spec"]).map(|(namespace, name)| {
        let namespace = if namespace.is_empty() { claim.0.as_str() } else { namespace };
        (namespace.to_owned(), name.to_owned())
    });
    let secrets = secrets.collect();
    Some(Volume { claim, secrets })
}

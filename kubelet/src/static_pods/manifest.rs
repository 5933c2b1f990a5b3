//! Parses and validates a static pod manifest. Pure.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/static-pod/>

use std::{iter, path::Path};

use anyhow::{Context, Result, anyhow, bail};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kontiki_api::{kinds, registry, resources::PODS};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{HASH_ANNOTATION, SEEN_ANNOTATION, SOURCE_ANNOTATION};

/// Parses a manifest into a pod of this node. `first_seen` is when the file was first seen.
pub fn parse(text: &[u8], path: &Path, node_name: &str, first_seen: Timestamp) -> Result<Pod> {
    let convert = |pod| into_static_pod(pod, path, node_name, first_seen);
    let pod = kontiki_yaml::from_slice(text)
        .map_err(|error| anyhow!("couldn't parse as pod({error})"))
        .and_then(convert);
    // Fall back to YAML 1.2, where `yes` is a string. Earlier Kontiki releases parse manifests that
    // way, and their static pods must survive an upgrade.
    pod.or_else(|error| {
        serde_norway::from_slice(text).ok().and_then(|pod| convert(pod).ok()).ok_or(error)
    })
}

/// Defaults and validates a decoded manifest.
fn into_static_pod(
    mut pod: Value,
    path: &Path,
    node_name: &str,
    first_seen: Timestamp,
) -> Result<Pod> {
    if pod["kind"] != "Pod" || pod["apiVersion"] != "v1" {
        bail!("couldn't parse as pod(it is a {} of {})", pod["kind"], pod["apiVersion"]);
    }
    // Type-check the fields, which the code below relies on.
    let resource = registry::find_by_key(&PODS).context("the Pod resource is not registered")?;
    resource
        .clean(&mut pod)
        .map_err(|status| anyhow!("couldn't parse as pod({})", status.message))?;
    let name = pod["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    if name.is_empty() {
        bail!("invalid pod: name is needed for the pod");
    }
    let uid =
        pod["metadata"]["uid"].as_str().map_or_else(|| hash(&pod, path, node_name), str::to_owned);
    let namespace = pod["metadata"]["namespace"]
        .as_str()
        .filter(|namespace| !namespace.is_empty())
        .unwrap_or("default")
        .to_owned();
    let metadata = &mut pod["metadata"];
    metadata["name"] = json!(format!("{name}-{}", node_name.to_lowercase()));
    metadata["namespace"] = json!(namespace);
    metadata["uid"] = json!(uid);
    metadata["annotations"][HASH_ANNOTATION] = json!(uid);
    metadata["annotations"][SOURCE_ANNOTATION] = json!("file");
    metadata["annotations"][SEEN_ANNOTATION] = json!(first_seen.to_string());
    // A manifest copied from the API has a `resourceVersion`, which would mark the pod as
    // non-static.
    metadata.as_object_mut().and_then(|fields| fields.remove("resourceVersion"));
    pod["spec"]["nodeName"] = json!(node_name);
    tolerate_all(&mut pod["spec"]);
    pod["status"] = json!({"phase": "Pending"});
    if let Some(resource) = referenced_resource(&pod) {
        bail!("static pods may not reference {resource}");
    }
    default_and_validate(&mut pod)?;
    serde_json::from_value(pod).map_err(|error| anyhow!("couldn't parse as pod({error})"))
}

/// Derives a stable UID from the manifest, its path and the node's name.
fn hash(pod: &Value, path: &Path, node_name: &str) -> String {
    let mut hasher = Sha256::new();
    hasher.update(pod.to_string());
    hasher.update(format!("host:{node_name}file:{}", path.display()));
    hex::encode(hasher.finalize())[..32].to_owned()
}

/// Tolerates all `NoExecute` taints, so that node problems do not evict static pods.
fn tolerate_all(spec: &mut Value) {
    let tolerated = json!({"operator": "Exists", "effect": "NoExecute"});
    let mut list = spec["tolerations"].as_array().cloned().unwrap_or_default();
    if !list.contains(&tolerated) {
        list.push(tolerated);
    }
    spec["tolerations"] = json!(list);
}

/// The first kind of API resource that the pod references. Static pods may not reference any.
fn referenced_resource(pod: &Value) -> Option<&'static str> {
    let spec = &pod["spec"];
    let volumes: Vec<&Value> = items(&spec["volumes"]).flat_map(sources).collect();
    let containers = items(&spec["initContainers"]).chain(items(&spec["containers"]));
    let variables: Vec<&Value> = containers.flat_map(variables).collect();
    let references: [(&[&Value], &str, &str); 15] = [
        (&[spec], "serviceAccountName", "serviceaccounts"),
        (&[spec], "imagePullSecrets", "secrets"),
        (&variables, "secretKeyRef", "secrets"),
        (&variables, "secretRef", "secrets"),
        (&volumes, "secret", "secrets"),
        (&variables, "configMapKeyRef", "configmaps"),
        (&variables, "configMapRef", "configmaps"),
        (&volumes, "configMap", "configmaps"),
        (&[spec], "resourceClaims", "resourceclaims"),
        (&volumes, "csi", "csidrivers (via CSI volumes)"),
        (&volumes, "persistentVolumeClaim", "persistentvolumeclaims"),
        (&volumes, "ephemeral", "persistentvolumeclaims (via ephemeral volumes)"),
        (&volumes, "serviceAccountToken", "serviceaccounts (via projected volumes)"),
        (&volumes, "clusterTrustBundle", "clustertrustbundles"),
        (&volumes, "podCertificate", "podcertificates"),
    ];
    let is_set = |value: &Value| !value.is_null() && *value != "" && *value != json!([]);
    let reference = references
        .iter()
        .find(|(objects, field, _)| objects.iter().any(|object| is_set(&object[*field])));
    reference.map(|(_, _, reference_kind)| *reference_kind)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A volume and its projected sources.
fn sources(volume: &Value) -> impl Iterator<Item = &Value> {
    iter::once(volume).chain(items(&volume["projected"]["sources"]))
}

/// A container's `valueFrom` and `envFrom` sources.
fn variables(container: &Value) -> impl Iterator<Item = &Value> {
    items(&container["env"])
        .map(|variable| &variable["valueFrom"])
        .chain(items(&container["envFrom"]))
}

/// Applies the API server's defaults and validation, so that it will accept the mirror pod.
fn default_and_validate(pod: &mut Value) -> Result<()> {
    let strategy = kinds::strategy(&PODS);
    strategy.set_defaults(pod);
    let errors = strategy.validate(pod);
    if errors.is_empty() {
        return Ok(());
    }
    Err(anyhow!(
        "invalid pod: {}",
        errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const TEXT: &str = "apiVersion: v1\n\
                        kind: Pod\n\
                        metadata: {name: web, labels: {a: b}}\n\
                        spec:\n  containers:\n  - {name: c, image: nginx}\n";

    fn parse_text(text: &str) -> Result<Pod> {
        parse(text.as_bytes(), Path::new("/manifests/web.yaml"), "node-1", Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn manifest_is_bound_to_node_and_defaulted() {
        let pod = parse_text(TEXT).unwrap();
        let metadata = &pod.metadata;
        assert_eq!(
            (metadata.name.as_deref(), metadata.namespace.as_deref()),
            (Some("web-node-1"), Some("default"))
        );
        assert_eq!(
            metadata.annotations.as_ref().unwrap()[HASH_ANNOTATION],
            *metadata.uid.as_ref().unwrap()
        );
        let spec = pod.spec.unwrap();
        assert_eq!(
            (spec.node_name.as_deref(), spec.restart_policy.as_deref()),
            (Some("node-1"), Some("Always"))
        );
        assert_eq!(spec.containers[0].image_pull_policy.as_deref(), Some("Always"));
        assert_eq!(spec.tolerations.unwrap()[0].effect.as_deref(), Some("NoExecute"));
    }

    #[test]
    fn uid_is_stable_and_changes_with_manifest() {
        let uid = |text: &str| parse_text(text).unwrap().metadata.uid.unwrap();
        assert_eq!(uid(TEXT), uid(TEXT));
        assert_eq!(uid(TEXT), uid(&format!("# a word\n{TEXT}")));
        assert_ne!(uid(TEXT), uid(&TEXT.replace("nginx", "nginx:2")));
        assert_eq!(uid(TEXT).len(), 32);
        let copied =
            parse_text(&TEXT.replace("{name: web", "{resourceVersion: \"7\", name: web")).unwrap();
        assert!(
            crate::pods::model::is_static(&copied),
            "a manifest with a resourceVersion is still a static pod"
        );
    }

    #[test]
    fn invalid_manifests_and_api_references_are_rejected() {
        let cases = [
            ("kind: Service", "couldn't parse"),
            ("[", "couldn't parse"),
            ("apiVersion: v1\nkind: Pod\nmetadata: [x]", "couldn't parse"),
            ("apiVersion: v1\nkind: Pod\nspec: {}", "name is needed"),
            (
                "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: []}",
                "spec.containers: Required value",
            ),
        ];
        for (text, expected) in cases {
            let error = parse_text(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let with = |extra: &str| parse_text(&format!("{TEXT}{extra}")).unwrap_err().to_string();
        assert!(with("  serviceAccountName: s\n").ends_with("serviceaccounts"));
        assert!(with("  imagePullSecrets: [{name: s}]\n").ends_with("secrets"));
        assert!(with("  volumes: [{name: v, secret: {secretName: s}}]\n").ends_with("secrets"));
        assert!(
            with("  volumes: [{name: v, csi: {driver: d}}]\n")
                .ends_with("csidrivers (via CSI volumes)")
        );
        let projected = |source: &str| {
            format!("{TEXT}  volumes: [{{name: v, projected: {{sources: [{source}]}}}}]\n")
        };
        let error =
            parse_text(&projected("{serviceAccountToken: {path: p}}")).unwrap_err().to_string();
        assert!(error.ends_with("serviceaccounts (via projected volumes)"), "{error}");
        let downward_api =
            "{downwardAPI: {items: [{path: p, fieldRef: {fieldPath: metadata.name}}]}}";
        assert!(parse_text(&projected(downward_api)).is_ok(), "downward API volumes are allowed");
        let environment =
            TEXT.replace("image: nginx", "image: nginx, envFrom: [{configMapRef: {name: m}}]");
        assert!(parse_text(&environment).unwrap_err().to_string().ends_with("configmaps"));
    }

    #[test]
    fn manifests_are_parsed_as_yaml_1_1() {
        let fields = "  <<: {hostNetwork: yes}\n  volumes: [{name: v, downwardAPI: {defaultMode: \
                      0600}}]\n\
                      ---\n";
        let spec = json!(parse_text(&format!("{TEXT}{fields}")).unwrap().spec);
        assert_eq!(spec["hostNetwork"], true);
        assert_eq!(spec["volumes"][0]["downwardAPI"]["defaultMode"], 0o600);
        assert_eq!(
            json!(parse_text(&format!("{TEXT}  hostname: yes\n")).unwrap().spec)["hostname"],
            "yes"
        );
    }
}

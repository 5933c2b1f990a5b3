//! Validation of a pod's volumes, each of which has a name and one source.
//!
//! <https://kubernetes.io/docs/concepts/storage/volumes/>

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{containers::check_pull_policy, environment};
use crate::{
    check::{At, Errors},
    kinds::{
        service_account,
        volume::{claim, paths, sources},
    },
    names,
    quantity::Quantity,
};

/// Volume source fields, in the order that Kubernetes checks them.
const SOURCES: [&str; 30] = [
    "emptyDir",
    "hostPath",
    "gitRepo",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "secret",
    "nfs",
    "iscsi",
    "glusterfs",
    "flocker",
    "persistentVolumeClaim",
    "rbd",
    "cinder",
    "cephfs",
    "quobyte",
    "downwardAPI",
    "fc",
    "flexVolume",
    "configMap",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "storageos",
    "projected",
    "scaleIO",
    "csi",
    "ephemeral",
    "image",
];

/// The pod or template that contains the spec being validated.
#[derive(Clone, Copy, Debug)]
pub struct SpecOwner<'a> {
    /// The pod's name. Empty for a template or if no name is assigned yet.
    pub name: &'a str,
    /// False for a pod template.
    pub is_pod: bool,
}

/// The volumes that passed validation, by name. Containers may reference only these.
pub type ValidVolumes<'a> = BTreeMap<&'a str, At<'a>>;

/// Validates the volumes and returns the valid ones.
pub(super) fn check<'a>(
    spec: &At<'a>,
    owner: SpecOwner<'_>,
    errors: &mut Errors,
) -> ValidVolumes<'a> {
    let ephemeral_claim_name =
        |volume: &At<'_>| format!("{}-{}", owner.name, volume.get("name").text());
    let is_ephemeral = |volume: &At<'_>| !owner.name.is_empty() && volume.get("ephemeral").is_set();
    let ephemeral_claims: BTreeSet<String> = spec
        .items("volumes")
        .filter(is_ephemeral)
        .map(|volume| ephemeral_claim_name(&volume))
        .collect();
    let mut valid_volumes = ValidVolumes::new();
    for volume in spec.items("volumes") {
        let name = volume.get("name");
        let mut volume_errors = Errors::new();
        check_source(&volume, owner, &mut volume_errors);
        if is_ephemeral(&volume) && !name.is_empty() {
            let claim = ephemeral_claim_name(&volume);
            for reason in names::dns_subdomain(&claim) {
                name.invalid(format!("PVC name {claim:?}: {reason}"), &mut volume_errors);
            }
        }
        name.require_valid_name(names::dns_label, &mut volume_errors);
        if valid_volumes.contains_key(name.text()) {
            name.duplicate(&mut volume_errors);
        }
        if volume_errors.is_empty() {
            valid_volumes.insert(name.text(), volume.clone());
        }
        errors.append(&mut volume_errors);
        let claim = volume.get("persistentVolumeClaim.claimName");
        if ephemeral_claims.contains(claim.text()) {
            claim.invalid(
                "must not reference a PVC that gets created for an ephemeral volume",
                errors,
            );
        }
    }
    valid_volumes
}

fn check_source(volume: &At<'_>, owner: SpecOwner<'_>, errors: &mut Errors) {
    let mut set_sources =
        SOURCES.iter().map(|kind| (*kind, volume.get(kind))).filter(|(_, source)| source.is_set());
    let Some((kind, source)) = set_sources.next() else {
        return volume.required("must specify a volume type", errors);
    };
    match kind {
        "emptyDir" => {
            let limit = source.get("sizeLimit");
            if limit.text().parse::<Quantity>().is_ok_and(Quantity::is_negative) {
                limit.forbidden("SizeLimit field must be a valid resource quantity", errors);
            }
        }
        "secret" => {
            source.require_fields(&["secretName"], errors);
            check_key_projections(&source, errors);
        }
        "configMap" => {
            source.require_fields(&["name"], errors);
            check_key_projections(&source, errors);
        }
        "persistentVolumeClaim" => source.require_fields(&["claimName"], errors),
        "downwardAPI" => {
            paths::check_mode(&source.get("defaultMode"), errors);
            // Kubernetes reports these errors at the source's path instead of the item's.
            source
                .items("items")
                .for_each(|item| check_downward_file(&item.with_path(&source.path), errors));
        }
        "projected" => check_projected(&source, errors),
        "ephemeral" => {
            let template = source.get("volumeClaimTemplate");
            match template.is_set() {
                true => claim::check_template(&template, errors),
                false => template.required("", errors),
            }
        }
        "image" => {
            if owner.is_pod {
                source.require_fields(&["reference"], errors);
            }
            check_pull_policy(&source.get("pullPolicy"), errors);
        }
        "gcePersistentDisk" => {
            sources::check(
                kind,
                &source.with_path(volume.path.field("persistentDisk")),
                false,
                errors,
            );
        }
        _ => sources::check(kind, &source, false, errors),
    }
    sources::check_iscsi_portal(
        volume.get("name").text(),
        &volume.get("iscsi"),
        &volume.get("name"),
        errors,
    );
    for (kind, _) in set_sources {
        volume
            .get(sources::duplicate_source_field(kind))
            .forbidden("may not specify more than 1 volume type", errors);
    }
}

fn check_key_projections(source: &At<'_>, errors: &mut Errors) {
    paths::check_mode(&source.get("defaultMode"), errors);
    source.items("items").for_each(|item| check_key_to_path(&item, errors));
}

/// Validates a `KeyToPath` item.
fn check_key_to_path(item: &At<'_>, errors: &mut Errors) {
    item.require_fields(&["key", "path"], errors);
    paths::check_not_reserved(&item.get("path"), errors);
    paths::check_mode(&item.get("mode"), errors);
}

fn check_downward_file(item: &At<'_>, errors: &mut Errors) {
    item.require_fields(&["path"], errors);
    paths::check_not_reserved(&item.get("path"), errors);
    let field = item.get("fieldRef");
    let resource = item.get("resourceFieldRef");
    if field.is_set() {
        environment::check_field_ref(&field, environment::VOLUME_FIELD_PATHS, errors);
        if resource.is_set() {
            item.invalid_value(
                &json!("resource"),
                "fieldRef and resourceFieldRef can not be specified simultaneously",
                errors,
            );
        }
    } else if resource.is_set() {
        environment::check_resource_field_ref(&resource, true, errors);
    } else {
        item.required("one of fieldRef and resourceFieldRef is required", errors);
    }
    paths::check_mode(&item.get("mode"), errors);
}

/// Validates a projected volume, including path conflicts between its sources.
fn check_projected(projected: &At<'_>, errors: &mut Errors) {
    paths::check_mode(&projected.get("defaultMode"), errors);
    let mut seen_paths = BTreeSet::new();
    let mut record_path = |path: &At<'_>, bad_value: &str, errors: &mut Errors| {
        if !path.is_empty() && !seen_paths.insert(path.text().to_owned()) {
            projected.invalid_value(&json!(bad_value), "conflicting duplicate paths", errors);
        }
    };
    for source in projected.items("sources") {
        let mut source_count = 0;
        for reference in ["secret", "configMap"]
            .map(|kind| source.get(kind))
            .iter()
            .filter(|reference| reference.is_set())
        {
            source_count += 1;
            reference.require_fields(&["name"], errors);
            for item in reference.items("items") {
                check_key_to_path(&item, errors);
                record_path(&item.get("path"), reference.get("name").text(), errors);
            }
        }
        let downward = source.get("downwardAPI");
        let token = source.get("serviceAccountToken");
        if downward.is_set() {
            source_count += 1;
            for item in downward.items("items") {
                check_downward_file(&item.with_path(&downward.path), errors);
                record_path(&item.get("path"), item.get("path").text(), errors);
            }
        }
        if token.is_set() {
            source_count += 1;
            check_token(&token, projected, errors);
        }
        if source_count > 1 {
            source.forbidden("may not specify more than 1 volume type per source", errors);
        }
    }
}

fn check_token(token: &At<'_>, projected: &At<'_>, errors: &mut Errors) {
    let path = token.get("path").with_path(projected.path.field("path"));
    service_account::check_token_expiration(&token.get("expirationSeconds"), errors);
    if path.must_be_set(errors) {
        paths::check_not_reserved(&path, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn volume_source_errors_match_kubernetes() {
        let first_error = |mut volume: Value| {
            volume["name"] = json!("v");
            let spec = json!({ "volumes": [volume] });
            let mut errors = Vec::new();
            check(&At::new(&spec, "spec"), SpecOwner { name: "pod", is_pod: true }, &mut errors);
            errors.first().map(ToString::to_string).unwrap_or_default()
        };
        let at = "spec.volumes[0]";
        for (volume, error) in [
            (json!({}), format!("{at}: Required value: must specify a volume type")),
            (json!({"secret": {}}), format!("{at}.secret.secretName: Required value")),
            (
                json!({"emptyDir": {}, "secret": {}}),
                format!("{at}.secret: Forbidden: may not specify more than 1 volume type"),
            ),
            (
                json!({"configMap": {"name": "x", "items": [{"key": "a", "path": "/b"}]}}),
                format!(
                    "{at}.configMap.items[0].path: Invalid value: \"/b\": must be a relative path"
                ),
            ),
            (
                json!({"secret": {"secretName": "x", "defaultMode": 512}}),
                format!(
                    "{at}.secret.defaultMode: Invalid value: 512: must be a number between 0 and \
                     0777 (octal), both inclusive"
                ),
            ),
            (
                json!({
                    "projected": {
                        "sources": [{"secret": {"name": "a"}, "configMap": {"name": "b"}}],
                    },
                }),
                format!(
                    "{at}.projected.sources[0]: Forbidden: may not specify more than 1 volume \
                     type per source"
                ),
            ),
            (
                json!({
                    "ephemeral": {
                        "volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteOnce"]}},
                    },
                }),
                format!(
                    "{at}.ephemeral.volumeClaimTemplate.spec.resources[storage]: Required value"
                ),
            ),
            (json!({"emptyDir": {}}), String::new()),
        ] {
            assert_eq!(first_error(volume), error);
        }
    }
}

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
pub struct Holder<'a> {
    /// The pod's name. Empty for a template or if no name is assigned yet.
    pub name: &'a str,
    /// False for a pod template.
    pub is_pod: bool,
}

/// The volumes that passed validation, by name. Containers may reference only these.
pub type Usable<'a> = BTreeMap<&'a str, At<'a>>;

/// Validates the volumes and returns the valid ones.
pub(super) fn check<'a>(spec: &At<'a>, holder: Holder<'_>, errors: &mut Errors) -> Usable<'a> {
    let claim_of = |volume: &At<'_>| format!("{}-{}", holder.name, volume.get("name").text());
    let is_ephemeral =
        |volume: &At<'_>| !holder.name.is_empty() && volume.get("ephemeral").is_set();
    let made: BTreeSet<String> =
        spec.items("volumes").filter(is_ephemeral).map(|volume| claim_of(&volume)).collect();
    let mut usable = Usable::new();
    for volume in spec.items("volumes") {
        let name = volume.get("name");
        let mut own = Errors::new();
        check_source(&volume, holder, &mut own);
        if is_ephemeral(&volume) && !name.is_empty() {
            let claim = claim_of(&volume);
            for reason in names::dns_subdomain(&claim) {
                name.invalid(format!("PVC name {claim:?}: {reason}"), &mut own);
            }
        }
        name.require_valid_name(names::dns_label, &mut own);
        if usable.contains_key(name.text()) {
            name.duplicate(&mut own);
        }
        if own.is_empty() {
            usable.insert(name.text(), volume.clone());
        }
        errors.append(&mut own);
        let claim = volume.get("persistentVolumeClaim.claimName");
        if made.contains(claim.text()) {
            claim.invalid(
                "must not reference a PVC that gets created for an ephemeral volume",
                errors,
            );
        }
    }
    usable
}

fn check_source(volume: &At<'_>, holder: Holder<'_>, errors: &mut Errors) {
    let mut given =
        SOURCES.iter().map(|kind| (*kind, volume.get(kind))).filter(|(_, source)| source.is_set());
    let Some((kind, source)) = given.next() else {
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
            check_files(&source, errors);
        }
        "configMap" => {
            source.require_fields(&["name"], errors);
            check_files(&source, errors);
        }
        "persistentVolumeClaim" => source.require_fields(&["claimName"], errors),
        "downwardAPI" => {
            paths::mode(&source.get("defaultMode"), errors);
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
            if holder.is_pod {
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
    sources::check_portal(
        volume.get("name").text(),
        &volume.get("iscsi"),
        &volume.get("name"),
        errors,
    );
    for (kind, _) in given {
        volume
            .get(sources::name_of_second(kind))
            .forbidden("may not specify more than 1 volume type", errors);
    }
}

fn check_files(source: &At<'_>, errors: &mut Errors) {
    paths::mode(&source.get("defaultMode"), errors);
    source.items("items").for_each(|item| check_file(&item, errors));
}

/// Validates a `KeyToPath` item.
fn check_file(item: &At<'_>, errors: &mut Errors) {
    item.require_fields(&["key", "path"], errors);
    paths::not_reserved(&item.get("path"), errors);
    paths::mode(&item.get("mode"), errors);
}

fn check_downward_file(item: &At<'_>, errors: &mut Errors) {
    item.require_fields(&["path"], errors);
    paths::not_reserved(&item.get("path"), errors);
    let field = item.get("fieldRef");
    let resource = item.get("resourceFieldRef");
    if field.is_set() {
        environment::check_field(&field, environment::FIELDS_OF_FILES, errors);
        if resource.is_set() {
            item.quote(
                &json!("resource"),
                "fieldRef and resourceFieldRef can not be specified simultaneously",
                errors,
            );
        }
    } else if resource.is_set() {
        environment::check_resource(&resource, true, errors);
    } else {
        item.required("one of fieldRef and resourceFieldRef is required", errors);
    }
    paths::mode(&item.get("mode"), errors);
}

/// Validates a projected volume, including path conflicts between its sources.
fn check_projected(projected: &At<'_>, errors: &mut Errors) {
    paths::mode(&projected.get("defaultMode"), errors);
    let mut taken = BTreeSet::new();
    let mut take = |path: &At<'_>, quoted: &str, errors: &mut Errors| {
        if !path.is_empty() && !taken.insert(path.text().to_owned()) {
            projected.quote(&json!(quoted), "conflicting duplicate paths", errors);
        }
    };
    for source in projected.items("sources") {
        let mut given = 0;
        for named in ["secret", "configMap"]
            .map(|kind| source.get(kind))
            .iter()
            .filter(|named| named.is_set())
        {
            given += 1;
            named.require_fields(&["name"], errors);
            for item in named.items("items") {
                check_file(&item, errors);
                take(&item.get("path"), named.get("name").text(), errors);
            }
        }
        let downward = source.get("downwardAPI");
        let token = source.get("serviceAccountToken");
        if downward.is_set() {
            given += 1;
            for item in downward.items("items") {
                check_downward_file(&item.with_path(&downward.path), errors);
                take(&item.get("path"), item.get("path").text(), errors);
            }
        }
        if token.is_set() {
            given += 1;
            check_token(&token, projected, errors);
        }
        if given > 1 {
            source.forbidden("may not specify more than 1 volume type per source", errors);
        }
    }
}

fn check_token(token: &At<'_>, projected: &At<'_>, errors: &mut Errors) {
    let path = token.get("path").with_path(projected.path.field("path"));
    service_account::check_token_life(&token.get("expirationSeconds"), errors);
    if path.must_be_set(errors) {
        paths::not_reserved(&path, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn volume_source_errors_match_kubernetes() {
        let first = |mut volume: Value| {
            volume["name"] = json!("v");
            let spec = json!({ "volumes": [volume] });
            let mut errors = Vec::new();
            check(&At::new(&spec, "spec"), Holder { name: "pod", is_pod: true }, &mut errors);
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
            assert_eq!(first(volume), error);
        }
    }
}

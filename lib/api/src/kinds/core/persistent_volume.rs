//! The strategy for PersistentVolume objects.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::persistent_volume_claim::{class, format_access_modes, or_unset, phase};
use crate::{
    check::{At, Errors},
    field::FieldError,
    internal,
    kinds::{
        common::{
            AGE, NAME, age, column, default, ensure_map, items, items_mut, name, restore_field,
        },
        kind::Kind,
        pod::check_node_selector,
        volume::{claim, sources},
        warnings,
    },
    names,
    object::{Pointer, meta, text},
};

/// The volume source fields of a PersistentVolume spec.
const SOURCES: [&str; 22] = [
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "flocker",
    "nfs",
    "rbd",
    "quobyte",
    "cephfs",
    "iscsi",
    "cinder",
    "fc",
    "flexVolume",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "scaleIO",
    "local",
    "storageos",
    "csi",
];

/// Legacy annotation, superseded by `spec.mountOptions`.
const MOUNT_OPTIONS_ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";
/// Volume sources that support the mount options annotation.
const SOURCES_WITH_MOUNT_OPTIONS: [&str; 13] = [
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "nfs",
    "rbd",
    "quobyte",
    "iscsi",
    "cinder",
    "cephfs",
    "azureFile",
    "vsphereVolume",
    "azureDisk",
    "photonPersistentDisk",
];

pub static PERSISTENT_VOLUME: Kind = Kind {
    defaults: |object| {
        if let Some(spec) = ensure_map(object, "spec") {
            default(spec, "persistentVolumeReclaimPolicy", "Retain");
            default(spec, "volumeMode", "Filesystem");
        }
        if let Some(spec) = ensure_map(object, "spec") {
            sources::set_defaults(spec);
        }
        if let Some(status) = ensure_map(object, "status") {
            default(status, "phase", "Pending");
        }
    },
    prepare_for_create: |object, now| {
        object["status"] = json!({"phase": "Pending", "lastPhaseTransitionTime": meta::time(now)});
    },
    complete_status: set_phase_transition_time,
    validate: check,
    validate_update: check_update,
    columns: &[
        NAME,
        column("Capacity", "string", 0, "Size of the volume."),
        column("Access Modes", "string", 0, "Access modes of the volume."),
        column(
            "Reclaim Policy",
            "string",
            0,
            "What happens to the volume when its claim is deleted.",
        ),
        column("Status", "string", 0, "Phase of the volume."),
        column("Claim", "string", 0, "Claim that it is bound to."),
        column("StorageClass", "string", 0, "StorageClass of the volume."),
        column("VolumeAttributesClass", "string", 0, "VolumeAttributesClass of the volume."),
        column("Reason", "string", 0, "Reason for the volume's phase."),
        AGE,
        column("VolumeMode", "string", 1, "Whether the volume is a file system or a block device."),
    ],
    cells: |object, now| {
        let claim = &object["spec"]["claimRef"];
        let claim = if claim.is_null() {
            String::new()
        } else {
            format!("{}/{}", text(claim, "/namespace"), text(claim, "/name"))
        };
        let capacity = text(object, "/spec/capacity/storage");
        vec![
            name(object),
            json!(if capacity.is_empty() { "0" } else { capacity }),
            json!(format_access_modes(object, "/spec/accessModes")),
            json!(text(object, "/spec/persistentVolumeReclaimPolicy")),
            phase(object),
            json!(claim),
            json!(class(object)),
            or_unset(object, "/spec/volumeAttributesClassName"),
            json!(text(object, "/status/reason")),
            age(object, now),
            or_unset(object, "/spec/volumeMode"),
        ]
    },
    warnings: warnings::for_persistent_volume,
    ..Kind::WITH_STATUS
};

/// Sets `lastPhaseTransitionTime` on a phase change, unless the client supplied a new value.
fn set_phase_transition_time(new: &mut Value, old: &Value, now: Timestamp) {
    const FIELD: &str = "lastPhaseTransitionTime";
    let phase_unchanged = text(new, "/status/phase") == text(old, "/status/phase");
    let new_time = &new["status"][FIELD];
    let old_time = &old["status"][FIELD];
    if phase_unchanged && new_time.is_null() {
        restore_field(&mut new["status"], &old["status"], FIELD);
    } else if !phase_unchanged && (new_time.is_null() || new_time == old_time) {
        new["status"][FIELD] = json!(meta::time(now));
    }
}

fn check(object: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    let portal = spec.get("iscsi.targetPortal").with_path("spec.iscsi.targetportal");
    sources::check_iscsi_portal(
        text(object, "/metadata/name"),
        &spec.get("iscsi"),
        &portal,
        errors,
    );
    spec.require_fields(&["accessModes"], errors);
    claim::check_access_modes(&spec.get("accessModes"), errors);
    let capacity = spec.get("capacity");
    if capacity.is_empty() {
        capacity.required("", errors);
    }
    if capacity.get("storage").is_absent() || capacity.len() > 1 {
        errors.push(FieldError::not_supported(&capacity.path, capacity.value, &["storage"]));
    }
    for (_, quantity) in spec.entries("capacity") {
        claim::check_capacity(&quantity, errors);
        claim::check_positive(&quantity, errors);
    }
    spec.get("persistentVolumeReclaimPolicy").one_of(&["Delete", "Recycle", "Retain"], errors);
    check_affinity(&spec, errors);
    check_sources(&spec, errors);
    spec.get("storageClassName").validate_if_non_empty(names::dns_subdomain, errors);
    spec.get("volumeMode").one_of(&["Block", "Filesystem"], errors);
    let attributes = spec.get("volumeAttributesClassName");
    if attributes.is_set() {
        if attributes.is_empty() {
            attributes.required("an empty string is disallowed", errors);
        }
        attributes.validate_if_non_empty(names::dns_subdomain, errors);
        if spec.get("csi").is_absent() {
            spec.get("csi")
                .required("has to be specified when using volumeAttributesClassName", errors);
        }
    }
    if meta::annotation(object, MOUNT_OPTIONS_ANNOTATION).is_some()
        && !SOURCES_WITH_MOUNT_OPTIONS.iter().any(|source| spec.get(source).is_set())
    {
        At::new(&Value::Null, format!("metadata.annotations.{MOUNT_OPTIONS_ANNOTATION}"))
            .forbidden("may not specify mount options for this volume type", errors);
    }
}

fn check_affinity(spec: &At<'_>, errors: &mut Errors) {
    let affinity = spec.get("nodeAffinity");
    match (affinity.is_set(), affinity.get("required")) {
        (true, required) if required.is_absent() => {
            required.required("must specify required node constraints", errors);
        }
        (true, required) => check_node_selector(&required, errors),
        (false, _) => {}
    }
}

fn check_sources(spec: &At<'_>, errors: &mut Errors) {
    let mut set_sources =
        SOURCES.iter().map(|kind| (*kind, spec.get(kind))).filter(|(_, source)| source.is_set());
    let Some((kind, source)) = set_sources.next() else {
        return spec.required("must specify a volume type", errors);
    };
    let error_path = if kind == "gcePersistentDisk" {
        spec.path.field("persistentDisk")
    } else {
        source.path.clone()
    };
    sources::check(kind, &source.with_path(error_path), true, errors);
    if kind == "local" && spec.get("nodeAffinity").is_absent() {
        spec.get("nodeAffinity").required("Local volume requires node affinity", errors);
    }
    // A `flexVolume` after the first source is validated instead of being rejected as a second
    // source.
    for (kind, source) in set_sources {
        if kind == "flexVolume" {
            sources::check(kind, &source, true, errors);
            continue;
        }
        spec.get(sources::duplicate_source_field(kind))
            .forbidden("may not specify more than 1 volume type", errors);
    }
    let path = spec.get("hostPath.path");
    let policy = spec.get("persistentVolumeReclaimPolicy");
    let is_root = path.text().starts_with('/')
        && path.text().split('/').all(|segment| matches!(segment, "" | "."));
    if is_root && policy.text() == "Recycle" {
        policy.forbidden("may not be 'recycle' for a hostPath mount of '/'", errors);
    }
}

/// Beta node labels and their GA replacements.
const BETA_TO_GA_LABELS: [(&str, &str); 5] = [
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
];

/// Returns `affinity` with beta label keys replaced wherever `updated` has the GA key at the same
/// position.
fn with_ga_labels(affinity: &Value, updated: &Value) -> Value {
    const TERMS: &str = "/required/nodeSelectorTerms";
    let mut affinity = affinity.clone();
    for (term, updated) in items_mut(&mut affinity, TERMS).zip(items(updated, TERMS)) {
        for list in ["/matchExpressions", "/matchFields"] {
            for (rule, updated) in items_mut(term, list).zip(items(updated, list)) {
                if BETA_TO_GA_LABELS
                    .iter()
                    .any(|(beta, ga)| rule["key"] == *beta && updated["key"] == *ga)
                {
                    rule["key"] = updated["key"].clone();
                }
            }
        }
    }
    affinity
}

fn check_update(new: &Value, old: &Value, errors: &mut Errors) {
    let source = |object: &Value| {
        let mut spec = object["spec"].clone();
        if let Some(csi) = spec.get_mut("csi").and_then(Value::as_object_mut)
            && old.at("/spec/csi/controllerExpandSecretRef").is_none()
        {
            csi.remove("controllerExpandSecretRef");
        }
        SOURCES.map(|source| spec[source].clone())
    };
    if source(new) != source(old) {
        let difference =
            internal::unified_diff("core.PersistentVolumeSource", &old["spec"], &new["spec"]);
        At::new(&Value::Null, "spec.persistentvolumesource").forbidden(
            format!("spec.persistentvolumesource is immutable after creation\n{difference}"),
            errors,
        );
    }
    At::new(&new["spec"]["volumeMode"], "volumeMode")
        .immutable(&At::new(&old["spec"]["volumeMode"], ""), errors);
    let affinity = &old["spec"]["nodeAffinity"];
    let updated = &new["spec"]["nodeAffinity"];
    if !affinity.is_null() && with_ga_labels(affinity, updated) != *updated {
        let detail = "field is immutable, except for updating from beta label to GA";
        errors.push(FieldError::invalid_as(
            "*core.VolumeNodeAffinity",
            "nodeAffinity",
            updated,
            detail,
        ));
    }
    let attributes = At::root(new).get("spec.volumeAttributesClassName");
    if attributes.is_absent() && !old["spec"]["volumeAttributesClassName"].is_null() {
        attributes.forbidden("update from non-nil value to nil is forbidden", errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn phase_change_sets_last_phase_transition_time() {
        const NOW: &str = "1970-01-01T00:00:00Z";
        let volume = |phase: &str, at: Option<&str>| {
            json!({
                "status": {"phase": phase, "lastPhaseTransitionTime": at},
            })
        };
        let old = volume("Available", Some("1969-01-01T00:00:00Z"));
        for (phase, submitted, expected) in [
            ("Available", None, "1969-01-01T00:00:00Z"),
            ("Bound", None, NOW),
            ("Bound", Some("1969-01-01T00:00:00Z"), NOW),
            ("Bound", Some("1969-06-01T00:00:00Z"), "1969-06-01T00:00:00Z"),
        ] {
            let mut new = volume(phase, submitted);
            PERSISTENT_VOLUME.complete_status(&mut new, &old, Timestamp::UNIX_EPOCH);
            assert_eq!(new["status"]["lastPhaseTransitionTime"], expected, "{phase} {submitted:?}");
        }
    }

    #[test]
    fn node_affinity_may_change_only_from_beta_to_ga_labels() {
        let volume = |key: &str, value: &str| {
            let terms =
                json!([{"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}]);
            json!({
                "spec": {
                    "capacity": {"storage": "1Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "local": {"path": "/data"},
                    "nodeAffinity": {"required": {"nodeSelectorTerms": terms}},
                },
            })
        };
        let old = volume("beta.kubernetes.io/arch", "amd64");
        assert_eq!(
            PERSISTENT_VOLUME.validate_update(&volume("kubernetes.io/arch", "amd64"), &old),
            vec![]
        );
        for other in [volume("kubernetes.io/os", "amd64"), volume("kubernetes.io/arch", "arm64")] {
            assert_eq!(PERSISTENT_VOLUME.validate_update(&other, &old)[0].field, "nodeAffinity");
        }
    }

    #[test]
    fn mount_options_annotation_requires_a_supporting_volume_source() {
        let rejected = |source: &str, value: Value| {
            let mut volume = json!({
                "metadata": {"name": "pv", "annotations": {MOUNT_OPTIONS_ANNOTATION: "ro"}},
                "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]},
            });
            volume["spec"][source] = value;
            PERSISTENT_VOLUME
                .validate(&volume)
                .into_iter()
                .map(|error| error.field)
                .collect::<Vec<_>>()
        };
        assert_eq!(rejected("nfs", json!({"server": "s", "path": "/"})), Vec::<String>::new());
        assert_eq!(
            rejected("hostPath", json!({"path": "/data"})),
            [format!("metadata.annotations.{MOUNT_OPTIONS_ANNOTATION}")]
        );
    }

    #[test]
    fn volume_has_exactly_one_immutable_source() {
        let old = json!({
            "metadata": {"name": "pv"},
            "spec": {
                "capacity": {"storage": "1Gi"},
                "accessModes": ["ReadWriteOnce"],
                "hostPath": {"path": "/data"},
                "persistentVolumeReclaimPolicy": "Retain",
                "volumeMode": "Filesystem",
            },
        });
        assert_eq!(PERSISTENT_VOLUME.validate(&old), vec![]);
        let mut new = old.clone();
        new["spec"]["nfs"] = json!({"server": "s", "path": "/"});
        let errors = PERSISTENT_VOLUME.validate_update(&new, &old);
        let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(texts[0], "spec.nfs: Forbidden: may not specify more than 1 volume type");
        assert!(texts[1].contains("is immutable after creation"));
        new["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete");
        new["spec"].as_object_mut().into_iter().for_each(|spec| drop(spec.remove("nfs")));
        assert_eq!(PERSISTENT_VOLUME.validate_update(&new, &old), vec![]);
    }
}

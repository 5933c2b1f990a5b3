//! The strategy for PersistentVolumeClaim objects, and the column helpers that it shares with
//! PersistentVolume.

use serde_json::{Value, json};

use crate::{
    check::{At, Errors, specs_equal_except, validate},
    field::FieldError,
    internal,
    kinds::{
        common::{AGE, NAME, age, column, default, ensure_map, items, name},
        kind::Kind,
        volume::claim,
        warnings,
    },
    names,
    object::{Pointer, meta, text},
    quantity::Quantity,
};

/// Access modes and their abbreviations in tables.
const ACCESS_MODES: [(&str, &str); 4] = [
    ("ReadWriteOnce", "RWO"),
    ("ReadOnlyMany", "ROX"),
    ("ReadWriteMany", "RWX"),
    ("ReadWriteOncePod", "RWOP"),
];
/// Valid values in `status.allocatedResourceStatuses`.
const RESIZE_STATUSES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];
/// Legacy annotation, superseded by `spec.storageClassName`.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const IMMUTABLE_SPEC: &str = "spec is immutable after creation except resources.requests and \
                              volumeAttributesClassName for bound claims";

pub static PERSISTENT_VOLUME_CLAIM: Kind = Kind {
    defaults: |object| {
        set_defaults(object);
        if let Some(status) = ensure_map(object, "status") {
            default(status, "phase", "Pending");
        }
    },
    prepare_for_create: |object, _now| {
        object["status"] = json!({"phase": "Pending"});
        normalize_data_source(object, None);
    },
    prepare_for_update: |new, old| normalize_data_source(new, Some(old)),
    validate: |object, errors| claim::check_spec(&At::root(object).get("spec"), errors),
    validate_update: check_update,
    validate_status: |new, _old, errors| check_status(&At::root(new).get("status"), errors),
    columns: &[
        NAME,
        column("Status", "string", 0, "Status of the claim."),
        column("Volume", "string", 0, "Volume that it is bound to."),
        column("Capacity", "string", 0, "Capacity of the bound volume."),
        column("Access Modes", "string", 0, "Access modes of the volume."),
        column("StorageClass", "string", 0, "StorageClass of the volume."),
        column("VolumeAttributesClass", "string", 0, "VolumeAttributesClass of the volume."),
        AGE,
        column("VolumeMode", "string", 1, "Whether the volume is a file system or a block device."),
    ],
    cells: |object, now| {
        let bound = !text(object, "/spec/volumeName").is_empty();
        let (capacity, modes) = match bound {
            true => (
                text(object, "/status/capacity/storage").to_owned(),
                format_access_modes(object, "/status/accessModes"),
            ),
            false => (String::new(), String::new()),
        };
        vec![
            name(object),
            phase(object),
            json!(text(object, "/spec/volumeName")),
            json!(if bound && capacity.is_empty() { "0" } else { capacity.as_str() }),
            json!(modes),
            json!(class(object)),
            or_unset(object, "/spec/volumeAttributesClassName"),
            age(object, now),
            or_unset(object, "/spec/volumeMode"),
        ]
    },
    warnings: warnings::for_persistent_volume_claim,
    ..Kind::WITH_STATUS
};

/// Applies the spec defaults of a PVC or a claim template.
pub fn set_defaults(claim: &mut Value) {
    if let Some(spec) = ensure_map(claim, "spec") {
        default(spec, "volumeMode", "Filesystem");
    }
}

/// Mirrors `dataSource` and `dataSourceRef` if only one is set.
///
/// Kubernetes drops a `dataSource` that is neither a PVC nor a VolumeSnapshot, and a
/// `dataSourceRef` with a namespace, after which the claim gets an empty volume. A new claim keeps
/// both here. An update drops them if the stored claim lacks them, so that the manifest of such a
/// claim still applies.
fn normalize_data_source(claim: &mut Value, old: Option<&Value>) {
    let is_cross_namespace = !text(claim, "/spec/dataSourceRef/namespace").is_empty();
    if is_cross_namespace && old.is_some_and(|old| old["spec"].get("dataSourceRef").is_none()) {
        claim["spec"]
            .as_object_mut()
            .into_iter()
            .for_each(|spec| drop(spec.remove("dataSourceRef")));
    }
    let source = claim["spec"].get("dataSource").cloned();
    let source_ref = claim["spec"].get("dataSourceRef").cloned();
    let old_has_no_source = old.is_some_and(|old| {
        ["dataSource", "dataSourceRef"].iter().all(|field| old["spec"].get(field).is_none())
    });
    let is_supported = |source: &Value| {
        let group = text(source, "/apiGroup");
        let kind = text(source, "/kind");
        matches!(
            (group, kind),
            ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
        )
    };
    match (source, source_ref) {
        (Some(source), None) if old_has_no_source && !is_supported(&source) => {
            claim["spec"]
                .as_object_mut()
                .into_iter()
                .for_each(|spec| drop(spec.remove("dataSource")));
        }
        (Some(source), None) => claim["spec"]["dataSourceRef"] = source,
        (None, Some(source_ref)) if text(&source_ref, "/namespace").is_empty() => {
            claim["spec"]["dataSource"] = source_ref;
        }
        _ => {}
    }
}

fn check_update(new: &Value, old: &Value, errors: &mut Errors) {
    let spec = At::root(new).get("spec");
    let bound = text(new, "/status/phase") == "Bound";
    let mut expected = old.clone();
    if text(old, "/spec/volumeName").is_empty() {
        copy_spec_field(&mut expected, new, "volumeName");
    }
    if may_set_storage_class(new, old, errors) {
        copy_spec_field(&mut expected, new, "storageClassName");
    }
    let mut updated = new.clone();
    if bound {
        updated["spec"]["resources"]["requests"]["storage"] =
            old["spec"]["resources"]["requests"]["storage"].clone();
        copy_spec_field(&mut expected, new, "volumeAttributesClassName");
    }
    if !specs_equal_except(&updated, &expected, &[]) {
        let difference = internal::unified_diff(
            "core.PersistentVolumeClaimSpec",
            &expected["spec"],
            &updated["spec"],
        );
        spec.forbidden(format!("{IMMUTABLE_SPEC}\n{difference}"), errors);
    }
    let size = |object: &Value, pointer: &str| {
        text(object, pointer).parse::<Quantity>().unwrap_or(Quantity::from_integer(0))
    };
    let requests = "/spec/resources/requests/storage";
    if size(new, requests) < size(old, requests)
        && size(new, requests) <= size(old, "/status/capacity/storage")
    {
        spec.get("resources.requests.storage")
            .forbidden("field can not be less than status.capacity", errors);
    }
    if new["spec"]["volumeMode"] != old["spec"]["volumeMode"] {
        At::new(&new["spec"]["volumeMode"], "volumeMode").invalid("field is immutable", errors);
    }
    if old.at("/status/currentVolumeAttributesClassName").is_some() {
        let class = spec.get("volumeAttributesClassName");
        if class.is_absent() {
            class.forbidden(
                "update to nil is forbidden when status.currentVolumeAttributesClassName is not \
                 nil",
                errors,
            );
        } else if class.is_empty() {
            class.forbidden(
                "update to empty string is forbidden when status.currentVolumeAttributesClassName \
                 is not nil",
                errors,
            );
        }
    }
}

/// Returns whether the update may set `storageClassName`: to assign a default class retroactively,
/// or to migrate the legacy annotation to the field. Reports any other change to the annotation.
fn may_set_storage_class(new: &Value, old: &Value, errors: &mut Errors) -> bool {
    let [new_annotation, old_annotation] =
        [new, old].map(|claim| meta::annotation(claim, CLASS_ANNOTATION));
    let class = new["spec"].get("storageClassName").and_then(Value::as_str);
    let is_newly_set = class.is_some() && old["spec"].get("storageClassName").is_none();
    let is_migrated = is_newly_set && class == old_annotation && new_annotation.is_none();
    if !is_migrated && new_annotation.unwrap_or_default() != old_annotation.unwrap_or_default() {
        let field = format!("metadata.annotations.{CLASS_ANNOTATION}");
        errors.push(FieldError::invalid(
            field,
            &json!(new_annotation.unwrap_or_default()),
            validate::IMMUTABLE,
        ));
    }
    is_newly_set && (old_annotation.is_none() || class == old_annotation)
}

/// Validates the capacity and resize fields of a PVC's status.
fn check_status(status: &At<'_>, errors: &mut Errors) {
    status.entries("capacity").for_each(|(_, quantity)| claim::check_capacity(&quantity, errors));
    let statuses = status.get("allocatedResourceStatuses");
    for (resource, resize) in status.entries("allocatedResourceStatuses") {
        check_resource_name(resource, &statuses, errors);
        if !RESIZE_STATUSES.contains(&resize.text()) {
            errors.push(FieldError::not_supported(
                &statuses.path,
                &json!(resource),
                &RESIZE_STATUSES,
            ));
        }
    }
    for (resource, quantity) in status.entries("allocatedResources") {
        if check_resource_name(resource, &status.get("allocatedResources"), errors) {
            claim::check_capacity(&quantity, errors);
        }
    }
}

/// Requires a resource name to be `storage` or to have a third-party domain prefix. Returns whether
/// it is valid.
fn check_resource_name(name: &str, at: &At<'_>, errors: &mut Errors) -> bool {
    let errors_before = errors.len();
    names::qualified_name(name)
        .into_iter()
        .for_each(|reason| at.invalid_value(&json!(name), reason, errors));
    if errors.len() == errors_before
        && name != "storage"
        && (!name.contains('/') || name.contains("kubernetes.io/"))
    {
        errors.push(FieldError::not_supported(&at.path, &json!(name), &["storage"]));
    }
    errors.len() == errors_before
}

fn copy_spec_field(to: &mut Value, from: &Value, field: &str) {
    match from["spec"].get(field) {
        Some(value) => to["spec"][field] = value.clone(),
        None => to["spec"].as_object_mut().into_iter().for_each(|spec| drop(spec.remove(field))),
    }
}

/// The Status cell: the phase, or `Terminating` during deletion.
pub(super) fn phase(object: &Value) -> Value {
    json!(if meta::is_deleting(object) { "Terminating" } else { text(object, "/status/phase") })
}

/// Abbreviates a list of access modes, such as `RWO,ROX`.
pub(super) fn format_access_modes(object: &Value, pointer: &str) -> String {
    let has = |mode: &str| items(object, pointer).any(|item| item == mode);
    let abbreviations =
        ACCESS_MODES.iter().filter(|(mode, _)| has(mode)).map(|(_, abbreviations)| *abbreviations);
    abbreviations.collect::<Vec<_>>().join(",")
}

/// The StorageClass name of a PVC or PV. The legacy annotation takes precedence over the field.
pub(super) fn class(object: &Value) -> &str {
    meta::annotation(object, CLASS_ANNOTATION)
        .unwrap_or_else(|| text(object, "/spec/storageClassName"))
}

pub(super) fn or_unset(object: &Value, pointer: &str) -> Value {
    let value = text(object, pointer);
    json!(if value.is_empty() { "<unset>" } else { value })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    fn claim() -> Value {
        json!({
            "metadata": {"name": "a"},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "volumeMode": "Filesystem",
                "storageClassName": "fast",
                "resources": {"requests": {"storage": "1Gi"}},
            },
            "status": {"phase": "Pending"},
        })
    }

    #[test]
    fn claim_requires_valid_access_modes_and_storage_request() {
        assert_eq!(PERSISTENT_VOLUME_CLAIM.validate(&claim()), vec![]);
        let errors = PERSISTENT_VOLUME_CLAIM
            .validate(&json!({"spec": {"accessModes": ["ReadWrite", "ReadWriteOncePod"]}}));
        let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
        assert!(
            texts[0].starts_with(
                "spec.accessModes: Unsupported value: \"ReadWrite\": supported values: "
            ),
            "{texts:?}"
        );
        assert_eq!(texts[1], "spec.resources[storage]: Required value");
    }

    #[test]
    fn data_source_must_match_data_source_ref() {
        let source = |name: &str| json!({"kind": "PersistentVolumeClaim", "name": name});
        let mut object = claim();
        object["spec"]["dataSource"] = source("a");
        object["spec"]["dataSourceRef"] = source("b");
        let actual: Vec<_> =
            PERSISTENT_VOLUME_CLAIM.validate(&object).iter().map(ToString::to_string).collect();
        assert_eq!(actual, ["spec: Invalid value: {}: must match dataSourceRef"]);
    }

    #[test]
    fn unsupported_data_source_is_kept_on_create_and_dropped_on_update() {
        let foreign =
            json!({"kind": "PersistentVolumeClaim", "name": "a", "namespace": "elsewhere"});
        let custom = json!({"apiGroup": "example.com", "kind": "Backup", "name": "a"});
        for (field, source) in [("dataSourceRef", foreign), ("dataSource", custom)] {
            let mut created = claim();
            created["spec"][field] = source.clone();
            let mut updated = created.clone();
            PERSISTENT_VOLUME_CLAIM.prepare_for_create(&mut created, jiff::Timestamp::UNIX_EPOCH);
            assert_eq!(created["spec"]["dataSourceRef"], source);
            assert!(PERSISTENT_VOLUME_CLAIM.validate(&created).is_empty());
            normalize_data_source(&mut updated, Some(&claim()));
            assert_eq!(updated, claim());
        }
    }

    #[test]
    fn storage_class_annotation_is_immutable_but_can_migrate_to_field() {
        let with = |annotation: Option<&str>, class: Option<&str>| {
            let mut claim = claim();
            claim["spec"]
                .as_object_mut()
                .into_iter()
                .for_each(|spec| drop(spec.remove("storageClassName")));
            claim["metadata"]["annotations"] =
                annotation.map_or(json!({}), |class| json!({ CLASS_ANNOTATION: class }));
            class.into_iter().for_each(|class| claim["spec"]["storageClassName"] = json!(class));
            claim
        };
        let old = with(Some("fast"), None);
        for (new, expected) in [
            (with(Some("fast"), Some("fast")), &[][..]),
            (with(None, Some("fast")), &[]),
            (
                with(Some("slow"), None),
                &["metadata.annotations.volume.beta.kubernetes.io/storage-class"],
            ),
            (with(Some("fast"), Some("slow")), &["spec"]),
        ] {
            let fields: Vec<_> = PERSISTENT_VOLUME_CLAIM
                .validate_update(&new, &old)
                .into_iter()
                .map(|error| error.field)
                .collect();
            assert_eq!(fields, expected, "{new}");
        }
    }

    #[test]
    fn status_rejects_invalid_capacity_and_allocated_resources() {
        let status = json!({
            "capacity": {"storage": "-1"},
            "allocatedResources": {"cpu": "1", "example.com/x": "1"},
            "allocatedResourceStatuses": {"storage": "Growing"},
        });
        let errors =
            PERSISTENT_VOLUME_CLAIM.validate_status_update(&json!({ "status": status }), &claim());
        let actual: Vec<_> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            actual[0],
            "status.capacity[storage]: Invalid value: -1: must be a valid resource quantity"
        );
        assert!(actual[1].starts_with(
            "status.allocatedResourceStatuses: Unsupported value: \"storage\": supported values: "
        ));
        assert_eq!(
            actual[2..],
            [
                "status.allocatedResources: Unsupported value: \"cpu\": supported values: \"storage\""
            ]
        );
    }

    #[test]
    fn storage_request_can_grow_only_when_bound() {
        let old = claim();
        let mut new = claim();
        new["spec"]["volumeName"] = json!("pv");
        assert_eq!(PERSISTENT_VOLUME_CLAIM.validate_update(&new, &old), vec![]);
        new["spec"]["resources"]["requests"]["storage"] = json!("2Gi");
        let errors = PERSISTENT_VOLUME_CLAIM.validate_update(&new, &old);
        assert!(
            errors[0].to_string().starts_with(&format!("spec: Forbidden: {IMMUTABLE_SPEC}\n@@ ")),
            "{}",
            errors[0]
        );
        new["status"]["phase"] = json!("Bound");
        assert_eq!(PERSISTENT_VOLUME_CLAIM.validate_update(&new, &old), vec![]);
    }
}

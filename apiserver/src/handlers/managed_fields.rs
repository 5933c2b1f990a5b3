//! Updates `managedFields` during a write: records the manager and subresource, and ignores the
//! fields that the subresource does not set.

use jiff::Timestamp;
use kontiki_api::{
    custom::field_versions::CrdVersions,
    field::FieldError,
    managed::{self, FieldSet, ObjectSchema, Writer},
    object::meta,
    registry::{Resource, versions::BuiltInVersions},
    resources::JOBS,
};
use serde_json::Value;

use super::write::WriteTarget;

/// Records `manager` as the owner of a new object's submitted and defaulted fields. Returns the
/// validation errors of any submitted `managedFields`.
pub fn record_create(
    resource: &Resource,
    object: &mut Value,
    manager: &str,
    now: Timestamp,
) -> Vec<FieldError> {
    let api_version = resource.key.api_version();
    let writer = Writer { manager, api_version: &api_version, subresource: "", now };
    let ignored =
        ignored_fields(resource, WriteTarget::Main).union(&placeholder_labels(resource, object));
    if let Some(served) = resource.strategy.custom() {
        served.with_object_schema(|schema| managed::create(schema, object, &ignored, &writer))
    } else if let Some(type_) = resource.type_() {
        with_request_version(resource, object, |object| {
            managed::create(&ObjectSchema::for_type(type_), object, &ignored, &writer)
        })
    } else {
        Vec::new()
    }
}

/// Runs `record` on the object converted to the request's version, then copies the resulting
/// `managedFields` back.
fn with_request_version<R>(
    resource: &Resource,
    object: &mut Value,
    record: impl FnOnce(&mut Value) -> R,
) -> R {
    if resource.conversion.is_none() {
        return record(object);
    }
    let mut served = resource.to_served(object.clone());
    let result = record(&mut served);
    meta::copy(object, &served, "managedFields");
    result
}

/// Records `manager` as the owner of the fields that an update changes, including defaulted ones.
/// Returns the validation errors of any submitted `managedFields`.
pub fn record_update(
    resource: &Resource,
    target: WriteTarget,
    old: &Value,
    new: &mut Value,
    manager: &str,
    now: Timestamp,
) -> Vec<FieldError> {
    let api_version = resource.key.api_version();
    let writer = Writer { manager, api_version: &api_version, subresource: target.name(), now };
    let ignored = ignored_fields(resource, target);
    if let Some(served) = resource.strategy.custom() {
        served.with_object_schema(|schema| {
            managed::update(schema, &CrdVersions(&served), old, new, &ignored, &writer)
        })
    } else if let Some(type_) = resource.type_() {
        let live = resource.as_served(old);
        let versions = BuiltInVersions(resource);
        with_request_version(resource, new, |new| {
            managed::update(
                &ObjectSchema::for_type(type_),
                &versions,
                &live,
                new,
                &ignored,
                &writer,
            )
        })
    } else {
        Vec::new()
    }
}

/// Metadata fields that a status update does not write; none for most kinds. `.` means all
/// metadata.
fn metadata_ignored_by_status(kind: &str) -> &'static [&'static str] {
    match kind {
        "Deployment" => &["labels"],
        "Pod" => &["deletionTimestamp", "ownerReferences"],
        "APIService"
        | "CustomResourceDefinition"
        | "FlowSchema"
        | "PriorityLevelConfiguration"
        | "ResourceClaim"
        | "ServiceCIDR"
        | "ValidatingAdmissionPolicy"
        | "VolumeAttachment" => &["."],
        _ => &[],
    }
}

/// Labels that the server generates from a Job's name and UID.
const GENERATED_LABELS: [&str; 4] = [
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-name",
    "controller-uid",
    "job-name",
];

/// A new Job's generated labels that are still empty placeholders. The client does not own them.
fn placeholder_labels(resource: &Resource, object: &Value) -> FieldSet {
    if resource.key != JOBS {
        return FieldSet::default();
    }
    let labels = meta::get(object, "labels");
    let is_placeholder = |label: &&str| {
        labels.and_then(|labels| labels.get(*label)).is_some_and(|value| value == "")
    };
    let paths: Vec<_> = GENERATED_LABELS
        .iter()
        .filter(|label| is_placeholder(label))
        .map(|label| ["metadata", "labels", *label])
        .collect();
    FieldSet::from_paths(&paths.iter().map(<[_; 3]>::as_slice).collect::<Vec<_>>())
}

/// The fields that an endpoint never writes, whatever the request contains.
#[must_use]
pub fn ignored_fields(resource: &Resource, target: WriteTarget) -> FieldSet {
    match target {
        // The spec of a CertificateSigningRequest is immutable.
        WriteTarget::Main if resource.key.kind == "CertificateSigningRequest" => {
            FieldSet::from_paths(&[&["spec"], &["status"]])
        }
        WriteTarget::Main | WriteTarget::Finalize if resource.subresource("status").is_some() => {
            FieldSet::from_paths(&[&["status"]])
        }
        WriteTarget::Subresource("approval") => {
            FieldSet::from_paths(&[&["spec"], &["status", "certificate"]])
        }
        WriteTarget::Main | WriteTarget::Finalize | WriteTarget::Subresource(_) => {
            FieldSet::default()
        }
        WriteTarget::Status => {
            if let Some(served) = resource.strategy.custom() {
                return served.non_status_fields();
            }
            let fields = resource.type_().map(|type_| type_.fields.as_slice()).unwrap_or_default();
            let metadata = metadata_ignored_by_status(resource.key.kind);
            let others = fields
                .iter()
                .map(|field| field.name)
                .filter(|name| !matches!(*name, "status" | "metadata"));
            let mut paths: Vec<Vec<&str>> = others.map(|name| vec![name]).collect();
            paths.extend(metadata.iter().map(|field| {
                if *field == "." { vec!["metadata"] } else { vec!["metadata", field] }
            }));
            if resource.key.kind == "CertificateSigningRequest" {
                paths.push(vec!["status", "conditions"]);
            }
            FieldSet::from_paths(&paths.iter().map(Vec::as_slice).collect::<Vec<_>>())
        }
    }
}

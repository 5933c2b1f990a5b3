//! The strategy for VolumeAttachment objects.

use serde_json::json;

use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::{
        common::{AGE, NAME, age, column, name},
        kind::Kind,
        volume::{claim, sources},
    },
    names,
    object::text,
};

const METADATA_BYTES_MAX: usize = 256 * 1024;
const MESSAGE_BYTES_MAX: usize = 1024;

pub static VOLUME_ATTACHMENT: Kind = Kind {
    metadata_kept_by_status: crate::strategy::USER_METADATA,
    prepare_for_create: |object, _now| object["status"] = json!({"attached": false}),
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        sources::check_driver(&spec.get("attacher"), errors);
        spec.get("nodeName").validate_with(names::dns_subdomain, errors);
        let source = spec.get("source");
        let volume = source.get("persistentVolumeName");
        let inline = source.get("inlineVolumeSpec");
        match (volume.is_set(), inline.is_set()) {
            (false, false) => {
                source.required(
                    "must specify exactly one of inlineVolumeSpec and persistentVolumeName",
                    errors,
                );
            }
            (true, true) => {
                source.forbidden(
                    "must specify exactly one of inlineVolumeSpec and persistentVolumeName",
                    errors,
                );
            }
            (true, false) => {
                if volume.is_empty() {
                    volume.required("must specify non empty persistentVolumeName", errors);
                }
                volume.validate_with(names::dns_subdomain, errors);
            }
            (false, true) => check_inline(&inline, errors),
        }
    },
    validate_update: |new, old, errors| {
        At::root(new).get("spec").immutable_as(
            "storage.VolumeAttachmentSpec",
            &At::root(old).get("spec"),
            errors,
        );
    },
    validate_status: |new, _old, errors| check_status(&At::root(new).get("status"), errors),
    columns: &[
        NAME,
        crate::strategy::Column {
            format: "name",
            ..column("Attacher", "string", 0, "Driver that attaches the volume.")
        },
        column("PV", "string", 0, "Volume that is attached."),
        column("Node", "string", 0, "Node that it is attached to."),
        column("Attached", "boolean", 0, "Whether it is attached."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            json!(text(object, "/spec/attacher")),
            json!(text(object, "/spec/source/persistentVolumeName")),
            json!(text(object, "/spec/nodeName")),
            json!(object["status"]["attached"].as_bool().unwrap_or(false)),
            age(object, now),
        ]
    },
    ..Kind::WITH_STATUS
};

/// Validates an `inlineVolumeSpec`. An inline volume has no PVC, so the fields used for binding are
/// forbidden.
fn check_inline(volume: &At<'_>, errors: &mut Errors) {
    const DETAIL: &str = "in the context of inline volumes";
    let csi = volume.get("csi");
    for field in
        ["claimRef", "capacity", "nodeAffinity", "storageClassName"].map(|field| volume.get(field))
    {
        if field.is_set() && !field.is_empty() {
            field.forbidden(format!("may not be specified {DETAIL}"), errors);
        }
    }
    match csi.is_set() {
        true => sources::check("csi", &csi, true, errors),
        false => csi.required(&format!("has to be specified {DETAIL}"), errors),
    }
    volume.require_fields(&["accessModes"], errors);
    claim::check_access_modes(&volume.get("accessModes"), errors);
    let policy = volume.get("persistentVolumeReclaimPolicy");
    let mode = volume.get("volumeMode");
    if !matches!(policy.text(), "" | "Retain") {
        policy.forbidden(format!("may only be Retain {DETAIL}"), errors);
    }
    if !matches!(mode.text(), "" | "Filesystem") {
        mode.forbidden(
            format!("may not specify volumeMode other than Filesystem {DETAIL}"),
            errors,
        );
    }
}

fn check_status(status: &At<'_>, errors: &mut Errors) {
    let metadata = status.get("attachmentMetadata");
    let total_bytes: usize =
        status.entries("attachmentMetadata").map(|(key, value)| key.len() + value.len()).sum();
    if total_bytes > METADATA_BYTES_MAX {
        errors.push(FieldError::too_long(&metadata.path, METADATA_BYTES_MAX));
    }
    for error in ["attachError", "detachError"].map(|field| status.get(field)) {
        let message = error.get("message");
        let code = error.get("errorCode");
        if message.len() > MESSAGE_BYTES_MAX {
            // Kubernetes reports the metadata limit here instead of the message limit.
            errors.push(FieldError::too_long(&message.path, METADATA_BYTES_MAX));
        }
        if code.number().is_some_and(|code| code < 0) {
            code.invalid(format!("must be between 0 and {}, inclusive", i32::MAX), errors);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn source_is_a_persistent_volume_or_inline_csi_volume() {
        let fields = |source: serde_json::Value| {
            let attachment =
                json!({"spec": {"attacher": "a.b", "nodeName": "n", "source": source}});
            VOLUME_ATTACHMENT
                .validate(&attachment)
                .into_iter()
                .map(|error| error.field)
                .collect::<Vec<_>>()
        };
        let csi = json!({"driver": "a.b", "volumeHandle": "v"});
        assert_eq!(fields(json!({"persistentVolumeName": "pv"})), Vec::<String>::new());
        assert_eq!(
            fields(json!({"inlineVolumeSpec": {"csi": csi, "accessModes": ["ReadWriteOnce"]}})),
            Vec::<String>::new()
        );
        let inline = "spec.source.inlineVolumeSpec";
        assert_eq!(
            fields(json!({"inlineVolumeSpec": {"accessModes": ["ReadWriteOnce"]}})),
            [format!("{inline}.csi")]
        );
    }

    #[test]
    fn attach_error_message_is_limited_to_1024_bytes() {
        let status = |message: &str| {
            json!({
                "status": {"attached": false, "attachError": {"message": message}},
            })
        };
        assert_eq!(
            VOLUME_ATTACHMENT.validate_status_update(&status(&"x".repeat(1024)), &json!({})),
            vec![]
        );
        let errors =
            VOLUME_ATTACHMENT.validate_status_update(&status(&"x".repeat(1025)), &json!({}));
        assert_eq!(
            errors[0].to_string(),
            "status.attachError.message: Too long: may not be more than 262144 bytes"
        );
    }
}

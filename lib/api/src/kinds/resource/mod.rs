//! Kinds in the `resource.k8s.io` API group: ResourceClaims and their templates, DeviceClasses and
//! ResourceSlices.

mod capacity;
mod claim;
mod claim_status;
mod device;
mod slice;

use serde_json::json;

use super::{
    common::{AGE, NAME, age, column, name},
    kind::Kind,
    pod::requirements,
    volume,
};
use crate::check::At;
use crate::object::{Pointer, meta, text};

pub static DEVICE_CLASS: Kind = Kind {
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        claim::check_selectors(&spec.get("selectors"), errors);
        claim::check_configurations(&spec.get("config"), errors);
        let extended = spec.get("extendedResourceName");
        if extended.is_set() && !requirements::is_extended(extended.text()) {
            extended.invalid("must be a valid extended resource name", errors);
        }
    },
    ..Kind::WITH_GENERATION
};

pub static RESOURCE_CLAIM: Kind = Kind {
    metadata_kept_by_status: crate::strategy::USER_METADATA,
    defaults: |object| {
        if let Some(spec) = object.get_mut("spec") {
            claim::set_defaults(spec);
        }
    },
    validate: |object, errors| claim::check(&At::root(object).get("spec"), errors),
    validate_on_create_only: true,
    complete_status: |new, old, _now| claim_status::drop_deallocated_devices(new, old),
    validate_status: claim_status::check,
    validate_update: |new, old, errors| {
        At::root(new).get("spec").immutable_as(
            "resource.ResourceClaimSpec",
            &At::root(old).get("spec"),
            errors,
        );
    },
    columns: &[NAME, column("State", "string", 0, "Status of the claim."), AGE],
    cells: |object, now| {
        let deleted = meta::is_deleting(object);
        let allocated = !object["status"]["allocation"].is_null();
        let reserved =
            object["status"]["reservedFor"].as_array().is_some_and(|list| !list.is_empty());
        let states = [
            ("deleted", deleted),
            ("pending", !allocated && !deleted),
            ("allocated", allocated),
            ("reserved", allocated && reserved),
        ];
        let states: Vec<_> =
            states.into_iter().filter(|(_, applies)| *applies).map(|(state, _)| state).collect();
        vec![name(object), json!(states.join(",")), age(object, now)]
    },
    ..Kind::WITH_STATUS
};

pub static RESOURCE_CLAIM_TEMPLATE: Kind = Kind {
    defaults: |object| {
        if let Some(spec) = object.at_mut("/spec/spec") {
            claim::set_defaults(spec);
        }
    },
    validate: |object, errors| {
        volume::claim::check_template_metadata(&At::root(object).get("spec.metadata"), errors);
        claim::check(&At::root(object).get("spec.spec"), errors);
    },
    validate_update: |new, old, errors| {
        At::root(new).get("spec").immutable_as(
            "resource.ResourceClaimTemplateSpec",
            &At::root(old).get("spec"),
            errors,
        );
    },
    ..Kind::NEW
};

pub static RESOURCE_SLICE: Kind = Kind {
    prepare_for_create: slice::set_taint_timestamps,
    complete_update: |_subresource, new, _old, now| slice::set_taint_timestamps(new, now),
    validate: slice::check,
    validate_update: slice::check_update,
    warnings: |object, _| {
        let driver = text(object, "/spec/driver");
        let detail =
            format!("driver names should be lowercase; {driver:?} contains uppercase characters");
        (driver != driver.to_lowercase())
            .then(|| format!("spec.driver: {detail}"))
            .into_iter()
            .collect()
    },
    selectable_fields: &["spec.nodeName", "spec.driver"],
    columns: &[
        NAME,
        column("Node", "string", 0, "Node that has the devices."),
        column("Driver", "string", 0, "Driver that manages the devices."),
        column("Pool", "string", 0, "Pool that the devices belong to."),
        AGE,
    ],
    cells: |object, now| {
        let field = |pointer: &str| json!(text(object, pointer));
        vec![
            name(object),
            field("/spec/nodeName"),
            field("/spec/driver"),
            field("/spec/pool/name"),
            age(object, now),
        ]
    },
    ..Kind::WITH_GENERATION
};

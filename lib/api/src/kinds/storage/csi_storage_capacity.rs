//! The strategy for CSIStorageCapacity objects.

use serde_json::json;

use crate::{
    check::At,
    kinds::{
        common::{NAME, column, name},
        kind::Kind,
        warnings,
    },
    names,
    object::text,
};

pub static CSI_STORAGE_CAPACITY: Kind = Kind {
    validate: |object, errors| {
        let root = At::root(object);
        root.get("nodeTopology").label_selector(errors);
        let class = root.get("storageClassName");
        names::dns_subdomain(class.text())
            .into_iter()
            .for_each(|reason| class.invalid(reason, errors));
        root.get("capacity").quantity(errors);
    },
    validate_update: |new, old, errors| {
        for field in ["nodeTopology", "storageClassName"] {
            At::root(new).get(field).immutable(&At::root(old).get(field), errors);
        }
    },
    columns: &[NAME, column("Created At", "date", 0, "When the object was created.")],
    cells: |object, _now| vec![name(object), json!(text(object, "/metadata/creationTimestamp"))],
    warnings: warnings::for_csi_storage_capacity,
    ..Kind::NEW
};

//! The strategy for CSINode objects.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    check::At,
    field::FieldError,
    kinds::{
        common::{AGE, NAME, age, column, items, name},
        kind::Kind,
    },
    names,
};

const NODE_ID_BYTES_MAX: usize = 256;
const DRIVER_NAME_BYTES_MAX: usize = 63;

pub static CSI_NODE: Kind = Kind {
    validate: |object, errors| {
        let mut seen = BTreeSet::new();
        for driver in At::root(object).items("spec.drivers") {
            let name = driver.get("name");
            let id = driver.get("nodeID");
            // Driver names may contain uppercase letters.
            name.require_valid_name(|name| names::dns_subdomain(&name.to_lowercase()), errors);
            if name.len() > DRIVER_NAME_BYTES_MAX {
                errors.push(FieldError::too_long(&name.path, DRIVER_NAME_BYTES_MAX));
            }
            if id.must_be_set(errors) && id.len() > NODE_ID_BYTES_MAX {
                id.invalid(format!("must be {NODE_ID_BYTES_MAX} characters or less"), errors);
            }
            driver.get("allocatable.count").not_negative(errors);
            if !seen.insert(name.text().to_owned()) {
                name.duplicate(errors);
            }
            let mut keys = BTreeSet::new();
            for key in driver.items("topologyKeys") {
                let at = At::new(key.value, &driver.path);
                if !keys.insert(key.text().to_owned()) {
                    at.duplicate(errors);
                }
                names::qualified_name(key.text())
                    .into_iter()
                    .for_each(|reason| at.invalid(reason, errors));
            }
        }
    },
    validate_update: |new, old, errors| {
        let immutable_fields = |driver: &Value| {
            let mut driver = driver.clone();
            driver
                .as_object_mut()
                .into_iter()
                .for_each(|driver| drop(driver.remove("allocatable")));
            driver
        };
        for driver in items(new, "/spec/drivers") {
            let old_driver =
                items(old, "/spec/drivers").find(|old_driver| old_driver["name"] == driver["name"]);
            if let Some(old_driver) = old_driver {
                At::new(&immutable_fields(driver), "spec.drivers")
                    .immutable(&At::new(&immutable_fields(old_driver), ""), errors);
            }
        }
    },
    columns: &[NAME, column("Drivers", "integer", 0, "Number of drivers on the node."), AGE],
    cells: |object, now| {
        vec![name(object), json!(items(object, "/spec/drivers").count()), age(object, now)]
    },
    ..Kind::NEW
};

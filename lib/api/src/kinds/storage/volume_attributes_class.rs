//! The strategy for VolumeAttributesClass objects.

use serde_json::{Value, json};

use super::storage_class::{check_driver, check_parameters};
use crate::check::{At, Errors};
use crate::kinds::{
    common::{AGE, NAME, age, column, name},
    kind::Kind,
};
use crate::object::text;

pub static VOLUME_ATTRIBUTES_CLASS: Kind = Kind {
    validate: check,
    validate_on_create_only: true,
    validate_update: |new, old, errors| {
        for field in
            ["driverName", "parameters"].into_iter().filter(|field| new[*field] != old[*field])
        {
            At::root(new)
                .get(field)
                .forbidden(format!("updates to {field} are forbidden."), errors);
        }
        check(new, errors);
    },
    columns: &[
        NAME,
        column("DriverName", "string", 0, "CSI driver that the attributes apply to."),
        AGE,
    ],
    cells: |object, now| vec![name(object), json!(text(object, "/driverName")), age(object, now)],
    ..Kind::NEW
};

fn check(class: &Value, errors: &mut Errors) {
    let root = At::root(class);
    check_driver(&root.get("driverName"), errors);
    check_parameters(&root.get("parameters"), errors);
    if root.get("parameters").is_empty() {
        root.get("parameters").required("must contain at least one key/value pair", errors);
    }
}

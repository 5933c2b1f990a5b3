//! The strategy for ControllerRevision objects.

use serde_json::{Value, json};

use crate::check::At;
use crate::kinds::{
    common::{AGE, NAME, age, column, items, name},
    kind::Kind,
};
use crate::object::text;

pub static CONTROLLER_REVISION: Kind = Kind {
    validate: |object, errors| {
        let root = At::root(object);
        root.get("revision").not_negative(errors);
        let data = root.get("data");
        match data.value {
            Value::Null => data.required("data is mandatory", errors),
            Value::Object(_) => {}
            _ => data.required("data must be a valid JSON object", errors),
        }
    },
    validate_update: |new, old, errors| {
        At::root(new).get("data").immutable(&At::root(old).get("data"), errors);
    },
    columns: &[
        NAME,
        column("Controller", "string", 0, "Controller that owns the revision."),
        column("Revision", "string", 0, "Number of the revision."),
        AGE,
    ],
    cells: |object, now| {
        let revision = object["revision"].as_i64().unwrap_or(0);
        vec![name(object), json!(format_controller(object)), json!(revision), age(object, now)]
    },
    ..Kind::NEW
};

/// Formats the object's controller reference, such as `statefulset.apps/web`.
fn format_controller(object: &Value) -> String {
    let Some(owner) =
        items(object, "/metadata/ownerReferences").find(|owner| owner["controller"] == true)
    else {
        return "<none>".to_owned();
    };
    let group = text(owner, "/apiVersion")
        .split_once('/')
        .map_or(String::new(), |(group, _)| format!(".{group}"));
    format!("{}{group}/{}", text(owner, "/kind"), text(owner, "/name")).to_lowercase()
}

//! Kinds in the `node.k8s.io` API group: RuntimeClass.

use std::collections::BTreeSet;

use serde_json::json;

use super::{
    common::{AGE, NAME, age, column, name},
    kind::Kind,
    pod::{check_tolerations, requirements},
    warnings,
};
use crate::{
    check::{At, validate},
    names,
    object::text,
};

pub static RUNTIME_CLASS: Kind = Kind {
    validate: |object, errors| {
        let root = At::root(object);
        root.get("handler").require_valid_name(names::dns_label, errors);
        for (name, amount) in root.entries("overhead.podFixed") {
            requirements::check_limit(
                name,
                &amount.with_path(format!("overhead.limits[{name}]")),
                errors,
            );
        }
        let selector = root.get("scheduling.nodeSelector");
        validate::labels(Some(selector.value), &selector.path, errors);
        check_tolerations(&root.get("scheduling"), errors);
        let mut seen = BTreeSet::new();
        for toleration in root.items("scheduling.tolerations") {
            if !seen.insert(
                ["key", "operator", "value", "effect"].map(|field| toleration.get(field).text()),
            ) {
                toleration.duplicate_as("core.Toleration", errors);
            }
        }
    },
    validate_update: |new, old, errors| {
        At::root(new).get("handler").immutable(&At::root(old).get("handler"), errors);
    },
    columns: &[
        NAME,
        column("Handler", "string", 0, "Name of the handler that runs its pods."),
        AGE,
    ],
    cells: |object, now| vec![name(object), json!(text(object, "/handler")), age(object, now)],
    warnings: warnings::for_runtime_class,
    ..Kind::NEW
};

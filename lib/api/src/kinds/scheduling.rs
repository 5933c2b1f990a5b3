//! Kinds in the `scheduling.k8s.io` API group: PriorityClass.

use serde_json::json;

use super::{
    common::{AGE, NAME, age, column, default, name},
    kind::Kind,
};
use crate::check::At;
use crate::object::{meta, text};

/// Maximum value of a user-defined PriorityClass.
const USER_VALUE_MAX: i64 = 1_000_000_000;
const SYSTEM_PREFIX: &str = "system-";
/// The built-in system PriorityClasses and their values.
const SYSTEM_CLASSES: [(&str, i64); 2] =
    [("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];

/// Whether `name` is one of the built-in system PriorityClasses.
#[must_use]
pub fn is_system(name: &str) -> bool {
    SYSTEM_CLASSES.iter().any(|(system_name, _)| *system_name == name)
}

pub static PRIORITY_CLASS: Kind = Kind {
    defaults: |object| {
        if let Some(object) = object.as_object_mut() {
            default(object, "preemptionPolicy", "PreemptLowerPriority");
        }
    },
    validate: |object, errors| {
        let root = At::root(object);
        let name = meta::name(object);
        let value = root.get("value");
        if name.starts_with(SYSTEM_PREFIX) {
            let system_class = SYSTEM_CLASSES.iter().find(|(system_name, _)| *system_name == name);
            let violation = match system_class {
                None => Some(format!("{name} is not a known system priority class")),
                Some((_, expected)) if value.number() != Some(*expected) => {
                    Some(format!("value of {name} PriorityClass must be {expected}"))
                }
                Some(_) if object["globalDefault"] == true => {
                    Some(format!("globalDefault of {name} PriorityClass must be false"))
                }
                Some(_) => None,
            };
            if let Some(violation) = violation {
                let detail = format!(
                    "priority class names with '{SYSTEM_PREFIX}' prefix are reserved for system \
                     use only. error: {violation}"
                );
                root.get("metadata.name").forbidden(detail, errors);
            }
        } else if value.number().is_some_and(|number| number > USER_VALUE_MAX) {
            value.forbidden(
                format!("maximum allowed value of a user defined priority is {USER_VALUE_MAX}"),
                errors,
            );
        }
        root.get("preemptionPolicy").one_of(&["PreemptLowerPriority", "Never"], errors);
    },
    // The generation is set on create and never incremented.
    prepare_for_create: |object, _now| meta::set(object, "generation", 1),
    validate_on_create_only: true,
    validate_update: |new, old, errors| {
        let new = At::root(new);
        let old = At::root(old);
        if new.get("value").number().unwrap_or(0) != old.get("value").number().unwrap_or(0) {
            new.get("value").forbidden("may not be changed in an update.", errors);
        }
        new.get("preemptionPolicy").immutable(&old.get("preemptionPolicy"), errors);
    },
    columns: &[
        NAME,
        column("Value", "integer", 0, "Priority of the pods; a higher value is more important."),
        column("Global-Default", "boolean", 0, "Whether this is the default class for pods."),
        AGE,
        column("PreemptionPolicy", "string", 0, "Whether its pods may preempt other pods."),
    ],
    cells: |object, now| {
        vec![
            name(object),
            json!(object["value"].as_i64().unwrap_or(0)),
            json!(object["globalDefault"].as_bool().unwrap_or(false)),
            age(object, now),
            json!(text(object, "/preemptionPolicy")),
        ]
    },
    ..Kind::NEW
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn system_names_and_values_are_reserved_and_value_is_immutable() {
        let class = |name: &str, value: i64| json!({"metadata": {"name": name}, "value": value});
        assert_eq!(PRIORITY_CLASS.validate(&class("high", 1000)), vec![]);
        assert_eq!(PRIORITY_CLASS.validate(&class("system-node-critical", 2_000_001_000)), vec![]);
        assert_eq!(PRIORITY_CLASS.validate(&class("system-x", 1))[0].field, "metadata.name");
        assert_eq!(PRIORITY_CLASS.validate(&class("high", 2_000_000_000))[0].field, "value");
        let errors = PRIORITY_CLASS.validate_update(&class("high", 1), &class("high", 2));
        assert_eq!(errors[0].to_string(), "value: Forbidden: may not be changed in an update.");
    }
}

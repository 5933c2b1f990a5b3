//! The strategy for StorageClass objects.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::{
        common::{AGE, NAME, age, column, default},
        kind::Kind,
        warnings,
    },
    names,
    object::{meta, text},
};

/// Maximum number of parameters.
const PARAMETERS_MAX: usize = 512;
/// Maximum total size of parameter keys and values.
const PARAMETERS_BYTES_MAX: usize = 256 * 1024;
const DEFAULT_ANNOTATIONS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

pub static STORAGE_CLASS: Kind = Kind {
    defaults: |object| {
        let Some(object) = object.as_object_mut() else { return };
        default(object, "reclaimPolicy", "Delete");
        default(object, "volumeBindingMode", "Immediate");
    },
    validate: |object, errors| {
        let root = At::root(object);
        check_driver(&root.get("provisioner"), errors);
        check_parameters(&root.get("parameters"), errors);
        if !root.get("reclaimPolicy").is_empty() {
            root.get("reclaimPolicy").one_of(&["Delete", "Retain"], errors);
        }
        root.get("volumeBindingMode").one_of(&["Immediate", "WaitForFirstConsumer"], errors);
        check_topologies(&root.get("allowedTopologies"), errors);
    },
    validate_update: |new, old, errors| {
        for field in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
            At::root(new).get(field).immutable(&At::root(old).get(field), errors);
        }
    },
    columns: &[
        NAME,
        column("Provisioner", "string", 0, "Provisioner that creates the volumes."),
        column("ReclaimPolicy", "string", 0, "What happens to a volume when its claim is deleted."),
        column("VolumeBindingMode", "string", 0, "When claims are bound."),
        column("AllowVolumeExpansion", "string", 0, "Whether volumes can be expanded."),
        AGE,
    ],
    cells: |object, now| {
        let mut name = meta::name(object).to_owned();
        if DEFAULT_ANNOTATIONS.iter().any(|key| meta::annotation(object, key) == Some("true")) {
            name += " (default)";
        }
        vec![
            json!(name),
            json!(text(object, "/provisioner")),
            json!(text(object, "/reclaimPolicy")),
            json!(text(object, "/volumeBindingMode")),
            json!(object["allowVolumeExpansion"].as_bool().unwrap_or(false)),
            age(object, now),
        ]
    },
    warnings: warnings::for_storage_class,
    ..Kind::NEW
};

/// Validates `allowedTopologies` and rejects duplicate terms.
fn check_topologies(terms: &At<'_>, errors: &mut Errors) {
    let mut seen = Vec::new();
    for term in terms.elements() {
        let mut keys = BTreeMap::new();
        for expression in term.items("matchLabelExpressions") {
            let key = expression.get("key");
            let values = expression.get("values");
            if values.is_empty() {
                values.required("", errors);
            }
            names::qualified_name(key.text())
                .into_iter()
                .for_each(|reason| key.invalid(reason, errors));
            let mut set = BTreeSet::new();
            values
                .elements()
                .filter(|value| !set.insert(value.text()))
                .for_each(|value| value.duplicate(errors));
            if keys.insert(key.text(), set).is_some() {
                key.duplicate(errors);
            }
        }
        // An empty term is reported as a duplicate.
        if keys.is_empty() || seen.contains(&keys) {
            errors.push(FieldError::duplicate(term.get("matchLabelExpressions").path, &json!("")));
        }
        seen.push(keys);
    }
}

/// Validates a provisioner or driver name, ignoring case.
pub(super) fn check_driver(at: &At<'_>, errors: &mut Errors) {
    if at.must_be_set(errors) {
        let lower = at.text().to_lowercase();
        names::qualified_name(&lower)
            .into_iter()
            .for_each(|reason| at.invalid_value(&json!(lower), reason, errors));
    }
}

/// Validates the number, keys and total size of provisioner parameters.
pub(super) fn check_parameters(at: &At<'_>, errors: &mut Errors) {
    let entries = || at.value.as_object().into_iter().flatten();
    if at.len() > PARAMETERS_MAX {
        errors.push(FieldError::too_long(&at.path, PARAMETERS_MAX));
        return;
    }
    if entries().any(|(key, _)| key.is_empty()) {
        At::new(&json!(""), &at.path).invalid("field can not be empty.", errors);
    }
    if entries().map(|(key, value)| key.len() + value.as_str().map_or(0, str::len)).sum::<usize>()
        > PARAMETERS_BYTES_MAX
    {
        errors.push(crate::field::FieldError::too_long(&at.path, PARAMETERS_BYTES_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn reclaim_policy_is_immutable_but_volume_expansion_is_mutable() {
        let mut old = json!({"metadata": {"name": "fast"}, "provisioner": "example.com/disk"});
        STORAGE_CLASS.set_defaults(&mut old);
        assert_eq!(STORAGE_CLASS.validate(&old), vec![]);
        let mut new = old.clone();
        new["reclaimPolicy"] = json!("Retain");
        new["allowVolumeExpansion"] = json!(true);
        let errors = STORAGE_CLASS.validate_update(&new, &old);
        assert_eq!(
            errors[0].to_string(),
            "reclaimPolicy: Invalid value: \"Retain\": field is immutable"
        );
        assert_eq!(errors.len(), 1);
    }
}

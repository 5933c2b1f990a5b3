//! Conversion of a CRD from `apiextensions.k8s.io/v1beta1`, the version in which kube-apiserver
//! stores it, to v1.
//!
//! In v1beta1, settings that all versions of a CRD share are at the top level of the spec instead
//! of in each version.

use serde_json::{Map, Value, json};

use super::rename;

/// Top-level spec fields in v1beta1, with their per-version names in v1.
const SHARED_FIELDS: [(&str, &str); 4] = [
    ("validation", "schema"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];
/// Conversion webhook fields in v1beta1, with their names under `webhook` in v1.
const WEBHOOK_FIELDS: [(&str, &str); 2] = [
    ("webhookClientConfig", "clientConfig"),
    ("conversionReviewVersions", "conversionReviewVersions"),
];

/// Converts a v1beta1 CRD to v1.
pub fn from_v1beta1(mut crd: Value) -> Value {
    crd["apiVersion"] = "apiextensions.k8s.io/v1".into();
    let Some(spec) = crd.get_mut("spec").and_then(Value::as_object_mut) else {
        return crd;
    };
    // `preserveUnknownFields` defaults to true in v1beta1 but false in v1. Set it explicitly, or
    // the objects' unknown fields would be pruned.
    match spec.get("preserveUnknownFields") {
        Some(Value::Bool(false)) => drop(spec.remove("preserveUnknownFields")),
        Some(_) => {}
        None => drop(spec.insert("preserveUnknownFields".to_owned(), true.into())),
    }
    let legacy_version = spec.remove("version");
    let shared = SHARED_FIELDS.map(|(v1beta1_name, v1_name)| (v1_name, spec.remove(v1beta1_name)));
    let has_no_versions = objects_in(spec, "versions").next().is_none();
    if has_no_versions && let Some(name) = legacy_version {
        spec.insert(
            "versions".to_owned(),
            json!([{ "name": name, "served": true, "storage": true }]),
        );
    }
    for version in objects_in(spec, "versions") {
        let shared_fields =
            shared.iter().filter_map(|(field, value)| Some(((*field).to_owned(), value.clone()?)));
        version.extend(shared_fields);
        objects_in(version, "additionalPrinterColumns")
            .for_each(|column| rename(column, "JSONPath", "jsonPath"));
    }
    if let Some(conversion) = spec.get_mut("conversion").and_then(Value::as_object_mut) {
        let moved = WEBHOOK_FIELDS.into_iter().filter_map(|(v1beta1_name, v1_name)| {
            Some((v1_name.to_owned(), conversion.remove(v1beta1_name)?))
        });
        let webhook: Map<String, Value> = moved.collect();
        if !webhook.is_empty() {
            conversion.insert("webhook".to_owned(), Value::Object(webhook));
        }
    }
    crd
}

/// The objects in the array field `list`.
fn objects_in<'v>(
    object: &'v mut Map<String, Value>,
    list: &str,
) -> impl Iterator<Item = &'v mut Map<String, Value>> {
    object
        .get_mut(list)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_level_fields_are_copied_into_each_version() {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let old = json!({
            "kind": "CustomResourceDefinition",
            "apiVersion": "apiextensions.k8s.io/v1beta1",
            "spec": {
                "group": "a.io",
                "version": "v1",
                "preserveUnknownFields": false,
                "validation": schema,
                "subresources": {"status": {}},
                "versions": [
                    {"name": "v1", "served": true, "storage": true},
                    {
                        "name": "v2",
                        "served": true,
                        "storage": false,
                        "additionalPrinterColumns": [{"name": "A", "JSONPath": ".a"}],
                    },
                ],
                "conversion": {
                    "strategy": "Webhook",
                    "webhookClientConfig": {"url": "https://a"},
                    "conversionReviewVersions": ["v1"],
                },
            },
        });
        let expected = json!({
            "kind": "CustomResourceDefinition",
            "apiVersion": "apiextensions.k8s.io/v1",
            "spec": {
                "group": "a.io",
                "versions": [
                    {
                        "name": "v1",
                        "served": true,
                        "storage": true,
                        "schema": schema,
                        "subresources": {"status": {}},
                    },
                    {
                        "name": "v2",
                        "served": true,
                        "storage": false,
                        "schema": schema,
                        "subresources": {"status": {}},
                        "additionalPrinterColumns": [{"name": "A", "jsonPath": ".a"}],
                    },
                ],
                "conversion": {
                    "strategy": "Webhook",
                    "webhook": {
                        "clientConfig": {"url": "https://a"},
                        "conversionReviewVersions": ["v1"],
                    },
                },
            },
        });
        assert_eq!(from_v1beta1(old), expected);
    }

    #[test]
    fn single_version_field_becomes_versions_list() {
        let old = json!({
            "spec": {
                "version": "v1alpha1",
                "additionalPrinterColumns": [{"name": "A", "JSONPath": ".a"}],
            },
        });
        let columns = json!([{"name": "A", "jsonPath": ".a"}]);
        let versions = json!([{
            "name": "v1alpha1",
            "served": true,
            "storage": true,
            "additionalPrinterColumns": columns,
        }]);
        assert_eq!(
            from_v1beta1(old)["spec"],
            json!({"versions": versions, "preserveUnknownFields": true})
        );
    }
}

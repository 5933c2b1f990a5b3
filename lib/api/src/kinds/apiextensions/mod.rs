//! The strategy for CustomResourceDefinition objects.
//!
//! <https://kubernetes.io/docs/reference/kubernetes-api/extend-resources/custom-resource-definition-v1/>

mod conversion;
mod extensions;
mod field_path;
mod keywords;
mod schema;
mod versions;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    common::{NAME, column, default, ensure_map, items, items_mut, name},
    kind::Kind,
};
use crate::{
    check::{At, Errors},
    custom::{
        approval::{APPROVAL_ANNOTATION, Approval},
        ca_bundle, formats,
        schema::Schema,
    },
    field::FieldError,
    names,
    object::{Pointer, meta, text},
    strategy::Column,
};

const COLUMNS: &[Column] = &[NAME, column("Created At", "date", 0, "When the object was created.")];

/// Reserved group: its storage keys would share a prefix with the server's internal keys, such as
/// node port allocations and terminating namespace markers.
const RESERVED_GROUP: &str = "kontiki.io";

pub const CUSTOM_RESOURCE_DEFINITION: Kind = Kind {
    metadata_kept_by_status: crate::strategy::USER_METADATA,
    defaults: set_defaults,
    prepare_for_create: |object, _| record_storage_version(object),
    prepare_for_update: |new, _| record_storage_version(new),
    complete_status: |new, _, _| {
        if items(new, "/status/storedVersions").next().is_none() {
            record_storage_version(new);
        }
    },
    validate,
    validate_update,
    warnings: |object, old| {
        let old_formats = old.map(unrecognized_formats).unwrap_or_default();
        unrecognized_formats(object)
            .difference(&old_formats)
            .map(|format| format!("unrecognized format {format:?}"))
            .collect()
    },
    columns: COLUMNS,
    cells: |object, _| vec![name(object), json!(meta::text(object, "creationTimestamp"))],
    ..Kind::WITH_GENERATION_AND_STATUS
};

fn set_defaults(object: &mut Value) {
    let kind = text(object, "/spec/names/kind").to_owned();
    let Some(spec) = ensure_map(object, "spec") else { return };
    default(spec, "conversion", json!({ "strategy": "None" }));
    if let Some(names) =
        spec.get_mut("names").and_then(Value::as_object_mut).filter(|_| !kind.is_empty())
    {
        default(names, "singular", kind.to_lowercase());
        default(names, "listKind", format!("{kind}List"));
    }
    if let Some(service) =
        spec["conversion"].at_mut("/webhook/clientConfig/service").and_then(Value::as_object_mut)
    {
        default(service, "port", 443);
    }
    for version in items_mut(object, "/spec/versions") {
        if let Some(version) = version.as_object_mut() {
            default(version, "storage", false);
            default(version, "served", false);
        }
    }
}

/// Adds the storage version to `status.storedVersions`. The store may hold objects of any past
/// storage version.
fn record_storage_version(object: &mut Value) {
    let storage = items(object, "/spec/versions").find(|version| version["storage"] == true);
    let Some(name) = storage.and_then(|version| version["name"].as_str()).map(str::to_owned) else {
        return;
    };
    let Some(status) = ensure_map(object, "status") else { return };
    default(status, "conditions", Value::Null);
    default(status, "acceptedNames", json!({ "plural": "", "kind": "" }));
    let stored = status.entry("storedVersions").or_insert_with(|| json!([]));
    if let Some(stored) = stored.as_array_mut().filter(|stored| !stored.contains(&json!(name))) {
        stored.push(json!(name));
    }
}

/// Formats in the schemas that are unknown and therefore not enforced.
fn unrecognized_formats(object: &Value) -> BTreeSet<String> {
    fn collect(schema: &Schema, unrecognized: &mut BTreeSet<String>) {
        let format = &schema.constraints.format;
        if !format.is_empty() && !formats::is_known(&schema.type_, format) {
            unrecognized.insert(format.clone());
        }
        schema.children().for_each(|child| collect(child, unrecognized));
    }
    let mut unrecognized = BTreeSet::new();
    let schemas =
        items(object, "/spec/versions").filter_map(|version| version.at("/schema/openAPIV3Schema"));
    schemas.for_each(|schema| collect(&Schema::parse(schema), &mut unrecognized));
    unrecognized
}

fn validate(object: &Value, errors: &mut Errors) {
    let root = At::root(object);
    let spec = root.get("spec");
    let group = spec.get("group");
    let scope = spec.get("scope");
    let versions = spec.get("versions");
    if meta::name(object) != format!("{}.{}", text(object, "/spec/names/plural"), group.text()) {
        root.get("metadata.name")
            .invalid_string("must be spec.names.plural+\".\"+spec.group", errors);
    }
    // Reported on `metadata.name`, whose errors are ignored on update, so that an existing CRD can
    // still be modified.
    if group.text() == RESERVED_GROUP {
        root.get("metadata.name")
            .invalid_string(format!("the group {RESERVED_GROUP} is reserved"), errors);
    }
    let reasons = names::dns_subdomain(group.text());
    if group.is_empty() {
        group.required("", errors);
    } else if !reasons.is_empty() {
        group.invalid(reasons.join(","), errors);
    } else if !group.text().contains('.') {
        group.invalid("should be a domain with at least one dot", errors);
    }
    scope.required_one_of(&["Cluster", "Namespaced"], errors);
    versions::check(&versions, errors);
    validate_names(&spec.get("names"), errors);
    versions::check_shared(&versions, errors);
    conversion::check(spec.get("conversion").value, errors);
    validate_stored_versions(&root.get("status.storedVersions"), &versions, errors);
    match Approval::from_crd(object) {
        Some(Approval::Missing(detail)) => errors.push(FieldError::required(
            format!("metadata.annotations[{APPROVAL_ANNOTATION}]"),
            detail,
        )),
        Some(Approval::Invalid(detail)) => {
            let value = meta::annotation(object, APPROVAL_ANNOTATION).unwrap_or_default();
            errors.push(FieldError::invalid(
                format!("metadata.annotations[{APPROVAL_ANNOTATION}]"),
                &value.into(),
                detail,
            ));
        }
        _ => {}
    }
    let preserve = spec.get("preserveUnknownFields");
    if *preserve.value == true {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in \
                      spec.versions[*].schema instead";
        preserve.invalid(detail, errors);
    }
}

/// Checks that `status.storedVersions` includes the storage version and lists only versions in the
/// spec.
fn validate_stored_versions(stored: &At<'_>, versions: &At<'_>, errors: &mut Errors) {
    if stored.is_empty() {
        return stored.invalid_value(&Value::Null, "must have at least one stored version", errors);
    }
    for name in versions
        .elements()
        .filter(|version| version.value["storage"] == true)
        .map(|version| version.get("name").text())
    {
        if !stored.elements().any(|stored| stored.text() == name) {
            stored.invalid(format!("must have the storage version {name}"), errors);
        }
    }
    for stored in stored.elements().filter(|stored| {
        !versions.elements().any(|version| version.get("name").text() == stored.text())
    }) {
        let name = stored.text();
        stored.invalid(
            format!(
                "missing from spec.versions; {name} was previously a storage version, and must \
                 remain in spec.versions until a storage migration ensures no data remains \
                 persisted in {name} and removes {name} from status.storedVersions"
            ),
            errors,
        );
    }
}

fn validate_names(crd_names: &At<'_>, errors: &mut Errors) {
    crd_names.require_fields(&["plural", "singular", "kind", "listKind"], errors);
    let reject = |name: &At<'_>, reasons: Vec<String>, prefix: &str, errors: &mut Errors| {
        if !reasons.is_empty() {
            name.invalid(format!("{prefix}{}", reasons.join(",")), errors);
        }
    };
    for name in ["plural", "singular"]
        .map(|field| crd_names.get(field))
        .into_iter()
        .filter(|name| !name.is_empty())
    {
        reject(&name, names::dns_1035_label(name.text()), "", errors);
    }
    for name in ["kind", "listKind"]
        .map(|field| crd_names.get(field))
        .into_iter()
        .filter(|name| !name.is_empty())
    {
        let reasons = names::dns_1035_label(&name.text().to_lowercase());
        reject(&name, reasons, "may have mixed case, but should otherwise match: ", errors);
    }
    crd_names
        .items("shortNames")
        .for_each(|name| reject(&name, names::dns_1035_label(name.text()), "", errors));
    let kind = crd_names.get("kind");
    let list_kind = crd_names.get("listKind");
    if !kind.is_empty() && kind.text() == list_kind.text() {
        list_kind.invalid("kind and listKind may not be the same", errors);
    }
    crd_names
        .items("categories")
        .for_each(|name| reject(&name, names::dns_1035_label(name.text()), "", errors));
}

fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    // The name is immutable, as are the group and plural that it is derived from.
    errors.retain(|error| error.field != "metadata.name");
    let established = crate::custom::crd::has_condition(old, "Established");
    let mut immutable = vec!["/spec/group", "/spec/names/plural"];
    if established {
        immutable.extend(["/spec/scope", "/spec/names/kind"]);
    }
    for pointer in immutable {
        let value = text(new, pointer);
        if value != text(old, pointer) {
            let path = pointer.trim_start_matches('/').replace('/', ".");
            errors.push(FieldError::invalid(path, &value.into(), "field is immutable"));
        }
    }
    if established && ca_bundle::validation_error(&old["spec"]["conversion"]).is_none() {
        conversion::check_ca_bundle(&new["spec"]["conversion"], errors);
    }
    // Ratcheting: tolerate existing schema errors, or an upgrade with stricter validation would
    // block unrelated updates.
    if !errors.is_empty() {
        let mut old_errors = Vec::new();
        validate(old, &mut old_errors);
        errors.retain(|error| !old_errors.iter().any(|old| is_same_schema_error(error, old)));
    }
}

fn is_same_schema_error(new: &FieldError, old: &FieldError) -> bool {
    let describe = |error: &FieldError| (error.type_, error.value.clone(), error.detail.clone());
    schema_relative_path(&new.field)
        .is_some_and(|path| schema_relative_path(&old.field) == Some(path))
        && describe(new) == describe(old)
}

/// Returns an error's field path relative to the schema. The stripped prefix depends on whether all
/// versions share one schema.
fn schema_relative_path(path: &str) -> Option<&str> {
    let within_version = || {
        path.strip_prefix("spec.versions[")?
            .split_once("].")
            .map(|(_, rest)| rest.strip_prefix("schema.").unwrap_or(rest))
    };
    path.strip_prefix("spec.validation.").or_else(within_version)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::strategy::Strategy;

    fn crd() -> Value {
        let mut object = json!({
            "metadata": {"name": "foos.example.com"},
            "spec": {
                "group": "example.com",
                "scope": "Namespaced",
                "names": {"plural": "foos", "kind": "Foo"},
                "versions": [{
                    "name": "v1",
                    "served": true,
                    "storage": true,
                    "schema": {"openAPIV3Schema": {"type": "object"}},
                }],
            },
        });
        CUSTOM_RESOURCE_DEFINITION.set_defaults(&mut object);
        object
    }

    fn check(change: impl FnOnce(&mut Value), expected: &[&str]) {
        let mut object = crd();
        change(&mut object);
        CUSTOM_RESOURCE_DEFINITION.prepare_for_create(&mut object, jiff::Timestamp::UNIX_EPOCH);
        let errors = CUSTOM_RESOURCE_DEFINITION.validate(&object);
        assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn crd_is_defaulted_and_validated() {
        assert_eq!(
            crd()["spec"]["names"],
            json!({"plural": "foos", "kind": "Foo", "singular": "foo", "listKind": "FooList"})
        );
        check(|_| {}, &[]);
        check(
            |object| object["metadata"]["name"] = json!("x"),
            &["metadata.name: Invalid value: \"x\": must be spec.names.plural+\".\"+spec.group"],
        );
        let mut versions = crd()["spec"]["versions"].clone();
        versions[0]["storage"] = json!(false);
        versions[0]["schema"] = Value::Null;
        let quoted = crate::internal::format_value(
            "[]apiextensions.CustomResourceDefinitionVersion",
            &versions,
        );
        check(
            |object| object["spec"]["versions"][0]["storage"] = json!(false),
            &[
                &format!(
                    "spec.versions: Invalid value: {quoted}: must have exactly one version marked \
                     as storage version"
                ),
                "status.storedVersions: Invalid value: null: must have at least one stored version",
            ],
        );
        check(
            |object| object["spec"]["versions"][0]["schema"] = json!({}),
            &["spec.versions[0].schema.openAPIV3Schema: Required value"],
        );
        check(
            |object| {
                object["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"] = json!({"a": {}, "b": {"type": "array",
                    "items": {"type": "object", "properties": {"k": {"type": "string"}}},
                    "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]}});
            },
            &[
                "spec.validation.openAPIV3Schema.properties[a].type: Required value: must not be \
                 empty for specified object fields",
                "spec.validation.openAPIV3Schema.properties[b].items.properties[k].default: \
                 Required value: this property is in x-kubernetes-list-map-keys, so it must have a \
                 default or be a required property",
            ],
        );
        check(
            |object| {
                let mut second = object["spec"]["versions"][0].clone();
                second["name"] = json!("v2");
                second["storage"] = json!(false);
                second["additionalPrinterColumns"] =
                    json!([{"name": "A", "type": "string", "jsonPath": "a"}]);
                object["spec"]["versions"].as_array_mut().unwrap().push(second);
            },
            &["spec.versions[1].additionalPrinterColumns[0].JSONPath: Invalid value: \"a\": must \
               be a simple json path starting with ."],
        );
        check(
            |object| object["spec"]["scope"] = json!("x"),
            &["spec.scope: Unsupported value: \"x\": supported values: \"Cluster\", \
               \"Namespaced\""],
        );
    }

    #[test]
    fn crd_in_reserved_group_is_rejected() {
        let rename = |object: &mut Value, group: &str| {
            object["metadata"]["name"] = json!(format!("foos.{group}"));
            object["spec"]["group"] = json!(group);
        };
        let expected_error =
            "metadata.name: Invalid value: \"foos.kontiki.io\": the group kontiki.io is reserved";
        check(|object| rename(object, "kontiki.io"), &[expected_error]);
        check(|object| rename(object, "load.kontiki.io"), &[]);
    }

    #[test]
    fn stored_versions_accumulate_across_updates() {
        let mut object = crd();
        CUSTOM_RESOURCE_DEFINITION.prepare_for_create(&mut object, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(object["status"]["storedVersions"], json!(["v1"]));
        let mut next = object.clone();
        next["spec"]["versions"][0]["name"] = json!("v2");
        CUSTOM_RESOURCE_DEFINITION.prepare_for_update(&mut next, &object);
        assert_eq!(next["status"]["storedVersions"], json!(["v1", "v2"]));
        let errors = CUSTOM_RESOURCE_DEFINITION.validate_update(&next, &object);
        assert!(errors[0].to_string().starts_with(
            "status.storedVersions[0]: Invalid value: \"v1\": missing from spec.versions"
        ));
    }

    #[test]
    fn over_budget_rule_is_rejected_when_added_but_tolerated_if_unchanged() {
        let created = || {
            let mut object = crd();
            CUSTOM_RESOURCE_DEFINITION.prepare_for_create(&mut object, jiff::Timestamp::UNIX_EPOCH);
            object
        };
        let mut expensive = created();
        let list = json!({"type": "array", "items": {"type": "string"}});
        let rules = json!([{"rule": "self.f.all(x, self.f.all(y, x == y))"}]);
        expensive["spec"]["versions"][0]["schema"]["openAPIV3Schema"] =
            json!({"type": "object", "properties": {"f": list}, "x-kubernetes-validations": rules});
        let rejections =
            |old: &Value| CUSTOM_RESOURCE_DEFINITION.validate_update(&expensive, old).len();
        assert_eq!((rejections(&created()), rejections(&expensive)), (3, 0));
        let mut next = expensive.clone();
        next["spec"]["versions"]
            .as_array_mut()
            .unwrap()
            .push(json!({"name": "v2", "served": true, "storage": false,
            "schema": {"openAPIV3Schema": {"type": "object"}}}));
        let rejected = CUSTOM_RESOURCE_DEFINITION.validate_update(&next, &expensive);
        assert_eq!(
            rejected,
            [],
            "an existing error is still ratcheted when the versions stop sharing one schema"
        );
    }
}

//! The strategy for custom resources: implements the same interface as the built-in kinds from the
//! contents of a CRD.
//!
//! A strategy lives as long as the process, and its state is swapped when the CRD changes. A
//! request calls [`CustomStrategy::current`] once, so that each decision is based on a single
//! version of the CRD.

use std::sync::{Arc, PoisonError, RwLock};

use jiff::Timestamp;
use serde_json::Value;

use super::{
    columns,
    crd::{Crd, Version},
    decode::{self, Nulls},
    defaults, embedded, field_versions, lists, scale,
    schema::Schema,
    validate,
    validation_result::prefix_path,
};
use crate::{
    decode::{Decoded, FieldValidation, cannot_handle_kind, strict_error},
    field::{ErrorType, FieldError},
    managed::{FieldSet, ObjectSchema},
    names,
    object::{STANDARD_FINALIZERS, meta, restore_field},
    patch::{self, PatchType, Patched},
    status::Status,
    strategy::{Column, Strategy},
};

/// One served version of a CRD.
#[derive(Clone, Debug)]
pub struct ServedVersion {
    pub crd: Arc<Crd>,
    index: usize,
}

impl ServedVersion {
    /// Selects a version by its index in `spec.versions`; `None` if that is out of range.
    #[must_use]
    pub fn new(crd: &Arc<Crd>, index: usize) -> Option<Self> {
        crd.versions.get(index)?;
        Some(Self { crd: Arc::clone(crd), index })
    }

    #[must_use]
    pub fn version(&self) -> &Version {
        // `new` checked the index.
        &self.crd.versions[self.index]
    }

    /// `GROUP/VERSION`.
    #[must_use]
    pub fn api_version(&self) -> String {
        self.crd.api_version(&self.version().name)
    }

    /// Decodes the body of a create or update.
    pub fn decode(&self, body: &[u8], validation: FieldValidation) -> Result<Decoded, Status> {
        decode::decode(body, &self.api_version(), &self.crd.names.kind, self.version(), validation)
    }

    /// The error for unknown or duplicate fields under `fieldValidation=Strict`.
    #[must_use]
    pub fn strict_decoding_error(&self, strict_errors: &[String]) -> Status {
        let kind = &self.crd.names.kind;
        cannot_handle_kind((kind, &self.version().name), kind, &strict_error(strict_errors))
    }

    /// Applies a patch.
    ///
    /// # Errors
    /// 415 for a strategic merge patch, which needs patch metadata that CRDs lack; otherwise as for
    /// built-in kinds.
    pub fn patch(
        &self,
        patch_type: PatchType,
        object: &Value,
        body: &[u8],
        validation: FieldValidation,
    ) -> Result<Patched, Status> {
        let mut patched = patch::apply_untyped(patch_type, object, body)?;
        patch::check_custom(&patched, object)?;
        let warnings = patch::strict_errors(patch_type, body, validation);
        // Reapply the patch on failure, because the message quotes the unpruned result.
        let invalid_patch = |error: String| match patch::apply_untyped(patch_type, object, body) {
            Ok(patched) => patch::invalid_patch_error(&patched.to_string(), error),
            Err(status) => status,
        };
        let strict_errors = decode::clean(&mut patched, self.version(), Nulls::Drop, warnings)
            .map_err(|error| invalid_patch(error.to_string()))?;
        match validation {
            FieldValidation::Strict if !strict_errors.is_empty() => {
                Err(invalid_patch(strict_error(&strict_errors)))
            }
            FieldValidation::Warn => Ok(Patched { object: patched, warnings: strict_errors }),
            FieldValidation::Strict | FieldValidation::Ignore => {
                Ok(Patched { object: patched, warnings: Vec::new() })
            }
        }
    }

    /// Invokes `call` with the schema in the form that field management uses.
    pub fn with_object_schema<R>(&self, call: impl FnOnce(&ObjectSchema<'_>) -> R) -> R {
        field_versions::with_schema(self.version(), call)
    }

    /// The top-level fields other than `status`, which a status update ignores.
    #[must_use]
    pub fn non_status_fields(&self) -> FieldSet {
        let declared =
            self.version().schema().into_iter().flat_map(|schema| schema.properties.keys());
        let others: Vec<[&str; 1]> = declared
            .map(String::as_str)
            .chain(["metadata", "spec"])
            .filter(|name| *name != "status")
            .map(|name| [name])
            .collect();
        FieldSet::from_paths(&others.iter().map(<[&str; 1]>::as_slice).collect::<Vec<_>>())
    }

    /// Prunes unknown fields and returns a warning for each.
    pub fn prune(&self, object: &mut Value) -> Result<Vec<String>, Status> {
        decode::clean(object, self.version(), Nulls::Drop, Vec::new())
            .map_err(|error| Status::bad_request(error.to_string()))
    }

    /// Prunes and defaults an object after a mutation.
    pub fn clean(&self, object: &mut Value) -> Result<Vec<String>, Status> {
        let warnings = self.prune(object)?;
        self.set_defaults(object);
        Ok(warnings)
    }

    /// Repairs, prunes and defaults a stored object, which may predate the current CRD.
    pub fn clean_stored(&self, object: &mut Value) -> Result<(), Status> {
        decode::repair_root_metadata(object);
        if self.prune(object).is_err() {
            if let Some(schema) = self.version().schema() {
                decode::repair_embedded(object, schema);
            }
            self.prune(object)?;
        }
        // Objects stored without a generation start at 1.
        if meta::generation(object) == 0 {
            meta::set(object, "generation", 1);
        }
        self.set_defaults(object);
        Ok(())
    }

    /// Prunes and defaults the result of a server-side apply. Disallowed nulls are kept, so that
    /// validation rejects them.
    pub fn clean_applied(&self, object: &mut Value) -> Result<(), Status> {
        decode::clean(object, self.version(), Nulls::Keep, Vec::new())
            .map_err(|error| Status::bad_request(error.to_string()))?;
        self.set_defaults(object);
        Ok(())
    }

    fn set_defaults(&self, object: &mut Value) {
        if let Some(schema) = self.version().schema() {
            defaults::apply(object, schema);
        }
    }

    /// Validates an object, ratcheting errors in values that are unchanged from `old`.
    fn validate(&self, object: &Value, old: Option<&Value>, target: Target) -> Vec<FieldError> {
        let Some(schema) = self.version().schema() else { return Vec::new() };
        let mut errors = match target {
            Target::MainResource => validate::validate(object, old, schema),
            Target::Status => validate_status(object, old, schema),
        };
        if let Some(scale) = &self.version().scale {
            errors.extend(if target == Target::MainResource {
                scale::validate_spec(object, scale)
            } else {
                Vec::new()
            });
            errors.extend(scale::validate_status(object, scale));
        }
        if target == Target::MainResource {
            errors.extend(embedded::validate_embedded(object, schema));
        }
        let list_errors = lists::validate_lists(object, schema);
        if !list_errors.is_empty()
            && old.is_none_or(|old| lists::validate_lists(old, schema).is_empty())
        {
            errors.extend(list_errors);
        }
        if let Some(rules) = self.version().rules() {
            let is_nameless = meta::name(object).is_empty();
            if !is_nameless
                && !errors
                    .iter()
                    .any(|error| !matches!(error.type_, ErrorType::Invalid | ErrorType::Duplicate))
            {
                errors.extend(rules.validate(object, old));
            } else {
                let detail = "some validation rules were not checked because the object was \
                              invalid; correct the existing errors to complete validation";
                errors.push(FieldError::invalid("<nil>", &Value::Null, detail));
            }
        }
        errors
    }

    /// The value of a selectable field; `None` if `path` is not selectable.
    #[must_use]
    pub fn selectable_value(&self, object: &Value, path: &str) -> Option<String> {
        let (_, selectable) =
            self.version().selectable_fields.iter().find(|(field_path, _)| field_path == path)?;
        Some(match selectable.find(object).first() {
            Some(Value::String(text)) => text.clone(),
            Some(Value::Null) | None => String::new(),
            Some(other) => other.to_string(),
        })
    }

    /// The `columnDefinitions` of a Table.
    #[must_use]
    pub fn column_definitions(&self) -> Value {
        columns::definitions(self.version())
    }
}

/// Whether a write targets the main resource or the status subresource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    MainResource,
    Status,
}

/// Validates only the status, since a status update cannot fix other fields.
fn validate_status(object: &Value, old: Option<&Value>, schema: &Schema) -> Vec<FieldError> {
    let Some(status) = object.get("status") else { return Vec::new() };
    let Some(schema) = schema.properties.get("status") else { return Vec::new() };
    let mut errors = validate::validate(status, old.and_then(|old| old.get("status")), schema);
    errors.iter_mut().for_each(|error| error.field = prefix_path("status", &error.field));
    errors
}

/// Warnings for a finalizer name that is invalid or not domain-qualified.
fn finalizer_warnings(name: &str) -> Vec<String> {
    let describe = |reason: &str| format!("metadata.finalizers: {name:?}: {reason}");
    let mut warnings: Vec<String> =
        names::qualified_name(name).iter().map(|reason| describe(reason)).collect();
    if !name.contains('/') && !STANDARD_FINALIZERS.contains(&name) {
        let path = if name.contains('.') { " including a path (/)" } else { "" };
        let reason = format!(
            "prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with \
             other finalizer writers"
        );
        warnings.push(describe(&reason));
    }
    warnings
}

/// The strategy of one resource in one version.
#[derive(Debug)]
pub struct CustomStrategy {
    current: RwLock<Arc<ServedVersion>>,
}

impl CustomStrategy {
    #[must_use]
    pub fn new(served: Arc<ServedVersion>) -> Self {
        Self { current: RwLock::new(served) }
    }

    /// A snapshot of the current CRD version.
    #[must_use]
    pub fn current(&self) -> Arc<ServedVersion> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the CRD version after the CRD changes.
    pub fn swap(&self, served: Arc<ServedVersion>) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = served;
    }
}

impl dyn Strategy {
    /// The kind's current CRD configuration; `None` for built-in kinds.
    pub fn custom(&self) -> Option<Arc<ServedVersion>> {
        (self as &dyn std::any::Any).downcast_ref().map(CustomStrategy::current)
    }
}

impl Strategy for CustomStrategy {
    fn is_custom(&self) -> bool {
        true
    }

    fn set_defaults(&self, object: &mut Value) {
        self.current().set_defaults(object);
    }

    fn prepare_for_create(&self, object: &mut Value, _now: Timestamp) {
        let current = self.current();
        if !current.version().has_status {
            return;
        }
        if let Some(object) = object.as_object_mut() {
            object.remove("status");
        }
        // Apply the schema's default for the cleared status.
        current.set_defaults(object);
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        self.current().validate(object, None, Target::MainResource)
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        let current = self.current();
        if current.version().has_status {
            restore_field(new, old, "status");
            current.set_defaults(new);
        }
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        self.current().validate(new, Some(old), Target::MainResource)
    }

    fn metadata_kept_by_status(&self) -> &'static [&'static str] {
        // A status update ignores all metadata changes, even a different UID.
        &["uid", "labels", "annotations", "finalizers", "ownerReferences"]
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        self.current().validate(new, Some(old), Target::Status)
    }

    fn has_generation(&self) -> bool {
        true
    }

    fn columns(&self) -> &'static [Column] {
        &[]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        columns::cells(self.current().version(), object, now)
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let old_finalizers: Vec<&str> = old.into_iter().flat_map(meta::finalizers).collect();
        meta::finalizers(object)
            .filter(|name| !old_finalizers.contains(name))
            .flat_map(finalizer_warnings)
            .collect()
    }
}

#[cfg(test)]
mod update_tests;
#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    pub(super) fn served(version: Value) -> CustomStrategy {
        let crd = Crd::parse(&json!({
            "spec": {
                "group": "g",
                "scope": "Namespaced",
                "names": {"kind": "K"},
                "versions": [version],
            },
        }));
        CustomStrategy::new(Arc::new(ServedVersion::new(&Arc::new(crd), 0).unwrap()))
    }

    #[test]
    fn main_resource_ignores_status_if_subresource_is_enabled() {
        let schema = json!({
            "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        });
        let strategy =
            served(json!({"name": "v1", "schema": schema, "subresources": {"status": {}}}));
        let mut object = json!({"spec": {"a": 1}, "status": {"b": 1}});
        strategy.prepare_for_create(&mut object, Timestamp::UNIX_EPOCH);
        assert_eq!(object, json!({"spec": {"a": 1}}));
        let mut new = json!({"spec": {"a": 2}, "status": {"b": 2}});
        strategy.prepare_for_update(&mut new, &json!({"spec": {}, "status": {"b": 1}}));
        assert_eq!(new["status"], json!({"b": 1}));
        let without = served(json!({"name": "v1", "schema": schema}));
        let mut object = json!({"status": {"b": 1}});
        without.prepare_for_create(&mut object, Timestamp::UNIX_EPOCH);
        assert_eq!(object, json!({"status": {"b": 1}}));
    }

    #[test]
    fn status_is_reset_to_schema_default_on_create() {
        let waiting = json!({
            "type": "object",
            "default": {"phase": "Waiting"},
            "properties": {"phase": {"type": "string"}},
        });
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "properties": {"status": waiting}}});
        let strategy =
            served(json!({"name": "v1", "schema": schema, "subresources": {"status": {}}}));
        let mut object = json!({"status": {"phase": "Done"}});
        strategy.prepare_for_create(&mut object, Timestamp::UNIX_EPOCH);
        assert_eq!(object, json!({"status": {"phase": "Waiting"}}));
    }

    #[test]
    fn new_unqualified_finalizers_cause_warnings() {
        let strategy = served(json!({"name": "v1"}));
        let object = |names: &[&str]| json!({"metadata": {"finalizers": names}});
        let new = object(&["a.example/b", "orphan", "mine", "a.example"]);
        let end = "to avoid accidental conflicts with other finalizer writers";
        assert_eq!(
            strategy.warnings(&new, None),
            [
                format!(
                    "metadata.finalizers: \"mine\": prefer a domain-qualified finalizer name {end}"
                ),
                format!(
                    "metadata.finalizers: \"a.example\": prefer a domain-qualified finalizer name \
                     including a path (/) {end}"
                ),
            ]
        );
        assert_eq!(strategy.warnings(&new, Some(&new)), Vec::<String>::new());
    }

    #[test]
    fn unchanged_invalid_value_is_ratcheted() {
        let schema = json!({
            "openAPIV3Schema": {
                "type": "object",
                "properties": {"a": {"type": "string", "maxLength": 1}, "b": {"type": "string"}},
            },
        });
        let strategy = served(json!({"name": "v1", "schema": schema}));
        assert_eq!(
            strategy.validate_update(&json!({"a": "xx", "b": "2"}), &json!({"a": "xx", "b": "1"})),
            []
        );
        assert_eq!(strategy.validate_update(&json!({"a": "yy"}), &json!({"a": "xx"})).len(), 1);
        assert_eq!(strategy.validate(&json!({"a": "xx"})).len(), 1);
    }

    #[test]
    fn unchanged_values_in_maps_and_map_lists_are_ratcheted() {
        let a = json!({
            "type": "string",
            "maxLength": 2,
            "x-kubernetes-validations": [{"rule": "self == 'ok'"}],
        });
        let item = json!({
            "type": "object",
            "properties": {"k": {"type": "string"}, "a": a, "b": {"type": "string"}},
        });
        let list = |kind: &str| {
            json!({
                "type": "array",
                "x-kubernetes-list-type": kind,
                "x-kubernetes-list-map-keys": ["k"],
                "items": item,
            })
        };
        let schema = json!({
            "openAPIV3Schema": {
                "type": "object",
                "properties": {
                    "map": {"type": "object", "additionalProperties": item},
                    "list": list("map"),
                    "whole": list("atomic"),
                },
            },
        });
        let strategy = served(json!({"name": "v1", "schema": schema}));
        for invalid_value in ["no", "nono"] {
            let old = json!({"k": "x", "a": invalid_value});
            let new = json!({"k": "x", "a": invalid_value, "b": "new"});
            let other = json!({"k": "y", "a": "ok"});
            let update = |mut new: Value, old: Value| {
                new["metadata"] = json!({"name": "n"});
                strategy.validate_update(&new, &old)
            };
            assert_eq!(update(json!({"map": {"x": new}}), json!({"map": {"x": old}})), []);
            assert_eq!(update(json!({"list": [other, new]}), json!({"list": [old]})), []);
            assert_eq!(update(json!({"whole": [old], "map": {}}), json!({"whole": [old]})), []);
            assert_ne!(update(json!({"whole": [old, other]}), json!({"whole": [old]})), []);
        }
    }

    #[test]
    fn long_map_lists_are_correlated_efficiently() {
        let name =
            json!({"type": "string", "x-kubernetes-validations": [{"rule": "self == oldSelf"}]});
        let item = json!({"type": "object", "properties": {"k": {"type": "string"}, "a": name}});
        let list = json!({
            "type": "array",
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["k"],
            "items": item,
        });
        let schema =
            json!({"type": "object", "properties": {"list": list, "wrong": {"type": "string"}}});
        let strategy = served(json!({"name": "v1", "schema": {"openAPIV3Schema": schema}}));
        let object = |first: usize, invalid_value: Value| {
            let items: Vec<Value> =
                (first..first + 30_000).map(|item| json!({"k": item.to_string()})).collect();
            json!({"metadata": {"name": "x"}, "list": items, "wrong": invalid_value})
        };
        let started_at = std::time::Instant::now();
        assert_eq!(
            strategy.validate_update(&object(100_000, json!("")), &object(0, json!(""))),
            []
        );
        assert_eq!(
            strategy.validate_update(&object(100_000, json!(1)), &object(0, json!(""))).len(),
            2
        );
        // A quadratic comparison would take minutes.
        assert!(started_at.elapsed().as_secs() < 30, "{:?}", started_at.elapsed());
    }
}

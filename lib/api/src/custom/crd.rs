//! The parsed form of a CRD, with everything needed to serve its custom resources.
//!
//! A stored CRD becomes a [`Crd`] with one [`Version`] for each version. A cluster may have
//! hundreds of CRDs of which few are in use at a time, so schemas are parsed and rules are compiled
//! on first use.

use std::{
    io::Read,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
};

use flate2::{
    Compression,
    bufread::{DeflateDecoder, DeflateEncoder},
};
use serde_json::{Value, json};

use super::{
    defaults,
    rules::{self, Rules},
    schema::Schema,
    versions::version_sort_key,
};
use crate::{
    jsonpath::JsonPath,
    object::{Pointer, meta, text},
};

/// The finalizer that keeps a CRD until its custom resources are deleted.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

static NEXT_SERIAL: AtomicU32 = AtomicU32::new(1);

/// The names of a CRD's resource and kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// Used in URL paths.
    pub plural: String,
    pub singular: String,
    pub short_names: Vec<String>,
    pub kind: String,
    pub list_kind: String,
    /// Resource categories, such as `all`.
    pub categories: Vec<String>,
}

/// A parsed CRD.
#[derive(Debug)]
pub struct Crd {
    /// The CRD's name, `PLURAL.GROUP`.
    pub name: String,
    /// Distinguishes a recreated CRD with the same name.
    pub uid: String,
    pub group: String,
    /// The accepted names, or the requested ones if none are accepted yet.
    pub names: Names,
    pub namespaced: bool,
    /// In the order of `spec.versions`.
    pub versions: Arc<[Version]>,
    /// `metadata.generation`.
    generation: i64,
    /// `spec.conversion`, if its strategy is `Webhook`.
    pub webhook: Option<Value>,
    /// `spec.preserveUnknownFields` of legacy CRDs.
    pub preserve_unknown_fields: bool,
    /// Whether the `NamesAccepted` or `Established` condition is true.
    pub is_served: bool,
    /// Whether the CRD is being deleted, which blocks the creation of custom resources.
    pub is_terminating: bool,
}

/// One version of a CRD.
#[derive(Debug)]
pub struct Version {
    /// Unique within this process, and reassigned when the CRD's spec changes; never 0.
    pub serial: u32,
    /// Such as `v1`.
    pub name: String,
    pub served: bool,
    /// Whether this is the storage version.
    pub storage: bool,
    /// The warning returned to clients, if the version is deprecated.
    pub deprecation_warning: Option<String>,
    /// The schema's JSON, compressed because it is most of a CRD and rarely read; empty for legacy
    /// CRDs without one.
    compressed_schema: Box<[u8]>,
    /// Whether the CRD has the legacy `spec.preserveUnknownFields`, which disables pruning.
    pub preserve_unknown_fields: bool,
    schema: OnceLock<Option<Schema>>,
    rules: OnceLock<Option<Rules>>,
    /// Whether there is a status subresource.
    pub has_status: bool,
    /// Scale subresource.
    pub scale: Option<Scale>,
    /// Printer columns in addition to Name.
    pub columns: Vec<Column>,
    /// Fields that a field selector may name, without the leading dot.
    pub selectable_fields: Vec<(String, JsonPath)>,
}

/// The field paths of the scale subresource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scale {
    /// JSON pointer to the desired replica count.
    pub spec_replicas: String,
    /// JSON pointer to the observed replica count.
    pub status_replicas: String,
    /// JSON pointer of the selector; empty for none.
    pub label_selector: String,
}

/// One printer column.
#[derive(Clone, Debug)]
pub struct Column {
    pub name: String,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub type_: String,
    /// OpenAPI format.
    pub format: String,
    pub description: String,
    /// Columns with priority 0 are always shown.
    pub priority: i64,
    pub path: JsonPath,
}

fn strings(value: &Value, pointer: &str) -> Vec<String> {
    let items = value.at(pointer).and_then(Value::as_array).into_iter().flatten();
    items.filter_map(|item| item.as_str().map(str::to_owned)).collect()
}

impl Names {
    /// Parses `spec.names` or `status.acceptedNames`.
    #[must_use]
    pub fn parse(names: &Value) -> Self {
        Self {
            plural: text(names, "/plural").to_owned(),
            singular: text(names, "/singular").to_owned(),
            short_names: strings(names, "/shortNames"),
            kind: text(names, "/kind").to_owned(),
            list_kind: text(names, "/listKind").to_owned(),
            categories: strings(names, "/categories"),
        }
    }

    /// Serializes the names, omitting empty optional fields.
    #[must_use]
    pub fn to_value(&self) -> Value {
        let mut names = json!({ "plural": self.plural, "kind": self.kind });
        for (field, name) in [("singular", &self.singular), ("listKind", &self.list_kind)] {
            if !name.is_empty() {
                names[field] = json!(name);
            }
        }
        for (field, list) in [("shortNames", &self.short_names), ("categories", &self.categories)] {
            if !list.is_empty() {
                names[field] = json!(list);
            }
        }
        names
    }
}

/// Whether a CRD's condition has the status `True`.
#[must_use]
pub fn has_condition(object: &Value, type_: &str) -> bool {
    let conditions =
        object.at("/status/conditions").and_then(Value::as_array).into_iter().flatten();
    conditions
        .into_iter()
        .any(|condition| condition["type"] == type_ && condition["status"] == "True")
}

impl Crd {
    /// Parses a CustomResourceDefinition.
    #[must_use]
    pub fn parse(object: &Value) -> Self {
        Self::parse_reusing(object, None)
    }

    /// Like `parse`, but reuses the versions of `previous`, with their compiled schemas and rules,
    /// if the spec is unchanged.
    #[must_use]
    pub fn parse_reusing(object: &Value, previous: Option<&Self>) -> Self {
        let uid = meta::uid(object);
        let generation = meta::generation(object);
        let previous = previous.filter(|previous| {
            generation > 0 && previous.generation == generation && previous.uid == uid
        });
        let accepted = object.at("/status/acceptedNames").unwrap_or(&Value::Null);
        let spec = object.at("/spec").unwrap_or(&Value::Null);
        let accepted = Names::parse(accepted);
        let requested = Names::parse(&spec["names"]);
        let group = text(spec, "/group");
        let versions = || spec["versions"].as_array().into_iter().flatten();
        let recommendable =
            versions().filter(|version| version["served"] == true && version["deprecated"] != true);
        let preferred = recommendable
            .map(|version| text(version, "/name"))
            .min_by_key(|name| version_sort_key(name))
            .unwrap_or_default();
        Self {
            name: meta::name(object).to_owned(),
            uid: uid.to_owned(),
            generation,
            group: group.to_owned(),
            names: if accepted.plural.is_empty() { requested } else { accepted },
            namespaced: spec["scope"] == "Namespaced",
            versions: previous.map_or_else(
                || versions().map(|version| Version::parse(version, spec, preferred)).collect(),
                |previous| Arc::clone(&previous.versions),
            ),
            webhook: Some(&spec["conversion"])
                .filter(|conversion| conversion["strategy"] == "Webhook")
                .cloned(),
            preserve_unknown_fields: spec["preserveUnknownFields"] == true,
            is_served: has_condition(object, "Established")
                || has_condition(object, "NamesAccepted"),
            is_terminating: has_condition(object, "Terminating"),
        }
    }

    /// Whether another revision of this CRD has the same spec and names.
    #[must_use]
    pub fn has_same_spec_and_names(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.versions, &other.versions) && self.names == other.names
    }

    #[must_use]
    pub fn version(&self, name: &str) -> Option<&Version> {
        self.versions.iter().find(|version| version.name == name)
    }

    /// The version in which objects are stored.
    #[must_use]
    pub fn storage_version(&self) -> Option<&Version> {
        self.versions.iter().find(|version| version.storage)
    }

    /// `GROUP/VERSION`.
    #[must_use]
    pub fn api_version(&self, version: &str) -> String {
        format!("{}/{version}", self.group)
    }
}

/// Converts a path such as `.spec.replicas` to a JSON pointer. Brackets are treated as part of a
/// field's name.
fn pointer(path: &str) -> String {
    let path = path.strip_prefix('.').unwrap_or(path);
    if path.is_empty() { String::new() } else { format!("/{}", path.replace('.', "/")) }
}

fn compress(schema: &Value) -> Box<[u8]> {
    read_all(DeflateEncoder::new(schema.to_string().as_bytes(), Compression::fast())).into()
}

fn read_all(mut reader: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Cannot fail: the source is in memory, and any compressed data comes from this process.
    let _ = reader.read_to_end(&mut bytes);
    bytes
}

impl Version {
    /// The original `openAPIV3Schema`; null if there is none.
    #[must_use]
    pub fn raw_schema(&self) -> Value {
        let json = read_all(DeflateDecoder::new(&*self.compressed_schema));
        serde_json::from_slice(&json).unwrap_or_default()
    }

    /// The schema, parsed on first use; `None` for legacy CRDs without one.
    #[must_use]
    pub fn schema(&self) -> Option<&Schema> {
        let parse = || {
            let mut schema = Schema::parse(&self.raw_schema());
            defaults::clean(&mut schema);
            if self.preserve_unknown_fields {
                schema.preserve_unknown_for_apply();
            }
            schema
        };
        self.schema.get_or_init(|| (!self.compressed_schema.is_empty()).then(parse)).as_ref()
    }

    /// The CEL rules, if any, compiled on first use.
    #[must_use]
    pub fn rules(&self) -> Option<&Rules> {
        self.rules.get_or_init(|| rules::compile(self.schema()?, "").0).as_ref()
    }

    /// Whether this version's CEL rules have been compiled yet.
    #[must_use]
    pub fn is_compiled(&self) -> bool {
        self.rules.get().is_some()
    }

    /// `spec` is the CRD's spec. `preferred` is the version that deprecation warnings recommend.
    fn parse(version: &Value, spec: &Value, preferred: &str) -> Self {
        let name = text(version, "/name");
        let group = text(spec, "/group");
        let kind = text(spec, "/names/kind");
        let schema = version.at("/schema/openAPIV3Schema").filter(|schema| schema.is_object());
        let warning = version["deprecationWarning"].as_str().map(str::to_owned);
        let default_text = || {
            let recommendation = if version_sort_key(preferred) < version_sort_key(name) {
                format!("; use {group}/{preferred} {kind}")
            } else {
                String::new()
            };
            format!("{group}/{name} {kind} is deprecated{recommendation}")
        };
        let scale =
            version.at("/subresources/scale").filter(|scale| scale.is_object()).map(|scale| {
                Scale {
                    spec_replicas: pointer(text(scale, "/specReplicasPath")),
                    status_replicas: pointer(text(scale, "/statusReplicasPath")),
                    label_selector: Some(text(scale, "/labelSelectorPath"))
                        .filter(|path| !path.is_empty())
                        .map(pointer)
                        .unwrap_or_default(),
                }
            });
        let selectable =
            version["selectableFields"].as_array().into_iter().flatten().filter_map(|field| {
                let path = field["jsonPath"].as_str()?;
                Some((path.trim_start_matches('.').to_owned(), JsonPath::parse(path).ok()?))
            });
        let age = json!([{
            "name": "Age",
            "type": "date",
            "description": "Time since the object was created.",
            "jsonPath": ".metadata.creationTimestamp",
        }]);
        let columns = version["additionalPrinterColumns"]
            .as_array()
            .filter(|columns| !columns.is_empty())
            .or(age.as_array());
        // As in Kubernetes, an invalid column also drops all later ones.
        let columns = columns.into_iter().flatten().map_while(Column::parse).collect();
        Self {
            serial: NEXT_SERIAL.fetch_add(1, Ordering::Relaxed),
            name: name.to_owned(),
            served: version["served"] == true,
            storage: version["storage"] == true,
            deprecation_warning: (version["deprecated"] == true)
                .then(|| warning.unwrap_or_else(default_text)),
            compressed_schema: schema.map(compress).unwrap_or_default(),
            preserve_unknown_fields: spec["preserveUnknownFields"] == true,
            schema: OnceLock::new(),
            rules: OnceLock::new(),
            has_status: version.at("/subresources/status").is_some_and(Value::is_object),
            scale,
            columns,
            selectable_fields: selectable.collect(),
        }
    }
}

impl Column {
    /// `None` if the JSONPath is invalid.
    fn parse(column: &Value) -> Option<Self> {
        let path = text(column, "/jsonPath");
        let warning = text(column, "/description");
        let default_text =
            || format!("Custom resource definition column (in JSONPath format): {path}");
        Some(Self {
            name: text(column, "/name").to_owned(),
            type_: text(column, "/type").to_owned(),
            format: text(column, "/format").to_owned(),
            description: if warning.is_empty() { default_text() } else { warning.to_owned() },
            priority: column["priority"].as_i64().unwrap_or(0),
            path: JsonPath::parse(path).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compiled_versions_are_reused_while_spec_is_unchanged() {
        let object = |generation: i64, uid: &str, established: &str| {
            let schema = json!({"openAPIV3Schema": {"type": "object", "description": "d"}});
            json!({
                "metadata": {"name": "foos.g", "uid": uid, "generation": generation},
                "spec": {
                    "group": "g",
                    "names": {"plural": "foos", "kind": "Foo"},
                    "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
                },
                "status": {"conditions": [{"type": "Established", "status": established}]},
            })
        };
        let first = Crd::parse(&object(1, "a", "False"));
        assert_eq!(first.versions[0].schema().map(|schema| schema.description.as_str()), Some("d"));
        let established = Crd::parse_reusing(&object(1, "a", "True"), Some(&first));
        assert!(
            established.is_served
                && !first.is_served
                && Arc::ptr_eq(&first.versions, &established.versions)
        );
        for other in [object(2, "a", "True"), object(1, "b", "True")] {
            assert!(!Arc::ptr_eq(
                &first.versions,
                &Crd::parse_reusing(&other, Some(&first)).versions
            ));
        }
    }

    #[test]
    fn preserve_unknown_fields_allows_unknown_fields_in_apply() {
        let spec = json!({"type": "object", "properties": {"known": {"type": "string"}}});
        let mut old = json!({
            "spec": {"versions": [{"schema": {"openAPIV3Schema": {"properties": {"spec": spec}}}}]},
        });
        let preserve_unknown_fields = |object: &Value| {
            let crd = Crd::parse(object);
            crd.versions[0].schema().map(|schema| {
                schema.apply_preserves_unknown && schema.properties["spec"].apply_preserves_unknown
            })
        };
        assert_eq!(preserve_unknown_fields(&old), Some(false));
        old["spec"]["preserveUnknownFields"] = json!(true);
        assert_eq!(preserve_unknown_fields(&old), Some(true));
    }
}

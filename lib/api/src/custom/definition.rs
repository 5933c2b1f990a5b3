//! The parsed form of a CRD, with everything needed to serve its custom resources.
//!
//! A stored CRD becomes a [`Definition`] with one [`Version`] for each version. A cluster may have hundreds of CRDs of which few
//! are in use at a time, so schemas are parsed and rules are compiled on first use.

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
    json_path::JsonPath,
    rules::{self, Rules},
    schema::Schema,
    versions::rank,
};
use crate::object::{Pointer, meta, text};

/// Finalizer of a definition: its objects go before it does.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

static NEXT_SERIAL: AtomicU32 = AtomicU32::new(1);

/// Names under which a kind is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// Plural, in paths.
    pub plural: String,
    /// Singular.
    pub singular: String,
    /// Abbreviations.
    pub short_names: Vec<String>,
    /// Kind.
    pub kind: String,
    /// Kind of a list.
    pub list_kind: String,
    /// Groups such as `all`.
    pub categories: Vec<String>,
}

/// A definition.
#[derive(Debug)]
pub struct Definition {
    /// Name of the object, `PLURAL.GROUP`.
    pub name: String,
    /// Identifier of the object: another definition of the same name is another one.
    pub uid: String,
    /// Group.
    pub group: String,
    /// Names as they were accepted.
    pub names: Names,
    /// Whether objects lie in namespaces.
    pub namespaced: bool,
    /// Versions in the order of the specification.
    pub versions: Arc<[Version]>,
    /// Counts changes of the specification.
    generation: i64,
    /// `spec.conversion`, where a webhook converts.
    pub webhook: Option<Value>,
    /// `spec.preserveUnknownFields` of old definitions.
    pub preserve_unknown_fields: bool,
    /// Whether names were accepted or the definition is established: it is served.
    pub is_served: bool,
    /// Whether it is on its way out: nothing may be created.
    pub is_terminating: bool,
}

/// One version.
#[derive(Debug)]
pub struct Version {
    /// Tells it from each other version that this process has read, and from itself before its definition changed; never 0.
    pub serial: u32,
    /// Such as `v1`.
    pub name: String,
    /// Whether it is served.
    pub served: bool,
    /// Whether objects are stored in it.
    pub storage: bool,
    /// What a use of it is told, where it is deprecated.
    pub deprecation_warning: Option<String>,
    /// The schema's JSON, compressed because it is most of a CRD and rarely read; empty for old definitions without one.
    written_schema: Box<[u8]>,
    /// Whether the definition is an old one that keeps fields which its schema does not know.
    pub is_open: bool,
    schema: OnceLock<Option<Schema>>,
    rules: OnceLock<Option<Rules>>,
    /// Whether there is a status subresource.
    pub has_status: bool,
    /// Scale subresource.
    pub scale: Option<Scale>,
    /// Columns beside the name.
    pub columns: Vec<Column>,
    /// Fields that a field selector may name, without the leading dot.
    pub selectable_fields: Vec<(String, JsonPath)>,
}

/// Where the fields of a `Scale` are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scale {
    /// JSON pointer of the wanted replicas.
    pub spec_replicas: String,
    /// JSON pointer of the real replicas.
    pub status_replicas: String,
    /// JSON pointer of the selector; empty for none.
    pub label_selector: String,
}

/// One printer column.
#[derive(Clone, Debug)]
pub struct Column {
    /// Heading.
    pub name: String,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub type_: String,
    /// OpenAPI format.
    pub format: String,
    /// What it shows.
    pub description: String,
    /// 0 is always shown.
    pub priority: i64,
    /// Where the value is.
    pub path: JsonPath,
}

fn texts(value: &Value, pointer: &str) -> Vec<String> {
    let items = value.at(pointer).and_then(Value::as_array).into_iter().flatten();
    items.filter_map(|item| item.as_str().map(str::to_owned)).collect()
}

impl Names {
    /// Names in `spec.names` or `status.acceptedNames`.
    #[must_use]
    pub fn parse(names: &Value) -> Self {
        Self {
            plural: text(names, "/plural").to_owned(),
            singular: text(names, "/singular").to_owned(),
            short_names: texts(names, "/shortNames"),
            kind: text(names, "/kind").to_owned(),
            list_kind: text(names, "/listKind").to_owned(),
            categories: texts(names, "/categories"),
        }
    }

    /// As an object carries them.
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

/// Whether a condition of a definition is true.
#[must_use]
pub fn has_condition(object: &Value, type_: &str) -> bool {
    let conditions = object.at("/status/conditions").and_then(Value::as_array).into_iter().flatten();
    conditions.into_iter().any(|condition| condition["type"] == type_ && condition["status"] == "True")
}

impl Definition {
    /// Reads an object of kind CustomResourceDefinition.
    #[must_use]
    pub fn parse(object: &Value) -> Self {
        Self::parse_after(object, None)
    }

    /// The same for one that was known before: where its specification is the same, its versions are too, with all that was
    /// compiled of them.
    #[must_use]
    pub fn parse_after(object: &Value, before: Option<&Self>) -> Self {
        let (uid, generation) = (meta::uid(object), meta::generation(object));
        let before = before.filter(|before| generation > 0 && before.generation == generation && before.uid == uid);
        let accepted = object.at("/status/acceptedNames").unwrap_or(&Value::Null);
        let spec = object.at("/spec").unwrap_or(&Value::Null);
        let accepted = Names::parse(accepted);
        let requested = Names::parse(&spec["names"]);
        let group = text(spec, "/group");
        let versions = || spec["versions"].as_array().into_iter().flatten();
        let in_use = versions().filter(|version| version["served"] == true && version["deprecated"] != true);
        let best = in_use.map(|version| text(version, "/name")).min_by_key(|name| rank(name)).unwrap_or_default();
        Self {
            name: meta::name(object).to_owned(),
            uid: uid.to_owned(),
            generation,
            group: group.to_owned(),
            names: if accepted.plural.is_empty() { requested } else { accepted },
            namespaced: spec["scope"] == "Namespaced",
            versions: before.map_or_else(
                || versions().map(|version| Version::parse(version, spec, best)).collect(),
                |before| Arc::clone(&before.versions),
            ),
            webhook: Some(&spec["conversion"]).filter(|conversion| conversion["strategy"] == "Webhook").cloned(),
            preserve_unknown_fields: spec["preserveUnknownFields"] == true,
            is_served: has_condition(object, "Established") || has_condition(object, "NamesAccepted"),
            is_terminating: has_condition(object, "Terminating"),
        }
    }

    /// Whether another state of the definition has the same specification and names.
    #[must_use]
    pub fn has_same_spec_and_names(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.versions, &other.versions) && self.names == other.names
    }

    /// A version by its name.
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

/// `.spec.replicas` as a JSON pointer. Whatever stands between two dots is the name of a field, brackets included.
fn pointer(path: &str) -> String {
    let path = path.strip_prefix('.').unwrap_or(path);
    if path.is_empty() { String::new() } else { format!("/{}", path.replace('.', "/")) }
}

fn compress(schema: &Value) -> Box<[u8]> {
    read_all(DeflateEncoder::new(schema.to_string().as_bytes(), Compression::fast())).into()
}

fn read_all(mut reader: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    // The source is in memory, and this process compressed it.
    let _ = reader.read_to_end(&mut bytes);
    bytes
}

impl Version {
    /// The schema as it was written; null where there is none.
    #[must_use]
    pub fn written_schema(&self) -> Value {
        let json = read_all(DeflateDecoder::new(&*self.written_schema));
        serde_json::from_slice(&json).unwrap_or_default()
    }

    /// The schema; `None` for old definitions without one.
    #[must_use]
    pub fn schema(&self) -> Option<&Schema> {
        let parse = || {
            let mut schema = Schema::parse(&self.written_schema());
            defaults::clean(&mut schema);
            if self.is_open {
                schema.open_to_applies();
            }
            schema
        };
        self.schema.get_or_init(|| (!self.written_schema.is_empty()).then(parse)).as_ref()
    }

    /// Its rules in CEL, where it has any.
    #[must_use]
    pub fn rules(&self) -> Option<&Rules> {
        self.rules.get_or_init(|| rules::compile(self.schema()?, "").0).as_ref()
    }

    /// Whether its rules were compiled.
    #[must_use]
    pub fn is_compiled(&self) -> bool {
        self.rules.get().is_some()
    }

    /// `spec`: the definition's. `best`: the version that should be used.
    fn parse(version: &Value, spec: &Value, best: &str) -> Self {
        let (name, group, kind) = (text(version, "/name"), text(spec, "/group"), text(spec, "/names/kind"));
        let schema = version.at("/schema/openAPIV3Schema").filter(|schema| schema.is_object());
        let told = version["deprecationWarning"].as_str().map(str::to_owned);
        let usual = || {
            let better = if rank(best) < rank(name) { format!("; use {group}/{best} {kind}") } else { String::new() };
            format!("{group}/{name} {kind} is deprecated{better}")
        };
        let scale = version.at("/subresources/scale").filter(|scale| scale.is_object()).map(|scale| Scale {
            spec_replicas: pointer(text(scale, "/specReplicasPath")),
            status_replicas: pointer(text(scale, "/statusReplicasPath")),
            label_selector: Some(text(scale, "/labelSelectorPath"))
                .filter(|path| !path.is_empty())
                .map(pointer)
                .unwrap_or_default(),
        });
        let selectable = version["selectableFields"].as_array().into_iter().flatten().filter_map(|field| {
            let path = field["jsonPath"].as_str()?;
            Some((path.trim_start_matches('.').to_owned(), JsonPath::parse(path).ok()?))
        });
        let age = json!([{ "name": "Age", "type": "date", "description": "Time since the object was created.",
            "jsonPath": ".metadata.creationTimestamp" }]);
        let columns = version["additionalPrinterColumns"].as_array().filter(|columns| !columns.is_empty()).or(age.as_array());
        // As in Kubernetes, one that cannot be read ends the table.
        let columns = columns.into_iter().flatten().map_while(Column::parse).collect();
        Self {
            serial: NEXT_SERIAL.fetch_add(1, Ordering::Relaxed),
            name: name.to_owned(),
            served: version["served"] == true,
            storage: version["storage"] == true,
            deprecation_warning: (version["deprecated"] == true).then(|| told.unwrap_or_else(usual)),
            written_schema: schema.map(compress).unwrap_or_default(),
            is_open: spec["preserveUnknownFields"] == true,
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
    /// `None` for a path that is none.
    fn parse(column: &Value) -> Option<Self> {
        let (path, told) = (text(column, "/jsonPath"), text(column, "/description"));
        let usual = || format!("Custom resource definition column (in JSONPath format): {path}");
        Some(Self {
            name: text(column, "/name").to_owned(),
            type_: text(column, "/type").to_owned(),
            format: text(column, "/format").to_owned(),
            description: if told.is_empty() { usual() } else { told.to_owned() },
            priority: column["priority"].as_i64().unwrap_or(0),
            path: JsonPath::parse(path).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_compiled_of_a_specification_lasts_as_long_as_that() {
        let object = |generation: i64, uid: &str, established: &str| {
            let schema = json!({"openAPIV3Schema": {"type": "object", "description": "d"}});
            json!({"metadata": {"name": "foos.g", "uid": uid, "generation": generation},
                "spec": {"group": "g", "names": {"plural": "foos", "kind": "Foo"},
                    "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]},
                "status": {"conditions": [{"type": "Established", "status": established}]}})
        };
        let first = Definition::parse(&object(1, "a", "False"));
        assert_eq!(first.versions[0].schema().map(|schema| schema.description.as_str()), Some("d"));
        let established = Definition::parse_after(&object(1, "a", "True"), Some(&first));
        assert!(established.is_served && !first.is_served && Arc::ptr_eq(&first.versions, &established.versions));
        for other in [object(2, "a", "True"), object(1, "b", "True")] {
            assert!(!Arc::ptr_eq(&first.versions, &Definition::parse_after(&other, Some(&first)).versions));
        }
    }

    #[test]
    fn applies_to_resources_of_old_definitions_may_name_unknown_fields() {
        let spec = json!({"type": "object", "properties": {"known": {"type": "string"}}});
        let mut old = json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {"properties": {"spec": spec}}}}]}});
        let is_open = |object: &Value| {
            let definition = Definition::parse(object);
            definition.versions[0]
                .schema()
                .map(|schema| schema.is_open_to_applies && schema.properties["spec"].is_open_to_applies)
        };
        assert_eq!(is_open(&old), Some(false));
        old["spec"]["preserveUnknownFields"] = json!(true);
        assert_eq!(is_open(&old), Some(true));
    }
}

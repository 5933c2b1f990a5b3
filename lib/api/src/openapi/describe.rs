//! Descriptions of types and fields for `kubectl explain`. The text is Kontiki's own.
//!
//! The files in `descriptions/` have one entry per line: `Type` or `Type.field`, followed by the
//! description. Where two groups have a type with the same name, `group/Type` describes the type of
//! that group.

use std::collections::HashMap;
use std::sync::LazyLock;

use crate::schema::{Field, Type};

/// Description of `apiVersion` wherever it occurs. Kubernetes' conformance tests match its first
/// two words.
pub(crate) const API_VERSION: &str =
    "APIVersion defines the group and version of the kind, such as v1 or apps/v1.";
/// Description of `kind` wherever it occurs.
pub(crate) const KIND: &str = "Kind of the object, such as Pod.";

/// Description of the metadata of custom resources.
pub(crate) const METADATA: &str =
    "Standard object's metadata: the name, labels and other fields that all objects have.";

const FILES: [&str; 14] = [
    include_str!("descriptions/access.txt"),
    include_str!("descriptions/admission.txt"),
    include_str!("descriptions/devices.txt"),
    include_str!("descriptions/extensions.txt"),
    include_str!("descriptions/flowcontrol.txt"),
    include_str!("descriptions/meta.txt"),
    include_str!("descriptions/networking.txt"),
    include_str!("descriptions/nodes.txt"),
    include_str!("descriptions/objects.txt"),
    include_str!("descriptions/pods.txt"),
    include_str!("descriptions/scheduling.txt"),
    include_str!("descriptions/storage.txt"),
    include_str!("descriptions/volumes.txt"),
    include_str!("descriptions/workloads.txt"),
];

static DESCRIPTIONS: LazyLock<HashMap<&'static str, &'static str>> = LazyLock::new(|| {
    FILES.into_iter().flat_map(str::lines).filter_map(|line| line.split_once(' ')).collect()
});

pub(super) fn type_(type_: &Type) -> Option<&'static str> {
    let name = type_.short_name();
    DESCRIPTIONS
        .get(format!("{}/{name}", group(type_)).as_str())
        .or_else(|| DESCRIPTIONS.get(name))
        .copied()
}

/// The group segment of a type's full name: `core` for `io.k8s.api.core.v1.Pod`.
fn group(type_: &Type) -> &'static str {
    type_.name.rsplit('.').nth(2).unwrap_or_default()
}

pub(super) fn field(type_: &Type, field: &Field) -> Option<&'static str> {
    let description =
        DESCRIPTIONS.get(format!("{}.{}", type_.short_name(), field.name).as_str()).copied();
    description.or(match field.name {
        "apiVersion" => Some(API_VERSION),
        "kind" => Some(KIND),
        "metadata" => Some(METADATA),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{self, Shape};

    #[test]
    fn every_description_refers_to_an_existing_type_or_field() {
        let exists = |name: &&&str| {
            let (of, name) = name.split_once('/').unwrap_or(("", name));
            let (type_, field) = name.split_once('.').unwrap_or((name, ""));
            schema::all().any(|candidate| {
                let is_match =
                    candidate.short_name() == type_ && (of.is_empty() || group(candidate) == of);
                is_match && (field.is_empty() || candidate.field(field).is_some())
            })
        };
        let others: Vec<_> = DESCRIPTIONS.keys().filter(|name| !exists(name)).collect();
        assert!(others.is_empty(), "{others:?}");
    }

    /// `kubectl explain` prints a field's description directly above the description of the field's
    /// type.
    #[test]
    fn field_descriptions_do_not_repeat_type_descriptions() {
        let sentences = |text: Option<&'static str>| {
            text.into_iter().flat_map(|text| text.trim_end_matches('.').split(". "))
        };
        for owner in schema::all() {
            for member in &owner.fields {
                let mut shape = &member.shape;
                while let Shape::List(item) | Shape::Map(item) = shape {
                    shape = item;
                }
                let Shape::Object(name) = shape else { continue };
                let type_sentences: Vec<_> =
                    sentences(schema::find(name).and_then(type_)).collect();
                let repeated = sentences(field(owner, member))
                    .find(|sentence| type_sentences.contains(sentence));
                assert_eq!(repeated, None, "{}.{}", owner.name, member.name);
            }
        }
    }

    #[test]
    fn all_non_list_types_and_fields_have_descriptions() {
        for candidate in schema::all().filter(|candidate| !candidate.short_name().ends_with("List"))
        {
            assert!(type_(candidate).is_some(), "{}", candidate.name);
            for of in &candidate.fields {
                assert!(field(candidate, of).is_some(), "{}.{}", candidate.name, of.name);
            }
        }
    }
}

//! Field sets, in the `fieldsV1` representation.
//!
//! A set is a tree of path elements: `f:NAME` is a field, `k:{..}` a list item identified by its
//! keys, and `v:..` an item of a set. An element without children is a member of the set; an
//! element with children is a member only if it also has the child `.`. Operations work on the
//! stored representation, so a write decodes only the parts that it touches.
//!
//! <https://kubernetes.io/docs/reference/using-api/server-side-apply/>

mod tree;

use serde_json::{Map, Value};

use super::ManagedFieldsError;

const SELF: &str = ".";

/// A set of field paths.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FieldSet(Map<String, Value>);

/// The subtree of one path element, including whether the element itself is a member.
#[derive(Debug)]
pub(super) struct Subtree(Value);

/// What a set contains at and below one path element.
#[derive(Default)]
pub(super) struct Child {
    pub is_member: bool,
    pub descendants: FieldSet,
}

/// One element of a field path.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PathElement<'a> {
    /// A struct field or map key.
    Field(&'a str),
    /// A list item, as its serialized path element: `k:{"name":"x"}` or `v:"x"`.
    Item(String),
}

impl PathElement<'_> {
    fn element(&self) -> String {
        match self {
            PathElement::Field(name) => ["f:", name].concat(),
            PathElement::Item(element) => element.clone(),
        }
    }
}

impl FieldSet {
    /// Parses `fieldsV1`, skipping path elements of unknown type.
    pub fn decode(value: &Value) -> Result<Self, ManagedFieldsError> {
        match value {
            Value::Null => Ok(Self::default()),
            Value::Object(members) => Ok(Self(decode(members, 0)?)),
            _ => Err(ManagedFieldsError::NotAnObject),
        }
    }

    /// Wraps a stored set without validation, because it was validated when it was written.
    pub(super) fn from_trusted(value: Value) -> Self {
        if let Value::Object(members) = value { Self(members) } else { Self::default() }
    }

    /// Returns the `fieldsV1` value.
    #[must_use]
    pub fn encode(self) -> Value {
        Value::Object(self.0)
    }

    /// Builds a set from paths of field names.
    #[must_use]
    pub fn from_paths(paths: &[&[&str]]) -> Self {
        let mut set = Self::default();
        for path in paths {
            set.insert(&path.iter().map(|name| PathElement::Field(name)).collect::<Vec<_>>());
        }
        set
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, path: &[PathElement<'_>]) {
        tree::insert(&mut self.0, path);
    }

    /// Converts the set into the subtree of a parent element. Returns `None` if the set is empty
    /// and the parent is not a member.
    pub(super) fn into_subtree(self, is_member: bool) -> Option<Subtree> {
        tree::build_node(is_member, self.0).map(Subtree)
    }

    /// Adds a top-level element with its subtree. The element must not be present yet.
    pub(super) fn add(&mut self, path_element: &PathElement<'_>, subtree: Option<Subtree>) {
        if let Some(Subtree(subtree)) = subtree {
            self.0.insert(path_element.element(), subtree);
        }
    }

    /// Whether the path itself is a member, as opposed to only an ancestor of members.
    #[must_use]
    pub fn has(&self, path: &[PathElement<'_>]) -> bool {
        let mut current = &self.0;
        for path_element in path {
            match current.get(&path_element.element()).and_then(tree::node) {
                Some(next) => current = next,
                None => return false,
            }
        }
        !path.is_empty() && tree::is_member(current)
    }

    /// Looks up a top-level element.
    #[must_use]
    pub(super) fn descend(&self, path_element: &PathElement<'_>) -> Child {
        match self.0.get(&path_element.element()).and_then(tree::node) {
            None => Child::default(),
            Some(found) => {
                let children = tree::children(found)
                    .map(|(element, node)| (element.clone(), Value::Object(node.clone())));
                Child { is_member: tree::is_member(found), descendants: Self(children.collect()) }
            }
        }
    }

    #[must_use]
    pub fn union(mut self, other: &Self) -> Self {
        tree::union_into(&mut self.0, &other.0);
        self
    }

    /// Removes the members of `other`, but not their descendants.
    #[must_use]
    pub fn difference(mut self, other: &Self) -> Self {
        tree::subtract(&mut self.0, &other.0, false);
        self
    }

    /// Removes the members of `other` and their descendants.
    #[must_use]
    pub fn without(mut self, other: &Self) -> Self {
        tree::subtract(&mut self.0, &other.0, true);
        self
    }

    /// Whether this is a subset of `other`.
    #[must_use]
    pub fn is_subset(&self, other: &Self) -> bool {
        tree::is_subset(&self.0, &other.0)
    }

    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        Self(tree::intersect(&self.0, &other.0))
    }

    #[must_use]
    pub fn intersects(&self, other: &Self) -> bool {
        tree::intersects(&self.0, &other.0)
    }

    /// Returns the set plus every struct field that has descendants in it. Given a schema node and
    /// an element, `descend` returns whether the element is a struct field (not a map key), and the
    /// child node.
    pub(super) fn with_parent_fields<P: Copy>(
        &self,
        root: P,
        descend: &impl Fn(P, &str) -> (bool, P),
    ) -> Self {
        Self(tree::add_parent_fields(&self.0, root, descend))
    }

    /// Replaces the descendants of each atomic element with the element itself. `descend` returns
    /// whether an element is atomic, and the child schema node.
    pub(super) fn collapse_atomic<P: Copy>(
        &mut self,
        root: P,
        descend: &impl Fn(P, &str) -> (bool, P),
    ) {
        tree::collapse_atomic(&mut self.0, root, descend);
    }

    /// Formats all paths in the order used in conflict messages: the members of a level, then their
    /// descendants.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        let mut found = Vec::new();
        tree::collect_paths(&self.0, "", &mut found);
        found
    }
}

fn decode(
    members: &Map<String, Value>,
    depth: usize,
) -> Result<Map<String, Value>, ManagedFieldsError> {
    const DEPTH_MAX: usize = 200;
    if depth > DEPTH_MAX {
        return Err(ManagedFieldsError::TooDeep);
    }
    let mut set = Map::new();
    for (key, value) in members {
        if key == SELF {
            set.insert(key.clone(), Value::Object(Map::new()));
            continue;
        }
        let Some(element) = canonical(key)? else { continue };
        let subtree = value
            .as_object()
            .ok_or_else(|| ManagedFieldsError::ChildNotAnObject { key: key.clone() })?;
        let subtree = decode(subtree, depth + 1)?;
        match set.get_mut(&element).and_then(Value::as_object_mut) {
            Some(existing) => {
                let mut wrapped = Map::new();
                wrapped.insert(element.clone(), Value::Object(std::mem::take(existing)));
                let mut other = Map::new();
                other.insert(element.clone(), Value::Object(subtree));
                tree::union_into(&mut wrapped, &other);
                set.extend(wrapped);
            }
            None => {
                set.insert(element, Value::Object(subtree));
            }
        }
    }
    Ok(set)
}

/// Serializes JSON for a path element, with the HTML escaping that Kubernetes applies.
pub(super) fn to_go_json(value: &impl serde::Serialize) -> String {
    let text = serde_json::to_string(value).unwrap_or_default();
    if !text.contains(['<', '>', '&', '\u{2028}', '\u{2029}']) {
        return text;
    }
    let escape = |character: char| match character {
        '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => format!("\\u{:04x}", u32::from(character)),
        other => other.to_string(),
    };
    text.chars().map(escape).collect()
}

/// Returns the canonical form of a path element, or `None` if its type is unknown.
fn canonical(key: &str) -> Result<Option<String>, ManagedFieldsError> {
    let Some((kind, content)) = key.split_once(':') else {
        return Err(ManagedFieldsError::MissingColon { key: key.to_owned() });
    };
    let invalid_element =
        |error| ManagedFieldsError::InvalidPathElement { key: key.to_owned(), error };
    Ok(match kind {
        "f" => Some(key.to_owned()),
        "i" => {
            let index: i64 = content
                .parse()
                .map_err(|error| ManagedFieldsError::InvalidIndex { key: key.to_owned(), error })?;
            Some(format!("i:{index}"))
        }
        "k" => Some(format!(
            "k:{}",
            to_go_json(&Value::Object(serde_json::from_str(content).map_err(invalid_element)?))
        )),
        "v" => Some(format!(
            "v:{}",
            to_go_json(&serde_json::from_str::<Value>(content).map_err(invalid_element)?)
        )),
        _ => None,
    })
}

/// Formats a path element for messages: `.name`, `[name="x"]`, `[="x"]`.
pub(super) fn print(element: &str) -> String {
    let (kind, content) = element.split_once(':').unwrap_or(("f", element));
    match kind {
        "k" => {
            let keys: Map<String, Value> = serde_json::from_str(content).unwrap_or_default();
            let keys: Vec<String> =
                keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("[{}]", keys.join(","))
        }
        "v" => format!("[={content}]"),
        "i" => format!("[{content}]"),
        _ => format!(".{content}"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn set(value: Value) -> FieldSet {
        FieldSet::decode(&value).unwrap()
    }

    #[test]
    fn element_is_member_if_leaf_or_marked_with_dot() {
        let mut fields = FieldSet::from_paths(&[&["spec", "replicas"]]);
        assert!(!fields.has(&[PathElement::Field("spec")]));
        fields.insert(&[PathElement::Field("spec")]);
        assert_eq!(fields, set(json!({"f:spec": {".": {}, "f:replicas": {}}})));
        let mut fields = FieldSet::from_paths(&[&["spec"]]);
        fields.insert(&[PathElement::Field("spec"), PathElement::Item("k:{\"a\":1}".into())]);
        assert_eq!(fields.clone().encode(), json!({"f:spec": {".": {}, "k:{\"a\":1}": {}}}));
        assert_eq!(fields.paths(), [".spec", ".spec[a=1]"]);
    }

    #[test]
    fn set_operations_preserve_fields_v1_format() {
        let a = set(json!({"f:a": {".": {}, "f:b": {}}, "f:c": {}}));
        assert_eq!(
            a.clone().difference(&set(json!({"f:a": {}}))),
            set(json!({"f:a": {"f:b": {}}, "f:c": {}}))
        );
        assert_eq!(a.clone().without(&set(json!({"f:a": {}}))), set(json!({"f:c": {}})));
        assert_eq!(
            a.clone().difference(&set(json!({"f:a": {"f:b": {}}}))),
            set(json!({"f:a": {}, "f:c": {}}))
        );
        assert_eq!(
            a.intersection(&set(json!({"f:a": {"f:b": {}}}))),
            set(json!({"f:a": {"f:b": {}}}))
        );
        assert_eq!(
            set(json!({"f:a": {}})).union(&set(json!({"f:a": {"f:b": {}}}))),
            set(json!({"f:a": {".": {}, "f:b": {}}}))
        );
    }

    #[test]
    fn decode_canonicalizes_elements_and_rejects_malformed_ones() {
        let foreign = set(json!({"k:{\"b\": 1, \"a\":\"\\u003c\"}": {}, "x:unknown": {}}));
        assert_eq!(foreign.encode(), json!({"k:{\"a\":\"\\u003c\",\"b\":1}": {}}));
        for invalid in [json!({"f": {}}), json!({"k:{": {}}), json!({"f:a": 1}), json!([])] {
            assert!(FieldSet::decode(&invalid).is_err(), "{invalid}");
        }
    }

    fn any_set() -> impl Strategy<Value = FieldSet> {
        let path = proptest::collection::vec(0..3_u8, 1..4);
        proptest::collection::vec(path, 0..6).prop_map(|paths| {
            let mut set = FieldSet::default();
            for path in paths {
                let names: Vec<String> = path.iter().map(|number| format!("v:{number}")).collect();
                set.insert(&names.into_iter().map(PathElement::Item).collect::<Vec<_>>());
            }
            set
        })
    }

    proptest! {
        #[test]
        fn set_operations_match_btree_set(a in any_set(), b in any_set()) {
            let paths = |set: &FieldSet| set.paths().into_iter().collect::<std::collections::BTreeSet<_>>();
            let left = paths(&a);
            let right = paths(&b);
            prop_assert_eq!(paths(&a.clone().union(&b)), &left | &right);
            prop_assert_eq!(paths(&a.clone().difference(&b)), &left - &right);
            prop_assert_eq!(a.is_subset(&b), left.is_subset(&right));
            prop_assert_eq!(paths(&a.intersection(&b)), &left & &right);
            prop_assert_eq!(a.intersects(&b), !(&left & &right).is_empty());
            prop_assert_eq!(FieldSet::decode(&a.clone().encode()).unwrap(), a);
        }

        #[test]
        fn decode_does_not_panic_on_arbitrary_keys(text in "\\PC{0,40}") {
            let _ = FieldSet::decode(&json!({ text: {} }));
        }
    }
}

//! The view of a pod that the checks use, and helpers that format their violations.

use std::collections::BTreeSet;

use kontiki_api::object::meta;
use serde_json::Value;

use super::runtime::Runtime;

const CONTAINER_FIELDS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// A pod or pod template.
pub struct Pod<'a> {
    pub annotations: Vec<(&'a str, &'a str)>,
    pub spec: &'a Value,
    pub containers: Vec<&'a Value>,
    /// The runtime selected by the pod's RuntimeClass. [`Self::new`] defaults it to containers; the
    /// caller must look up the class.
    pub runtime: Runtime,
}

/// A violation reported by one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub reason: String,
    pub detail: String,
}

/// Builds the result of a failed check; always `Some`.
pub fn violation(reason: &str, detail: String) -> Option<Violation> {
    Some(Violation { reason: reason.to_owned(), detail })
}

impl<'a> Pod<'a> {
    pub fn new(object: &'a Value) -> Self {
        let spec = &object["spec"];
        let annotations =
            meta::get(object, "annotations").and_then(Value::as_object).into_iter().flatten();
        let containers =
            CONTAINER_FIELDS.iter().filter_map(|list| spec.get(*list)?.as_array()).flatten();
        Self {
            annotations: annotations
                .filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
                .collect(),
            spec,
            containers: containers.collect(),
            runtime: Runtime::default(),
        }
    }

    pub fn is_windows(&self) -> bool {
        self.spec["os"]["name"] == "windows"
    }

    pub fn has_user_namespace(&self) -> bool {
        self.spec["hostUsers"] == false
    }

    /// Names of the containers that satisfy `condition`, in order.
    pub fn containers_where(&self, condition: impl Fn(&Value) -> bool) -> Vec<&'a str> {
        let matching = self.containers.iter().filter(|container| condition(container));
        matching.map(|container| container["name"].as_str().unwrap_or_default()).collect()
    }

    /// Describes which security contexts set `field` to a value that matches `is_forbidden`: `pod`,
    /// `container "a"` or both.
    pub fn setters(&self, field: &str, is_forbidden: impl Fn(&Value) -> bool) -> Option<String> {
        let sets_forbidden = |object: &Value| {
            object["securityContext"]
                .get(field)
                .is_some_and(|value| !value.is_null() && is_forbidden(value))
        };
        let containers = self.containers_where(sets_forbidden);
        let mut setters = Vec::new();
        if sets_forbidden(self.spec) {
            setters.push("pod".to_owned());
        }
        if !containers.is_empty() {
            setters.push(describe_names("container", &containers));
        }
        (!setters.is_empty()).then(|| setters.join(" and "))
    }

    /// The values of `field` in the security contexts of the pod and its containers.
    pub fn security_context_values(&self, field: &str) -> impl Iterator<Item = &'a Value> {
        let objects = std::iter::once(self.spec).chain(self.containers.clone());
        let field = field.to_owned();
        objects
            .filter_map(move |object| object["securityContext"].get(&field))
            .filter(|value| !value.is_null())
    }
}

/// Formats a noun followed by quoted names: `container "a"` or `containers "a", "b"`.
pub fn describe_names(noun: &str, names: &[&str]) -> String {
    format!("{} {}", pluralize(noun, names.len()), join_quoted(names))
}

/// Pluralizes `noun` unless `count` is 1.
pub fn pluralize(noun: &str, count: usize) -> String {
    if count == 1 { noun.to_owned() } else { format!("{noun}s") }
}

/// Quotes and joins names: `"a", "b"`.
pub fn join_quoted<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    names.into_iter().map(|name| format!("\"{}\"", name.as_ref())).collect::<Vec<_>>().join(", ")
}

/// Sorts and deduplicates strings.
pub fn sorted_set<'a>(values: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    values.collect()
}

/// Whether an update changes an image or adds a container. All other checked fields are immutable.
pub fn is_significant_update(new: &Value, old: &Value) -> bool {
    let images = |pod: &Value, list: &str| -> Vec<Value> {
        let containers = pod["spec"][list].as_array().into_iter().flatten();
        containers.map(|container| container["image"].clone()).collect()
    };
    CONTAINER_FIELDS.iter().any(|list| images(new, list) != images(old, list))
}

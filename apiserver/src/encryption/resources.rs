//! Parses and validates the resource names in an entry of the encryption configuration.

use std::fmt;

use kontiki_api::field::FieldError;
use serde_json::json;

/// An API group and resource. `*` is a wildcard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupResource {
    /// Empty for the core group.
    pub group: String,
    /// The plural name.
    pub resource: String,
}

impl GroupResource {
    /// Parses `deployments.apps`, `*.apps`, `*.` or `*.*`.
    pub fn parse(text: &str) -> Self {
        let (resource, group) = text.split_once('.').unwrap_or((text, ""));
        Self { group: group.to_owned(), resource: resource.to_owned() }
    }

    /// Every resource of a group.
    pub fn all_in_group(group: &str) -> Self {
        Self { group: group.to_owned(), resource: "*".to_owned() }
    }

    /// Every resource.
    pub fn all() -> Self {
        Self::all_in_group("*")
    }
}

impl fmt::Display for GroupResource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.group.as_str(), self.resource.as_str()) {
            ("", "*") => formatter.write_str("*."),
            ("", resource) => formatter.write_str(resource),
            (group, resource) => write!(formatter, "{resource}.{group}"),
        }
    }
}

/// Rejects duplicates within a list, and entries that a wildcard in the same list covers.
pub fn check_overlaps(path: &str, names: &[String]) -> Vec<FieldError> {
    let resources: Vec<GroupResource> =
        names.iter().map(|name| GroupResource::parse(name)).collect();
    let mut has_duplicate = false;
    let mut has_overlap = false;
    for (index, entry) in resources.iter().enumerate() {
        for (_, other) in resources.iter().enumerate().filter(|(position, _)| *position != index) {
            if entry == other {
                has_duplicate = true;
            } else if *entry == GroupResource::all()
                || entry.group == other.group && entry.resource == "*"
            {
                has_overlap = true;
            }
        }
    }
    let invalid = |detail: &str| FieldError::invalid(path, &json!(names), detail);
    let has_duplicate =
        has_duplicate.then(|| invalid("the same resource cannot be specified multiple times"));
    let has_overlap = has_overlap.then(|| {
        invalid(
            "using overlapping resources such as 'secrets' and '*.' in the same resource list is \
             not allowed as they will be masked",
        )
    });
    has_duplicate.into_iter().chain(has_overlap).collect()
}

/// Rejects resource names that are malformed or cannot be encrypted.
pub fn check_names(path: &str, names: &[String]) -> Vec<FieldError> {
    let check = |(index, name): (usize, &String)| {
        let detail = name_error(name)?;
        Some(FieldError::invalid(format!("{path}[{index}]"), &json!(name), detail))
    };
    names.iter().enumerate().filter_map(check).collect()
}

fn name_error(name: &str) -> Option<&'static str> {
    if name.to_lowercase() != name {
        return Some("resource name should not contain capital letters");
    }
    let GroupResource { group, resource } = GroupResource::parse(name);
    match (name, group.as_str()) {
        ("*", _) => Some(
            "use '*.' to encrypt all the resources from core API group or *.* to encrypt all \
             resources",
        ),
        ("apiserveripinfo" | "serviceipallocations" | "servicenodeportallocations", _) => {
            Some("resources which do not have REST API/s cannot be encrypted")
        }
        (_, "events.k8s.io") => Some(
            "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use \
             'events' instead in the config file",
        ),
        (_, "extensions") => {
            Some("'extensions' group has been removed and cannot be used for encryption")
        }
        (_, "*") if resource != "*" => {
            Some("encrypting the same resource across groups is not supported")
        }
        _ => None,
    }
}

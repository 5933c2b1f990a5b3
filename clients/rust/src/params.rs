//! Request and response types: selectors, patches, delete options and lists.

use std::fmt::Write;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Query parameters of a list request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListParams {
    /// Label selector in its text form; empty selects all.
    pub label_selector: String,
    /// Field selector; empty selects all.
    pub field_selector: String,
    /// Maximum number of objects per page; 0 disables pagination.
    pub limit: u32,
    /// The continue token from the previous page.
    pub continue_token: String,
    /// Empty for the latest state, `0` for any cached state, otherwise the oldest acceptable
    /// version.
    pub resource_version: String,
}

impl ListParams {
    /// The query string, without a question mark.
    #[must_use]
    pub fn query(&self) -> String {
        let mut query = String::new();
        let limit = if self.limit == 0 { String::new() } else { self.limit.to_string() };
        for (name, value) in [
            ("labelSelector", &self.label_selector),
            ("fieldSelector", &self.field_selector),
            ("limit", &limit),
            ("continue", &self.continue_token),
            ("resourceVersion", &self.resource_version),
        ] {
            push_parameter(&mut query, name, value);
        }
        query
    }
}

/// Appends `name=value` with the value escaped; nothing for an empty value.
pub(crate) fn push_parameter(query: &mut String, name: &str, value: &str) {
    if value.is_empty() {
        return;
    }
    if !query.is_empty() {
        query.push('&');
    }
    let value = percent_encoding::utf8_percent_encode(value, percent_encoding::NON_ALPHANUMERIC);
    // Writing to a String cannot fail.
    let _ = write!(query, "{name}={value}");
}

/// A list of objects.
#[derive(Clone, Debug, Deserialize)]
#[serde(bound = "T: serde::de::DeserializeOwned")]
pub struct List<T> {
    /// The list's resource version and continue token.
    #[serde(default)]
    pub metadata: ListMeta,
    /// The objects on this page.
    #[serde(default = "Vec::new")]
    pub items: Vec<T>,
}

/// Metadata of a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListMeta {
    /// Resource version of the list's snapshot, from which a watch can start.
    pub resource_version: String,
    /// Token for the next page; empty on the last.
    #[serde(rename = "continue")]
    pub continue_token: String,
}

/// A patch and its kind.
#[derive(Clone, Debug, PartialEq)]
pub enum Patch {
    /// JSON merge patch, RFC 7386.
    Merge(Value),
    /// Strategic merge patch.
    Strategic(Value),
    /// JSON patch, RFC 6902: a list of operations.
    Json(Value),
}

impl Patch {
    /// The request's `Content-Type`.
    #[must_use]
    pub fn content_type(&self) -> &'static str {
        match self {
            Self::Merge(_) => "application/merge-patch+json",
            Self::Strategic(_) => "application/strategic-merge-patch+json",
            Self::Json(_) => "application/json-patch+json",
        }
    }

    /// The patch document.
    #[must_use]
    pub fn body(&self) -> &Value {
        match self {
            Self::Merge(value) | Self::Strategic(value) | Self::Json(value) => value,
        }
    }
}

/// How the garbage collector treats the dependents of a deleted object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum PropagationPolicy {
    /// Dependents are kept.
    Orphan,
    /// Dependents are deleted after their owner.
    Background,
    /// Dependents are deleted before their owner.
    Foreground,
}

/// The body of a delete request.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DeleteOptions {
    /// Overrides the object's termination grace period.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_period_seconds: Option<i64>,
    /// The request fails with a conflict unless these hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preconditions: Option<Preconditions>,
    /// How dependents are garbage-collected; `None` uses the resource's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub propagation_policy: Option<PropagationPolicy>,
}

impl DeleteOptions {
    /// Deletes only the object with that UID.
    #[must_use]
    pub fn with_uid(uid: impl Into<String>) -> Self {
        let preconditions = Some(Preconditions { uid: Some(uid.into()), resource_version: None });
        Self { preconditions, ..Self::default() }
    }
}

/// Conditions under which an object may be deleted.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Preconditions {
    /// The expected `metadata.uid`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// The expected `metadata.resourceVersion`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource_version: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_escapes_values_and_omits_empty_parameters() {
        let params =
            ListParams { label_selector: "app in (a,b)".into(), limit: 5, ..ListParams::default() };
        assert_eq!(params.query(), "labelSelector=app%20in%20%28a%2Cb%29&limit=5");
        assert_eq!(ListParams::default().query(), "");
    }
}

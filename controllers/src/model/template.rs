//! Typed views of pod specs that are otherwise only copied, or are not cached.

use std::collections::BTreeMap;

use kontiki_api::taint::Toleration;
use serde::Deserialize;
use serde_json::Value;

use super::{RestartPolicy, or_default};

/// The fields of a pod template's spec on which controllers decide.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TemplateSpec {
    #[serde(deserialize_with = "or_default")]
    pub node_name: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub host_network: bool,
    #[serde(deserialize_with = "or_default")]
    pub restart_policy: RestartPolicy,
    #[serde(deserialize_with = "or_default")]
    pub tolerations: Vec<Toleration>,
}

impl TemplateSpec {
    /// Decodes the spec of a pod template or of a pod.
    #[must_use]
    pub fn from_template(template: &Value) -> Self {
        Self::deserialize(&template["spec"]).unwrap_or_default()
    }
}

/// A pod volume of any type, whose source is decoded as `S`.
#[derive(Debug, Deserialize)]
pub struct AnyVolume<S> {
    #[serde(default)]
    pub name: String,
    /// By volume type, such as `configMap`. A valid volume has one entry.
    #[serde(flatten)]
    pub sources: BTreeMap<String, Option<S>>,
}

//! `PodTolerationRestriction`: applies a namespace's default tolerations to its pods and enforces
//! its toleration allowlist.

use async_trait::async_trait;
use kontiki_api::{
    kinds::pod::resources::qos_class, object::meta, resources::NAMESPACES, status::Status,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::writes_pod;
use crate::admission::{Context, Operation, Plugin, Request, lookup};

const DEFAULTS_ANNOTATION: &str = "scheduler.alpha.kubernetes.io/defaultTolerations";
const ALLOWLIST_ANNOTATION: &str = "scheduler.alpha.kubernetes.io/tolerationsWhitelist";

/// Cluster-wide settings, used for namespaces without the annotations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tolerations {
    #[serde(rename = "apiVersion")]
    version: String,
    kind: String,
    /// Tolerations added to each new pod.
    pub default: Vec<Value>,
    /// Allowed tolerations; an empty list allows all.
    pub whitelist: Vec<Value>,
}

pub struct PodTolerationRestriction(pub Tolerations);

#[async_trait]
impl Plugin for PodTolerationRestriction {
    fn name(&self) -> &'static str {
        "PodTolerationRestriction"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        writes_pod(request)
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        let mut added = Vec::new();
        if request.operation == Operation::Create {
            let namespace = lookup::find(&context.storage, &NAMESPACES, "", request.namespace)
                .await?
                .unwrap_or_default();
            added = annotated_tolerations(&namespace, DEFAULTS_ANNOTATION)?
                .unwrap_or_else(|| self.0.default.clone());
        }
        if qos_class(&object["spec"]) != "BestEffort" {
            added.push(json!({
                "key": "node.kubernetes.io/memory-pressure",
                "operator": "Exists",
                "effect": "NoSchedule",
            }));
        }
        merge(object, added);
        Ok(())
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        let namespace = lookup::find(&context.storage, &NAMESPACES, "", request.namespace)
            .await?
            .unwrap_or_default();
        let (allowed, scope) = match annotated_tolerations(&namespace, ALLOWLIST_ANNOTATION)? {
            Some(allowed) => (allowed, "namespace"),
            None => (self.0.whitelist.clone(), "cluster"),
        };
        let tolerations = object["spec"]["tolerations"].as_array().map_or(&[][..], Vec::as_slice);
        let is_allowed =
            |toleration: &Value| allowed.iter().any(|allowed| covers(allowed, toleration));
        if allowed.is_empty() || tolerations.iter().all(is_allowed) {
            return Ok(());
        }
        let message = format!(
            "pod tolerations (possibly merged with namespace default tolerations) conflict with \
             its {scope} whitelist"
        );
        Err(Status::failure(500, "", message))
    }
}

/// Parses the tolerations in a namespace annotation; `None` if the annotation is absent.
fn annotated_tolerations(
    namespace: &Value,
    annotation: &str,
) -> Result<Option<Vec<Value>>, Status> {
    match meta::annotation(namespace, annotation) {
        None => Ok(None),
        Some("") => Ok(Some(Vec::new())),
        Some(text) => serde_json::from_str(text)
            .map(Some)
            .map_err(|error| Status::failure(500, "", error.to_string())),
    }
}

/// Adds tolerations to a pod, dropping any that a broader one covers.
pub fn merge(pod: &mut Value, added: Vec<Value>) {
    if added.is_empty() {
        return;
    }
    let mut tolerations = pod["spec"]["tolerations"].as_array().cloned().unwrap_or_default();
    tolerations.extend(added);
    let mut merged: Vec<Value> = Vec::with_capacity(tolerations.len());
    for (index, toleration) in tolerations.iter().enumerate() {
        let is_covered_later = tolerations[index + 1..]
            .iter()
            .any(|other| other != toleration && covers(other, toleration));
        if !is_covered_later && !merged.iter().any(|other| covers(other, toleration)) {
            merged.push(toleration.clone());
        }
    }
    pod["spec"]["tolerations"] = Value::Array(merged);
}

/// Whether `wide` tolerates every taint that `narrow` does.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let text =
        |toleration: &Value, field: &str| toleration[field].as_str().unwrap_or_default().to_owned();
    let operator = |toleration: &Value| {
        Some(text(toleration, "operator")).filter(|text| !text.is_empty()).unwrap_or("Equal".into())
    };
    if wide == narrow {
        return true;
    }
    let key = text(wide, "key");
    let effect = text(wide, "effect");
    let exists = operator(wide) == "Exists";
    if key != text(narrow, "key") && !(key.is_empty() && exists)
        || effect != text(narrow, "effect") && !effect.is_empty()
    {
        return false;
    }
    let seconds = |toleration: &Value| toleration["tolerationSeconds"].as_i64();
    if effect == "NoExecute"
        && seconds(wide).is_some_and(|max_seconds| {
            seconds(narrow).is_none_or(|requested| requested > max_seconds)
        })
    {
        return false;
    }
    exists || operator(narrow) == "Equal" && text(wide, "value") == text(narrow, "value")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_the_broader_toleration() {
        let exists =
            |key: &str, effect: &str| json!({ "key": key, "operator": "Exists", "effect": effect });
        let equal =
            json!({ "key": "a", "operator": "Equal", "value": "b", "effect": "NoSchedule" });
        let merged = |existing: Vec<Value>, added: Vec<Value>| {
            let mut pod = json!({ "spec": { "tolerations": existing } });
            merge(&mut pod, added);
            pod["spec"]["tolerations"].clone()
        };
        assert_eq!(
            merged(vec![equal.clone()], vec![exists("a", "NoSchedule")]),
            json!([exists("a", "NoSchedule")])
        );
        assert_eq!(merged(vec![exists("", "")], vec![equal]), json!([exists("", "")]));
        let time_limited = json!({
            "key": "a",
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": 60,
        });
        let both = json!([time_limited, exists("b", "NoExecute")]);
        assert_eq!(merged(vec![time_limited.clone()], vec![exists("b", "NoExecute")]), both);
        assert!(
            !covers(&time_limited, &exists("a", "NoExecute")),
            "a time-limited toleration does not cover an unlimited one"
        );
    }
}

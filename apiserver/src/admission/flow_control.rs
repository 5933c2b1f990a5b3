//! `MandatoryFlowControl`: rejects changes to the mandatory FlowSchemas and priority levels,
//! `exempt` and `catch-all`.
//!
//! kube-apiserver checks this when it validates these kinds. Kontiki uses a plugin because its
//! validation code has no access to the default objects.
//! <https://kubernetes.io/docs/concepts/cluster-administration/flow-control/#mandatory-configuration-objects>

use async_trait::async_trait;
use kontiki_api::{
    field::FieldError,
    object::meta,
    resources::{FLOW_SCHEMAS, PRIORITY_LEVEL_CONFIGURATIONS},
    status::Status,
};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request};
use crate::flowcontrol;

const EXEMPT: &str = "exempt";

pub struct MandatoryFlowControl;

#[async_trait]
impl Plugin for MandatoryFlowControl {
    fn name(&self) -> &'static str {
        "MandatoryFlowControl"
    }

    fn is_mandatory(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        matches!(request.operation, Operation::Create | Operation::Update)
            && (request.is(&FLOW_SCHEMAS) || request.is(&PRIORITY_LEVEL_CONFIGURATIONS))
    }

    async fn validate(
        &self,
        _: &Context,
        request: &Request<'_>,
        object: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        let key = &request.resource.key;
        let reject =
            |error| Err(Status::invalid(key.group, key.kind, meta::name(object), &[error]));
        validation_error(key.kind, object).map_or(Ok(()), reject)
    }
}

/// The required spec of a mandatory FlowSchema or priority level; `None` for other objects.
fn fixed_spec(kind: &str, object: &Value) -> Option<Value> {
    let name = meta::name(object);
    let fixed = flowcontrol::mandatory()
        .into_iter()
        .find(|fixed| fixed["kind"] == *kind && meta::name(fixed) == name)?;
    let mut required = fixed["spec"].clone();
    if is_adjustable(kind, name)
        && let (Some(required), Some(exempt)) =
            (required.as_object_mut(), object["spec"].get(EXEMPT))
    {
        required.insert(EXEMPT.to_owned(), exempt.clone());
    }
    Some(required)
}

/// Whether this is the `exempt` priority level, whose `spec.exempt` (shares and lending) users may
/// change.
fn is_adjustable(kind: &str, name: &str) -> bool {
    name == EXEMPT && kind == PRIORITY_LEVEL_CONFIGURATIONS.kind
}

fn validation_error(kind: &str, object: &Value) -> Option<FieldError> {
    let name = meta::name(object);
    let spec = &object["spec"];
    let required = fixed_spec(kind, object)?;
    let except = if is_adjustable(kind, name) { " except the 'spec.exempt' field" } else { "" };
    let detail = format!("spec of '{name}'{except} must equal the fixed value");
    (*spec != required)
        .then(|| FieldError::invalid_as(&format!("flowcontrol.{kind}Spec"), "spec", spec, detail))
}

/// Returns a mandatory object with its spec reset, if the stored spec differs from the required
/// one.
pub fn with_fixed_spec(kind: &str, stored: &Value) -> Option<Value> {
    let required = fixed_spec(kind, stored).filter(|required| *required != stored["spec"])?;
    let mut restored = stored.clone();
    restored["spec"] = required;
    Some(restored)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn mandatory_flow_control_specs_are_immutable() {
        for (key, object) in flowcontrol::objects() {
            assert_eq!(validation_error(key.kind, &object), None, "{object}");
            let mut changed = object.clone();
            changed["spec"]["matchingPrecedence"] = json!(5);
            let is_fixed = ["exempt", "catch-all"].contains(&meta::name(&object));
            let is_reported = validation_error(key.kind, &changed)
                .map(|error| error.detail.contains("must equal the fixed value"));
            assert_eq!(is_reported, is_fixed.then_some(true), "{object}");
            assert_eq!(with_fixed_spec(key.kind, &changed), is_fixed.then_some(object));
        }
        let mut level = json!({
            "metadata": {"name": "exempt"},
            "spec": {"type": "Exempt", "exempt": {"lendablePercent": 50}},
        });
        assert_eq!(validation_error("PriorityLevelConfiguration", &level), None);
        level["spec"]["type"] = json!("Limited");
        assert!(validation_error("PriorityLevelConfiguration", &level).is_some());
    }
}

//! `RuntimeClass`: applies the overhead and the scheduling constraints of a pod's RuntimeClass.
//! <https://kubernetes.io/docs/concepts/containers/runtime-class/>

use async_trait::async_trait;
use kontiki_api::{
    object::{Pointer, text},
    quota::ResourceList,
    resources::{PODS, RUNTIME_CLASSES},
    status::Status,
};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request, lookup, optional::merge_tolerations};

/// A field of the pod differs from its RuntimeClass's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ClassConflict {
    #[error("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead")]
    OverheadMismatch,
    #[error("pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead")]
    UnexpectedOverhead,
    #[error(
        "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {class_value}; \
         pod.spec.nodeSelector[{key}] = {pod_value}"
    )]
    NodeSelector { key: String, class_value: String, pod_value: String },
}

pub struct RuntimeClass;

#[async_trait]
impl Plugin for RuntimeClass {
    fn name(&self) -> &'static str {
        "RuntimeClass"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && request.is(&PODS)
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        pod: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        let class = find_class(context, request, pod).await?;
        apply(pod, &class).map_err(|error| request.forbidden(error.to_string()))
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        pod: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        let class = find_class(context, request, pod).await?;
        check_overhead(pod, &class).map_err(|error| request.forbidden(error.to_string()))
    }
}

/// The pod's RuntimeClass; null if it specifies none.
async fn find_class(
    context: &Context,
    request: &Request<'_>,
    pod: &Value,
) -> Result<Value, Status> {
    let name = text(pod, "/spec/runtimeClassName");
    if name.is_empty() {
        return Ok(Value::Null);
    }
    let not_found = || request.forbidden(format!("pod rejected: RuntimeClass {name:?} not found"));
    lookup::find(&context.storage, &RUNTIME_CLASSES, "", name).await?.ok_or_else(not_found)
}

fn overhead(class: &Value) -> Option<&Value> {
    class.at("/overhead/podFixed").filter(|overhead| !overhead.is_null())
}

fn overheads_equal(left: Option<&Value>, right: Option<&Value>) -> bool {
    ResourceList::parse(left).has_same_quantities(&ResourceList::parse(right))
}

/// Gives a pod the class's overhead, node selector and tolerations.
fn apply(pod: &mut Value, class: &Value) -> Result<(), ClassConflict> {
    if let Some(fixed) = overhead(class) {
        let pod_value = pod.at("/spec/overhead").filter(|pod_value| {
            pod_value.as_object().is_some_and(|pod_value| !pod_value.is_empty())
        });
        if pod_value.is_some() && !overheads_equal(pod_value, Some(fixed)) {
            return Err(ClassConflict::OverheadMismatch);
        }
        pod["spec"]["overhead"] = fixed.clone();
    }
    let Some(scheduling) = class.get("scheduling").filter(|scheduling| scheduling.is_object())
    else {
        return Ok(());
    };
    let mut selector =
        pod.at("/spec/nodeSelector").and_then(Value::as_object).cloned().unwrap_or_default();
    for (key, class_value) in scheduling["nodeSelector"].as_object().into_iter().flatten() {
        if let Some(pod_value) = selector.get(key).filter(|pod_value| *pod_value != class_value) {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            return Err(ClassConflict::NodeSelector {
                key: key.clone(),
                class_value: text(class_value),
                pod_value: text(pod_value),
            });
        }
        selector.insert(key.clone(), class_value.clone());
    }
    if !selector.is_empty() {
        pod["spec"]["nodeSelector"] = Value::Object(selector);
    }
    merge_tolerations(pod, scheduling["tolerations"].as_array().cloned().unwrap_or_default());
    Ok(())
}

fn check_overhead(pod: &Value, class: &Value) -> Result<(), ClassConflict> {
    let pod_value = pod.at("/spec/overhead").filter(|pod_value| !pod_value.is_null());
    match overhead(class) {
        Some(fixed) if !overheads_equal(pod_value, Some(fixed)) => {
            Err(ClassConflict::OverheadMismatch)
        }
        None if pod_value.is_some() => Err(ClassConflict::UnexpectedOverhead),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn runtime_class_overhead_and_scheduling_are_applied() {
        let class = json!({
            "overhead": {"podFixed": {"cpu": "10m"}},
            "scheduling": {"nodeSelector": {"fast": "yes"}, "tolerations": [{"key": "a"}]},
        });
        let mut pod =
            json!({"spec": {"nodeSelector": {"disk": "ssd"}, "tolerations": [{"key": "a"}]}});
        assert_eq!(apply(&mut pod, &class), Ok(()));
        let expected = json!({
            "nodeSelector": {"disk": "ssd", "fast": "yes"},
            "tolerations": [{"key": "a"}],
            "overhead": {"cpu": "10m"},
        });
        assert_eq!(pod["spec"], expected);
        assert_eq!(check_overhead(&pod, &class), Ok(()));
        let mut slow = json!({"spec": {"nodeSelector": {"fast": "no"}}});
        let error = apply(&mut slow, &class).unwrap_err().to_string();
        assert_eq!(
            error,
            "conflict: runtimeClass.scheduling.nodeSelector[fast] = yes; \
             pod.spec.nodeSelector[fast] = no"
        );
        let mut other = json!({"spec": {"overhead": {"cpu": "1"}}});
        assert!(apply(&mut other, &class).unwrap_err().to_string().contains("doesn't match"));
        assert!(
            check_overhead(&other, &Value::Null)
                .unwrap_err()
                .to_string()
                .contains("without corresponding")
        );
    }

    #[test]
    fn unbounded_class_toleration_replaces_time_limited_one() {
        let unbounded = json!({
            "key": "node.kubernetes.io/unreachable",
            "operator": "Exists",
            "effect": "NoExecute",
        });
        let mut time_limited = unbounded.clone();
        time_limited["tolerationSeconds"] = json!(300);
        let mut pod = json!({"spec": {"tolerations": [time_limited]}});
        assert_eq!(apply(&mut pod, &json!({"scheduling": {"tolerations": [unbounded]}})), Ok(()));
        assert_eq!(pod["spec"]["tolerations"], json!([unbounded]));
    }
}

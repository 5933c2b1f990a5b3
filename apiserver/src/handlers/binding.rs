//! `pods/binding` and `bindings`: the scheduler assigns a pod to a node.

use bytes::Bytes;
use http::{Response, StatusCode};
use jiff::Timestamp;
use kontiki_api::{
    field::FieldError,
    object::{Encoded, Pointer, SectionName, checked_stored_bytes, meta, text},
    registry::Resource,
    resources::PODS,
    status::Status,
};
use serde_json::{Value, json};

use super::{body, reduced_pod::reduce, write::check_namespace};
use crate::{
    admission::{Operation, Request},
    response::{self, Body},
    service::{ApiServer, Call},
    storage::Mutation,
};

/// Handles the creation of a Binding, which assigns a pod to a node. `resource` is `pods` or
/// `bindings`, depending on the path.
pub async fn bind(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let pods = kontiki_api::registry::find_by_key(&PODS).ok_or_else(Status::no_such_path)?;
    let subresource = pods.subresource("binding").ok_or_else(Status::no_such_path)?;
    let mut binding = body::decode_subresource(call, pods, subresource)?;
    check_namespace(&mut binding, pods, &call.info.namespace)?;
    let name = meta::name(&binding).to_owned();
    let name = name.as_str();
    // The `bindings` path contains no name to compare.
    if !call.info.subresource.is_empty() && name != call.info.name {
        return Err(Status::bad_request("name in URL does not match name in Binding object"));
    }
    check_target(&binding)?;
    let now = Timestamp::now();
    let request = Request::from_call(call, resource, Operation::Create, name)?;
    server.admission.admit(&request, &mut binding, &Value::Null).await?;
    if request.dry_run {
        let pod = server.storage.get(pods, request.namespace, name).await?.encoded.value();
        assign_node(pod, &binding, now)?;
        return created_response(call);
    }
    let mut transaction = server.storage.begin(pods, &call.info.namespace, name).await?;
    loop {
        let stored = assign_node_encoded(transaction.encoded(), &binding, now);
        if transaction.commit(stored.map(Mutation::StoreBytes)).await?.is_some() {
            return created_response(call);
        }
    }
}

/// The stored bytes of the pod after [`assign_node`]. Admission receives only the Binding, so a
/// reduced pod is always sufficient.
fn assign_node_encoded(pod: &Encoded, binding: &Value, now: Timestamp) -> Result<Bytes, Status> {
    let Some((reduced, mut omitted)) = reduce(pod, &[SectionName::Metadata, SectionName::Status])
    else {
        return checked_stored_bytes(&assign_node(pod.value(), binding, now)?);
    };
    let reduced = assign_node(reduced, binding, now)?;
    omitted
        .set_node_name(&reduced["spec"]["nodeName"])
        .map_err(|error| Status::internal_error(error.to_string()))?;
    omitted.join(&reduced)
}

/// The target must be a Node with a name. Kubernetes reports violations as 500.
fn check_target(binding: &Value) -> Result<(), Status> {
    let kind = text(binding, "/target/kind");
    let name = text(binding, "/target/name");
    let mut errors = Vec::new();
    if !matches!(kind, "" | "Node") {
        errors.push(
            FieldError::not_supported("target.kind", &json!(kind), &["Node", "<empty>"])
                .to_string(),
        );
    }
    if name.is_empty() {
        errors.push(FieldError::required("target.name", "").to_string());
    }
    match errors.as_slice() {
        [] => Ok(()),
        [error] => Err(Status::failure(500, "", error.clone())),
        messages => Err(Status::failure(500, "", format!("[{}]", messages.join(", ")))),
    }
}

fn created_response(call: &Call) -> Result<Response<Body>, Status> {
    let mut status = Status::success("", "", "", "");
    status.code = 201;
    status.details = None;
    call.record_status(&status);
    let status =
        serde_json::to_value(&status).map_err(|error| Status::internal_error(error.to_string()))?;
    Ok(response::json(StatusCode::CREATED, &status))
}

/// Returns the pod with its node assigned and the Binding's labels and annotations copied.
fn assign_node(mut pod: Value, binding: &Value, now: Timestamp) -> Result<Value, Status> {
    let conflict = |message: &str| Status::conflict("", "pods/binding", meta::name(&pod), message);
    let expected = [
        ("UID", meta::uid(binding), meta::uid(&pod)),
        ("ResourceVersion", meta::resource_version(binding), meta::resource_version(&pod)),
    ];
    for (label, expected, actual) in expected {
        if !expected.is_empty() && expected != actual {
            let message = format!(
                "Precondition failed: {label} in precondition: {expected}, {label} in object meta: \
                 {actual}"
            );
            return Err(conflict(&message));
        }
    }
    if meta::is_deleting(&pod) {
        return Err(conflict(&format!(
            "pod {} is being deleted, cannot be assigned to a host",
            meta::name(&pod)
        )));
    }
    let current = text(&pod, "/spec/nodeName");
    if !current.is_empty() {
        return Err(conflict(&format!(
            "pod {} is already assigned to node {current:?}",
            meta::name(&pod)
        )));
    }
    if pod
        .at("/spec/schedulingGates")
        .and_then(Value::as_array)
        .is_some_and(|gates| !gates.is_empty())
    {
        return Err(conflict(&format!(
            "pod {} has non-empty .spec.schedulingGates",
            meta::name(&pod)
        )));
    }
    pod["spec"]["nodeName"] = binding["target"]["name"].clone();
    for field in ["annotations", "labels"] {
        for (key, value) in binding["metadata"][field].as_object().into_iter().flatten() {
            pod["metadata"][field][key] = value.clone();
        }
    }
    if let Some(status) = pod["status"].as_object_mut() {
        status.remove("nominatedNodeName");
    }
    let condition = json!({
        "type": "PodScheduled",
        "status": "True",
        "lastProbeTime": null,
        "lastTransitionTime": meta::time(now),
        "observedGeneration": pod["metadata"]["generation"],
    });
    let mut conditions =
        pod.at("/status/conditions").and_then(Value::as_array).cloned().unwrap_or_default();
    conditions.retain(|condition| condition["type"] != "PodScheduled");
    conditions.push(condition);
    pod["status"]["conditions"] = Value::Array(conditions);
    Ok(pod)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::{prelude::*, sample::subsequence};

    use super::*;

    fn pod_fields() -> Vec<(&'static str, &'static str, Value)> {
        vec![
            ("metadata", "managedFields", json!([{"manager": "m", "time": "then"}])),
            ("metadata", "labels", json!({"app": "a"})),
            ("metadata", "deletionTimestamp", json!("then")),
            ("spec", "containers", json!([{"name": "main"}])),
            ("spec", "nodeName", json!("other")),
            ("spec", "schedulingGates", json!([{"name": "wait"}])),
            ("spec", "volumes", json!([{"name": "kube-api-access-abcde", "projected": {}}])),
            ("status", "conditions", json!([{"type": "PodScheduled", "status": "False"}])),
            ("status", "nominatedNodeName", json!("m")),
        ]
    }

    proptest! {
        #[test]
        fn reduced_and_whole_pods_are_bound_alike(fields in subsequence(pod_fields(), 0..6), node in ".{1,8}") {
            let mut pod = json!({"metadata": {"name": "a", "generation": 1}});
            let now = Timestamp::UNIX_EPOCH;
            for (section, field, value) in fields {
                pod[section][field] = value;
            }
            let pod = Encoded::from_value(&pod, 7).unwrap();
            let binding = json!({
                "metadata": {"resourceVersion": "7", "labels": {"zone": "z"}},
                "target": {"name": node},
            });
            let unreduced = assign_node(pod.value(), &binding, now).and_then(|pod| checked_stored_bytes(&pod));
            prop_assert_eq!(assign_node_encoded(&pod, &binding, now), unreduced);
        }
    }

    #[test]
    fn binding_assigns_node_and_rejects_gated_or_already_bound_pod() {
        let pod = json!({
            "metadata": {"name": "a", "uid": "1"},
            "spec": {},
            "status": {"nominatedNodeName": "m"},
        });
        let binding = |node: &str| {
            json!({
                "metadata": {"uid": "1", "labels": {"zone": "z"}},
                "target": {"name": node},
            })
        };
        let mut gated = pod.clone();
        gated["spec"]["schedulingGates"] = json!([{"name": "wait"}]);
        assert!(
            assign_node(gated, &binding("n"), Timestamp::UNIX_EPOCH)
                .unwrap_err()
                .message
                .contains("non-empty .spec.schedulingGates")
        );
        let pod = assign_node(pod, &binding("n"), Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(
            (&pod["spec"]["nodeName"], &pod["metadata"]["labels"]),
            (&json!("n"), &json!({"zone": "z"}))
        );
        assert_eq!(
            (&pod["status"]["conditions"][0]["type"], pod["status"].get("nominatedNodeName")),
            (&json!("PodScheduled"), None)
        );
        let rejected = assign_node(pod, &binding("m"), Timestamp::UNIX_EPOCH).unwrap_err();
        assert_eq!(
            rejected.message,
            "Operation cannot be fulfilled on pods/binding \"a\": pod a is already assigned to \
             node \"n\""
        );
    }
}

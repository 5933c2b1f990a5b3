//! Validation of an in-place resize, which may change only the CPU and memory of a pod and its
//! containers.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/#limitations>

use serde_json::{Value, json};

use super::{
    annotations,
    resources::{ResourceQuantities, parse_resources, qos_class},
    validation,
};
use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::common::items,
    object::{Pointer, text},
};

pub(super) fn validate(new: &Value, old: &Value) -> Errors {
    // Kubernetes reports an empty field path here.
    let forbid = |detail: &str| vec![FieldError::forbidden("[]", detail)];
    if annotations::is_mirror(old) {
        return forbid("static pods cannot be resized");
    }
    if text(old, "/spec/os/name") == "windows" {
        return forbid("windows pods cannot be resized");
    }
    let mut errors = validation::validate_with_ratcheting(new, old);
    let spec = At::root(new).get("spec");
    if assigned_qos_class(old) != qos_class(spec.value) {
        spec.invalid_value(
            &json!(assigned_qos_class(new)),
            "Pod QOS Class may not change as a result of resizing",
            &mut errors,
        );
    }
    if !node_supports_resize(old) {
        spec.forbidden("Pod running on node without support for resize", &mut errors);
    }
    check_pod_level(&spec, &old["spec"], &mut errors);
    if !check_container_order(&spec, &old["spec"], &mut errors) {
        return errors;
    }
    let pairs = |list: &str| {
        let previous: Vec<&Value> = items(&old["spec"], &format!("/{list}")).collect();
        spec.items(list).zip(previous)
    };
    for (container, previous) in pairs("initContainers").chain(pairs("containers")) {
        for (field, resources) in
            ["requests", "limits"].map(|field| (field, container.get("resources").get(field)))
        {
            if is_removed(container.value, previous, field) {
                resources.forbidden(format!("resource {field} cannot be removed"), &mut errors);
            }
        }
    }
    pairs("containers")
        .filter(|(container, previous)| !only_cpu_and_memory_differ(container.value, previous))
        .for_each(|_| {
            spec.forbidden("only cpu and memory resources are mutable", &mut errors);
        });
    pairs("initContainers")
        .for_each(|(container, previous)| check_init(&container, previous, &mut errors));
    errors
}

/// The QoS class assigned at creation, or the computed class if the status has none.
fn assigned_qos_class(pod: &Value) -> &str {
    Some(text(pod, "/status/qosClass"))
        .filter(|class| !class.is_empty())
        .unwrap_or_else(|| qos_class(&pod["spec"]))
}

/// Whether the kubelet supports resize, as shown by `resources` in a running container's status.
/// True if no container is running.
fn node_supports_resize(pod: &Value) -> bool {
    let mut running = items(pod, "/status/containerStatuses")
        .filter(|status| status.at("/state/running").is_some());
    running.next().is_none_or(|status| status.get("resources").is_some())
}

/// Validates a resize of pod-level resources, under the same restrictions as for containers.
fn check_pod_level(spec: &At<'_>, old: &Value, errors: &mut Errors) {
    let pod_resources = spec.get("resources");
    let has_resources = |spec: &Value| {
        ["requests", "limits"].iter().any(|field| !parse_resources(spec, field).is_empty())
    };
    if !has_resources(spec.value) && !has_resources(old) {
        return;
    }
    if pod_resources.is_absent() {
        return pod_resources.forbidden("pod-level resources cannot be removed", errors);
    }
    for field in
        ["requests", "limits"].into_iter().filter(|field| is_removed(spec.value, old, field))
    {
        pod_resources
            .get(field)
            .forbidden(format!("pod-level resource {field} cannot be removed"), errors);
    }
    if !only_cpu_and_memory_differ(spec.value, old) {
        spec.forbidden("only cpu and memory resources are mutable at pod-level", errors);
    }
}

/// Rejects added, removed, renamed or reordered containers. Returns whether the check passed.
fn check_container_order(spec: &At<'_>, old: &Value, errors: &mut Errors) -> bool {
    let errors_before = errors.len();
    for list in ["containers", "initContainers"] {
        let names: Vec<&Value> =
            items(old, &format!("/{list}")).map(|container| &container["name"]).collect();
        if spec.get(list).len() != names.len() {
            spec.get(list)
                .forbidden(format!("{list} may not be added or removed on resize"), errors);
            continue;
        }
        let new_names = spec.items(list).map(|container| container.get("name"));
        for (name, _) in new_names.zip(names).filter(|(name, previous)| name.value != *previous) {
            name.forbidden(format!("{list} may not be renamed or reordered on resize"), errors);
        }
    }
    errors.len() == errors_before
}

fn check_init(container: &At<'_>, previous: &Value, errors: &mut Errors) {
    if !only_cpu_and_memory_differ(container.value, previous) {
        container.forbidden(
            "only cpu and memory resources for init or sidecar containers are mutable",
            errors,
        );
    }
    if previous["restartPolicy"] != "Always" && container.value != previous {
        let restarts = container
            .items("resizePolicy")
            .filter(|policy| policy.get("restartPolicy").text() == "RestartContainer");
        let detail = "non-sidecar init containers with a resize policy of RestartContainer cannot \
                      be resized";
        restarts.for_each(|_| container.forbidden(detail, errors));
    }
}

/// Whether a resource was removed from `field`, which is `requests` or `limits`.
fn is_removed(new: &Value, old: &Value, field: &str) -> bool {
    let current = parse_resources(new, field);
    parse_resources(old, field).keys().any(|name| !current.contains_key(name))
}

/// Whether claims, resize policies and all resources other than CPU and memory are unchanged.
fn only_cpu_and_memory_differ(new: &Value, old: &Value) -> bool {
    let other_resources = |owner: &Value, field: &str| -> ResourceQuantities {
        parse_resources(owner, field)
            .into_iter()
            .filter(|(name, _)| !matches!(name.as_str(), "cpu" | "memory"))
            .collect()
    };
    ["requests", "limits"]
        .iter()
        .all(|field| other_resources(new, field) == other_resources(old, field))
        && ["/resources/claims", "/resizePolicy"].iter().all(|other| new.at(other) == old.at(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(resources: &Value) -> Value {
        let container = json!({
            "name": "a",
            "image": "i",
            "imagePullPolicy": "Always",
            "terminationMessagePolicy": "File",
            "resources": resources,
        });
        let mut init = container.clone();
        init["name"] = json!("b");
        json!({
            "metadata": {"name": "p"},
            "spec": {
                "restartPolicy": "Always",
                "dnsPolicy": "Default",
                "containers": [container],
                "initContainers": [init],
            },
        })
    }

    fn resize_errors(new: &Value, old: &Value) -> Vec<String> {
        validate(new, old).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn resize_cannot_change_qos_class_or_remove_resources() {
        let old = pod(&json!({"requests": {"cpu": "1"}}));
        assert_eq!(resize_errors(&pod(&json!({"requests": {"cpu": "2"}})), &old), [""; 0]);
        assert_eq!(
            resize_errors(&pod(&json!({})), &old),
            [
                "spec: Invalid value: \"BestEffort\": Pod QOS Class may not change as a result of \
                 resizing",
                "spec.initContainers[0].resources.requests: Forbidden: resource requests cannot \
                 be removed",
                "spec.containers[0].resources.requests: Forbidden: resource requests cannot be \
                 removed",
            ]
        );
        let other = json!({"requests": {"cpu": "1"}, "claims": [{"name": "c"}]});
        let actual = resize_errors(&pod(&other), &old);
        let init = "only cpu and memory resources for init or sidecar containers are mutable";
        assert!(
            actual.contains(&format!("spec.initContainers[0]: Forbidden: {init}")),
            "{actual:?}"
        );
        assert!(
            actual
                .contains(&"spec: Forbidden: only cpu and memory resources are mutable".to_owned()),
            "{actual:?}"
        );
    }

    #[test]
    fn resize_cannot_rename_or_remove_containers() {
        let old = pod(&json!({}));
        let mut new = old.clone();
        new["spec"]["containers"][0]["name"] = json!("c");
        assert_eq!(
            resize_errors(&new, &old),
            ["spec.containers[0].name: Forbidden: containers may not be renamed or reordered on \
              resize"]
        );
        new["spec"]["initContainers"] = json!([]);
        assert_eq!(
            resize_errors(&new, &old)[1],
            "spec.initContainers: Forbidden: initContainers may not be added or removed on resize"
        );
    }

    #[test]
    fn resize_is_rejected_for_static_pods_and_unsupported_nodes() {
        let old = pod(&json!({"requests": {"cpu": "1"}}));
        let mut mirror = old.clone();
        mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
        assert_eq!(
            resize_errors(&mirror, &mirror),
            ["[]: Forbidden: static pods cannot be resized"]
        );
        let mut without_status_resources = old;
        without_status_resources["status"] =
            json!({"qosClass": "Burstable", "containerStatuses": [{"state": {"running": {}}}]});
        assert_eq!(
            resize_errors(&without_status_resources, &without_status_resources),
            ["spec: Forbidden: Pod running on node without support for resize"]
        );
    }

    #[test]
    fn pod_level_resources_can_be_resized_but_not_removed() {
        let with = |resources: Value| {
            let mut pod = pod(&json!({}));
            pod["spec"]["resources"] = resources;
            pod
        };
        let old = with(json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}));
        assert_eq!(
            resize_errors(&with(json!({"limits": {"cpu": "2"}, "requests": {"cpu": "2"}})), &old),
            [""; 0]
        );
        let reduced = resize_errors(&with(json!({"requests": {"cpu": "1"}})), &old);
        assert_eq!(
            reduced,
            ["spec.resources.limits: Forbidden: pod-level resource limits cannot be removed"]
        );
        let removed = resize_errors(&pod(&json!({})), &old);
        assert!(
            removed.contains(
                &"spec.resources: Forbidden: pod-level resources cannot be removed".to_owned()
            ),
            "{removed:?}"
        );
    }
}

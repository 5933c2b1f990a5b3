//! Validation of pod updates: which fields may change.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/#pod-update-and-replacement>

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    annotations,
    defaults::set_spec_defaults,
    validation::{ACTIVE_DEADLINE_SECONDS_MAX, validate_pod},
};
use crate::{
    check::{At, Errors},
    decode::{Dialect, walk_value},
    field::FieldError,
    internal,
    kinds::common::restore_field,
    schema,
};

const IMMUTABLE_SPEC_DETAIL: &str = "pod updates may not change fields other than \
                                     `spec.containers[*].image`,`spec.initContainers[*].image`,\
                                     `spec.activeDeadlineSeconds`,`spec.tolerations` (only \
                                     additions to existing \
                                     tolerations),`spec.terminationGracePeriodSeconds` (allow it \
                                     to be set to 1 if it was previously negative)";
const REQUIRED_NODE_TERMS_PATH: &str =
    "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";

/// An update may change images, shorten the deadline, add tolerations and remove scheduling gates.
/// A gated pod may also tighten its node constraints.
pub(super) fn validate(new: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = validate_pod(new);
    annotations::check_update(new, old, &mut errors);
    let spec = At::root(new).get("spec");
    let old_spec = At::root(old).get("spec");
    if !check_images(&spec, &old_spec, &mut errors)
        || !check_deadline(&spec, &old_spec, &mut errors)
    {
        return errors;
    }
    check_tolerations(&spec.get("tolerations"), &old_spec.get("tolerations"), &mut errors);
    check_scheduling_gates(&spec, &old_spec, &mut errors);
    let mut masked_spec = spec.value.clone();
    for list in ["containers", "initContainers"] {
        for (index, container) in old_spec.items(list).enumerate() {
            masked_spec[list][index]["image"] = container.get("image").value.clone();
        }
    }
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        restore_field(&mut masked_spec, old_spec.value, field);
    }
    let grace_period = |spec: &Value| spec["terminationGracePeriodSeconds"].as_i64();
    if grace_period(old_spec.value).is_some_and(|seconds| seconds < 0)
        && grace_period(&masked_spec) == Some(1)
    {
        restore_field(&mut masked_spec, old_spec.value, "terminationGracePeriodSeconds");
    }
    if !old_spec.get("schedulingGates").is_empty() {
        check_scheduling_directives(&spec, &old_spec, &mut errors);
        restore_scheduling_directives(&mut masked_spec, old_spec.value);
    }
    if masked_spec != *old_spec.value && masked_spec != normalize_stored_pod(old)["spec"] {
        let difference = internal::unified_diff("core.PodSpec", old_spec.value, &masked_spec);
        spec.forbidden(format!("{IMMUTABLE_SPEC_DETAIL}\n{difference}"), &mut errors);
    }
    errors
}

/// Normalizes a stored pod as if a client had sent it: applies the current defaults and drops
/// fields that the API does not accept.
fn normalize_stored_pod(pod: &Value) -> Value {
    let mut pod = match schema::find("io.k8s.api.core.v1.Pod") {
        Some(type_) => walk_value(pod.clone(), type_, Dialect::Json).0,
        None => pod.clone(),
    };
    set_spec_defaults(&mut pod);
    pod
}

/// Validates the images. Returns false if the number of containers changed, in which case
/// validation stops.
fn check_images(spec: &At<'_>, old_spec: &At<'_>, errors: &mut Errors) -> bool {
    for list in ["containers", "initContainers"] {
        if spec.get(list).len() != old_spec.get(list).len() {
            spec.get(list).forbidden("pod updates may not add or remove containers", errors);
            return false;
        }
        for image in spec.items(list).map(|container| container.get("image")) {
            if image.text().trim() != image.text() {
                image.invalid("must not have leading or trailing whitespace", errors);
            }
        }
    }
    true
}

fn check_deadline(spec: &At<'_>, old_spec: &At<'_>, errors: &mut Errors) -> bool {
    let deadline = spec.get("activeDeadlineSeconds");
    match (deadline.number(), old_spec.get("activeDeadlineSeconds").number()) {
        (Some(seconds), _) if !(0..=ACTIVE_DEADLINE_SECONDS_MAX).contains(&seconds) => {
            deadline.invalid(
                format!("must be between 0 and {ACTIVE_DEADLINE_SECONDS_MAX}, inclusive"),
                errors,
            );
            return false;
        }
        (Some(seconds), Some(old)) if old < seconds => {
            deadline.invalid("must be less than or equal to previous value", errors);
            return false;
        }
        (None, Some(_)) => {
            deadline.invalid("must not update from a positive integer to nil value", errors);
        }
        _ => {}
    }
    true
}

/// The identity of a toleration: every field except `tolerationSeconds`.
fn toleration_identity<'a>(toleration: &At<'a>) -> [&'a str; 4] {
    ["key", "operator", "value", "effect"].map(|field| toleration.get(field).text())
}

fn check_tolerations(tolerations: &At<'_>, old_tolerations: &At<'_>, errors: &mut Errors) {
    let new: BTreeSet<[&str; 4]> =
        tolerations.elements().map(|toleration| toleration_identity(&toleration)).collect();
    if !old_tolerations.elements().all(|toleration| new.contains(&toleration_identity(&toleration)))
    {
        tolerations.forbidden(
            "existing toleration can not be modified except its tolerationSeconds",
            errors,
        );
    }
}

fn check_scheduling_gates(spec: &At<'_>, old_spec: &At<'_>, errors: &mut Errors) {
    for gate in spec.items("schedulingGates").map(|gate| gate.get("name")) {
        if !old_spec.items("schedulingGates").any(|old| old.get("name").value == gate.value) {
            let detail = format!(
                "only deletion is allowed, but found new scheduling gate '{}'",
                gate.text()
            );
            gate.forbidden(detail, errors);
        }
    }
}

/// Allows a gated pod to tighten its node selector and node affinity, but not to loosen them.
/// <https://kubernetes.io/docs/concepts/scheduling-eviction/pod-scheduling-readiness/#mutable-pod-scheduling-directives>
fn check_scheduling_directives(spec: &At<'_>, old_spec: &At<'_>, errors: &mut Errors) {
    let selector = spec.get("nodeSelector");
    if old_spec.entries("nodeSelector").any(|(key, old)| selector.value.get(key) != Some(old.value))
    {
        selector.invalid(
            "only additions to spec.nodeSelector are allowed (no mutations or deletions)",
            errors,
        );
    }
    let terms = spec.get(REQUIRED_NODE_TERMS_PATH);
    let old = old_spec.get(REQUIRED_NODE_TERMS_PATH);
    if !old.is_empty() && old.len() != terms.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        return errors.push(FieldError::invalid_as(
            "[]core.NodeSelectorTerm",
            &terms.path,
            terms.value,
            detail,
        ));
    }
    for (term, old) in terms.elements().zip(old.elements()) {
        let lists =
            ["matchExpressions", "matchFields"].map(|field| (term.get(field), old.get(field)));
        let only_appends = lists.iter().all(|(new, old)| {
            new.elements()
                .take(old.len())
                .map(|requirement| requirement.value)
                .eq(old.elements().map(|requirement| requirement.value))
        });
        // An empty term matches no nodes, so adding a requirement would loosen it.
        let fills_empty_term = lists.iter().all(|(_, old)| old.is_empty())
            && lists.iter().any(|(new, _)| !new.is_empty());
        if !only_appends || fills_empty_term {
            let detail = "only additions are allowed (no mutations or deletions)";
            errors.push(FieldError::invalid_as(
                "core.NodeSelectorTerm",
                &term.path,
                term.value,
                detail,
            ));
        }
    }
}

fn restore_scheduling_directives(masked_spec: &mut Value, old_spec: &Value) {
    restore_field(masked_spec, old_spec, "nodeSelector");
    let Some(spec) = masked_spec.as_object_mut() else { return };
    let affinity = spec.entry("affinity").or_insert_with(|| json!({}));
    restore_field(affinity, &old_spec["affinity"], "nodeAffinity");
    if *affinity == json!({}) && old_spec.get("affinity").is_none() {
        spec.remove("affinity");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kinds::pod::PodStrategy, strategy::Strategy};

    fn fields(change: Value, gated: bool) -> Vec<String> {
        let gates = if gated { json!([{"name": "example.com/quota"}]) } else { json!([]) };
        let spec = json!({
            "containers": [{
                "name": "a",
                "image": "a:1",
                "resources": {},
                "terminationMessagePolicy": "File",
                "imagePullPolicy": "Always",
            }],
            "restartPolicy": "Always",
            "dnsPolicy": "Default",
            "activeDeadlineSeconds": 60,
            "tolerations": [{"key": "x", "operator": "Exists", "effect": "NoExecute"}],
            "nodeSelector": {"disk": "ssd"},
            "schedulingGates": gates,
        });
        let old = json!({"metadata": {"name": "a"}, "spec": spec});
        let mut new = old.clone();
        for (field, value) in change.as_object().unwrap() {
            new["spec"][field] = value.clone();
        }
        validate(&new, &old).into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn only_container_image_is_mutable() {
        let old = json!({
            "metadata": {"name": "a"},
            "spec": {"containers": [{"name": "a", "image": "b"}]},
        });
        let mut new = old.clone();
        new["spec"]["containers"][0]["image"] = json!("c");
        let before = validate(&new, &old).len();
        new["spec"]["containers"][0]["command"] = json!(["x"]);
        assert_eq!(validate(&new, &old).len(), before + 1);
        new["spec"]["containers"] = json!([]);
        assert_eq!(validate(&new, &old).last().unwrap().field, "spec.containers");
    }

    #[test]
    fn existing_violations_do_not_block_unrelated_updates() {
        let sysctls = json!([{"name": "net.core.somaxconn", "value": "9"}]);
        let spec = json!({
            "hostNetwork": true,
            "securityContext": { "sysctls": sysctls },
            "containers": [{"name": "a", "image": "b"}],
        });
        let old = json!({"metadata": {"name": "a", "finalizers": ["a.b/c"]}, "spec": spec});
        let mut new = json!({"metadata": {"name": "a"}, "spec": old["spec"]});
        assert_eq!(PodStrategy.validate(&new).len(), 1);
        assert_eq!(PodStrategy.validate_change(&new, &old), vec![]);
        new["spec"]["hostname"] = json!("a.b");
        assert_eq!(PodStrategy.validate_change(&new, &old).len(), 2);
    }

    #[test]
    fn new_defaults_and_dropped_fields_do_not_count_as_changes() {
        let container = json!({
            "name": "a",
            "image": "b",
            "resources": {"limits": {"cpu": "1", "hugepages-2Mi": "4Mi"}},
        });
        let pod = |source: Value| {
            let volumes = json!([{"name": "v", "projected": {"sources": [source]}}]);
            json!({
                "spec": {
                    "containers": [container],
                    "resources": {"limits": {"cpu": "1"}},
                    "volumes": volumes,
                },
            })
        };
        let old = pod(json!({"clusterTrustBundle": {"path": "ca", "optional": true}}));
        let mut new = normalize_stored_pod(&pod(json!({})));
        let is_changed = |new: &Value| {
            validate(new, &old).iter().any(|error| error.detail.starts_with(IMMUTABLE_SPEC_DETAIL))
        };
        assert!(!is_changed(&new));
        new["spec"]["resources"]["limits"]["hugepages-2Mi"] = json!("8Mi");
        assert!(is_changed(&new));
    }

    #[test]
    fn update_cannot_add_mirror_pod_annotation() {
        let old = json!({
            "metadata": {"name": "a"},
            "spec": {"nodeName": "n", "containers": [{"name": "a", "image": "b"}]},
        });
        let mut new = old.clone();
        new["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x", "other": "y"});
        let expected = "metadata.annotations[kubernetes.io/config.mirror]: Forbidden: may not add \
                      mirror pod annotation";
        assert!(validate(&new, &old).iter().any(|error| error.to_string() == expected));
    }

    #[test]
    fn deadline_can_only_shrink_and_tolerations_cannot_be_removed() {
        let no_errors = Vec::<String>::new();
        assert_eq!(fields(json!({"activeDeadlineSeconds": 30}), false), no_errors);
        assert_eq!(
            fields(json!({"activeDeadlineSeconds": 90}), false),
            ["spec.activeDeadlineSeconds"]
        );
        let tolerated = json!({
            "key": "x",
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": 5,
        });
        assert_eq!(
            fields(json!({"tolerations": [tolerated, {"operator": "Exists"}]}), false),
            no_errors
        );
        assert_eq!(
            fields(json!({"tolerations": [{"operator": "Exists"}]}), false),
            ["spec.tolerations"]
        );
        assert_eq!(fields(json!({"terminationGracePeriodSeconds": 5}), false), ["spec"]);
    }

    #[test]
    fn gated_pod_can_only_tighten_node_constraints() {
        let narrower = json!({"nodeSelector": {"disk": "ssd", "zone": "a"}});
        assert_eq!(fields(narrower.clone(), true), Vec::<String>::new());
        assert_eq!(fields(narrower, false), ["spec"]);
        assert_eq!(fields(json!({"nodeSelector": {"zone": "a"}}), true), ["spec.nodeSelector"]);
        let terms = json!([{"matchExpressions": [{"key": "zone", "operator": "Exists"}]}]);
        let affinity = json!({
            "nodeAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms},
            },
        });
        assert_eq!(fields(json!({"affinity": affinity}), true), Vec::<String>::new());
        assert_eq!(
            fields(json!({"schedulingGates": [{"name": "example.com/other"}]}), true),
            ["spec.schedulingGates[0].name"]
        );
        assert_eq!(fields(json!({"schedulingGates": []}), true), Vec::<String>::new());
    }
}

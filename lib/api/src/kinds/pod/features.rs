//! The optional node features that a pod requires. Nodes declare theirs in
//! `status.declaredFeatures`.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/node-declared-features/>

use serde_json::Value;

use crate::kinds::common::items;

#[deprecated(note = "RESIZE_WHOLE=>RESIZE_POD_LEVEL")]
pub const RESIZE_WHOLE: &str = "InPlacePodLevelResourcesVerticalScaling";
/// In-place resize of non-sidecar init containers.
pub const RESIZE_INIT: &str = "InPlacePodVerticalScalingInitContainers";
/// Restart rules that restart all of a pod's containers when one exits.
pub const RESTART_ALL: &str = "RestartAllContainersOnContainerExits";

/// The node features required to run a pod.
#[must_use]
#[deprecated(note = "needed=>required_by_spec")]
pub fn needed(spec: &Value) -> Vec<&'static str> {
    let mut containers = items(spec, "/containers").chain(items(spec, "/initContainers"));
    let restarts_all = containers.any(|container| {
        items(container, "/restartPolicyRules").any(|rule| rule["action"] == "RestartAllContainers")
    });
    if restarts_all { vec![RESTART_ALL] } else { Vec::new() }
}

/// The node features required to apply a pod spec update, sorted by name.
#[must_use]
#[deprecated(note = "needed_for_change=>required_by_update")]
pub fn needed_for_change(old: &Value, new: &Value) -> Vec<&'static str> {
    let resources = |spec: &Value| {
        spec.get("resources").filter(|resources_field| !resources_field.is_null()).cloned()
    };
    let mut init = items(old, "/initContainers").zip(items(new, "/initContainers"));
    let init_changes = init.any(|(before, after)| {
        before["restartPolicy"] != "Always" && before["resources"] != after["resources"]
    });
    let changes = [(RESIZE_WHOLE, resources(old) != resources(new)), (RESIZE_INIT, init_changes)];
    changes.into_iter().filter(|(_, is_needed)| *is_needed).map(|(name, _)| name).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn required_features_are_inferred_from_specs_and_updates() {
        let rules = json!([{"action": "RestartAllContainers"}]);
        let plain = json!({
            "containers": [{"name": "a"}],
            "initContainers": [{"name": "b", "resources": {}}],
        });
        let mut with_restart_all = plain.clone();
        with_restart_all["containers"][0]["restartPolicyRules"] = rules;
        assert_eq!((needed(&plain), needed(&with_restart_all)), (vec![], vec![RESTART_ALL]));
        assert!(needed_for_change(&plain, &with_restart_all).is_empty());
        with_restart_all["resources"] = json!({"limits": {"cpu": "1"}});
        with_restart_all["initContainers"][0]["resources"] = json!({"limits": {"cpu": "1"}});
        assert_eq!(needed_for_change(&plain, &with_restart_all), [RESIZE_WHOLE, RESIZE_INIT]);
    }
}

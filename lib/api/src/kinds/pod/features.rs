//! The optional node features that a pod requires. Nodes declare theirs in
//! `status.declaredFeatures`.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/node-declared-features/>

use serde_json::Value;

use crate::kinds::common::items;

pub const RESIZE_POD_LEVEL: &str = "InPlacePodLevelResourcesVerticalScaling";
/// In-place resize of non-sidecar init containers.
pub const RESIZE_INIT: &str = "InPlacePodVerticalScalingInitContainers";
/// Restart rules that restart all of a pod's containers when one exits.
pub const RESTART_ALL: &str = "RestartAllContainersOnContainerExits";

/// The node features required to run a pod.
#[must_use]
pub fn required_by_spec(spec: &Value) -> Vec<&'static str> {
    let mut containers = items(spec, "/containers").chain(items(spec, "/initContainers"));
    let restarts_all = containers.any(|container| {
        items(container, "/restartPolicyRules").any(|rule| rule["action"] == "RestartAllContainers")
    });
    if restarts_all { vec![RESTART_ALL] } else { Vec::new() }
}

/// The node features required to apply a pod spec update, sorted by name.
#[must_use]
pub fn required_by_update(old: &Value, new: &Value) -> Vec<&'static str> {
    let resources = |spec: &Value| {
        spec.get("resources").filter(|resources_field| !resources_field.is_null()).cloned()
    };
    let mut init = items(old, "/initContainers").zip(items(new, "/initContainers"));
    let init_changes = init.any(|(before, after)| {
        before["restartPolicy"] != "Always" && before["resources"] != after["resources"]
    });
    let changes =
        [(RESIZE_POD_LEVEL, resources(old) != resources(new)), (RESIZE_INIT, init_changes)];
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
        assert_eq!(
            (required_by_spec(&plain), required_by_spec(&with_restart_all)),
            (vec![], vec![RESTART_ALL])
        );
        assert!(required_by_update(&plain, &with_restart_all).is_empty());
        with_restart_all["resources"] = json!({"limits": {"cpu": "1"}});
        with_restart_all["initContainers"][0]["resources"] = json!({"limits": {"cpu": "1"}});
        assert_eq!(required_by_update(&plain, &with_restart_all), [RESIZE_POD_LEVEL, RESIZE_INIT]);
    }
}

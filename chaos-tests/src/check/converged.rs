//! Convergence: nodes are ready, replicas are available, and the endpoints are exactly the ready
//! pods.

use std::collections::BTreeSet;

use serde_json::Value;

/// The observed state of a namespace and the nodes, as API list responses.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    pub nodes: Value,
    pub deployments: Value,
    pub jobs: Value,
    pub pods: Value,
    /// EndpointSlices.
    pub slices: Value,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

fn has_condition(object: &Value, condition: &str) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|entry| entry["type"] == condition && entry["status"] == "True")
}

/// Reports where the observed state differs from the desired state.
#[must_use]
pub fn differences(observed: &Observed) -> Vec<String> {
    let mut differences = Vec::new();
    for node in items(&observed.nodes).filter(|node| !has_condition(node, "Ready")) {
        differences.push(format!("node {} is not ready", name(node)));
    }
    for deployment in items(&observed.deployments) {
        let desired = deployment["spec"]["replicas"].as_u64().unwrap_or(1);
        for field in ["replicas", "updatedReplicas", "availableReplicas"] {
            let count = deployment["status"][field].as_u64().unwrap_or(0);
            if count != desired {
                differences.push(format!(
                    "deployment {} has {field} {count}, not {desired}",
                    name(deployment)
                ));
            }
        }
    }
    for job in items(&observed.jobs).filter(|job| !has_condition(job, "Complete")) {
        differences.push(format!("job {} is not complete", name(job)));
    }
    let mut ready = BTreeSet::new();
    for pod in items(&observed.pods) {
        if !pod["metadata"]["deletionTimestamp"].is_null() {
            differences.push(format!("pod {} does not end", name(pod)));
        } else if has_condition(pod, "Ready") && pod["metadata"]["labels"]["app"].is_string() {
            ready.extend(pod["status"]["podIP"].as_str());
        }
    }
    let endpoints = items(&observed.slices)
        .flat_map(|slice| slice["endpoints"].as_array().into_iter().flatten());
    let ready_endpoints = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] != false);
    let addresses: BTreeSet<&str> =
        ready_endpoints.filter_map(|endpoint| endpoint["addresses"][0].as_str()).collect();
    if addresses != ready {
        differences.push(format!("endpoints are {addresses:?}, ready pods {ready:?}"));
    }
    differences
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn healthy() -> Observed {
        let ready = json!([{"type": "Ready", "status": "True"}]);
        let status = json!({"replicas": 1, "updatedReplicas": 1, "availableReplicas": 1});
        let pod = json!({
            "metadata": {"name": "p", "labels": {"app": "a"}},
            "status": {"podIP": "10.244.0.2", "conditions": ready},
        });
        Observed {
            nodes: json!({"items": [{"metadata": {"name": "n"}, "status": {"conditions": ready}}]}),
            deployments: json!({
                "items": [{"metadata": {"name": "d"}, "spec": {"replicas": 1}, "status": status}],
            }),
            jobs: json!({
                "items": [{
                    "metadata": {"name": "j"},
                    "status": {"conditions": [{"type": "Complete", "status": "True"}]},
                }],
            }),
            pods: json!({ "items": [pod] }),
            slices: json!({
                "items": [{
                    "endpoints": [{"addresses": ["10.244.0.2"], "conditions": {"ready": true}}],
                }],
            }),
        }
    }

    fn check(expected: &str, inject_bug: impl Fn(&mut Observed)) {
        let mut observed = healthy();
        inject_bug(&mut observed);
        assert_eq!(differences(&observed), [expected]);
    }

    #[test]
    fn each_divergence_is_detected() {
        assert_eq!(differences(&healthy()), [""; 0]);
        check("node n is not ready", |state| {
            state.nodes["items"][0]["status"]["conditions"][0]["status"] = json!("Unknown");
        });
        check("deployment d has availableReplicas 0, not 1", |state| {
            state.deployments["items"][0]["status"]["availableReplicas"] = json!(0);
        });
        check("job j is not complete", |state| state.jobs["items"][0]["status"] = json!({}));
        check("endpoints are {}, ready pods {\"10.244.0.2\"}", |state| {
            state.slices = json!({"items": []});
        });
        let mut terminating = healthy();
        terminating.pods["items"][0]["metadata"]["deletionTimestamp"] =
            json!("2026-01-01T00:00:00Z");
        assert!(differences(&terminating).contains(&"pod p does not end".to_owned()));
    }
}

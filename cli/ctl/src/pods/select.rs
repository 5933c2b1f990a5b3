//! Resolves `POD` or `TYPE/NAME` to a pod, and chooses its container.

use std::{cmp::Reverse, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use kontiki_api::{resources::PODS, selector::LabelSelector};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{
    discovery::ResourceType,
    object::{Object, items, text},
    output,
    session::Session,
    targets::{self, Target},
};

const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";
/// Poll interval while waiting for a workload to have a pod.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The object that `POD` or `TYPE/NAME` names.
pub async fn object(session: &Session, argument: &str) -> Result<Object> {
    ensure!(!argument.is_empty(), "resource name may not be empty");
    let (kind, name) =
        if argument.contains('/') { targets::split(argument)? } else { ("pods", argument) };
    session.get(&session.resolve(kind).await?, &session.namespace, name).await
}

/// Returns `owner` if it is a pod, otherwise the pods that it selects, healthiest first. Waits up
/// to `timeout` for a matching pod, so the result is never empty.
pub async fn pods(session: &Session, owner: &Object, timeout: Duration) -> Result<Vec<Object>> {
    if owner.resource.is("", "Pod") {
        return Ok(vec![owner.clone()]);
    }
    let selector = LabelSelector::from_value(&owner.value["spec"]["selector"]);
    ensure!(!selector.is_empty(), "{} has no pod selector", owner.reference());
    let target = Target {
        label_selector: selector.to_string(),
        ..Target::all(&ResourceType::builtin(&PODS), owner.namespace())
    };
    let start = Instant::now();
    let mut has_reported_wait = false;
    loop {
        let mut pods = session.list(&target).await?.items;
        if !pods.is_empty() {
            pods.sort_by(|left, right| sort_key(&left.value).cmp(&sort_key(&right.value)));
            return Ok(pods);
        }
        ensure!(start.elapsed() < timeout, "timed out waiting for a pod of {}", owner.reference());
        if !std::mem::replace(&mut has_reported_wait, true) {
            output::stderr_line(format_args!("Waiting for a pod of {}...", owner.reference()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sort key that prefers the pod that is not terminating, is running, has been ready longest, has
/// restarted most, and is oldest.
fn sort_key(pod: &Value) -> impl Ord {
    let status = &pod["status"];
    let ready = items(&status["conditions"])
        .iter()
        .find(|condition| condition["type"] == "Ready" && condition["status"] == "True");
    let restarts = items(&status["containerStatuses"])
        .iter()
        .filter_map(|container| container["restartCount"].as_i64())
        .max();
    (
        pod["metadata"]["deletionTimestamp"].is_string(),
        pod["spec"]["nodeName"].is_null(),
        status["phase"] != "Running",
        status["phase"] == "Pending",
        ready.is_none(),
        ready.map(|ready| text(&ready["lastTransitionTime"])),
        Reverse(restarts),
        text(&pod["metadata"]["creationTimestamp"]),
    )
}

/// The names in one of a pod's lists of containers.
pub fn names<'a>(pod: &'a Value, list: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    items(&pod["spec"][list]).iter().map(|container| text(&container["name"]))
}

/// The names of all containers, in the order in which they start.
pub fn all_containers(pod: &Value) -> impl Iterator<Item = &str> {
    ["initContainers", "containers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|list| names(pod, list))
}

/// Selects the requested container, else the container in the default-container annotation, else
/// the first. Also returns notes about the choice for standard error.
pub fn container(pod: &Value, requested: Option<&str>) -> Result<(String, Vec<String>)> {
    let pod_name = text(&pod["metadata"]["name"]);
    let exists = |name: &str| all_containers(pod).any(|candidate| candidate == name);
    let mut notes = Vec::new();
    match (requested, pod["metadata"]["annotations"][DEFAULT_CONTAINER].as_str()) {
        (Some(name), _) | (None, Some(name)) if exists(name) => {
            return Ok((name.to_owned(), notes));
        }
        (Some(name), _) => bail!("container {name} is not valid for pod {pod_name}"),
        (None, Some(name)) => {
            notes.push(format!("Default container name {name:?} not found in pod {pod_name}"));
        }
        (None, None) => {}
    }
    let first = names(pod, "containers")
        .next()
        .with_context(|| format!("pod {pod_name} does not have any containers"))?;
    let lists =
        [("containers", ""), ("ephemeralContainers", " (ephem)"), ("initContainers", " (init)")];
    let display_names: Vec<_> = lists
        .iter()
        .flat_map(|(list, suffix)| names(pod, list).map(move |name| format!("{name}{suffix}")))
        .collect();
    if display_names.len() > 1 {
        notes.push(format!("Defaulted container {first:?} out of: {}", display_names.join(", ")));
    }
    Ok((first.to_owned(), notes))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn container_precedence_is_flag_then_annotation_then_first() {
        let pod = |annotation: Value| {
            let spec = json!({
                "containers": [{ "name": "a" }, { "name": "b" }],
                "initContainers": [{ "name": "i" }],
            });
            json!({
                "metadata": { "name": "p", "annotations": { DEFAULT_CONTAINER: annotation } },
                "spec": spec,
            })
        };
        assert_eq!(container(&pod("b".into()), Some("i")).unwrap(), ("i".into(), vec![]));
        assert_eq!(container(&pod("b".into()), None).unwrap(), ("b".into(), vec![]));
        assert_eq!(
            container(&pod(Value::Null), None).unwrap().1,
            ["Defaulted container \"a\" out of: a, b, i (init)"]
        );
        assert_eq!(container(&pod("gone".into()), None).unwrap().1.len(), 2);
        assert_eq!(
            container(&pod("b".into()), Some("x")).unwrap_err().to_string(),
            "container x is not valid for pod p"
        );
    }

    #[test]
    fn a_ready_pod_is_preferred() {
        let pod = |phase: &str, ready: &str, deleted: Option<&str>| {
            let status =
                json!({ "phase": phase, "conditions": [{ "type": "Ready", "status": ready }] });
            json!({
                "metadata": { "deletionTimestamp": deleted },
                "spec": { "nodeName": "n" },
                "status": status,
            })
        };
        let order = [
            pod("Running", "True", None),
            pod("Running", "False", None),
            pod("Failed", "False", None),
            pod("Pending", "False", None),
            pod("Running", "True", Some("2026-01-01T00:00:00Z")),
        ];
        assert!(order.windows(2).all(|pair| sort_key(&pair[0]) < sort_key(&pair[1])));
    }
}

//! `kontiki node out-of-service`: sets or removes the taint of Kubernetes' non-graceful node
//! shutdown.
//!
//! The patch carries the resource version of the Node that was checked, so a node that returns
//! meanwhile is not tainted.

use anyhow::{Result, bail, ensure};
use kontiki_proto::api::{PatchRequest, patch_request::Patch};
use serde_json::{Value, json};

use crate::{
    Connection,
    object::{items, text},
    session::Session,
};

const TAINT_KEY: &str = "node.kubernetes.io/out-of-service";
/// Maximum number of attempts to patch the Node when writes conflict.
const ATTEMPTS_MAX: usize = 5;

/// Taints the node, or removes the taint if `undo` is set. Returns the message for the user.
pub async fn run(connection: &Connection, name: &str, undo: bool) -> Result<String> {
    ensure!(!name.trim().is_empty(), "the node's name must not be blank");
    let session = Session::new(connection)?;
    let nodes = session.resolve("nodes").await?;
    for _ in 0..ATTEMPTS_MAX {
        let node = session.get(&nodes, "", name).await?;
        let Some(taints) = plan(&node.value, undo)? else {
            return Ok(format!("{name} is already {} service", if undo { "in" } else { "out of" }));
        };
        let patch = json!({
            "metadata": { "resourceVersion": node.resource_version() },
            "spec": { "taints": taints },
        });
        let patch = Some(Patch::Json(patch.to_string().into()));
        let request = PatchRequest {
            resource: node.resource_ref(),
            name: name.into(),
            patch,
            ..PatchRequest::default()
        };
        match session.client.patch(request).await {
            Ok(_) if undo => return Ok(format!("{name} is back in service")),
            Ok(_) => {
                return Ok(format!(
                    "{name} is out of service: its pods will be deleted and their volumes \
                     detached.\n\
                     Pods with node-local volumes wait for the node.\n\
                     After the machine is back, run `kontiki node out-of-service {name} --undo`."
                ));
            }
            Err(error) if error.status().is_some_and(|status| status.reason == "Conflict") => {}
            Err(error) => return Err(error.into()),
        }
    }
    bail!("node {name} keeps changing and was not updated; try again")
}

/// The node's new taints, or `None` if they need no change.
fn plan(node: &Value, undo: bool) -> Result<Option<Vec<Value>>> {
    let before = items(&node["spec"]["taints"]);
    let mut taints = before.to_vec();
    if undo {
        taints.retain(|taint| taint["key"] != TAINT_KEY);
    } else if !before
        .iter()
        .any(|taint| taint["key"] == TAINT_KEY && taint["effect"] == "NoExecute")
    {
        let has_condition = |kind: &str| {
            items(&node["status"]["conditions"])
                .iter()
                .any(|condition| condition["type"] == kind && condition["status"] == "True")
        };
        ensure!(
            !has_condition("Ready") || has_condition("Unreachable"),
            "node {0} is Ready, so its pods may still write to their volumes; power the machine \
             off first, or use `kontiki drain {0}`",
            text(&node["metadata"]["name"])
        );
        taints.push(json!({ "key": TAINT_KEY, "value": "kontiki", "effect": "NoExecute" }));
    }
    Ok((taints.len() != before.len()).then_some(taints))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(ready: &str, unreachable: &str, taints: &[Value]) -> Value {
        let conditions = json!([
            {"type": "Ready", "status": ready},
            {"type": "Unreachable", "status": unreachable},
        ]);
        json!({"spec": {"taints": taints}, "status": {"conditions": conditions}})
    }

    #[test]
    fn ready_node_is_rejected_unless_it_is_unreachable() {
        assert!(plan(&node("True", "False", &[]), false).is_err());
        assert!(plan(&node("True", "True", &[]), false).unwrap().is_some());
    }

    #[test]
    fn plan_keeps_other_taints_and_is_idempotent() {
        let others = [json!({"key": "a", "effect": "NoSchedule"})];
        let tainted = plan(&node("Unknown", "False", &others), false).unwrap().unwrap();
        assert_eq!(plan(&node("Unknown", "False", &tainted), false).unwrap(), None);
        assert_eq!(plan(&node("True", "False", &tainted), true).unwrap().unwrap(), others);
        assert_eq!(plan(&node("True", "False", &others), true).unwrap(), None);
    }
}

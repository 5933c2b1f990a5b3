//! Computes the state to restore for a changed object. Performs no I/O.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use kontiki_api::object::{field, meta};
use serde_json::{Map, Value};

use super::ownership;
use crate::{
    changes::{apply::configuration::LAST_APPLIED, readiness::count},
    object::items,
};

/// An object without the apply's changes.
pub struct Reverted {
    /// The object, without server-maintained fields.
    pub object: Value,
    /// A description of each change that was not reverted.
    pub not_reverted: Vec<String>,
}

/// Reverts the change from `before` to `after` in `live`, or fails with the reason to leave the
/// whole object unchanged.
pub fn revert(before: &Value, after: &Value, live: &Value, manager: &str) -> Result<Reverted> {
    if meta::uid(live) != meta::uid(before) {
        bail!("another client has replaced it");
    }
    // Do not revert if another client has applied the object since: that apply also claims the
    // values that it left unchanged.
    let is_reapplied = [before, after].iter().all(|version| {
        meta::annotation(version, LAST_APPLIED) != meta::annotation(live, LAST_APPLIED)
    });
    if is_reapplied || ownership::is_shared_since(after, live, manager) {
        bail!("another client has applied it since");
    }
    let mut not_reverted = Vec::new();
    let object = merge(
        [before, after, live].map(ownership::without_server_fields).each_ref(),
        "",
        &mut not_reverted,
    );
    let mut reverted = Reverted { object, not_reverted };
    let owners = items(&live["metadata"]["ownerReferences"]);
    if items(&reverted.object["metadata"]["ownerReferences"])
        .iter()
        .any(|owner| !owners.contains(owner))
    {
        reverted.keep_live_value(live, "metadata", "ownerReferences", "a former owner may be gone");
    }
    if field(&reverted.object, "spec.persistentVolumeReclaimPolicy") != "Retain"
        && live["status"]["phase"] != "Bound"
    {
        reverted.keep_live_value(
            live,
            "spec",
            "persistentVolumeReclaimPolicy",
            "the former one may delete the volume",
        );
    }
    if deletes_scaled_claims(after)
        && count(after, "spec.replicas") < count(before, "spec.replicas")
    {
        reverted.not_reverted.push(
            "the claims of the removed replicas, which whenScaled: Delete discards".to_owned(),
        );
    }
    Ok(reverted)
}

/// Whether a StatefulSet deletes its pods' claims on scale-down.
pub fn deletes_scaled_claims(set: &Value) -> bool {
    field(set, "spec.persistentVolumeClaimRetentionPolicy.whenScaled") == "Delete"
}

impl Reverted {
    /// Leaves a field as it is in `live`.
    pub fn keep_live_value(&mut self, live: &Value, parent: &str, name: &str, reason: &str) {
        if self.object[parent][name] != live[parent][name] {
            self.object[parent][name] = live[parent][name].clone();
            self.not_reverted.push(format!("{parent}.{name}, because {reason}"));
        }
    }
}

/// Converts a list to a map keyed by `name`, or returns `None` unless every item has a unique name.
fn by_name(list: &Value) -> Option<Value> {
    let named =
        items(list).iter().map(|item| Some((item["name"].as_str()?.to_owned(), item.clone())));
    let named = named.collect::<Option<Map<_, _>>>()?;
    (list.is_null() || list.is_array() && named.len() == items(list).len()).then_some(named.into())
}

/// Three-way merge of `[before, after, live]` that records conflicts in `not_reverted`. Null
/// represents an absent field.
fn merge(versions: [&Value; 3], path: &str, not_reverted: &mut Vec<String>) -> Value {
    let [before, after, live] = versions;
    if before == after || before == live {
        return live.clone();
    }
    if after == live {
        return before.clone();
    }
    // Only these maps are merged key by key when absent in one version. Any other added or removed
    // object is treated as a unit, because its fields depend on each other.
    let is_map = ["metadata.labels", "metadata.annotations", "data", "binaryData"].contains(&path);
    if versions.iter().all(|version| version.is_object() || version.is_null() && is_map) {
        let keys: BTreeSet<&String> =
            versions.iter().filter_map(|version| version.as_object()).flat_map(Map::keys).collect();
        let member = |key: &String| {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            let merged = merge(versions.map(|version| &version[key]), &path, not_reverted);
            (!merged.is_null() || live.get(key).is_some_and(Value::is_null))
                .then(|| (key.clone(), merged))
        };
        return keys.into_iter().filter_map(member).collect();
    }
    if let [Some(named_before), Some(named_after), Some(named_live)] = versions.map(by_name) {
        let mut merged = merge([&named_before, &named_after, &named_live], path, not_reverted);
        let in_order = items(before).iter().chain(items(live));
        return in_order
            .filter_map(|item| merged.as_object_mut()?.remove(item["name"].as_str()?))
            .collect();
    }
    not_reverted.push(format!("{path}, which another client has changed since"));
    live.clone()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn revert_preserves_later_changes_by_other_clients() {
        let object = |data: Value, image: &str, cpu: u8| {
            json!({
                "data": data,
                "containers": [{"name": "a", "image": image, "cpu": cpu}],
            })
        };
        let before = object(json!({"changed": 1, "removed": 1, "both": 1}), "old", 1);
        let after = object(json!({"changed": 2, "added": 2, "both": 2}), "new", 1);
        let live = object(json!({"changed": 2, "added": 2, "both": 3, "later": 3}), "new", 3);
        let reverted = revert(&before, &after, &live, "m").unwrap();
        assert_eq!(
            reverted.object,
            object(json!({"changed": 1, "removed": 1, "both": 3, "later": 3}), "old", 3)
        );
        assert_eq!(reverted.not_reverted, ["data.both, which another client has changed since"]);
    }

    #[test]
    fn released_volume_is_not_reverted_to_delete_reclaim_policy() {
        for (phase, expected) in [("Bound", "Delete"), ("Released", "Retain")] {
            let volume = |policy: &str| {
                json!({
                    "spec": {"persistentVolumeReclaimPolicy": policy},
                    "status": {"phase": phase},
                })
            };
            let reverted =
                revert(&volume("Delete"), &volume("Retain"), &volume("Retain"), "m").unwrap();
            assert_eq!(reverted.object["spec"]["persistentVolumeReclaimPolicy"], expected);
        }
    }
}

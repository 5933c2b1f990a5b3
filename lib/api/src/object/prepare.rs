//! The metadata changes that create and update make for every kind.
//!
//! Only the server sets the UID, creation timestamp, deletion timestamp and generation. Clients may
//! send them back but cannot change them.

use std::collections::HashSet;

use jiff::Timestamp;
use serde_json::Value;

use super::{Pointer, generate_name, meta, text};

/// Metadata fields that clients cannot set on create.
const SYSTEM_FIELDS: [&str; 6] = [
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "selfLink",
    "resourceVersion",
    "uid",
];

/// Clears the server-managed metadata of a new object, so that admission does not receive
/// client-supplied values.
pub fn clear_system_fields(object: &mut Value) {
    for field in SYSTEM_FIELDS {
        meta::remove(object, field);
    }
}

/// Sets the UID, creation timestamp and generated name. `random` provides the suffix for
/// `generateName`.
pub fn before_create(object: &mut Value, uid: &str, random: [u8; 5], now: Timestamp) {
    clear_system_fields(object);
    let base = meta::text(object, "generateName").to_owned();
    if meta::name(object).is_empty() && !base.is_empty() {
        meta::set(object, "name", generate_name(&base, random));
    }
    meta::set(object, "uid", uid);
    meta::set(object, "creationTimestamp", meta::time(now));
}

/// Removes duplicate owner references and returns their UIDs.
pub fn dedup_owner_references(object: &mut Value) -> Vec<String> {
    let Some(owners) = object.at_mut("/metadata/ownerReferences").and_then(Value::as_array_mut)
    else {
        return Vec::new();
    };
    if owners.len() < 2 {
        return Vec::new();
    }
    let mut seen = HashSet::new();
    let mut duplicate_uids = Vec::new();
    owners.retain(|owner| {
        let is_new = seen.insert(owner.to_string());
        if !is_new {
            duplicate_uids.push(text(owner, "/uid").to_owned());
        }
        is_new
    });
    duplicate_uids
}

/// Restores the read-only metadata. A client-supplied UID is kept, so that validation or the
/// caller's precondition can reject a mismatch.
pub fn before_update(new: &mut Value, old: &Value) {
    for field in ["creationTimestamp", "generation", "selfLink"] {
        meta::copy(new, old, field);
    }
    // An existing deletion timestamp cannot be cleared or changed. Validation rejects an update
    // that adds one or changes the grace period.
    if meta::is_deleting(old) {
        meta::copy(new, old, "deletionTimestamp");
    }
    if meta::get(new, "deletionGracePeriodSeconds").is_none() {
        meta::copy(new, old, "deletionGracePeriodSeconds");
    }
    for field in ["uid", "name", "namespace"] {
        if meta::text(new, field).is_empty() {
            meta::copy(new, old, field);
        }
    }
}

/// Increments the generation if any field outside the metadata changed, or if the metadata field
/// named by `tracked_metadata` changed. For a kind with a status subresource, the caller has
/// already restored the old status.
pub fn update_generation(new: &mut Value, old: &Value, tracked_metadata: Option<&str>) {
    let field_count = |object: &Value| {
        object
            .as_object()
            .map_or(0, |object| object.len() - usize::from(object.contains_key("metadata")))
    };
    let mut changed = new
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| *name != "metadata" && old.get(name) != Some(value));
    let is_same = tracked_metadata
        .is_none_or(|field| meta::get(new, field) == meta::get(old, field))
        && field_count(new) == field_count(old)
        && changed.next().is_none();
    if is_same {
        meta::copy(new, old, "generation");
    } else {
        meta::set(new, "generation", meta::generation(old) + 1);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn create_sets_name_uid_and_creation_timestamp() {
        let mut pod = json!({
            "metadata": {
                "generateName": "web-",
                "uid": "mine",
                "deletionTimestamp": "x",
                "resourceVersion": "1",
            },
        });
        before_create(&mut pod, "u", [0; 5], "2026-01-02T03:04:05.6Z".parse().unwrap());
        assert_eq!(
            pod["metadata"],
            json!({
                "generateName": "web-",
                "name": "web-bbbbb",
                "uid": "u",
                "creationTimestamp": "2026-01-02T03:04:05Z",
            })
        );
    }

    #[test]
    fn duplicate_owner_references_are_removed() {
        let owner = |uid: &str, kind: &str| json!({"uid": uid, "kind": kind});
        let mut object = json!({
            "metadata": {
                "ownerReferences": [
                    owner("a", "A"),
                    owner("b", "B"),
                    owner("a", "A"),
                    owner("a", "X"),
                ],
            },
        });
        assert_eq!(dedup_owner_references(&mut object), ["a"]);
        assert_eq!(
            object["metadata"]["ownerReferences"],
            json!([owner("a", "A"), owner("b", "B"), owner("a", "X")])
        );
    }

    #[test]
    fn update_preserves_system_metadata_and_increments_generation() {
        let old = json!({
            "metadata": {"name": "a", "uid": "u", "creationTimestamp": "t", "generation": 3},
            "spec": 1,
        });
        let mut new = json!({"metadata": {"name": "a", "generation": 9}, "spec": 2, "status": 1});
        before_update(&mut new, &old);
        assert_eq!(new["metadata"], old["metadata"]);
        let mut kept = json!({"metadata": {}});
        let deleted = json!({"metadata": {"deletionTimestamp": "x"}});
        before_update(&mut kept, &deleted);
        assert_eq!(kept, deleted);
        let mut moved = json!({"metadata": {"deletionTimestamp": "y"}});
        before_update(&mut moved, &deleted);
        assert_eq!(moved, deleted);
        let mut deleting = json!({"metadata": {"deletionTimestamp": "y"}});
        before_update(&mut deleting, &json!({"metadata": {}}));
        assert_eq!(
            deleting["metadata"]["deletionTimestamp"], "y",
            "a new deletionTimestamp is kept so that validation rejects it"
        );
        let tracked_metadata = |new: &Value, old: &Value, field: Option<&str>| {
            let mut new = new.clone();
            update_generation(&mut new, old, field);
            meta::get(&new, "generation").cloned()
        };
        assert_eq!(tracked_metadata(&new, &old, None), Some(json!(4)));
        let labelled = json!({"metadata": {"labels": {"a": "b"}}, "spec": 1});
        assert_eq!(tracked_metadata(&labelled, &old, None), Some(json!(3)));
        let with_status = json!({"metadata": {}, "spec": 1, "status": 2});
        assert_eq!(
            tracked_metadata(&with_status, &old, None),
            Some(json!(4)),
            "a status change increments the generation if there is no status subresource"
        );
        assert_eq!(tracked_metadata(&json!({"metadata": {}}), &old, None), Some(json!(4)));
        assert_eq!(tracked_metadata(&labelled, &old, Some("annotations")), Some(json!(3)));
        assert_eq!(tracked_metadata(&labelled, &old, Some("labels")), Some(json!(4)));
        let uncounted = json!({"metadata": {}, "spec": 1});
        assert_eq!(
            tracked_metadata(&labelled, &uncounted, None),
            None,
            "a metadata-only change leaves an absent generation unset"
        );
    }
}

//! The metadata changes that create and update make for every kind.
//!
//! Only the server sets the UID, creation timestamp, deletion timestamp and generation. Clients may send them back but cannot
//! change them.

use std::collections::HashSet;

use jiff::Timestamp;
use serde_json::Value;

use super::{Pointer, generate_name, meta, text};

/// What clients may not say of a new object.
const SYSTEM_FIELDS: [&str; 6] =
    ["creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink", "resourceVersion", "uid"];

/// Takes away what the server decides at creation: whoever admits a new object sees it without.
pub fn forget_system_fields(object: &mut Value) {
    for field in SYSTEM_FIELDS {
        meta::remove(object, field);
    }
}

/// Sets what the server decides at creation. `random` feeds `generateName`.
pub fn before_create(object: &mut Value, uid: &str, random: [u8; 5], now: Timestamp) {
    forget_system_fields(object);
    let base = meta::text(object, "generateName").to_owned();
    if meta::name(object).is_empty() && !base.is_empty() {
        meta::set(object, "name", generate_name(&base, random));
    }
    meta::set(object, "uid", uid);
    meta::set(object, "creationTimestamp", meta::time(now));
}

/// Takes away owners that stand twice; returns their UIDs.
pub fn dedup_owners(object: &mut Value) -> Vec<String> {
    let Some(owners) = object.at_mut("/metadata/ownerReferences").and_then(Value::as_array_mut) else { return Vec::new() };
    let (mut seen, mut twice) = (HashSet::new(), Vec::new());
    owners.retain(|owner| {
        let is_new = seen.insert(owner.to_string());
        if !is_new {
            twice.push(text(owner, "/uid").to_owned());
        }
        is_new
    });
    twice
}

/// Restores what an update may not touch. A uid that the client sends is kept, so that validation
/// or the caller's precondition can refuse another object's.
pub fn before_update(new: &mut Value, old: &Value) {
    for field in ["creationTimestamp", "generation", "selfLink"] {
        meta::copy(new, old, field);
    }
    // A deletion that was asked for can neither be taken back nor moved. One that an update would begin is refused by validation, and so
    // is another grace.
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

/// Counts an update: the generation is one more if anything but metadata changed, or that field of the metadata. A status that has
/// a subresource of its own is the old one by then.
pub fn count_generation(new: &mut Value, old: &Value, counted: Option<&str>) {
    let members =
        |object: &Value| object.as_object().map_or(0, |object| object.len() - usize::from(object.contains_key("metadata")));
    let mut changed =
        new.as_object().into_iter().flatten().filter(|(name, value)| *name != "metadata" && old.get(name) != Some(value));
    let is_same = counted.is_none_or(|field| meta::get(new, field) == meta::get(old, field))
        && members(new) == members(old)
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
    fn creation_decides_identity() {
        let mut pod =
            json!({"metadata": {"generateName": "web-", "uid": "mine", "deletionTimestamp": "x", "resourceVersion": "1"}});
        before_create(&mut pod, "u", [0; 5], "2026-01-02T03:04:05.6Z".parse().unwrap());
        assert_eq!(
            pod["metadata"],
            json!({"generateName": "web-", "name": "web-bbbbb", "uid": "u", "creationTimestamp": "2026-01-02T03:04:05Z"})
        );
    }

    #[test]
    fn owners_stand_once() {
        let owner = |uid: &str, kind: &str| json!({"uid": uid, "kind": kind});
        let mut object =
            json!({"metadata": {"ownerReferences": [owner("a", "A"), owner("b", "B"), owner("a", "A"), owner("a", "X")]}});
        assert_eq!(dedup_owners(&mut object), ["a"]);
        assert_eq!(object["metadata"]["ownerReferences"], json!([owner("a", "A"), owner("b", "B"), owner("a", "X")]));
    }

    #[test]
    fn updates_keep_what_the_server_decided() {
        let old = json!({"metadata": {"name": "a", "uid": "u", "creationTimestamp": "t", "generation": 3}, "spec": 1});
        let mut new = json!({"metadata": {"name": "a", "generation": 9}, "spec": 2, "status": 1});
        before_update(&mut new, &old);
        assert_eq!(new["metadata"], old["metadata"]);
        let (mut kept, deleted) = (json!({"metadata": {}}), json!({"metadata": {"deletionTimestamp": "x"}}));
        before_update(&mut kept, &deleted);
        assert_eq!(kept, deleted);
        let mut moved = json!({"metadata": {"deletionTimestamp": "y"}});
        before_update(&mut moved, &deleted);
        assert_eq!(moved, deleted);
        let mut begun = json!({"metadata": {"deletionTimestamp": "y"}});
        before_update(&mut begun, &json!({"metadata": {}}));
        assert_eq!(begun["metadata"]["deletionTimestamp"], "y", "for validation to refuse");
        let counted = |new: &Value, old: &Value, field: Option<&str>| {
            let mut new = new.clone();
            count_generation(&mut new, old, field);
            meta::get(&new, "generation").cloned()
        };
        assert_eq!(counted(&new, &old, None), Some(json!(4)));
        let labelled = json!({"metadata": {"labels": {"a": "b"}}, "spec": 1});
        assert_eq!(counted(&labelled, &old, None), Some(json!(3)));
        let with_status = json!({"metadata": {}, "spec": 1, "status": 2});
        assert_eq!(counted(&with_status, &old, None), Some(json!(4)), "a status without a subresource counts");
        assert_eq!(counted(&json!({"metadata": {}}), &old, None), Some(json!(4)));
        assert_eq!(counted(&labelled, &old, Some("annotations")), Some(json!(3)));
        assert_eq!(counted(&labelled, &old, Some("labels")), Some(json!(4)));
        let uncounted = json!({"metadata": {}, "spec": 1});
        assert_eq!(counted(&labelled, &uncounted, None), None, "where nothing was counted yet nothing is");
    }
}

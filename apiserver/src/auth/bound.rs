//! Checks that the objects a token is bound to still exist.

use jiff::{SignedDuration, Timestamp};
use kontiki_api::{
    object::meta,
    resources::{self, ResourceKey},
    status::Status,
};
use serde_json::Value;

use super::{
    Objects,
    claims::{BoundObjects, Reference},
};

/// How long a token stays valid after its bound object's `deletionTimestamp`; a terminating pod may
/// still call the API.
const DELETION_GRACE: SignedDuration = SignedDuration::from_secs(60);

/// The objects that must exist for a token to be valid, as (resource, namespace, reference). The
/// node of a pod-bound token need not exist.
pub(super) fn required_objects(bound: &BoundObjects) -> Vec<(ResourceKey, &str, &Reference)> {
    let namespace = bound.namespace.as_str();
    let mut required = vec![(resources::SERVICE_ACCOUNTS, namespace, &bound.serviceaccount)];
    required.extend(bound.secret.iter().map(|secret| (resources::SECRETS, namespace, secret)));
    match (&bound.pod, &bound.node) {
        (Some(pod), _) => required.push((resources::PODS, namespace, pod)),
        (None, Some(node)) => required.push((resources::NODES, "", node)),
        (None, None) => {}
    }
    required
}

/// Whether the object exists, has the referenced UID, and is not past the deletion grace period.
#[must_use]
pub fn is_live(reference: &Reference, object: Option<&Value>, now: Timestamp) -> bool {
    let Some(metadata) = object.map(|object| &object["metadata"]) else { return false };
    metadata["uid"].as_str() == Some(reference.uid.as_str())
        && end_of_grace(metadata).is_none_or(|end| end >= now)
}

/// `None` if the object is not being deleted, or if the time overflows.
fn end_of_grace(metadata: &Value) -> Option<Timestamp> {
    metadata["deletionTimestamp"]
        .as_str()?
        .parse::<Timestamp>()
        .ok()?
        .checked_add(DELETION_GRACE)
        .ok()
}

/// The time after which a token is invalid because the cache shows one of its objects as
/// terminating.
pub(super) fn deletion_deadline(bound: &BoundObjects, objects: &dyn Objects) -> Option<Timestamp> {
    let cached = required_objects(bound).into_iter().filter_map(|(key, namespace, reference)| {
        objects.get_cached(&key, namespace, &reference.name)
    });
    cached.filter_map(|object| end_of_grace(&object["metadata"])).min()
}

/// Checks each bound object in the cache, falling back to the store because another server may have
/// just created it.
pub async fn check(
    bound: &BoundObjects,
    objects: &dyn Objects,
    now: Timestamp,
) -> Result<bool, Status> {
    for (key, namespace, reference) in required_objects(bound) {
        let is_valid = |object: Option<Value>| {
            // A Node has no grace period: its machine is out as soon as its deletion starts.
            let is_expelled =
                key == resources::NODES && object.as_ref().is_some_and(meta::is_deleting);
            !is_expelled && is_live(reference, object.as_ref(), now)
        };
        if is_valid(objects.get_cached(&key, namespace, &reference.name)) {
            continue;
        }
        if !is_valid(objects.get_latest(&key, namespace, &reference.name).await?) {
            return Ok(false);
        }
    }
    // The pods of an expelled node are garbage-collected only after its Node is gone, which a
    // finalizer can delay forever.
    Ok(!bound.node.as_ref().is_some_and(|node| objects.is_expelled_and_terminating(&node.name)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn bound_object_must_match_uid_and_be_within_deletion_grace() {
        let reference = Reference { name: "x".into(), uid: "1".into() };
        let now: Timestamp = "2026-01-01T00:10:00Z".parse().unwrap();
        let cases = [
            (None, false),
            (Some(json!({"metadata": {"uid": "1"}})), true),
            (Some(json!({"metadata": {"uid": "2"}})), false),
            (Some(json!({"metadata": {}})), false),
            (
                Some(
                    json!({"metadata": {"uid": "1", "deletionTimestamp": "2026-01-01T00:09:30Z"}}),
                ),
                true,
            ),
            (
                Some(
                    json!({"metadata": {"uid": "1", "deletionTimestamp": "2026-01-01T00:08:59Z"}}),
                ),
                false,
            ),
            (
                Some(
                    json!({"metadata": {"uid": "1", "deletionTimestamp": "9999-12-30T21:59:59Z"}}),
                ),
                true,
            ),
        ];
        for (object, expected) in cases {
            assert_eq!(is_live(&reference, object.as_ref(), now), expected, "{object:?}");
        }
    }

    #[test]
    fn pod_bound_token_does_not_require_node() {
        let reference = || Some(Reference::default());
        let plurals = |bound: &BoundObjects| {
            required_objects(bound).iter().map(|(key, ..)| key.plural).collect::<Vec<_>>()
        };
        assert_eq!(
            plurals(&BoundObjects {
                pod: reference(),
                node: reference(),
                ..BoundObjects::default()
            }),
            ["serviceaccounts", "pods"]
        );
        assert_eq!(
            plurals(&BoundObjects { node: reference(), ..BoundObjects::default() }),
            ["serviceaccounts", "nodes"]
        );
    }
}

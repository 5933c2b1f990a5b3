//! The PersistentVolumeClaims of a StatefulSet's pods: their names, and their owners under the
//! retention policy. No I/O.

use std::sync::Arc;

use jiff::Timestamp;
use kontiki_api::resources::{PODS, STATEFUL_SETS};
use serde_json::{Value, json};

use super::{Retention, StatefulSet, plan::parse_ordinal};
use crate::{
    model::{Meta, OwnerReference, Pod},
    volume::Claim,
};

/// Looks up a PVC by name.
pub type ClaimLookup<'a> = &'a (dyn Fn(&str) -> Option<Arc<Claim>> + Sync);

/// The PVC names of an ordinal, each paired with the name of its volume claim template.
pub fn names(set: &StatefulSet, ordinal: i64) -> impl Iterator<Item = (String, &str)> {
    let templates = set.spec.volume_claim_templates.iter();
    templates
        .filter_map(|template| template["metadata"]["name"].as_str())
        .map(move |template| (format!("{template}-{}-{ordinal}", set.metadata.name), template))
}

/// Names and manifests of an ordinal's PVCs.
pub fn build_claims(set: &StatefulSet, ordinal: i64) -> Vec<(String, Value)> {
    let selector_labels = set.spec.selector.as_ref().map(|selector| &selector.match_labels);
    let body = |(template, (name, _)): (&Value, (String, &str))| {
        let mut body = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": template["metadata"],
            "spec": template["spec"],
        });
        body["metadata"]["name"] = json!(name);
        body["metadata"]["namespace"] = json!(set.metadata.namespace);
        for (key, value) in selector_labels.into_iter().flatten() {
            body["metadata"]["labels"][key] = json!(value);
        }
        (name, body)
    };
    set.spec.volume_claim_templates.iter().zip(names(set, ordinal)).map(body).collect()
}

/// Adds a volume for each PVC to the pod, replacing volumes with the same name.
pub fn add_volumes(set: &StatefulSet, ordinal: i64, pod: &mut Value) {
    let claim_names: Vec<_> = names(set, ordinal).collect();
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let others = volumes
        .filter(|volume| !claim_names.iter().any(|(_, template)| volume["name"] == *template))
        .cloned();
    let others: Vec<Value> = others.collect();
    let claimed = claim_names.iter().map(|(name, template)| {
        json!({
            "name": template,
            "persistentVolumeClaim": { "claimName": name },
        })
    });
    let volumes: Vec<Value> = claimed.chain(others).collect();
    if !volumes.is_empty() {
        pod["spec"]["volumes"] = json!(volumes);
    }
}

/// Whether any of an ordinal's PVCs does not exist.
pub fn are_missing(set: &StatefulSet, ordinal: i64, claims: ClaimLookup<'_>) -> bool {
    names(set, ordinal).any(|(name, _)| claims(&name).is_none())
}

/// A PVC whose pending deletion blocks the creation of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Blocker {
    /// Owned by an earlier pod with the same name, so it will be garbage-collected.
    Stale,
    /// The PVC is terminating.
    Terminating {
        claim: String,
        /// Time since the deletion timestamp.
        seconds: i64,
    },
}

/// Finds a PVC that blocks creating the pod of an ordinal.
pub fn find_blocker(
    set: &StatefulSet,
    ordinal: i64,
    claims: ClaimLookup<'_>,
    now: Timestamp,
) -> Option<Blocker> {
    let pod = format!("{}-{ordinal}", set.metadata.name);
    let is_pod_owner = |owner: &OwnerReference| owner.kind == PODS.kind && owner.name == pod;
    let existing: Vec<_> = names(set, ordinal).filter_map(|(name, _)| claims(&name)).collect();
    if set.spec.persistent_volume_claim_retention_policy.when_scaled == Retention::Delete
        && existing.iter().any(|claim| claim.metadata.owner_references.iter().any(is_pod_owner))
    {
        return Some(Blocker::Stale);
    }
    existing.iter().find_map(|claim| {
        let seconds = now.duration_since(claim.metadata.deletion_timestamp?).as_secs();
        Some(Blocker::Terminating { claim: claim.metadata.name.clone(), seconds })
    })
}

/// Whether any of a pod's PVCs has owners that do not match the retention policy.
pub fn needs_owner_update(
    set: &StatefulSet,
    pod: &Pod,
    ordinal: i64,
    claims: ClaimLookup<'_>,
) -> bool {
    names(set, ordinal)
        .filter_map(|(name, _)| claims(&name))
        .any(|claim| desired_owners(set, pod, &claim.metadata).is_some())
}

fn refers_to(owner: &OwnerReference, kind: &str, meta: &Meta) -> bool {
    owner.kind == kind && owner.name == meta.name
}

fn controller(meta: &Meta, api_version: &str, kind: &str) -> OwnerReference {
    OwnerReference {
        api_version: api_version.to_owned(),
        kind: kind.to_owned(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Whether a PVC under a `Delete` policy has another controller, or is owned by an earlier set or
/// pod with the same name.
pub fn has_other_controller(set: &StatefulSet, pod: &Pod, claim: &Meta) -> bool {
    let is_other = |owner: &OwnerReference| {
        let expected = [(STATEFUL_SETS.kind, &set.metadata), (PODS.kind, &pod.metadata)];
        let expected = expected.into_iter().find(|(kind, meta)| refers_to(owner, kind, meta));
        expected.map_or(owner.controller == Some(true), |(_, meta)| owner.uid != meta.uid)
    };
    let policy = set.spec.persistent_volume_claim_retention_policy;
    [policy.when_deleted, policy.when_scaled].contains(&Retention::Delete)
        && claim.owner_references.iter().any(is_other)
}

/// A PVC's desired owner references; `None` if they are already correct or must be left alone.
pub fn desired_owners(set: &StatefulSet, pod: &Pod, claim: &Meta) -> Option<Vec<OwnerReference>> {
    let set_meta = &set.metadata;
    let pod_meta = &pod.metadata;
    let is_managed = |owner: &OwnerReference| {
        refers_to(owner, STATEFUL_SETS.kind, set_meta) || refers_to(owner, PODS.kind, pod_meta)
    };
    let (managed, mut others): (Vec<_>, Vec<_>) =
        claim.owner_references.iter().cloned().partition(is_managed);
    let stale = |owner: &OwnerReference| owner.uid != set_meta.uid && owner.uid != pod_meta.uid;
    if managed.iter().any(stale) {
        // The PVC belongs to an earlier set or pod with the same name, and will be
        // garbage-collected with that owner.
        return None;
    }
    let policy = set.spec.persistent_volume_claim_retention_policy;
    let condemned = parse_ordinal(&set_meta.name, &pod_meta.name)
        .is_none_or(|ordinal| !set.spec.contains_ordinal(ordinal));
    if !has_other_controller(set, pod, claim) {
        if policy.when_scaled == Retention::Delete && condemned {
            others.push(controller(pod_meta, "v1", PODS.kind));
        } else if policy.when_deleted == Retention::Delete {
            others.push(controller(set_meta, "apps/v1", STATEFUL_SETS.kind));
        }
    }
    let uids = |owners: &[OwnerReference]| {
        let mut uids: Vec<_> =
            owners.iter().map(|owner| (owner.uid.clone(), owner.controller)).collect();
        uids.sort();
        uids
    };
    (uids(&others) != uids(&claim.owner_references)).then_some(others)
}

//! The PersistentVolumeClaims of a StatefulSet's pods: their names, and their owners under the
//! retention policy. No I/O.

use std::sync::Arc;

use jiff::Timestamp;
use kontiki_api::resources::{PODS, STATEFUL_SETS};
use serde_json::{Value, json};

use super::{Retention, StatefulSet, plan::ordinal};
use crate::{
    model::{Meta, OwnerReference, Pod},
    volume::Claim,
};

/// Looks up a PVC by name.
pub type Claims<'a> = &'a (dyn Fn(&str) -> Option<Arc<Claim>> + Sync);

/// The PVC names of an ordinal, each paired with the name of its volume claim template.
pub fn names(set: &StatefulSet, number: i64) -> impl Iterator<Item = (String, &str)> {
    let templates = set.spec.volume_claim_templates.iter();
    templates
        .filter_map(|template| template["metadata"]["name"].as_str())
        .map(move |template| (format!("{template}-{}-{number}", set.metadata.name), template))
}

/// Names and manifests of an ordinal's PVCs.
pub fn bodies(set: &StatefulSet, number: i64) -> Vec<(String, Value)> {
    let selected = set.spec.selector.as_ref().map(|selector| &selector.match_labels);
    let body = |(template, (name, _)): (&Value, (String, &str))| {
        let mut body = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": template["metadata"],
            "spec": template["spec"],
        });
        body["metadata"]["name"] = json!(name);
        body["metadata"]["namespace"] = json!(set.metadata.namespace);
        for (key, value) in selected.into_iter().flatten() {
            body["metadata"]["labels"][key] = json!(value);
        }
        (name, body)
    };
    set.spec.volume_claim_templates.iter().zip(names(set, number)).map(body).collect()
}

/// Adds a volume for each PVC to the pod, replacing volumes with the same name.
pub fn mount(set: &StatefulSet, number: i64, pod: &mut Value) {
    let own: Vec<_> = names(set, number).collect();
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let others = volumes
        .filter(|volume| !own.iter().any(|(_, template)| volume["name"] == *template))
        .cloned();
    let others: Vec<Value> = others.collect();
    let claimed = own.iter().map(|(name, template)| {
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
pub fn are_missing(set: &StatefulSet, number: i64, claims: Claims<'_>) -> bool {
    names(set, number).any(|(name, _)| claims(&name).is_none())
}

/// A PVC whose pending deletion blocks the creation of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Owned by an earlier pod with the same name, so it will be garbage-collected.
    Stale,
    /// The PVC is terminating.
    Leaving {
        claim: String,
        /// Time since the deletion timestamp.
        seconds: i64,
    },
}

/// Finds a PVC that blocks creating the pod of an ordinal.
pub fn obstacle(
    set: &StatefulSet,
    number: i64,
    claims: Claims<'_>,
    now: Timestamp,
) -> Option<Obstacle> {
    let pod = format!("{}-{number}", set.metadata.name);
    let of_a_pod = |owner: &OwnerReference| owner.kind == PODS.kind && owner.name == pod;
    let found: Vec<_> = names(set, number).filter_map(|(name, _)| claims(&name)).collect();
    if set.spec.persistent_volume_claim_retention_policy.when_scaled == Retention::Delete
        && found.iter().any(|claim| claim.metadata.owner_references.iter().any(of_a_pod))
    {
        return Some(Obstacle::Stale);
    }
    found.iter().find_map(|claim| {
        let seconds = now.duration_since(claim.metadata.deletion_timestamp?).as_secs();
        Some(Obstacle::Leaving { claim: claim.metadata.name.clone(), seconds })
    })
}

/// Whether any of a pod's PVCs has owners that do not match the retention policy.
pub fn is_wrong(set: &StatefulSet, pod: &Pod, number: i64, claims: Claims<'_>) -> bool {
    names(set, number)
        .filter_map(|(name, _)| claims(&name))
        .any(|claim| owners(set, pod, &claim.metadata).is_some())
}

fn is_like(owner: &OwnerReference, kind: &str, meta: &Meta) -> bool {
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
        let own = [(STATEFUL_SETS.kind, &set.metadata), (PODS.kind, &pod.metadata)];
        let own = own.into_iter().find(|(kind, meta)| is_like(owner, kind, meta));
        own.map_or(owner.controller == Some(true), |(_, meta)| owner.uid != meta.uid)
    };
    let policy = set.spec.persistent_volume_claim_retention_policy;
    [policy.when_deleted, policy.when_scaled].contains(&Retention::Delete)
        && claim.owner_references.iter().any(is_other)
}

/// A PVC's desired owner references; `None` if they are already correct or must be left alone.
pub fn owners(set: &StatefulSet, pod: &Pod, claim: &Meta) -> Option<Vec<OwnerReference>> {
    let set_meta = &set.metadata;
    let pod_meta = &pod.metadata;
    let ours = |owner: &OwnerReference| {
        is_like(owner, STATEFUL_SETS.kind, set_meta) || is_like(owner, PODS.kind, pod_meta)
    };
    let (own, mut others): (Vec<_>, Vec<_>) =
        claim.owner_references.iter().cloned().partition(ours);
    let stale = |owner: &OwnerReference| owner.uid != set_meta.uid && owner.uid != pod_meta.uid;
    if own.iter().any(stale) {
        // The PVC belongs to an earlier set or pod with the same name, and will be
        // garbage-collected with that owner.
        return None;
    }
    let policy = set.spec.persistent_volume_claim_retention_policy;
    let condemned =
        ordinal(&set_meta.name, &pod_meta.name).is_none_or(|number| !set.spec.has(number));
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

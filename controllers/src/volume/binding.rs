//! Matches claims with volumes and decides the next step for each. No I/O.
//!
//! Invariant: a volume is bound to one claim, both objects record the binding, and the volume is
//! written first.

use std::{cmp::Reverse, sync::Arc};

use kontiki_api::quantity::Quantity;
use serde_json::Value;

use super::{Claim, StorageClass, Volume, data_source};
use crate::model::Meta;

/// Annotation on a claim whose binding is complete.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation on a volume or claim that was bound by the controller rather than pre-bound by the
/// user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Annotation on a claim with the node that the scheduler chose for its pod.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Annotation that names a volume's provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Annotations that mark the default StorageClass.
const DEFAULT_CLASS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];
/// The deprecated annotation form of `storageClassName`.
const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// Annotation on an in-tree volume that has been migrated to a CSI driver.
const MIGRATED_TO: &str = "pv.kubernetes.io/migrated-to";
/// Provisioner name of StorageClasses without dynamic provisioning.
pub(super) const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The next action for a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimStep {
    /// Stay Pending without an event: the requested volume does not exist yet.
    Wait,
    /// Bind to the volume with this name.
    Bind(String),
    /// Stay Pending and record a Normal event with this reason and message.
    Pending(&'static str, String),
    /// Stay Pending and record a Warning event with this reason and message.
    Warn(&'static str, String),
    /// Assign this default StorageClass.
    Classify(String),
    /// Request a volume from this provisioner.
    Provision(String),
    /// Mark the claim Lost, with this reason and message.
    Lost(&'static str, &'static str),
}

/// The next action for a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeStep {
    /// No change.
    Keep,
    /// Set this phase, with a reason and message for `Failed`.
    Phase(&'static str, Option<(&'static str, String)>),
    /// Undo the binding, because the claim is bound to another volume. A pre-bound volume stays
    /// reserved.
    Unbind,
}

/// The `storage` quantity of a resource list.
pub fn quantity(value: &Value) -> Option<Quantity> {
    value["storage"].as_str()?.parse().ok()
}

fn mode(mode: &str) -> &str {
    if mode.is_empty() { "Filesystem" } else { mode }
}

/// Whether a volume's `claimRef` refers to the claim. The UID is compared only if it is set.
fn is_for(volume: &Volume, claim: &Claim) -> bool {
    volume.spec.claim_ref.as_ref().is_some_and(|reference| {
        let named = reference.name == claim.metadata.name
            && reference.namespace == claim.metadata.namespace;
        named && (reference.uid.is_empty() || reference.uid == claim.metadata.uid)
    })
}

/// A reason why a volume cannot be bound to a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mismatch {
    Terminating,
    Size,
    Class,
    Attributes,
    Mode,
    Access,
}

impl Mismatch {
    fn message(self, volume: &str) -> String {
        match self {
            Self::Terminating => format!("the volume is marked for deletion {volume:?}"),
            Self::Size => "requested PV is too small".to_owned(),
            Self::Class => "storageClassName does not match".to_owned(),
            Self::Attributes => "volumeAttributesClassName does not match".to_owned(),
            Self::Mode => "incompatible volumeMode".to_owned(),
            Self::Access => "incompatible accessMode".to_owned(),
        }
    }
}

/// An object's StorageClass name. The deprecated annotation takes precedence over `named`, the
/// value of `storageClassName`.
fn class<'a>(meta: &'a Meta, named: &'a str) -> &'a str {
    meta.annotations.get(CLASS).map_or(named, String::as_str)
}

fn class_of(claim: &Claim) -> &str {
    class(&claim.metadata, claim.spec.storage_class_name.as_deref().unwrap_or_default())
}

/// All reasons why a volume cannot be bound to a claim.
fn mismatches(volume: &Volume, claim: &Claim) -> impl Iterator<Item = Mismatch> + use<> {
    let have = &volume.spec;
    let want = &claim.spec;
    let attributes = [&have.volume_attributes_class_name, &want.volume_attributes_class_name];
    let [attributes, wanted_attributes] =
        attributes.map(|class| class.as_deref().unwrap_or_default());
    let all = [
        (Mismatch::Terminating, volume.metadata.is_terminating()),
        (Mismatch::Size, quantity(&have.capacity) < quantity(&want.resources["requests"])),
        (Mismatch::Class, class(&volume.metadata, &have.storage_class_name) != class_of(claim)),
        (Mismatch::Attributes, attributes != wanted_attributes),
        (Mismatch::Mode, mode(&have.volume_mode) != mode(&want.volume_mode)),
        (Mismatch::Access, !want.access_modes.iter().all(|mode| have.access_modes.contains(mode))),
    ];
    all.into_iter().filter(|(_, is)| *is).map(|(mismatch, _)| mismatch)
}

/// Whether a volume is unbound and satisfies the claim. No such volume has the data of a claim's
/// data source.
fn is_free_for(volume: &Volume, claim: &Claim) -> bool {
    let is_selected = || {
        claim
            .spec
            .selector
            .as_ref()
            .is_none_or(|selector| selector.matches(&volume.metadata.labels))
    };
    // Compare classes first: that rules out most volumes, and parsing quantities is slow.
    volume.spec.claim_ref.is_none()
        && claim.spec.data_source_ref.is_none()
        && class(&volume.metadata, &volume.spec.storage_class_name) == class_of(claim)
        && volume.status["phase"] == "Available"
        && is_selected()
        && mismatches(volume, claim).next().is_none()
}

/// Whether a change to an unbound volume affects an unbound claim: the claim names the volume, or
/// could bind to it immediately.
pub fn affects_claim(volume: &Volume, claim: &Claim, classes: &[Arc<StorageClass>]) -> bool {
    claim.spec.volume_name == volume.metadata.name
        || (claim.spec.volume_name.is_empty()
            && is_free_for(volume, claim)
            && !is_binding_delayed(claim, classes))
}

/// Whether a claim's binding is delayed until its pod is scheduled (`WaitForFirstConsumer`).
fn is_binding_delayed(claim: &Claim, classes: &[Arc<StorageClass>]) -> bool {
    let name = class_of(claim);
    classes.iter().any(|class| {
        class.metadata.name == name && class.volume_binding_mode == "WaitForFirstConsumer"
    })
}

/// The best volume for a claim. Prefers a volume pre-bound to the claim, then the fewest access
/// modes, then the smallest capacity.
fn best<'a>(claim: &Claim, volumes: impl Iterator<Item = &'a Volume>) -> Option<&'a Volume> {
    let fits = |volume: &&Volume| match volume.spec.claim_ref {
        // Pre-binding is an explicit choice, so the class need not match.
        Some(_) => {
            is_for(volume, claim)
                && mismatches(volume, claim).all(|mismatch| mismatch == Mismatch::Class)
        }
        None => is_free_for(volume, claim),
    };
    volumes.filter(fits).min_by_key(|volume| {
        let modes = volume.spec.access_modes.len();
        let size = quantity(&volume.spec.capacity);
        (volume.spec.claim_ref.is_none(), modes, size, volume.metadata.name.clone())
    })
}

/// The newest StorageClass that is marked as default.
fn default_class(classes: &[Arc<StorageClass>]) -> Option<&Meta> {
    let is_default =
        |meta: &&Meta| DEFAULT_CLASS.iter().any(|name| meta.annotation(name) == "true");
    let marked = classes.iter().map(|class| &class.metadata).filter(is_default);
    marked.min_by_key(|meta| (Reverse(meta.creation_timestamp), &meta.name))
}

/// Chooses the next action for a claim.
pub fn claim_step(
    claim: &Claim,
    volumes: &[Arc<Volume>],
    classes: &[Arc<StorageClass>],
) -> ClaimStep {
    let named = || volumes.iter().find(|volume| volume.metadata.name == claim.spec.volume_name);
    if claim.metadata.annotations.contains_key(BIND_COMPLETED) {
        if claim.spec.volume_name.is_empty() {
            let message =
                "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!";
            return ClaimStep::Lost("ClaimLost", message);
        }
        return match named() {
            None => ClaimStep::Lost(
                "ClaimLost",
                "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
            ),
            Some(volume) if volume.spec.claim_ref.is_none() || is_for(volume, claim) => {
                ClaimStep::Bind(volume.metadata.name.clone())
            }
            Some(_) => ClaimStep::Lost(
                "ClaimMisbound",
                "Two claims are bound to the same volume, this one is bound incorrectly",
            ),
        };
    }
    if !claim.spec.volume_name.is_empty() {
        let Some(volume) = named() else { return ClaimStep::Wait };
        let name = &volume.metadata.name;
        if volume.spec.claim_ref.is_some() && !is_for(volume, claim) {
            return ClaimStep::Warn(
                "FailedBinding",
                format!("volume {name:?} already bound to a different claim."),
            );
        }
        let mismatch = mismatches(volume, claim).next().filter(|_| volume.spec.claim_ref.is_none());
        return match mismatch {
            None => ClaimStep::Bind(name.clone()),
            Some(mismatch) => {
                let message =
                    format!("Cannot bind to requested volume {name:?}: {}", mismatch.message(name));
                ClaimStep::Warn("VolumeMismatch", message)
            }
        };
    }
    let name = class_of(claim);
    let class = classes.iter().find(|class| class.metadata.name == name);
    let late = is_binding_delayed(claim, classes);
    let waits = late && !claim.metadata.annotations.contains_key(SELECTED_NODE);
    let found = best(claim, volumes.iter().map(AsRef::as_ref));
    // With delayed binding, bind only to a volume that the scheduler has pre-bound.
    if let Some(volume) = found.filter(|volume| !late || is_for(volume, claim)) {
        return ClaimStep::Bind(volume.metadata.name.clone());
    }
    if let Some(refusal) = class.and_then(|class| data_source::refusal(claim, class)) {
        let message = format!("failed to provision volume with StorageClass {name:?}: {refusal}");
        return ClaimStep::Warn("ProvisioningFailed", message);
    }
    if waits {
        let message = "waiting for first consumer to be created before binding";
        return ClaimStep::Pending("WaitForFirstConsumer", message.to_owned());
    }
    if claim.spec.storage_class_name.is_none()
        && !claim.metadata.annotations.contains_key(CLASS)
        && let Some(default) = default_class(classes)
    {
        return ClaimStep::Classify(default.name.clone());
    }
    if name.is_empty() {
        if let Some(source) = &claim.spec.data_source_ref {
            return ClaimStep::Warn(
                "FailedBinding",
                format!("the data source {source} needs a storage class, and none is set"),
            );
        }
        let message = "no persistent volumes available for this claim and no storage class is set";
        return ClaimStep::Pending("FailedBinding", message.to_owned());
    }
    match class {
        None => ClaimStep::Warn(
            "ProvisioningFailed",
            format!("storageclass.storage.k8s.io {name:?} not found"),
        ),
        Some(class) if class.provisioner == NO_PROVISIONER => ClaimStep::Warn(
            "ProvisioningFailed",
            "no volume plugin matched name: kubernetes.io/no-provisioner".to_owned(),
        ),
        Some(class) => ClaimStep::Provision(class.provisioner.clone()),
    }
}

/// Chooses the next action for a volume. `claim` is the claim that its `claimRef` names, even if
/// the UID differs.
pub fn volume_step(volume: &Volume, claim: Option<&Claim>) -> VolumeStep {
    let phase = volume.status["phase"].as_str().unwrap_or_default();
    let to = |wanted: &'static str| {
        if phase == wanted { VolumeStep::Keep } else { VolumeStep::Phase(wanted, None) }
    };
    let Some(reference) =
        volume.spec.claim_ref.as_ref().filter(|reference| !reference.uid.is_empty())
    else {
        return to("Available");
    };
    let claim = claim.filter(|claim| claim.metadata.uid == reference.uid);
    let policy = volume.spec.persistent_volume_reclaim_policy.as_str();
    let is_made = volume.metadata.annotations.contains_key(PROVISIONED_BY);
    match claim {
        Some(claim) if claim.spec.volume_name == volume.metadata.name => to("Bound"),
        // The claim's sync completes the binding.
        Some(claim) if claim.spec.volume_name.is_empty() => VolumeStep::Keep,
        // The claim is bound elsewhere. Unbind, unless the volume was provisioned for it and should
        // be deleted.
        Some(_) if !(is_made && policy == "Delete") => VolumeStep::Unbind,
        _ if phase == "Failed" => VolumeStep::Keep,
        _ if phase != "Released" => VolumeStep::Phase("Released", None),
        _ => reclaim(volume, policy, is_made),
    }
}

/// Applies the reclaim policy to a released volume.
fn reclaim(volume: &Volume, policy: &str, is_made: bool) -> VolumeStep {
    match policy {
        _ if !volume.metadata.annotation(MIGRATED_TO).is_empty() => VolumeStep::Keep,
        "Recycle" => {
            let message = "no volume plugin matched: recycling is not supported".to_owned();
            VolumeStep::Phase("Failed", Some(("VolumeFailedRecycle", message)))
        }
        // The provisioner or CSI driver watches for released volumes and deletes them.
        "Delete" if is_made || volume.spec.csi.is_some() => VolumeStep::Keep,
        "Delete" => {
            let message = format!(
                "error getting deleter volume plugin for volume {:?}: no volume plugin matched",
                volume.metadata.name
            );
            VolumeStep::Phase("Failed", Some(("VolumeFailedDelete", message)))
        }
        _ => VolumeStep::Keep,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::volume::DriverSource;

    fn volume(name: &str, size: &str, reference: Value) -> Arc<Volume> {
        let spec = json!({
            "capacity": {"storage": size},
            "accessModes": ["ReadWriteOnce"],
            "claimRef": reference,
            "storageClassName": "fast",
            "persistentVolumeReclaimPolicy": "Retain",
        });
        Arc::new(
            serde_json::from_value(
                json!({"metadata": {"name": name}, "spec": spec, "status": {"phase": "Available"}}),
            )
            .unwrap(),
        )
    }

    fn claim(extra: Value, annotations: Value) -> Claim {
        let mut spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "fast",
            "resources": {"requests": {"storage": "2Gi"}},
        });
        for (key, value) in extra.as_object().unwrap() {
            spec[key] = value.clone();
        }
        let meta = json!({"name": "c", "namespace": "n", "uid": "u", "annotations": annotations});
        serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap()
    }

    fn class(mode: &str, provisioner: &str) -> [Arc<StorageClass>; 1] {
        let class = json!({
            "metadata": {"name": "fast"},
            "volumeBindingMode": mode,
            "provisioner": provisioner,
        });
        [Arc::new(serde_json::from_value(class).unwrap())]
    }

    fn reference(uid: &str) -> Value {
        json!({"namespace": "n", "name": "c", "uid": uid})
    }

    #[test]
    fn unbound_volume_affects_only_claims_that_can_bind_to_it() {
        let now = class("Immediate", "x/y");
        let late = class("WaitForFirstConsumer", "x/y");
        let free = volume("v", "2Gi", Value::Null);
        let small = volume("v", "1Gi", Value::Null);
        let waiting = claim(json!({}), json!({}));
        assert!(affects_claim(&free, &waiting, &now));
        assert!(!affects_claim(&small, &waiting, &now), "too small");
        assert!(!affects_claim(
            &free,
            &claim(json!({"storageClassName": "slow"}), json!({})),
            &now
        ));
        assert!(
            !affects_claim(&free, &waiting, &late),
            "with delayed binding, the scheduler chooses the volume"
        );
        assert!(
            affects_claim(&small, &claim(json!({"volumeName": "v"}), json!({})), &late),
            "a claim that names the volume is synced to report the mismatch"
        );
        assert!(!affects_claim(&free, &claim(json!({"volumeName": "w"}), json!({})), &now));
    }

    #[test]
    fn a_claim_gets_the_smallest_volume_that_fits() {
        let volumes = [
            volume("small", "1Gi", Value::Null),
            volume("big", "9Gi", Value::Null),
            volume("fit", "2Gi", Value::Null),
        ];
        let bind = |name: &str| ClaimStep::Bind(name.to_owned());
        let immediate = class("Immediate", "example.com/disk");
        let step = |claim: &Claim, volumes: &[Arc<Volume>]| claim_step(claim, volumes, &immediate);
        let plain = claim(json!({}), json!({}));
        assert_eq!(step(&plain, &volumes), bind("fit"));
        assert_eq!(step(&plain, &volumes[..2]), bind("big"));
        assert_eq!(
            step(&plain, &volumes[..1]),
            ClaimStep::Provision("example.com/disk".to_owned())
        );
        assert_eq!(
            step(&claim(json!({"accessModes": ["ReadWriteMany"]}), json!({})), &volumes),
            ClaimStep::Provision("example.com/disk".to_owned())
        );
        assert_eq!(step(&claim(json!({"volumeName": "big"}), json!({})), &volumes), bind("big"));
        let kept = [volume("fit", "2Gi", Value::Null), volume("kept", "9Gi", reference(""))];
        assert_eq!(step(&plain, &kept), bind("kept"), "a pre-bound volume is preferred");
        let mut foreign = (*kept[1]).clone();
        foreign.spec.storage_class_name = "other".to_owned();
        assert_eq!(
            step(&plain, &[Arc::clone(&kept[0]), Arc::new(foreign)]),
            bind("kept"),
            "a pre-bound volume is preferred even if its class differs"
        );
        assert_eq!(
            step(&plain, &[volume("other", "2Gi", reference("x"))]),
            ClaimStep::Provision("example.com/disk".to_owned())
        );
    }

    #[test]
    fn mismatch_with_requested_volume_is_reported() {
        let message = |requested: Value, reference: Value| match claim_step(
            &claim(requested, json!({})),
            &[volume("v", "2Gi", reference)],
            &[],
        ) {
            ClaimStep::Warn(reason, message) => format!("{reason}: {message}"),
            other => format!("{other:?}"),
        };
        let cases = [
            (json!({"resources": {"requests": {"storage": "3Gi"}}}), "requested PV is too small"),
            (json!({"storageClassName": "slow"}), "storageClassName does not match"),
            (
                json!({"volumeAttributesClassName": "gold"}),
                "volumeAttributesClassName does not match",
            ),
            (json!({"volumeMode": "Block"}), "incompatible volumeMode"),
            (json!({"accessModes": ["ReadWriteMany"]}), "incompatible accessMode"),
        ];
        for (mut requested, wanted) in cases {
            requested["volumeName"] = json!("v");
            assert_eq!(
                message(requested, Value::Null),
                format!("VolumeMismatch: Cannot bind to requested volume \"v\": {wanted}")
            );
        }
        let taken = message(json!({"volumeName": "v"}), reference("x"));
        assert_eq!(taken, "FailedBinding: volume \"v\" already bound to a different claim.");
    }

    #[test]
    fn wait_for_first_consumer_delays_binding() {
        let late = class("WaitForFirstConsumer", "kubernetes.io/no-provisioner");
        let plain = claim(json!({}), json!({}));
        let waiting = claim_step(&plain, &[volume("fit", "2Gi", Value::Null)], &late);
        assert!(matches!(waiting, ClaimStep::Pending("WaitForFirstConsumer", _)));
        assert_eq!(
            claim_step(&plain, &[volume("fit", "2Gi", reference("u"))], &late),
            ClaimStep::Bind("fit".to_owned())
        );
        let chosen = claim(json!({}), json!({SELECTED_NODE: "x"}));
        assert!(matches!(
            claim_step(&chosen, &[], &late),
            ClaimStep::Warn("ProvisioningFailed", _)
        ));
        let none = claim(json!({"storageClassName": ""}), json!({}));
        assert!(matches!(claim_step(&none, &[], &[]), ClaimStep::Pending("FailedBinding", _)));
        assert!(matches!(claim_step(&plain, &[], &[]), ClaimStep::Warn("ProvisioningFailed", _)));
    }

    #[test]
    fn claim_without_class_gets_newest_default_class() {
        let class = |name: &str, default: &str, second: i64| {
            let annotations = json!({DEFAULT_CLASS[0]: default});
            let created = jiff::Timestamp::from_second(second).unwrap();
            let metadata =
                json!({"name": name, "annotations": annotations, "creationTimestamp": created});
            Arc::new(serde_json::from_value::<StorageClass>(json!({"metadata": metadata})).unwrap())
        };
        let classes = [
            class("other", "false", 9),
            class("old", "true", 1),
            class("new-b", "true", 5),
            class("new-a", "true", 5),
        ];
        let unclassed = claim(json!({"storageClassName": null}), json!({}));
        assert_eq!(claim_step(&unclassed, &[], &classes), ClaimStep::Classify("new-a".to_owned()));
        assert!(matches!(
            claim_step(&unclassed, &[], &classes[..1]),
            ClaimStep::Pending("FailedBinding", _)
        ));
        let without = claim(json!({"storageClassName": ""}), json!({}));
        assert!(
            matches!(claim_step(&without, &[], &classes), ClaimStep::Pending("FailedBinding", _)),
            "an empty storageClassName opts out of the default class"
        );
        let annotated = claim(json!({"storageClassName": null}), json!({CLASS: "x"}));
        assert!(
            !matches!(claim_step(&annotated, &[], &classes), ClaimStep::Classify(_)),
            "the deprecated annotation counts as an explicit class"
        );
    }

    #[test]
    fn bound_claim_becomes_lost_when_its_volume_is_missing_or_misbound() {
        let bound = claim(json!({"volumeName": "v"}), json!({BIND_COMPLETED: "yes"}));
        assert!(matches!(claim_step(&bound, &[], &[]), ClaimStep::Lost("ClaimLost", _)));
        assert_eq!(
            claim_step(&bound, &[volume("v", "2Gi", reference("u"))], &[]),
            ClaimStep::Bind("v".to_owned())
        );
        assert!(matches!(
            claim_step(&bound, &[volume("v", "2Gi", reference("x"))], &[]),
            ClaimStep::Lost("ClaimMisbound", _)
        ));
    }

    #[test]
    fn volume_phase_reflects_its_claim_and_reclaim_policy() {
        let bound = claim(json!({"volumeName": "v"}), json!({}));
        let elsewhere = claim(json!({"volumeName": "w"}), json!({}));
        let free = volume("v", "1Gi", Value::Null);
        let kept = volume("v", "1Gi", reference(""));
        let taken = volume("v", "1Gi", reference("u"));
        let phase = |phase| VolumeStep::Phase(phase, None);
        assert_eq!(volume_step(&free, None), VolumeStep::Keep);
        assert_eq!(volume_step(&kept, Some(&bound)), VolumeStep::Keep);
        assert_eq!(volume_step(&taken, Some(&bound)), phase("Bound"));
        assert_eq!(volume_step(&taken, None), phase("Released"));
        assert_eq!(volume_step(&taken, Some(&claim(json!({}), json!({})))), VolumeStep::Keep);
        let mut ours = (*taken).clone();
        ours.metadata.annotations.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
        assert_eq!(volume_step(&ours, Some(&elsewhere)), VolumeStep::Unbind);
        let mut made = (*taken).clone();
        made.metadata.annotations.insert(PROVISIONED_BY.to_owned(), "x.org/y".to_owned());
        assert_eq!(
            volume_step(&made, Some(&elsewhere)),
            VolumeStep::Unbind,
            "a provisioned volume with the Retain policy is unbound"
        );
        made.spec.persistent_volume_reclaim_policy = "Delete".to_owned();
        assert_eq!(
            volume_step(&made, Some(&elsewhere)),
            phase("Released"),
            "the volume is released so that its provisioner deletes it"
        );
        let mut released = (*taken).clone();
        released.status = json!({"phase": "Released"});
        assert_eq!(volume_step(&released, None), VolumeStep::Keep);
        released.spec.persistent_volume_reclaim_policy = "Delete".to_owned();
        assert!(matches!(
            volume_step(&released, None),
            VolumeStep::Phase("Failed", Some(("VolumeFailedDelete", _)))
        ));
        let mut migrated = released.clone();
        migrated.metadata.annotations.insert(MIGRATED_TO.to_owned(), "x.org".to_owned());
        released.spec.csi = Some(DriverSource::default());
        let left = [released, migrated].map(|volume| volume_step(&volume, None));
        assert_eq!(
            left,
            [VolumeStep::Keep, VolumeStep::Keep],
            "released CSI and migrated volumes are left for the driver to delete"
        );
    }
}

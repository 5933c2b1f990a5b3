//! The next step of claims and volumes in each state.

#![allow(clippy::unwrap_used)]
use serde_json::{Value, json};

use super::*;
use crate::volume::CsiVolumeSource;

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
    let immediate = class("Immediate", "x/y");
    let delayed = class("WaitForFirstConsumer", "x/y");
    let free = volume("v", "2Gi", Value::Null);
    let small = volume("v", "1Gi", Value::Null);
    let waiting = claim(json!({}), json!({}));
    assert!(affects_claim(&free, &waiting, &immediate));
    assert!(!affects_claim(&small, &waiting, &immediate), "too small");
    assert!(!affects_claim(
        &free,
        &claim(json!({"storageClassName": "slow"}), json!({})),
        &immediate
    ));
    assert!(
        !affects_claim(&free, &waiting, &delayed),
        "with delayed binding, the scheduler chooses the volume"
    );
    assert!(
        affects_claim(&small, &claim(json!({"volumeName": "v"}), json!({})), &delayed),
        "a claim that names the volume is synced to report the mismatch"
    );
    assert!(!affects_claim(&free, &claim(json!({"volumeName": "w"}), json!({})), &immediate));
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
    assert_eq!(step(&plain, &volumes[..1]), ClaimStep::Provision("example.com/disk".to_owned()));
    assert_eq!(
        step(&claim(json!({"accessModes": ["ReadWriteMany"]}), json!({})), &volumes),
        ClaimStep::Provision("example.com/disk".to_owned())
    );
    assert_eq!(step(&claim(json!({"volumeName": "big"}), json!({})), &volumes), bind("big"));
    let pre_bound = [volume("fit", "2Gi", Value::Null), volume("kept", "9Gi", reference(""))];
    assert_eq!(step(&plain, &pre_bound), bind("kept"), "a pre-bound volume is preferred");
    let mut foreign = (*pre_bound[1]).clone();
    foreign.spec.storage_class_name = "other".to_owned();
    assert_eq!(
        step(&plain, &[Arc::clone(&pre_bound[0]), Arc::new(foreign)]),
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
        (json!({"volumeAttributesClassName": "gold"}), "volumeAttributesClassName does not match"),
        (json!({"volumeMode": "Block"}), "incompatible volumeMode"),
        (json!({"accessModes": ["ReadWriteMany"]}), "incompatible accessMode"),
    ];
    for (mut requested, expected) in cases {
        requested["volumeName"] = json!("v");
        assert_eq!(
            message(requested, Value::Null),
            format!("VolumeMismatch: Cannot bind to requested volume \"v\": {expected}")
        );
    }
    let claimed = message(json!({"volumeName": "v"}), reference("x"));
    assert_eq!(claimed, "FailedBinding: volume \"v\" already bound to a different claim.");
}

#[test]
fn wait_for_first_consumer_delays_binding() {
    let delayed = class("WaitForFirstConsumer", "kubernetes.io/no-provisioner");
    let plain = claim(json!({}), json!({}));
    let waiting = claim_step(&plain, &[volume("fit", "2Gi", Value::Null)], &delayed);
    assert!(matches!(waiting, ClaimStep::Pending("WaitForFirstConsumer", _)));
    assert_eq!(
        claim_step(&plain, &[volume("fit", "2Gi", reference("u"))], &delayed),
        ClaimStep::Bind("fit".to_owned())
    );
    let chosen = claim(json!({}), json!({SELECTED_NODE: "x"}));
    assert!(matches!(claim_step(&chosen, &[], &delayed), ClaimStep::Warn("ProvisioningFailed", _)));
    let none = claim(json!({"storageClassName": ""}), json!({}));
    assert!(matches!(claim_step(&none, &[], &[]), ClaimStep::Pending("FailedBinding", _)));
    assert!(matches!(claim_step(&plain, &[], &[]), ClaimStep::Warn("ProvisioningFailed", _)));
}

#[test]
fn claim_without_class_gets_newest_default_class() {
    let class = |name: &str, default: &str, second: i64| {
        let annotations = json!({DEFAULT_CLASS_ANNOTATIONS[0]: default});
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
    assert_eq!(
        claim_step(&unclassed, &[], &classes),
        ClaimStep::AssignDefaultClass("new-a".to_owned())
    );
    assert!(matches!(
        claim_step(&unclassed, &[], &classes[..1]),
        ClaimStep::Pending("FailedBinding", _)
    ));
    let without = claim(json!({"storageClassName": ""}), json!({}));
    assert!(
        matches!(claim_step(&without, &[], &classes), ClaimStep::Pending("FailedBinding", _)),
        "an empty storageClassName opts out of the default class"
    );
    let annotated = claim(json!({"storageClassName": null}), json!({CLASS_ANNOTATION: "x"}));
    assert!(
        !matches!(claim_step(&annotated, &[], &classes), ClaimStep::AssignDefaultClass(_)),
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
    let pre_bound = volume("v", "1Gi", reference(""));
    let claimed = volume("v", "1Gi", reference("u"));

    assert_eq!(volume_step(&free, None), VolumeStep::Keep);
    assert_eq!(volume_step(&pre_bound, Some(&bound)), VolumeStep::Keep);
    assert_eq!(volume_step(&claimed, Some(&bound)), VolumeStep::SetPhase(VolumePhase::Bound));
    assert_eq!(volume_step(&claimed, None), VolumeStep::SetPhase(VolumePhase::Released));
    assert_eq!(volume_step(&claimed, Some(&claim(json!({}), json!({})))), VolumeStep::Keep);
    let mut ours = (*claimed).clone();
    ours.metadata.annotations.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
    assert_eq!(volume_step(&ours, Some(&elsewhere)), VolumeStep::Unbind);
    let mut provisioned = (*claimed).clone();
    provisioned.metadata.annotations.insert(PROVISIONED_BY.to_owned(), "x.org/y".to_owned());
    assert_eq!(
        volume_step(&provisioned, Some(&elsewhere)),
        VolumeStep::Unbind,
        "a provisioned volume with the Retain policy is unbound"
    );
    provisioned.spec.persistent_volume_reclaim_policy = ReclaimPolicy::Delete;
    assert_eq!(
        volume_step(&provisioned, Some(&elsewhere)),
        VolumeStep::SetPhase(VolumePhase::Released),
        "the volume is released so that its provisioner deletes it"
    );
    let mut released = (*claimed).clone();
    released.status = json!({"phase": "Released"});
    assert_eq!(volume_step(&released, None), VolumeStep::Keep);
    released.spec.persistent_volume_reclaim_policy = ReclaimPolicy::Delete;
    assert!(matches!(
        volume_step(&released, None),
        VolumeStep::Fail { reason: "VolumeFailedDelete", .. }
    ));
    let mut migrated = released.clone();
    migrated.metadata.annotations.insert(MIGRATED_TO.to_owned(), "x.org".to_owned());
    released.spec.csi = Some(CsiVolumeSource::default());
    let steps = [released, migrated].map(|volume| volume_step(&volume, None));
    assert_eq!(
        steps,
        [VolumeStep::Keep, VolumeStep::Keep],
        "released CSI and migrated volumes are left for the driver to delete"
    );
}

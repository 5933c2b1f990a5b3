//! Tests of which node a volume is attached to, and when it is detached.

#![allow(clippy::unwrap_used)]
use kontiki_api::attachment::attachment_name;
use serde_json::{Value, json};

use super::*;

fn volume(name: &str, mode: &str) -> Arc<Volume> {
    let spec = json!({"csi": {"driver": "d", "volumeHandle": name}, "accessModes": [mode]});
    Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap())
}

fn attachment(volume: &str, attached: bool) -> Arc<VolumeAttachment> {
    named(&attachment_name("d", volume, "n"), volume, attached)
}

fn named(name: &str, volume: &str, attached: bool) -> Arc<VolumeAttachment> {
    let spec = json!({"nodeName": "n", "source": {"persistentVolumeName": volume}});
    Arc::new(
        serde_json::from_value(
            json!({"metadata": {"name": name}, "spec": spec, "status": {"attached": attached}}),
        )
        .unwrap(),
    )
}

fn node(in_use: &[&str]) -> Node {
    let names: Vec<String> = in_use.iter().map(|volume| volume_name("d", volume)).collect();
    serde_json::from_value(json!({"metadata": {"name": "n"}, "status": {"volumesInUse": names}}))
        .unwrap()
}

fn decide(
    node: Option<&Node>,
    desired: &[Arc<Volume>],
    attachments: &[Arc<VolumeAttachment>],
    elsewhere: &[&str],
) -> Plan {
    let desired =
        desired.iter().map(|volume| (volume.metadata.name.clone(), Arc::clone(volume))).collect();
    let name = |attachment: &VolumeAttachment| {
        Some(volume_name("d", &attachment.spec.source.persistent_volume_name))
    };
    plan(node, &desired, attachments, name, |volume| {
        elsewhere.contains(&volume.metadata.name.as_str())
    })
}

#[test]
fn exclusive_volume_waits_for_detach_from_other_node() {
    let volumes = [
        volume("once", "ReadWriteOnce"),
        volume("many", "ReadWriteMany"),
        volume("free", "ReadWriteOncePod"),
    ];
    let plan = decide(Some(&node(&[])), &volumes, &[], &["once", "many"]);
    assert_eq!(plan.attached_elsewhere, [Arc::clone(&volumes[0])]);
    assert_eq!(plan.attach, [Arc::clone(&volumes[2]), Arc::clone(&volumes[1])]);
}

#[test]
fn volumes_in_use_stay_attached() {
    let attachments = [
        attachment("wanted", true),
        attachment("waiting", false),
        attachment("used", true),
        attachment("left", true),
    ];
    let desired = [volume("wanted", "ReadWriteOnce"), volume("waiting", "ReadWriteOnce")];
    let plan = decide(Some(&node(&["used", "wanted"])), &desired, &attachments, &[]);
    assert!(plan.attach.is_empty());
    assert_eq!(
        (plan.in_use.as_slice(), plan.detach.as_slice()),
        (&attachments[2..3], &attachments[3..4])
    );
    assert_eq!(plan.attached, [volume_name("d", "used"), volume_name("d", "wanted")]);
    let others = decide(Some(&node(&[])), &[], &[named("by-hand", "left", true)], &[]);
    assert!(others.detach.is_empty(), "foreign attachments are not detached");
    let deleted_node = decide(None, &[], &attachments, &[]);
    assert_eq!(deleted_node.detach.len(), 4, "all volumes are detached from a deleted node");
}

#[test]
fn a_pod_needs_its_volumes_until_it_has_ended() {
    let pod = |deleted: bool, phase: &str, state: Value| -> Pod {
        let at = deleted.then_some("2026-01-01T00:00:00Z");
        let status = json!({"phase": phase, "containerStatuses": [{"name": "c", "state": state}]});
        serde_json::from_value(json!({
            "metadata": {"deletionTimestamp": at},
            "spec": {"nodeName": "n"},
            "status": status,
        }))
        .unwrap()
    };
    for (deleted, phase, state, needs) in [
        (false, "Running", json!({}), true),
        (true, "Running", json!({}), true),
        (true, "Running", json!({"terminated": {"exitCode": 0}}), false),
        (false, "Succeeded", json!({"terminated": {"exitCode": 0}}), false),
        (false, "Pending", json!({"waiting": {"reason": "ContainerCreating"}}), true),
    ] {
        assert_eq!(
            needs_volumes(&pod(deleted, phase, state.clone())),
            needs,
            "{deleted} {phase} {state}"
        );
    }
}

#[test]
fn pvs_with_same_driver_and_handle_share_an_attachment() {
    let mut twin = Volume::clone(&volume("disk", "ReadWriteOnce"));
    twin.metadata.name = "twin".to_owned();
    let plan = decide(Some(&node(&[])), &[Arc::new(twin)], &[attachment("disk", true)], &[]);
    assert_eq!(plan, Plan { attached: vec![volume_name("d", "disk")], ..Plan::default() });
}

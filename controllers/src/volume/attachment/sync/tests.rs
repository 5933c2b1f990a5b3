//! Runs the attach/detach controller against a fake API server.

use super::*;
use crate::testing;

#[tokio::test(start_paused = true)]
async fn volume_newly_in_use_is_not_detached_with_stale_node_cache() {
    let is_detached = async |in_use: Value| {
        let name = attachment_name("x.org", "h", "a");
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
        let volume = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": "v"},
            "spec": {"csi": {"driver": "x.org", "volumeHandle": "h"}},
        });
        let attachment = json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "VolumeAttachment",
            "metadata": {"name": name},
            "spec": {
                "attacher": "x.org",
                "nodeName": "a",
                "source": {"persistentVolumeName": "v"},
            },
        });
        let now = [(
            "/api/v1/nodes/a",
            json!({"metadata": {"name": "a"}, "status": {"volumesInUse": in_use}}),
        )];
        let path = format!("/apis/storage.k8s.io/v1/volumeattachments/{name}");
        testing::count_requests(
            &[start],
            [node, volume, attachment],
            now,
            Duration::from_secs(1),
            &path,
        )
        .await
            > 0
    };
    assert!(!is_detached(json!(["kubernetes.io/csi/x.org^h"])).await);
    assert!(is_detached(json!([])).await);
}

#[tokio::test(start_paused = true)]
async fn volume_is_attached_when_claim_becomes_bound_after_pod_is_scheduled() {
    fn bind(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
        let context = Arc::clone(context);
        Box::pin(async move {
            let claims = kontiki_api::resources::PERSISTENT_VOLUME_CLAIMS;
            let patch = Patch::Merge(json!({"status": {"phase": "Bound"}}));
            assert!(
                context
                    .client()
                    .patch::<Value>(claims, "n", "c", Some("status"), patch)
                    .await
                    .is_ok()
            );
        })
    }
    const BOTH: &[run::Start<Context>] = &[start, bind];
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "p", "namespace": "n"},
        "spec": {
            "nodeName": "a",
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
        },
    });
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "c", "namespace": "n"},
        "spec": {"volumeName": "v"},
        "status": {"phase": "Pending"},
    });
    let volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": "v"},
        "spec": {
            "csi": {"driver": "x.org", "volumeHandle": "h"},
            "claimRef": {"namespace": "n", "name": "c"},
        },
    });
    let name = format!("/{}", attachment_name("x.org", "h", "a"));
    let attachment = ("storage.k8s.io/v1/volumeattachments", name.as_str());
    testing::run_until_object_matches(
        BOTH,
        [pod, node, claim, volume],
        [],
        attachment,
        Value::is_object,
    )
    .await;
}

#[test]
fn force_detach_timer_resets_when_volume_is_needed_again() {
    let state = State::default();
    let unready_node = Node::default();
    let attachments = [Arc::new(VolumeAttachment::default())];
    let expire_timer = || {
        let since = Instant::now().checked_sub(FORCE_DETACH_TIMEOUT).expect("a time");
        state.detach_requested_at.lock().insert(attachments[0].metadata.uid.clone(), since);
    };
    let is_force_detached = |in_use: &[Arc<VolumeAttachment>]| {
        let mut plan = Plan { in_use: in_use.to_vec(), ..Plan::default() };
        force_detach(&state, Some(&unready_node), &attachments, &mut plan);
        !plan.detach.is_empty()
    };
    expire_timer();
    assert!(is_force_detached(&attachments));
    expire_timer();
    assert!(!is_force_detached(&[]), "a volume that a pod needs again is not force-detached");
    assert!(!is_force_detached(&attachments));
}

#[tokio::test(start_paused = true)]
async fn multi_attach_event_names_the_pods_using_the_volume() {
    let pod = |name: &str, node: &str| {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": "n"},
            "spec": {"nodeName": node, "volumes": volumes},
        })
    };
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "b"}});
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "c", "namespace": "n"},
        "spec": {"volumeName": "v"},
        "status": {"phase": "Bound"},
    });
    let volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": "v"},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "csi": {"driver": "x.org", "volumeHandle": "h"},
            "claimRef": {"namespace": "n", "name": "c"},
        },
    });
    let attachment = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "VolumeAttachment",
        "metadata": {"name": "by-hand"},
        "spec": {"attacher": "x.org", "nodeName": "a", "source": {"persistentVolumeName": "v"}},
        "status": {"attached": true},
    });
    let message = "Multi-Attach error for volume \"v\" Volume is already used by pod(s) first";
    let objects = [pod("first", "a"), pod("second", "b"), node, claim, volume, attachment];
    assert!(testing::records_event(&[start], objects, message).await);
}

#[tokio::test(start_paused = true)]
async fn exclusive_volume_is_not_attached_twice_through_another_pv() {
    let is_attached = async |handle: &str| {
        let volume = |name: &str, handle: &str| {
            let spec = json!({
                "accessModes": ["ReadWriteOnce"],
                "csi": {"driver": "x.org", "volumeHandle": handle},
            });
            json!({
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": name},
                "spec": spec,
            })
        };
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p", "namespace": "n"},
            "spec": {
                "nodeName": "b",
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
            },
        });
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "b"}});
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "c", "namespace": "n"},
            "spec": {"volumeName": "second"},
            "status": {"phase": "Bound"},
        });
        let attachment = json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "VolumeAttachment",
            "metadata": {"name": "held"},
            "spec": {
                "attacher": "x.org",
                "nodeName": "a",
                "source": {"persistentVolumeName": "first"},
            },
        });
        let objects =
            [pod, node, claim, volume("first", "h"), volume("second", handle), attachment];
        testing::first_request_body(
            &[start],
            objects,
            "POST /apis/storage.k8s.io/v1/volumeattachments",
        )
        .await
        .is_object()
    };
    assert!(!is_attached("h").await);
    assert!(is_attached("other").await);
}

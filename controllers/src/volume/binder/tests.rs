//! Runs the binder against a fake API server.

use super::*;
use crate::testing;

#[tokio::test(start_paused = true)]
async fn claim_without_class_gets_default_class_and_provisioner() {
    let class = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "provisioner": "example.com/disk",
        "metadata": {
            "name": "fast",
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
        },
    });
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "c", "namespace": "n"},
        "spec": {},
    });
    let has_provisioner = |claim: &Value| {
        claim["spec"]["storageClassName"] == "fast"
            && claim["metadata"]["annotations"][PROVISIONER_ANNOTATIONS[0]] == "example.com/disk"
    };
    let claims = ("v1/persistentvolumeclaims", "n/c");
    testing::run_until_object_matches(&[start], [claim, class], [], claims, has_provisioner).await;
}

#[tokio::test(start_paused = true)]
async fn bound_claim_reports_volume_attributes_class() {
    let volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": "v"},
        "status": {"phase": "Available"},
        "spec": {
            "capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"],
            "volumeAttributesClassName": "gold",
        },
    });
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "c", "namespace": "n"},
        "spec": {"storageClassName": "", "volumeAttributesClassName": "gold"},
        "status": {"phase": "Pending"},
    });
    let is_reported = |claim: &Value| {
        claim["status"]["phase"] == "Bound"
            && claim["status"]["currentVolumeAttributesClassName"] == "gold"
    };
    testing::run_until_object_matches(
        &[start],
        [claim, volume],
        [],
        ("v1/persistentvolumeclaims", "n/c"),
        is_reported,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_claims_bind_to_different_volumes() {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}});
    let volume = |name: &str| {
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name},
            "status": {"phase": "Available"},
            "spec": spec,
        })
    };
    let claim = |name: &str| {
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "namespace": "n"},
            "spec": {"storageClassName": ""},
        })
    };
    let objects = [volume("first"), volume("second"), claim("a"), claim("b")];
    let is_bound = |volume: &Value| volume["spec"]["claimRef"].is_object();
    testing::run_until_object_matches(
        &[start],
        objects,
        [],
        ("v1/persistentvolumes", "/second"),
        is_bound,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn lost_claim_is_rebound_when_its_volume_is_recreated() {
    fn restore(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
        let context = Arc::clone(context);
        Box::pin(async move {
            wait_for_cache(|| {
                context.claims.get("n", "c").is_some_and(|claim| claim.status["phase"] == "Lost")
            })
            .await;
            let volume = json!({
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": "v"},
                "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]},
            });
            assert!(
                context.client().create::<Value>(PERSISTENT_VOLUMES, "", &volume).await.is_ok()
            );
        })
    }
    const BOTH: &[run::Start<Context>] = &[start, restore];
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "spec": {"volumeName": "v"},
        "metadata": {"name": "c", "namespace": "n", "annotations": {BIND_COMPLETED: "yes"}},
    });
    let is_bound = |claim: &Value| claim["status"]["phase"] == "Bound";
    testing::run_until_object_matches(
        BOTH,
        [claim],
        [],
        ("v1/persistentvolumeclaims", "n/c"),
        is_bound,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn pre_bound_volume_stays_reserved_when_claim_binds_elsewhere() {
    let claim_ref = json!({"namespace": "n", "name": "c", "uid": "u"});
    let volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": "v"},
        "spec": {"claimRef": claim_ref},
    });
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "c", "namespace": "n", "uid": "u"},
        "spec": {"volumeName": "w"},
    });
    let is_kept = |volume: &Value| {
        volume["spec"]["claimRef"] == json!({"namespace": "n", "name": "c"})
            && volume["status"]["phase"] == "Available"
    };
    testing::run_until_object_matches(
        &[start_volumes],
        [claim, volume],
        [],
        ("v1/persistentvolumes", "/v"),
        is_kept,
    )
    .await;
}

#[test]
fn expansion_is_detected_only_when_request_grows_beyond_capacity() {
    let claim = |requested: &str, has: &str| {
        let claim = json!({
            "spec": {"resources": {"requests": {"storage": requested}}},
            "status": {"phase": "Bound", "capacity": {"storage": has}},
        });
        serde_json::from_value::<Claim>(claim).unwrap_or_default()
    };
    assert!(requests_expansion(&claim("2Gi", "1Gi"), Some(&claim("1Gi", "1Gi"))));
    assert!(
        !requests_expansion(&claim("2Gi", "1Gi"), Some(&claim("2Gi", "1Gi"))),
        "an unchanged request is not reported again"
    );
    assert!(!requests_expansion(&claim("1Gi", "2Gi"), None));
}

#[test]
fn waiting_message_names_unscheduled_pods() {
    let pod = |name: &str, node: &str| -> Arc<Pod> {
        let pod = json!({"metadata": {"name": name}, "spec": {"nodeName": node}});
        Arc::new(serde_json::from_value(pod).unwrap_or_default())
    };
    assert_eq!(unscheduled_pods_message(&[pod("there", "x")]), None);
    assert_eq!(
        unscheduled_pods_message(&[pod("a", "")]).as_deref(),
        Some("waiting for pod a to be scheduled")
    );
    assert_eq!(
        unscheduled_pods_message(&[pod("b", ""), pod("a", "")]).as_deref(),
        Some("waiting for pods a,b to be scheduled")
    );
}

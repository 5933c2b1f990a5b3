//! Tests of the StatefulSet controller against the fake API server.

use serde_json::{Value, json};

use super::plan::POD_NAME;
use crate::revisions::REVISION_HASH;

const READY: &str = "2026-01-01T00:00:00Z";

#[tokio::test(start_paused = true)]
async fn created_pod_has_generate_name() {
    let template = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [{"name": "a", "image": "i"}]},
    });
    let spec =
        json!({"replicas": 1, "selector": {"matchLabels": {"app": "web"}}, "template": template});
    let set = json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": "web", "namespace": "n"},
        "spec": spec,
    });
    let is_created = |pod: &Value| pod["metadata"]["generateName"] == "web-";
    crate::testing::run_until_object_matches(
        &[super::start],
        [set],
        [],
        ("v1/pods", "n/web-0"),
        is_created,
    )
    .await;
}

/// The manifest of a set with `Parallel` pod management.
fn parallel(replicas: i64) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": "web", "namespace": "n", "uid": "set"},
        "spec": {
            "replicas": replicas,
            "podManagementPolicy": "Parallel",
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "a", "image": "i"}]},
            },
            "volumeClaimTemplates": [{
                "metadata": {"name": "data"},
                "spec": {"accessModes": ["ReadWriteOnce"]},
            }],
            "persistentVolumeClaimRetentionPolicy": {
                "whenDeleted": "Delete",
                "whenScaled": "Retain",
            },
        },
    })
}

#[tokio::test(start_paused = true)]
async fn slow_start_limits_creates_rejected_by_quota() {
    let path = "/api/v1/namespaces/n/pods";
    let rejection = json!({
        "kind": "Status",
        "status": "Failure",
        "reason": "Forbidden",
        "message": "exceeded quota",
        "code": 403,
    });
    let second = std::time::Duration::from_secs(1);
    let attempts = crate::testing::count_requests(
        &[super::start],
        [parallel(100)],
        [(path, rejection)],
        second,
        path,
    )
    .await;
    assert!((1..50).contains(&attempts), "{attempts}");
}

#[tokio::test(start_paused = true)]
async fn pod_repair_and_conflicting_claim_controller_record_events() {
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": "web-0",
            "namespace": "n",
            "labels": {"app": "web"},
            "ownerReferences": [{
                "apiVersion": "apps/v1",
                "kind": "StatefulSet",
                "name": "web",
                "uid": "set",
                "controller": true,
            }],
        },
        "spec": {"containers": [{"name": "a", "image": "i"}]},
        "status": {"phase": "Running"},
    });
    let owner = json!({
        "apiVersion": "example.com/v1",
        "kind": "Database",
        "name": "db",
        "uid": "db",
        "controller": true,
    });
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "spec": {"accessModes": ["ReadWriteOnce"]},
        "metadata": {"name": "data-web-0", "namespace": "n", "ownerReferences": [owner]},
    });
    let conflict = "PersistentVolumeClaim data-web-0 has a conflicting OwnerReference that acts \
                    as a manging controller, the retention policy is ignored for this claim";
    for message in ["Update Pod web-0 in StatefulSet web successful", conflict] {
        let objects = [parallel(1), pod.clone(), claim.clone()];
        assert!(
            crate::testing::records_event(&[super::start], objects, message).await,
            "{message}"
        );
    }
}

/// A ready but outdated pod of the `parallel` set, and a PVC that the pod owns.
fn pod_with_claim(name: &str) -> [Value; 2] {
    let set = json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "name": "web",
        "uid": "set",
        "controller": true,
    });
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": "n",
            "uid": name,
            "labels": {"app": "web", POD_NAME: name},
            "ownerReferences": [set],
        },
        "spec": {"containers": [{"name": "a", "image": "i"}]},
        "status": {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": READY}],
        },
    });
    let owner =
        json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": name, "controller": true});
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "spec": {"accessModes": ["ReadWriteOnce"]},
        "metadata": {"name": format!("data-{name}"), "namespace": "n", "ownerReferences": [owner]},
    });
    [pod, claim]
}

/// Runs the controller on these objects and counts its requests to `path`.
async fn request_count(
    objects: Vec<Value>,
    responses: Vec<(&'static str, Value)>,
    path: &str,
) -> usize {
    crate::testing::count_requests(
        &[super::start],
        objects,
        responses,
        std::time::Duration::from_secs(20),
        path,
    )
    .await
}

const SET_PATH: &str = "/apis/apps/v1/namespaces/n/statefulsets/web";

fn deleted(mut set: Value) -> Value {
    set["metadata"]["deletionTimestamp"] = json!(READY);
    set
}

#[tokio::test(start_paused = true)]
async fn pod_is_not_replaced_while_it_owns_its_claim() {
    let objects: Vec<_> =
        ["web-0", "web-1"].into_iter().flat_map(pod_with_claim).chain([parallel(2)]).collect();
    let rejection = json!({
        "kind": "Status",
        "status": "Failure",
        "reason": "Conflict",
        "message": "changed",
        "code": 409,
    });
    let rejections = vec![("/api/v1/namespaces/n/persistentvolumeclaims/data-web-1", rejection)];
    let path = "/api/v1/namespaces/n/pods/web-1";
    assert_eq!(request_count(objects.clone(), rejections, path).await, 0);
    assert_ne!(request_count(objects, Vec::new(), path).await, 0);
}

#[tokio::test(start_paused = true)]
async fn deleted_set_gets_no_revision_even_with_stale_cache() {
    let path = "/apis/apps/v1/namespaces/n/controllerrevisions";
    assert_eq!(request_count(vec![deleted(parallel(1))], Vec::new(), path).await, 0);
    assert_eq!(
        request_count(vec![parallel(1)], vec![(SET_PATH, deleted(parallel(1)))], path).await,
        0
    );
    assert_ne!(request_count(vec![parallel(1)], Vec::new(), path).await, 0);
}

#[tokio::test(start_paused = true)]
async fn deleted_set_does_not_adopt_orphaned_claim() {
    let mut set = parallel(1);
    kontiki_api::registry::find_kind("apps/v1", "StatefulSet").unwrap().clean(&mut set).unwrap();
    let mut template = set["spec"]["template"].clone();
    template["$patch"] = json!("replace");
    let owner = json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "name": "web",
        "uid": "set",
        "controller": true,
    });
    let revision = json!({
        "apiVersion": "apps/v1",
        "kind": "ControllerRevision",
        "revision": 1,
        "data": {"spec": {"template": template}},
        "metadata": {
            "name": "web-a",
            "namespace": "n",
            "labels": {"app": "web"},
            "ownerReferences": [owner],
        },
    });
    let [mut pod, mut claim] = pod_with_claim("web-0");
    pod["metadata"]["labels"][REVISION_HASH] = json!("web-a");
    claim["metadata"]["ownerReferences"] = json!([]);
    let objects = vec![set, revision, pod, claim];
    let path = "/api/v1/namespaces/n/persistentvolumeclaims/data-web-0";
    assert_eq!(
        request_count(objects.clone(), vec![(SET_PATH, deleted(parallel(1)))], path).await,
        0
    );
    assert_ne!(request_count(objects, Vec::new(), path).await, 0);
}

#[tokio::test(start_paused = true)]
async fn pod_deletion_waits_for_cache_to_reflect_new_claim_owner() {
    let [pod, mut claim] = pod_with_claim("web-0");
    claim["metadata"]["resourceVersion"] = json!("1");
    let lagging = vec![(
        "/api/v1/persistentvolumeclaims",
        crate::testing::stalled_list(std::slice::from_ref(&claim)),
    )];
    let objects = [claim, pod, parallel(1)];
    let run_time = std::time::Duration::from_secs(3);
    let claim_path = "/api/v1/namespaces/n/persistentvolumeclaims/data-web-0";
    let pod_path = "/api/v1/namespaces/n/pods/web-0";
    for (responses, path, is_requested) in [
        (lagging.clone(), claim_path, true),
        (lagging, pod_path, false),
        (Vec::new(), pod_path, true),
    ] {
        let requests = crate::testing::count_requests(
            &[super::start],
            objects.clone(),
            responses,
            run_time,
            path,
        )
        .await;
        assert_eq!(requests > 0, is_requested, "{path}");
    }
}

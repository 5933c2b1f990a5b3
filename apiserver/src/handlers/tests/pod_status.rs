//! Tests that a status write on a reduced pod gives the same response and stores the same bytes as
//! the general path.

use std::sync::LazyLock;

use http_body_util::BodyExt;
use kontiki_api::{
    object::{Encoded, SectionName, stored_bytes},
    registry,
    resources::PODS,
};
use proptest::{prelude::*, sample::subsequence};
use regex::Regex;

use super::*;
use crate::{
    admission::{Operation, Request},
    auth::UserInfo,
    storage::keys,
};

const STATUS: &str = "/api/v1/namespaces/default/pods/p/status";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const PAST_TIME: &str = "2020-01-01T00:00:00Z";

fn pod(node: &str, is_deleting: bool) -> Value {
    let fields = json!({
        "f:metadata": {"f:labels": {"f:app": {}}},
        "f:spec": {"f:priority": {}},
        "f:status": {"f:phase": {}},
    });
    let mut pod = json!({
        "kind": "Pod",
        "apiVersion": "v1",
        "metadata": {
            "name": "p",
            "namespace": "default",
            "uid": "u",
            "generation": 1,
            "creationTimestamp": PAST_TIME,
            "labels": {"app": "a"},
            "finalizers": ["example.com/a"],
            "managedFields": [{
                "manager": "m",
                "operation": "Update",
                "apiVersion": "v1",
                "time": PAST_TIME,
                "fieldsType": "FieldsV1",
                "fieldsV1": fields,
            }],
        },
        "spec": {
            "nodeName": node,
            "priority": 1,
            "containers": [{"name": "main", "image": "i"}],
            "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}],
        },
        "status": {"phase": "Pending", "qosClass": "BestEffort"},
    });
    if is_deleting {
        pod["metadata"]["deletionTimestamp"] = PAST_TIME.into();
        pod["metadata"]["deletionGracePeriodSeconds"] = 0.into();
    }
    pod
}

/// Merges of a few valid and invalid changes.
fn patches() -> impl Strategy<Value = Value> {
    let running =
        json!({"name": "main", "ready": true, "state": {"running": {"startedAt": PAST_TIME}}});
    let changes = vec![
        ("status", "phase", json!("Running")),
        ("status", "phase", json!(7)),
        ("status", "podIP", json!("10.0.0.1")),
        ("status", "podIPs", json!([{"ip": "10.0.0.2"}])),
        (
            "status",
            "conditions",
            json!([{"type": "Ready", "status": "True", "lastTransitionTime": PAST_TIME}]),
        ),
        ("status", "conditions", json!([{"type": "Ready", "$patch": "delete"}])),
        ("status", "containerStatuses", json!([running])),
        ("status", "message", json!("\"é\"\n")),
        ("status", "nominatedNodeName", json!("m")),
        ("status", "qosClass", json!("Guaranteed")),
        ("status", "resourceClaimStatuses", json!([{"name": "gpu", "resourceClaimName": "c"}])),
        ("status", "resourceClaimStatuses", json!([{"name": "other"}])),
        ("status", "unknown", json!(1)),
        ("status", "$patch", json!("replace")),
        ("metadata", "uid", json!("other")),
        ("metadata", "resourceVersion", json!("1")),
        ("metadata", "labels", json!({"app": "b"})),
        ("metadata", "annotations", json!({"a": "b"})),
        ("metadata", "finalizers", Value::Null),
        ("metadata", "managedFields", json!([{}])),
        ("spec", "nodeName", json!("n")),
        ("spec", "containers", json!([{"image": "nameless"}])),
    ];
    subsequence(changes, 0..4).prop_map(|changes| {
        let mut patch = json!({});
        for (section, field, value) in changes {
            patch[section][field] = value;
        }
        patch
    })
}

async fn stored(handle: &Handle) -> Option<Encoded> {
    Some(
        handle
            .server()
            .storage
            .get(registry::find_by_key(&PODS)?, "default", "p")
            .await
            .ok()?
            .encoded
            .clone(),
    )
}

async fn store(handle: &Handle, pod: &Value) {
    let key = keys::object(registry::find_by_key(&PODS).unwrap(), "default", "p");
    handle.server().storage.put_if(&[], &key, stored_bytes(pod)).await.unwrap();
}

fn node() -> UserInfo {
    UserInfo::authenticated("system:node:n", ["system:nodes"])
}

async fn uses_reduced_pod(handle: &Handle) -> bool {
    handle.server().storage.catch_up().await.unwrap();
    let user = node();
    let mut request = Request::new(
        &user,
        registry::find_by_key(&PODS).unwrap(),
        Operation::Update,
        "default",
        "p",
    );
    request.subresource = "status";
    handle.server().admission.try_reduce(&mut request)
}

/// Starts a server with a webhook configuration or an unbound policy that has a rule for
/// `resource`.
async fn with_rule(plural: &str, resource: &str) -> Handle {
    let rules = json!([{
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["UPDATE"],
        "resources": [resource],
    }]);
    let mutation = json!({
        "patchType": "ApplyConfiguration",
        "applyConfiguration": {"expression": "Object{}"},
    });
    // Each kind drops the fields of the others.
    let object = json!({
        "metadata": {"name": "a"},
        "spec": {
            "matchConstraints": {"resourceRules": rules},
            "validations": [{"expression": "true"}],
            "mutations": [mutation],
            "reinvocationPolicy": "Never",
        },
        "webhooks": [{
            "name": "a.example.com",
            "rules": rules,
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "clientConfig": {"service": {"namespace": "default", "name": "absent"}},
        }],
    });
    let handle = testing::server().await;
    let created = post(&handle, &format!("{ADMISSION}/{plural}"), &object).await;
    assert_eq!(created.code, StatusCode::CREATED, "{}", created.json());
    handle
}

/// Replaces the resource versions and the times in `managedFields`, which differ between two
/// servers.
fn normalized(json: &[u8]) -> String {
    static VERSION: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#"(resourceVersion[\\":]+)[0-9]+"#).unwrap());
    static TIME: LazyLock<Regex> = LazyLock::new(|| Regex::new(r#""time":"[^"]+"#).unwrap());
    let json = VERSION.replace_all(str::from_utf8(json).unwrap(), "$1");
    TIME.replace_all(&json, format!(r#""time":"{PAST_TIME}"#)).into_owned()
}

#[derive(Debug, PartialEq)]
struct Observed {
    code: StatusCode,
    headers: Vec<http::HeaderValue>,
    body: String,
    stored: Option<String>,
}

/// Stores `pod` and writes its status at once, so that the cache may be stale. An update has the
/// media type `json`.
async fn write(
    handle: &Handle,
    pod: &Value,
    user: &UserInfo,
    media_type: &str,
    patch: &Value,
) -> Observed {
    store(handle, pod).await;
    let mut merged = pod.clone();
    json_patch::merge(&mut merged, patch);
    let (method, body) =
        if media_type == "json" { (Method::PUT, &merged) } else { (Method::PATCH, patch) };
    let request = http::Request::builder()
        .method(method)
        .uri(STATUS)
        .header("content-type", format!("application/{media_type}"));
    let request = request.body(bytes::Bytes::from(body.to_string())).unwrap();
    let (head, body) = handle.call(user.clone(), request).await.into_parts();
    Observed {
        code: head.status,
        headers: head.headers.get_all("warning").iter().cloned().collect(),
        body: normalized(&body.collect().await.unwrap().to_bytes()),
        stored: stored(handle).await.map(|pod| normalized(&pod.stored())),
    }
}

#[test]
fn reduced_and_general_status_writes_are_equivalent() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let servers = ["pods", "pods/status"]
        .map(|resource| runtime.block_on(with_rule("validatingadmissionpolicies", resource)));
    let media_types =
        prop::sample::select(vec!["json", "merge-patch+json", "strategic-merge-patch+json"]);
    let steps = prop::collection::vec((any::<bool>(), media_types, patches()), 1..4);
    let nodes = prop::sample::select(vec!["n", "n", "other", ""]);
    proptest!(|(assigned in nodes, is_deleting in any::<bool>(), steps in steps)| {
        let mut pod = pod(assigned, is_deleting);
        for (is_node, media_type, patch) in steps {
            let user = if is_node { node() } else { UserInfo::apiserver() };
            let [reduced, general] =
                servers.each_ref().map(|server| runtime.block_on(write(server, &pod, &user, media_type, &patch)));
            prop_assert_eq!(&reduced, &general);
            let Some(stored) = general.stored else { break };
            pod = serde_json::from_str(&stored).unwrap();
        }
    });
}

#[tokio::test]
async fn webhooks_and_policies_for_pod_status_select_the_general_path() {
    for phase in ["mutating", "validating"] {
        for plural in
            ["webhookconfigurations", "admissionpolicies"].map(|kind| format!("{phase}{kind}"))
        {
            assert!(uses_reduced_pod(&with_rule(&plural, "pods").await).await, "{plural}");
            assert!(!uses_reduced_pod(&with_rule(&plural, "pods/status").await).await, "{plural}");
        }
    }
}

#[tokio::test]
async fn node_writes_only_the_status_of_its_own_pods() {
    let handle = testing::server().await;
    let running = json!({"status": {"phase": "Running"}});
    let patch =
        async |patch: &Value| testing::call(&handle, &node(), Method::PATCH, STATUS, patch).await;
    store(&handle, &pod("other", false)).await;
    assert!(
        patch(&running).await.1["message"]
            .as_str()
            .unwrap()
            .contains("spec.nodeName set to itself")
    );
    store(&handle, &pod("n", false)).await;
    let before = stored(&handle).await.unwrap();
    assert_eq!(
        patch(&json!({"metadata": {"labels": {"app": "b"}}})).await.0,
        StatusCode::FORBIDDEN
    );
    let (_, written) = patch(&running).await;
    assert_eq!(
        (&written["status"]["phase"], &written["spec"]),
        (&json!("Running"), &pod("n", false)["spec"])
    );
    assert_eq!(patch(&running).await.1, written, "a repeated patch writes nothing");
    let after = stored(&handle).await.unwrap();
    assert_eq!(
        SectionName::ALL.map(|name| after.shares(&before, name)),
        [true, false, true, false]
    );
    assert_eq!(
        names(
            &get(&handle, "/api/v1/pods?fieldSelector=spec.nodeName=n,status.phase=Running")
                .await
                .json()
        ),
        ["p"]
    );
}

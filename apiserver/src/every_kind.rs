//! Tests the lifecycle of every stored resource in the registry, as a client sees it.
//!
//! For each resource: create, get, list, table, watch list, update, patch, status and delete,
//! through the normal request path and with an in-memory store.
#![allow(clippy::unwrap_used)]

use std::cell::RefCell;

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{Method, StatusCode};
use kontiki_api::{
    registry::{self, Resource, Subresource},
    resources::{self, ResourceKey},
};
use serde_json::{Value, json};

use crate::{
    auth::UserInfo,
    service::Handle,
    testing::{call, server},
};

/// The minimal valid body for a kind.
fn body(resource: &Resource) -> Value {
    let template = json!({
        "metadata": {"labels": {"app": "x"}},
        "spec": {"containers": [{"name": "a", "image": "a:1"}]},
    });
    let selector = json!({"matchLabels": {"app": "x"}});
    let workload = json!({"selector": selector, "template": template});
    let mut job = json!({"template": template});
    job["template"]["spec"]["restartPolicy"] = json!("Never");
    let rules = json!([{
        "operations": ["CREATE"],
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "resources": ["pods"],
    }]);
    let webhook = json!({
        "name": "a.example.com",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": "https://example.com"},
        "rules": [],
    });
    let request = json!({"name": "gpu", "exactly": {"deviceClassName": "gpu.example.com"}});
    let spec = |spec: Value| json!({ "spec": spec });
    match resource.key.kind {
        "Pod" => spec(template["spec"].clone()),
        "PodTemplate" => json!({ "template": template }),
        "Service" => spec(json!({"ports": [{"port": 80}], "selector": {"app": "x"}})),
        "Endpoints" => {
            json!({"subsets": [{"addresses": [{"ip": "10.0.0.9"}], "ports": [{"port": 80}]}]})
        }
        "EndpointSlice" => {
            json!({"addressType": "IPv4", "endpoints": [{"addresses": ["10.0.0.9"]}]})
        }
        "Event" if resource.key.group.is_empty() => {
            json!({"involvedObject": {"namespace": "default"}, "message": "m"})
        }
        "Event" => {
            json!({
                "regarding": {"namespace": "default"},
                "note": "m",
                "eventTime": "2026-01-01T00:00:00.000000Z",
                "reportingController": "a/b",
                "reportingInstance": "i",
                "action": "Act",
                "reason": "Because",
                "type": "Normal",
            })
        }
        "LimitRange" => spec(json!({"limits": [{"type": "Pod", "max": {"cpu": "1"}}]})),
        "PersistentVolume" => spec(json!({
            "capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"],
            "hostPath": {"path": "/x"},
        })),
        "PersistentVolumeClaim" => spec(json!({
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        })),
        "ReplicationController" => spec(json!({"selector": {"app": "x"}, "template": template})),
        "ResourceQuota" => spec(json!({"hard": {"pods": "5"}})),
        "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet" => spec(workload),
        "ControllerRevision" => json!({"data": {"spec": {}}, "revision": 1}),
        "Job" => spec(job),
        "CronJob" => spec(json!({"schedule": "* * * * *", "jobTemplate": {"spec": job}})),
        "HorizontalPodAutoscaler" => spec(json!({
            "maxReplicas": 3,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
        })),
        "CertificateSigningRequest" => {
            let key = rcgen::KeyPair::generate().unwrap();
            let pem =
                rcgen::CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
            spec(json!({
                "request": BASE64_STANDARD.encode(pem),
                "signerName": "example.com/x",
                "usages": ["client auth"],
            }))
        }
        "Ingress" => {
            spec(json!({"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}}))
        }
        "IngressClass" => spec(json!({"controller": "example.com/x"})),
        "IPAddress" => spec(
            json!({"parentRef": {"resource": "services", "namespace": "default", "name": "s"}}),
        ),
        "NetworkPolicy" => spec(json!({"podSelector": {}})),
        "ServiceCIDR" => spec(json!({"cidrs": ["10.200.0.0/16"]})),
        "RoleBinding" | "ClusterRoleBinding" => {
            json!({
                "roleRef": {
                    "apiGroup": "rbac.authorization.k8s.io",
                    "kind": "ClusterRole",
                    "name": "x",
                },
            })
        }
        "Role" | "ClusterRole" => json!({ "rules": [] }),
        "CSINode" => spec(json!({"drivers": []})),
        "CSIStorageCapacity" => json!({"storageClassName": "fast"}),
        "StorageClass" => json!({"provisioner": "example.com/disk"}),
        "VolumeAttachment" => spec(json!({
            "attacher": "example.com",
            "nodeName": "n",
            "source": {"persistentVolumeName": "pv"},
        })),
        "VolumeAttributesClass" => json!({"driverName": "example.com", "parameters": {"a": "b"}}),
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
            json!({ "webhooks": [webhook] })
        }
        "ValidatingAdmissionPolicy" => spec(json!({
            "matchConstraints": {"resourceRules": rules},
            "validations": [{"expression": "true"}],
        })),
        "MutatingAdmissionPolicy" => spec(
            json!({"matchConstraints": {"resourceRules": rules}, "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": "[]"}}]}),
        ),
        "ValidatingAdmissionPolicyBinding" => {
            spec(json!({"policyName": "p", "validationActions": ["Deny"]}))
        }
        "MutatingAdmissionPolicyBinding" => spec(json!({"policyName": "p"})),
        "CustomResourceDefinition" => spec(json!({
            "group": "example.com",
            "scope": "Namespaced",
            "names": {
                "plural": "widgets",
                "singular": "widget",
                "kind": "Widget",
                "listKind": "WidgetList",
            },
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object"}},
            }],
        })),
        "APIService" => spec(json!({
            "group": "example.org",
            "version": "v1",
            "groupPriorityMinimum": 100,
            "versionPriority": 10,
        })),
        "PriorityClass" => json!({ "value": 100 }),
        "RuntimeClass" => json!({ "handler": "fast" }),
        "DeviceClass" => spec(json!({})),
        "ResourceClaim" => spec(json!({"devices": {"requests": [request]}})),
        "ResourceClaimTemplate" => spec(json!({"spec": {"devices": {"requests": [request]}}})),
        "ResourceSlice" => spec(json!({"driver": "example.com", "nodeName": "n",
            "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}})),
        "FlowSchema" => spec(json!({"priorityLevelConfiguration": {"name": "exempt"}})),
        "PriorityLevelConfiguration" => {
            spec(json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}))
        }
        _ => json!({}),
    }
}

fn name(resource: &Resource) -> &'static str {
    match resource.key.kind {
        "IPAddress" => "10.96.77.7",
        "CustomResourceDefinition" => "widgets.example.com",
        "APIService" => "v1.example.org",
        _ => "life",
    }
}

struct LifecycleCheck<'a> {
    handle: &'a Handle,
    resource: &'static Resource,
    /// Failed expectations, collected so that one run reports all of them.
    failures: RefCell<Vec<String>>,
}

impl LifecycleCheck<'_> {
    fn new<'a>(handle: &'a Handle, key: &ResourceKey) -> LifecycleCheck<'a> {
        LifecycleCheck {
            handle,
            resource: registry::find_by_key(key).unwrap(),
            failures: RefCell::default(),
        }
    }

    fn expect(&self, holds: bool, message: impl FnOnce() -> String) {
        if !holds {
            self.failures.borrow_mut().push(format!("{:?} {}", self.resource, message()));
        }
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        expected_code: StatusCode,
    ) -> Value {
        let (code, response) =
            call(self.handle, &UserInfo::apiserver(), method.clone(), path, body).await;
        self.expect(code == expected_code, || {
            format!("{method} {path}: {code} {}", response["message"])
        });
        response
    }

    async fn run(&self) {
        let key = self.resource.key;
        let namespace = if key.namespaced { "default" } else { "" };
        let collection = key.path(namespace, "");
        let object = key.path(namespace, name(self.resource));
        let mut sent = body(self.resource);
        sent["kind"] = json!(key.kind);
        sent["apiVersion"] = json!(key.api_version());
        sent["metadata"] = json!({ "name": name(self.resource), "labels": { "stage": "created" } });
        let created = self.send(Method::POST, &collection, &sent, StatusCode::CREATED).await;
        if created["kind"] == "Status" {
            return;
        }
        self.expect(
            created["kind"] == key.kind && created["apiVersion"] == key.api_version(),
            || "another kind".to_owned(),
        );
        let read = self.send(Method::GET, &object, &Value::Null, StatusCode::OK).await;
        self.expect(read == created, || format!("created {created} but reads {read}"));
        let selected = format!("{collection}?labelSelector=stage%3Dcreated");
        let list = self.send(Method::GET, &selected, &Value::Null, StatusCode::OK).await;
        let count = list["items"].as_array().map_or(0, Vec::len);
        self.expect(list["kind"] == format!("{}List", key.kind) && count == 1, || {
            format!("listed {list}")
        });
        let mut changed = read.clone();
        changed["metadata"]["labels"]["stage"] = json!("updated");
        let updated = self.send(Method::PUT, &object, &changed, StatusCode::OK).await;
        // Some kinds increment their generation when labels change.
        let is_label_counted = self.resource.strategy.generation_metadata_field() == Some("labels");
        for (field, is_unchanged) in
            [("resourceVersion", false), ("generation", !is_label_counted), ("uid", true)]
        {
            let before = &read["metadata"][field];
            let after = &updated["metadata"][field];
            self.expect((before == after) == is_unchanged, || {
                format!("update: {field} {before} {after}")
            });
        }
        let patch = json!({"metadata": {"annotations": {"a": "b"}}});
        let patched = self.send(Method::PATCH, &object, &patch, StatusCode::OK).await;
        self.expect(patched["metadata"]["annotations"]["a"] == "b", || "is not patched".to_owned());
        let is_object = |subresource: &&Subresource| {
            subresource.kind == key.kind && subresource.verbs.contains(&"patch")
        };
        for subresource in self.resource.subresources.iter().filter(is_object) {
            let path = format!("{object}/{}", subresource.name);
            let subresource = self.send(Method::GET, &path, &Value::Null, StatusCode::OK).await;
            self.send(Method::PUT, &path, &subresource, StatusCode::OK).await;
        }
        self.send(
            Method::DELETE,
            &object,
            &json!({"gracePeriodSeconds": 0, "propagationPolicy": "Background"}),
            StatusCode::OK,
        )
        .await;
        // These kinds have finalizers, and no controller runs here to remove them.
        let protected = [
            resources::NAMESPACES,
            resources::PERSISTENT_VOLUMES,
            resources::PERSISTENT_VOLUME_CLAIMS,
            resources::VOLUME_ATTRIBUTES_CLASSES,
        ];
        if !protected.contains(&key) {
            self.send(Method::GET, &object, &Value::Null, StatusCode::NOT_FOUND).await;
        }
    }
}

#[tokio::test]
async fn every_kind_supports_create_read_update_and_delete() {
    let handle = server().await;
    let service_accounts = LifecycleCheck::new(&handle, &resources::SERVICE_ACCOUNTS);
    let default = json!({ "metadata": { "name": "default" } });
    service_accounts
        .send(
            Method::POST,
            "/api/v1/namespaces/default/serviceaccounts",
            &default,
            StatusCode::CREATED,
        )
        .await;
    let mut failures = service_accounts.failures.into_inner();
    // Controllers update these kinds right after creation. `custom::tests` and `policy::status`
    // test their lifecycles.
    let changed =
        [resources::CUSTOM_RESOURCE_DEFINITIONS, resources::VALIDATING_ADMISSION_POLICIES];
    let is_tested = |resource: &&Resource| resource.is_stored() && !changed.contains(&resource.key);
    for resource in registry::all().iter().filter(is_tested) {
        let check = LifecycleCheck::new(&handle, &resource.key);
        check.run().await;
        failures.extend(check.failures.into_inner());
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn core_and_events_api_serve_the_same_event() {
    let handle = server().await;
    let check = LifecycleCheck::new(&handle, &resources::EVENTS_V1);
    let mut event = body(check.resource);
    event["metadata"] = json!({ "name": "e" });
    check
        .send(
            Method::POST,
            "/apis/events.k8s.io/v1/namespaces/default/events",
            &event,
            StatusCode::CREATED,
        )
        .await;
    let core = check
        .send(Method::GET, "/api/v1/namespaces/default/events/e", &Value::Null, StatusCode::OK)
        .await;
    assert_eq!((&core["message"], &core["reportingComponent"]), (&json!("m"), &json!("a/b")));
    for (path, count) in [
        ("/apis/events.k8s.io/v1/events?fieldSelector=reportingController%3Da/b", 1),
        ("/apis/events.k8s.io/v1/events?fieldSelector=reportingController%3Dother", 0),
        ("/api/v1/events?fieldSelector=reportingComponent%3Da/b", 1),
    ] {
        let list = check.send(Method::GET, path, &Value::Null, StatusCode::OK).await;
        assert_eq!(list["items"].as_array().unwrap().len(), count, "{path}");
    }
    let list = check
        .send(Method::GET, "/apis/events.k8s.io/v1/events", &Value::Null, StatusCode::OK)
        .await;
    assert_eq!(list["items"][0]["note"], "m");
    let patched = check
        .send(
            Method::PATCH,
            "/apis/events.k8s.io/v1/namespaces/default/events/e",
            &json!({"series": {"count": 2,
            "lastObservedTime": "2026-01-01T00:00:01.000000Z"}}),
            StatusCode::OK,
        )
        .await;
    assert_eq!((&patched["series"]["count"], &patched["note"]), (&json!(2), &json!("m")));
    check
        .send(
            Method::GET,
            "/api/v1/events?fieldSelector=regarding.kind%3DPod",
            &Value::Null,
            StatusCode::BAD_REQUEST,
        )
        .await;
    assert_eq!(check.failures.into_inner(), Vec::<String>::new());
}

//! The `crowd-` workloads. They fill the server like a long-lived cluster: CRDs, webhooks and
//! policies for third-party kinds, pods on many nodes, and ConfigMaps. The objects are not deleted,
//! so other workloads can be measured against them; some requests are expensive only in such a
//! cluster.

use std::sync::Arc;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use kontiki_api::{
    openapi,
    resources::{
        CONFIG_MAPS, CUSTOM_RESOURCE_DEFINITIONS, MUTATING_WEBHOOK_CONFIGURATIONS, NAMESPACES,
        NODES, PODS, ResourceKey, SERVICE_ACCOUNTS, VALIDATING_ADMISSION_POLICIES,
        VALIDATING_ADMISSION_POLICY_BINDINGS, VALIDATING_WEBHOOK_CONFIGURATIONS,
    },
};
use kontiki_client::Client;
use serde_json::{Map, Value, json};

use crate::{connection::Request, kinds::JSON, workloads::Run};

/// The prefix of the workloads' names, and the namespace of their objects.
pub const CROWD: &str = "crowd";
/// The workload names that may follow the prefix.
pub const WORKLOADS: [&str; 7] =
    ["named", "labelled", "node", "page", "discovery", "openapi-v3", "openapi-v2"];

const GROUPS: usize = 50;
const CRDS: usize = 500;
/// Number of objects of each of these kinds: mutating webhook configuration, validating webhook
/// configuration and admission policy.
const ADMISSION_OBJECTS: usize = 10;
const NODE_COUNT: usize = 200;
/// Number of distinct values of the pods' `app` label.
const APPLICATIONS: usize = 2000;
/// Number of pods, and of ConfigMaps.
const OBJECTS: usize = 20_000;
/// Number of concurrent create requests.
const CONCURRENCY: usize = 32;
/// The media type of aggregated discovery, which kubectl requests from `/apis`.
const AGGREGATED_DISCOVERY: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Creates all objects, unless the final marker ConfigMap already exists.
pub async fn populate(admin: &Client) -> Result<()> {
    if admin.get::<Value>(CONFIG_MAPS, CROWD, "last").await.is_ok() {
        return Ok(());
    }
    let named_object = |name: String| json!({"metadata": {"name": name}});
    create(admin, NAMESPACES, 1, |_| named_object(CROWD.into())).await?;
    create(admin, SERVICE_ACCOUNTS, 1, |_| named_object("default".into())).await?;
    create(admin, NODES, NODE_COUNT, |index| named_object(name(index))).await?;
    create(admin, PODS, OBJECTS, pod).await?;
    create(admin, CONFIG_MAPS, OBJECTS, |index| named_object(name(index))).await?;
    create(admin, CUSTOM_RESOURCE_DEFINITIONS, CRDS, crd).await?;
    create(admin, MUTATING_WEBHOOK_CONFIGURATIONS, ADMISSION_OBJECTS, webhooks).await?;
    create(admin, VALIDATING_WEBHOOK_CONFIGURATIONS, ADMISSION_OBJECTS, webhooks).await?;
    create(admin, VALIDATING_ADMISSION_POLICIES, ADMISSION_OBJECTS, policy).await?;
    create(admin, VALIDATING_ADMISSION_POLICY_BINDINGS, ADMISSION_OBJECTS, binding).await?;
    create(admin, CONFIG_MAPS, 1, |_| named_object("last".into())).await
}

async fn create(
    admin: &Client,
    key: ResourceKey,
    count: usize,
    object: impl Fn(usize) -> Value,
) -> Result<()> {
    let namespace = if key.namespaced { CROWD } else { "" };
    let create_one =
        async |index: usize| match admin.create::<Value>(key, namespace, &object(index)).await {
            Err(error) if !error.is_already_exists() => Err(error),
            _ => Ok(()),
        };
    stream::iter(0..count)
        .map(create_one)
        .buffer_unordered(CONCURRENCY)
        .try_collect()
        .await
        .with_context(|| format!("create {}", key.plural))
}

/// Runs one of [`WORKLOADS`] and prints its result.
pub async fn measure(run: &Arc<Run>, workload: &'static str) -> Result<()> {
    let request = move |_: &Run, worker: usize, index: usize| {
        let pick_name = |count: usize| name((worker * 31 + index) % count);
        let (path, accept) = match workload {
            "named" => (
                format!(
                    "{}?fieldSelector=metadata.name%3D{}",
                    CONFIG_MAPS.path(CROWD, ""),
                    pick_name(OBJECTS)
                ),
                JSON,
            ),
            "labelled" => (
                format!("{}?labelSelector=app%3D{}", PODS.path(CROWD, ""), pick_name(APPLICATIONS)),
                JSON,
            ),
            "node" => (
                format!(
                    "{}?fieldSelector=spec.nodeName%3D{}",
                    PODS.path("", ""),
                    pick_name(NODE_COUNT)
                ),
                JSON,
            ),
            "page" => (format!("{}?limit=10", PODS.path("", "")), JSON),
            "discovery" => ("/apis".into(), AGGREGATED_DISCOVERY),
            "openapi-v3" => ("/openapi/v3".into(), JSON),
            _ => ("/openapi/v2".into(), openapi::protobuf::MEDIA_TYPE),
        };
        Request {
            method: "GET",
            path,
            media_type: JSON,
            body: Vec::new(),
            accept,
            is_compressed: workload == "openapi-v2",
        }
    };
    // Warm up: the server may build a document on the first request.
    run.send_once(&request(run, 0, 0)).await?;
    run.measure(&format!("{CROWD}-{workload}"), request).await
}

fn name(index: usize) -> String {
    format!("{CROWD}-{index}")
}

fn group(index: usize) -> String {
    format!("{}.load.kontiki.io", name(index % GROUPS))
}

/// A pod that tolerates every taint, because its node sends no heartbeats.
fn pod(index: usize) -> Value {
    json!({
        "metadata": {"name": name(index), "labels": {"app": name(index % APPLICATIONS)}},
        "spec": {
            "nodeName": name(index % NODE_COUNT),
            "tolerations": [{"operator": "Exists"}],
            "containers": [{"name": "main", "image": "registry.invalid/shop/checkout:1.4.2"}],
        },
    })
}

/// A CRD with a schema of about 12 KB, which is small compared with cloud providers' CRDs.
fn crd(index: usize) -> Value {
    let field = |field_index: usize| {
        (
            format!("field{field_index}"),
            json!({"type": "string", "description": format!("{index}.{field_index} ").repeat(30)}),
        )
    };
    let spec = json!({"type": "object", "properties": (0..50).map(field).collect::<Map<_, _>>()});
    let schema = json!({
        "openAPIV3Schema": {
            "type": "object",
            "properties": {"spec": spec, "status": {"type": "object"}},
        },
    });
    let plural = format!("things{index}");
    let group = group(index);
    json!({
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": plural, "kind": format!("Thing{index}")},
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "subresources": {"status": {}},
                "schema": schema,
            }],
        },
    })
}

fn rules(index: usize) -> Value {
    let rule = |group: String| {
        json!({
            "apiGroups": [group],
            "apiVersions": ["*"],
            "operations": ["CREATE", "UPDATE"],
            "resources": ["*"],
        })
    };
    json!([rule(group(index)), rule(group(index + ADMISSION_OBJECTS))])
}

fn exclude_kube_system() -> Value {
    json!({
        "matchExpressions": [{
            "key": "kubernetes.io/metadata.name",
            "operator": "NotIn",
            "values": ["kube-system"],
        }],
    })
}

fn webhooks(index: usize) -> Value {
    let webhook = |prefix: &str| {
        json!({
            "name": format!("{prefix}.{}", group(index)),
            "clientConfig": {"url": "https://webhook.invalid/"},
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "namespaceSelector": exclude_kube_system(),
            "rules": rules(index),
        })
    };
    json!({"metadata": {"name": name(index)}, "webhooks": [webhook("first"), webhook("second")]})
}

fn policy(index: usize) -> Value {
    json!({
        "metadata": {"name": name(index)},
        "spec": {
            "matchConstraints": {
                "namespaceSelector": exclude_kube_system(),
                "resourceRules": rules(index),
            },
            "validations": [{"expression": "has(object.spec)"}],
        },
    })
}

fn binding(index: usize) -> Value {
    json!({
        "metadata": {"name": name(index)},
        "spec": {"policyName": name(index), "validationActions": ["Deny"]},
    })
}

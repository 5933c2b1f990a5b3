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

use crate::{connection::Request, subject::JSON, workloads::Run};

/// The prefix of the workloads' names, and the namespace of their objects.
pub const CROWD: &str = "crowd";
/// The workload names that may follow the prefix.
pub const WORKLOADS: [&str; 7] =
    ["named", "labelled", "node", "page", "discovery", "openapi-v3", "openapi-v2"];

const GROUPS: usize = 50;
const DEFINITIONS: usize = 500;
/// Number of objects of each of these kinds: mutating webhook configuration, validating webhook
/// configuration and admission policy.
const EXTENSIONS: usize = 10;
const NODES_COUNT: usize = 200;
/// Number of distinct values of the pods' `app` label.
const APPLICATIONS: usize = 2000;
/// Number of pods, and of ConfigMaps.
const OBJECTS: usize = 20_000;
/// Number of concurrent create requests.
const AT_ONCE: usize = 32;
/// The media type of aggregated discovery, which kubectl requests from `/apis`.
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Creates all objects, unless the final marker ConfigMap already exists.
pub async fn gather(admin: &Client) -> Result<()> {
    if admin.get::<Value>(CONFIG_MAPS, CROWD, "last").await.is_ok() {
        return Ok(());
    }
    let named = |name: String| json!({"metadata": {"name": name}});
    create(admin, NAMESPACES, 1, |_| named(CROWD.into())).await?;
    create(admin, SERVICE_ACCOUNTS, 1, |_| named("default".into())).await?;
    create(admin, NODES, NODES_COUNT, |number| named(name(number))).await?;
    create(admin, PODS, OBJECTS, pod).await?;
    create(admin, CONFIG_MAPS, OBJECTS, |number| named(name(number))).await?;
    create(admin, CUSTOM_RESOURCE_DEFINITIONS, DEFINITIONS, definition).await?;
    create(admin, MUTATING_WEBHOOK_CONFIGURATIONS, EXTENSIONS, webhooks).await?;
    create(admin, VALIDATING_WEBHOOK_CONFIGURATIONS, EXTENSIONS, webhooks).await?;
    create(admin, VALIDATING_ADMISSION_POLICIES, EXTENSIONS, policy).await?;
    create(admin, VALIDATING_ADMISSION_POLICY_BINDINGS, EXTENSIONS, binding).await?;
    create(admin, CONFIG_MAPS, 1, |_| named("last".into())).await
}

async fn create(
    admin: &Client,
    key: ResourceKey,
    count: usize,
    object: impl Fn(usize) -> Value,
) -> Result<()> {
    let namespace = if key.namespaced { CROWD } else { "" };
    let one =
        async |number: usize| match admin.create::<Value>(key, namespace, &object(number)).await {
            Err(error) if !error.is_already_exists() => Err(error),
            _ => Ok(()),
        };
    stream::iter(0..count)
        .map(one)
        .buffer_unordered(AT_ONCE)
        .try_collect()
        .await
        .with_context(|| format!("create {}", key.plural))
}

/// Runs one of [`WORKLOADS`] and prints its result.
pub async fn measure(run: &Arc<Run>, work: &'static str) -> Result<()> {
    let request = move |_: &Run, worker: usize, number: usize| {
        let some = |count: usize| name((worker * 31 + number) % count);
        let (path, accept) = match work {
            "named" => (
                format!(
                    "{}?fieldSelector=metadata.name%3D{}",
                    CONFIG_MAPS.path(CROWD, ""),
                    some(OBJECTS)
                ),
                JSON,
            ),
            "labelled" => (
                format!("{}?labelSelector=app%3D{}", PODS.path(CROWD, ""), some(APPLICATIONS)),
                JSON,
            ),
            "node" => (
                format!(
                    "{}?fieldSelector=spec.nodeName%3D{}",
                    PODS.path("", ""),
                    some(NODES_COUNT)
                ),
                JSON,
            ),
            "page" => (format!("{}?limit=10", PODS.path("", "")), JSON),
            "discovery" => ("/apis".into(), AGGREGATED),
            "openapi-v3" => ("/openapi/v3".into(), JSON),
            _ => ("/openapi/v2".into(), openapi::protobuf::MEDIA_TYPE),
        };
        Request {
            method: "GET",
            path,
            media: JSON,
            body: Vec::new(),
            accept,
            is_compressed: work == "openapi-v2",
        }
    };
    // Warm up: the server may build a document on the first request.
    run.ask_once(&request(run, 0, 0)).await?;
    run.measure(&format!("{CROWD}-{work}"), request).await
}

fn name(number: usize) -> String {
    format!("{CROWD}-{number}")
}

fn group(number: usize) -> String {
    format!("{}.load.kontiki.io", name(number % GROUPS))
}

/// A pod that tolerates every taint, because its node sends no heartbeats.
fn pod(number: usize) -> Value {
    json!({
        "metadata": {"name": name(number), "labels": {"app": name(number % APPLICATIONS)}},
        "spec": {
            "nodeName": name(number % NODES_COUNT),
            "tolerations": [{"operator": "Exists"}],
            "containers": [{"name": "main", "image": "registry.invalid/shop/checkout:1.4.2"}],
        },
    })
}

/// A CRD with a schema of about 12 KB, which is small compared with cloud providers' CRDs.
fn definition(number: usize) -> Value {
    let field = |index: usize| {
        (
            format!("field{index}"),
            json!({"type": "string", "description": format!("{number}.{index} ").repeat(30)}),
        )
    };
    let spec = json!({"type": "object", "properties": (0..50).map(field).collect::<Map<_, _>>()});
    let schema = json!({
        "openAPIV3Schema": {
            "type": "object",
            "properties": {"spec": spec, "status": {"type": "object"}},
        },
    });
    let plural = format!("things{number}");
    let group = group(number);
    json!({
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": plural, "kind": format!("Thing{number}")},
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

fn rules(number: usize) -> Value {
    let rule = |group: String| {
        json!({
            "apiGroups": [group],
            "apiVersions": ["*"],
            "operations": ["CREATE", "UPDATE"],
            "resources": ["*"],
        })
    };
    json!([rule(group(number)), rule(group(number + EXTENSIONS))])
}

fn outside_of_the_system() -> Value {
    json!({
        "matchExpressions": [{
            "key": "kubernetes.io/metadata.name",
            "operator": "NotIn",
            "values": ["kube-system"],
        }],
    })
}

fn webhooks(number: usize) -> Value {
    let webhook = |word: &str| {
        json!({
            "name": format!("{word}.{}", group(number)),
            "clientConfig": {"url": "https://webhook.invalid/"},
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "namespaceSelector": outside_of_the_system(),
            "rules": rules(number),
        })
    };
    json!({"metadata": {"name": name(number)}, "webhooks": [webhook("first"), webhook("second")]})
}

fn policy(number: usize) -> Value {
    json!({
        "metadata": {"name": name(number)},
        "spec": {
            "matchConstraints": {
                "namespaceSelector": outside_of_the_system(),
                "resourceRules": rules(number),
            },
            "validations": [{"expression": "has(object.spec)"}],
        },
    })
}

fn binding(number: usize) -> Value {
    json!({
        "metadata": {"name": name(number)},
        "spec": {"policyName": name(number), "validationActions": ["Deny"]},
    })
}

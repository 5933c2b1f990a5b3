//! The objects that every cluster starts with: the system namespaces, the default roles, and the
//! API and DNS Services.
//!
//! In: a running API server. Out: objects, written through the same code path as client requests.
//! Every server attempts to create them. Existing objects are left unchanged, except that roles,
//! bindings, the default ServiceCIDR, the mandatory flow control objects and the aggregation
//! layer's ConfigMap are reconciled.

mod endpoints;
mod identity;
pub(crate) mod node_grant;
mod restore;
pub(crate) mod roles;
mod trust;
mod vertical_autoscaler;

use std::{sync::Arc, time::Duration};

use anyhow::anyhow;
use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture};
use http::{
    Method, Request,
    header::{CONTENT_TYPE, USER_AGENT},
};
use http_body_util::BodyExt;
use kontiki_api::resources::{
    CLUSTER_ROLE_BINDINGS, CONFIG_MAPS, FLOW_SCHEMAS, NAMESPACES, PRIORITY_CLASSES,
    PRIORITY_LEVEL_CONFIGURATIONS, ResourceKey, SERVICE_CIDRS, SERVICES,
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    addresses::{ServiceNetwork, ServiceNetworks, repair},
    admission::flow_control,
    aggregation,
    auth::{UserInfo, certificate::ReloadingTls, token_tracking},
    flowcontrol::{self, dangling},
    service::{Handle, Options},
};

/// Delay before retrying a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of concurrent writes; the store batches them into one log entry.
const CONCURRENT_WRITES_MAX: usize = 32;
const NAMESPACE_NAMES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];

/// Creates or repairs the bootstrap objects, retrying until all exist, then marks the server ready.
/// Afterwards restores essential objects and maintains the API endpoints, the identity Lease, node
/// port allocations, legacy token tracking and the `Dangling` condition of FlowSchemas.
pub fn run(
    handle: Handle,
    tls: Arc<ReloadingTls>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(create_and_maintain(handle, tls, cancel))
}

async fn create_and_maintain(handle: Handle, tls: Arc<ReloadingTls>, cancel: CancellationToken) {
    let options = &handle.server().options;
    let [namespaces, objects] = objects_by_step(options);
    // Create the namespaces first. That waits for the store to elect a leader, so the election does
    // not count against the deadline for installing the autoscaler's CRDs.
    ensure_all(&handle, namespaces, &cancel).await;
    tokio::join!(
        ensure_all(&handle, objects, &cancel),
        vertical_autoscaler::start(&handle, &cancel)
    );
    if cancel.is_cancelled() {
        return;
    }
    handle.set_bootstrapped();
    let repair_metrics = repair::Metrics::default();
    repair_metrics.register(&mut handle.server().metrics.lock());
    // Remove this server from the endpoints as soon as shutdown starts, while it still serves
    // requests.
    let endpoints_cancel = cancel.child_token();
    let cancel_on_drain = async {
        endpoints_cancel.run_until_cancelled(options.settings.draining.cancelled()).await;
        endpoints_cancel.cancel();
    };
    tokio::join!(
        cancel_on_drain,
        cancel.run_until_cancelled(trust::publish(&handle, &tls)),
        endpoints::run(handle.clone(), endpoints_cancel.clone()),
        identity::run(handle.clone(), cancel.clone()),
        restore::run(handle.clone(), cancel.clone()),
        repair::run(handle.clone(), repair_metrics, cancel.clone()),
        token_tracking::run(handle.clone(), cancel.clone()),
        dangling::run(handle.server(), cancel.clone()),
    );
}

async fn ensure_all(
    handle: &Handle,
    objects: Vec<(ResourceKey, Value)>,
    cancel: &CancellationToken,
) {
    let writes = futures::stream::iter(objects).for_each_concurrent(
        CONCURRENT_WRITES_MAX,
        |(key, object)| async move {
            ensure_until_done(handle, &key, &object, cancel).await;
        },
    );
    writes.await;
}

async fn ensure_until_done(
    handle: &Handle,
    key: &ResourceKey,
    object: &Value,
    cancel: &CancellationToken,
) {
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            result = ensure(handle, key, object) => match result {
                Ok(()) => return,
                Err(error) => tracing::debug!(
                    object = %object["metadata"]["name"],
                    message = format!("{error:#}"),
                    "bootstrap",
                ),
            },
        }
        tokio::time::sleep(RETRY_DELAY.mul_f64(rand::random_range(0.5..1.5))).await;
    }
}

/// The response to an internal request.
struct Response {
    status: u16,
    /// Null if the body is not JSON.
    body: Value,
}

impl Response {
    /// The error for a response that the caller does not accept.
    fn error(&self) -> anyhow::Error {
        anyhow!("{}", self.body["message"])
    }

    /// Succeeds if the write succeeded or conflicted with another server's write.
    fn ok_or_conflict(&self) -> anyhow::Result<()> {
        if matches!(self.status, 200 | 201 | 409) { Ok(()) } else { Err(self.error()) }
    }
}

/// Sends an internal request as the API server's user.
async fn send(
    handle: &Handle,
    method: Method,
    path: &str,
    body: Bytes,
) -> anyhow::Result<Response> {
    let mut request =
        Request::builder().method(&method).uri(path).header(USER_AGENT, "kube-apiserver");
    if method == Method::PATCH {
        request = request.header(CONTENT_TYPE, "application/merge-patch+json");
    }
    let request = request.body(body)?;
    let response = handle.call(UserInfo::apiserver(), request).await;
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.map_err(|error| anyhow!("{error}"))?.to_bytes();
    Ok(Response { status, body: serde_json::from_slice(&body).unwrap_or_default() })
}

/// Checks the response to a create. A Service whose address is taken or in a terminating
/// ServiceCIDR is skipped with a warning, because the cluster works without it.
fn check_create_response(key: &ResourceKey, response: &Response) -> anyhow::Result<()> {
    if *key == SERVICES && response.status == 422 {
        tracing::warn!(
            message = %response.body["message"],
            "cannot create a system Service: create it with another address",
        );
        return Ok(());
    }
    response.ok_or_conflict()
}

/// Creates an object if it is missing, or reconciles its required fields.
async fn ensure(handle: &Handle, key: &ResourceKey, object: &Value) -> anyhow::Result<()> {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
    let namespace = text("namespace");
    let name = text("name");
    let path = key.path(namespace, name);
    let Response { status, body: current } = send(handle, Method::GET, &path, Bytes::new()).await?;
    if status != 200 {
        let inherited = if *key == CLUSTER_ROLE_BINDINGS && name == roles::PUBLIC_INFO_BINDING {
            let response =
                send(handle, Method::GET, &key.path("", roles::DISCOVERY_BINDING), Bytes::new())
                    .await?;
            if !matches!(response.status, 200 | 404) {
                return Err(response.error());
            }
            roles::inherit_subjects(object, &response.body)
        } else {
            None
        };
        let object = inherited.as_ref().unwrap_or(object).to_string();
        return check_create_response(
            key,
            &send(handle, Method::POST, &key.path(namespace, ""), Bytes::from(object)).await?,
        );
    }
    let repaired = match *key {
        CONFIG_MAPS => aggregation::reconcile_config_map(&current, object),
        SERVICE_CIDRS => with_secondary_range(&current, object),
        FLOW_SCHEMAS | PRIORITY_LEVEL_CONFIGURATIONS => {
            flow_control::with_fixed_spec(key.kind, &current)
        }
        _ if key.group == "rbac.authorization.k8s.io" => roles::reconcile(&current, object),
        _ => None,
    };
    match repaired {
        // A conflict with a concurrent update is an error, so that the caller retries.
        Some(repaired) => {
            let response =
                send(handle, Method::PUT, &path, Bytes::from(repaired.to_string())).await?;
            if response.status == 200 { Ok(()) } else { Err(response.error()) }
        }
        None => Ok(()),
    }
}

/// All bootstrap objects, in sequential steps. The objects of one step are created concurrently.
fn objects_by_step(options: &Options) -> [Vec<(ResourceKey, Value)>; 2] {
    let networks = options.service_networks;
    let namespace = |name: &&str| {
        let object =
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
        (NAMESPACES, object)
    };
    let mut objects = roles::defaults();
    objects.extend(roles::for_controllers());
    objects.push(service_cidr(networks));
    // DNS uses the tenth address, which a very small range does not have.
    let is_in_range = |(_, service): &(ResourceKey, Value)| {
        let address =
            service["spec"]["clusterIP"].as_str().and_then(|address| address.parse().ok());
        address.is_some_and(|address| networks.primary.contains(address))
    };
    objects.extend(
        services(networks.primary, options.advertise.port()).into_iter().filter(is_in_range),
    );
    objects.extend(flowcontrol::objects());
    objects.extend(SYSTEM_PRIORITY_CLASSES.map(priority_class));
    [NAMESPACE_NAMES.iter().map(namespace).collect(), objects]
}

/// Name, value and description of the built-in PriorityClasses.
const SYSTEM_PRIORITY_CLASSES: [(&str, i64, &str); 2] = [
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another \
         node if necessary.",
    ),
];

fn priority_class((name, value, description): (&str, i64, &str)) -> (ResourceKey, Value) {
    let object = json!({
        "apiVersion": "scheduling.k8s.io/v1",
        "kind": "PriorityClass",
        "metadata": { "name": name },
        "value": value,
        "description": description,
    });
    (PRIORITY_CLASSES, object)
}

/// The default ServiceCIDR, built from the configured ranges.
fn service_cidr(networks: ServiceNetworks) -> (ResourceKey, Value) {
    let object = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "ServiceCIDR",
        "metadata": { "name": "kubernetes" },
        "spec": { "cidrs": networks.iter().map(|network| network.to_string()).collect::<Vec<_>>() },
    });
    (SERVICE_CIDRS, object)
}

/// Adds the secondary range when a cluster becomes dual-stack. Any other mismatch is left to the
/// administrator.
fn with_secondary_range(current: &Value, desired: &Value) -> Option<Value> {
    let current_cidrs = current["spec"]["cidrs"].as_array()?;
    let desired_cidrs = desired["spec"]["cidrs"].as_array()?;
    let mut repaired = current.clone();
    repaired["spec"]["cidrs"] = json!(desired_cidrs);
    (current_cidrs.len() == 1 && desired_cidrs.len() == 2 && current_cidrs[0] == desired_cidrs[0])
        .then_some(repaired)
}

/// The built-in Services: `kubernetes` at the first address of the primary range, `kube-dns` at the
/// tenth.
fn services(network: ServiceNetwork, api_port: u16) -> [(ResourceKey, Value); 2] {
    let service = |name: &str, namespace: &str, labels: Value, spec: Value| {
        let metadata = json!({ "name": name, "namespace": namespace, "labels": labels });
        (
            SERVICES,
            json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec }),
        )
    };
    [
        service(
            "kubernetes",
            "default",
            json!({ "component": "apiserver", "provider": "kubernetes" }),
            json!({
                "clusterIP": network.address(1),
                "ports": [{
                    "name": "https",
                    "port": 443,
                    "protocol": "TCP",
                    "targetPort": api_port,
                }],
            }),
        ),
        service(
            "kube-dns",
            "kube-system",
            json!({
                "k8s-app": "kube-dns",
                "kubernetes.io/cluster-service": "true",
                "kubernetes.io/name": "CoreDNS",
            }),
            json!({
                "clusterIP": network.address(10),
                "ports": [
                    { "name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53 },
                    { "name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": 53 },
                ],
            }),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_with_unavailable_address_does_not_block_bootstrap() {
        let rejection = Response {
            status: 422,
            body: json!({ "message": "provided IP is already allocated" }),
        };
        assert!(
            check_create_response(&SERVICES, &rejection).is_ok()
                && check_create_response(&CONFIG_MAPS, &rejection).is_err()
        );
        assert!(
            check_create_response(&SERVICES, &Response { status: 500, body: json!({}) }).is_err(),
            "a server error may be transient, so the create is retried"
        );
    }

    #[test]
    fn service_cidr_is_updated_only_to_add_secondary_range() {
        let cidr = |networks: &[&str]| json!({ "spec": { "cidrs": networks } });
        let dual_stack = cidr(&["10.96.0.0/16", "fd00::/112"]);
        assert_eq!(
            with_secondary_range(&cidr(&["10.96.0.0/16"]), &dual_stack),
            Some(dual_stack.clone())
        );
        assert_eq!(with_secondary_range(&cidr(&["10.97.0.0/16"]), &dual_stack), None);
        assert_eq!(with_secondary_range(&dual_stack, &cidr(&["10.96.0.0/16"])), None);
        assert_eq!(with_secondary_range(&dual_stack, &dual_stack), None);
    }
}

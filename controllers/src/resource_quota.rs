//! The ResourceQuota controller: recalculates a namespace's usage from the objects that exist.
//!
//! Admission charges a quota for each admitted object. This controller recounts when a quota
//! changes, when a counted object is deleted, terminates or shrinks, and some time after a charge,
//! because the charged object may never have been stored. It reads the quota before the objects and
//! writes it with that resourceVersion, so a concurrent charge forces another recount.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::{
    quota::{self, Evaluator, ExtendedResources, ResourceList},
    registry,
    resources::{
        DEVICE_CLASSES, PERSISTENT_VOLUME_CLAIMS, PODS, RESOURCE_CLAIMS, RESOURCE_QUOTAS,
        ResourceKey, SERVICES,
    },
};
use kontiki_client::{Client, Error, ListParams, reflector::ObjectKey};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    discovery,
    model::{Meta, objects, or_default},
    pagination,
    run::{self, ReconcileResult},
};

// Pod, Service and PVC events only trigger a recount. The recount lists from the API server, so it
// does not need their caches.
context!(Context reads quotas; events pods, services, claims);

/// Interval between periodic recounts.
const RESYNC_PERIOD: Duration = Duration::from_secs(300);
/// Delay between a charge and the recount that verifies it.
const RECOUNT_DELAY: Duration = Duration::from_secs(30);
/// The cooldown after a recount, as a multiple of the time that the recount took. Recounts are
/// expensive because they list whole collections.
const COOLDOWN_FACTOR: u32 = 20;
/// Group and plural of the resources that have their own quota names, such as `requests.cpu` for
/// pods.
const SPECIALLY_NAMED_RESOURCES: [(&str, &str); 4] = [
    ("", "pods"),
    ("", "services"),
    ("", "persistentvolumeclaims"),
    ("resource.k8s.io", "resourceclaims"),
];

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ResourceQuota {
    pub metadata: Meta,
    #[serde(deserialize_with = "or_default")]
    pub spec: QuotaSpec,
    #[serde(deserialize_with = "or_default")]
    pub status: QuotaStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct QuotaSpec {
    /// Quantities by resource name.
    pub hard: Option<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct QuotaStatus {
    /// The limits that were in force at the last recount.
    pub hard: Option<Value>,
    /// Quantities by resource name.
    pub used: Value,
}

objects!(ResourceQuota);

/// The earliest time of each quota's next recount.
type Cooldowns = Arc<Mutex<HashMap<ObjectKey, Instant>>>;

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("resource_quota");
    let handler_queue = Arc::clone(&queue);
    context.quotas.on_change(move |change| match &change.new {
        Some(quota) if quota.spec.hard != quota.status.hard => {
            handler_queue.add(change.key.clone());
        }
        Some(_) => handler_queue.add_after(change.key.clone(), RECOUNT_DELAY),
        None => {}
    });
    enqueue_on_released_usage(context, &queue);
    let context = Arc::clone(context);
    let cooldowns = Cooldowns::default();
    Box::pin(async move {
        run::run(queue, "resource_quota", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&cooldowns), key)
        })
        .await;
    })
}

/// Enqueues the quotas that count a deleted or shrunk object, because admission never releases
/// usage.
fn enqueue_on_released_usage(context: &Arc<Context>, queue: &run::Queue) {
    let handler_context = Arc::downgrade(context);
    let queue = Arc::clone(queue);
    let enqueue_quotas = Arc::new(move |kind: &ResourceKey, namespace: &str, delay: Duration| {
        let Some(context) = handler_context.upgrade() else { return };
        let name = (kind.group.to_owned(), kind.plural.to_owned());
        let quotas = context.quotas.in_namespace(namespace);
        let affected = quotas.iter().filter(|quota| {
            counted_resources(&ResourceList::parse(quota.spec.hard.as_ref())).contains(&name)
        });
        affected.for_each(|quota| queue.add_after(quota.metadata.key(), delay));
    });
    let [on_deletion, on_pod, on_service] = [(); 3].map(|()| Arc::clone(&enqueue_quotas));
    context
        .deletions
        .listen(move |kind, object| on_deletion(kind, &object.namespace, Duration::ZERO));
    context.pods.on_change(move |change| match (&change.old, &change.new) {
        (old, Some(new))
            if new.is_terminal() && !old.as_ref().is_some_and(|old| old.is_terminal()) =>
        {
            on_pod(&PODS, &change.key.namespace, Duration::ZERO);
        }
        // A downsized pod is charged at its old size until the kubelet has applied the resize.
        (Some(old), Some(new)) if old.metadata.generation != new.metadata.generation => {
            on_pod(&PODS, &change.key.namespace, RECOUNT_DELAY);
        }
        _ => {}
    });
    context.services.on_change(move |change| {
        if change
            .old
            .as_ref()
            .zip(change.new.as_ref())
            .is_some_and(|(old, new)| old.spec != new.spec)
        {
            on_service(&SERVICES, &change.key.namespace, Duration::ZERO);
        }
    });
    context.claims.on_change(move |change| {
        if change
            .old
            .as_ref()
            .zip(change.new.as_ref())
            .is_some_and(|(old, new)| old.spec != new.spec || old.status != new.status)
        {
            enqueue_quotas(&PERSISTENT_VOLUME_CLAIMS, &change.key.namespace, Duration::ZERO);
        }
    });
}

async fn reconcile(context: Arc<Context>, cooldowns: Cooldowns, key: ObjectKey) -> ReconcileResult {
    if context.quotas.get(&key.namespace, &key.name).is_none() {
        cooldowns.lock().remove(&key);
        return Ok(None);
    }
    let started_at = Instant::now();
    let cooldown = cooldowns
        .lock()
        .get(&key)
        .map(|until| until.duration_since(started_at))
        .filter(|remaining| !remaining.is_zero());
    if cooldown.is_some() {
        return Ok(cooldown);
    }
    recount(context.client(), &key).await?;
    cooldowns.lock().insert(key, Instant::now() + started_at.elapsed() * COOLDOWN_FACTOR);
    Ok(Some(RESYNC_PERIOD))
}

async fn recount(client: &Client, key: &ObjectKey) -> Result<(), Error> {
    let mut quota: Value = match client.get(RESOURCE_QUOTAS, &key.namespace, &key.name).await {
        Err(error) if error.is_not_found() => return Ok(()),
        result => result?,
    };
    let hard = ResourceList::parse(quota.pointer("/spec/hard"));
    let counted = counted_resources(&hard);
    let mut total = ResourceList::default();
    for (group, plural) in &counted {
        let mut evaluator = Evaluator::new(group, plural);
        let extended;
        if evaluator.is_for_resource_claims() {
            extended = extended_resources(client, &key.namespace).await?;
            evaluator = evaluator.with_extended_resources(&extended);
        }
        let now = Timestamp::now();
        let charge =
            |object: &Value| total.add_all(&quota::object_usage(evaluator, object, &quota, now));
        for_each_object(client, group, plural, &key.namespace, charge).await?;
    }
    let measured = |name: &str| {
        counted.iter().any(|(group, plural)| Evaluator::new(group, plural).tracks(name))
    };
    if let Some(status) = quota::quota_status(&quota, &total, measured) {
        quota["status"] = status;
        client.update_status::<()>(RESOURCE_QUOTAS, &key.namespace, &key.name, &quota).await?;
    }
    Ok(())
}

/// Loads the objects that determine which ResourceClaims are already charged as extended resources.
async fn extended_resources(client: &Client, namespace: &str) -> Result<ExtendedResources, Error> {
    let params = ListParams::default();
    let classes = client.list::<Value>(DEVICE_CLASSES, "", &params).await?;
    let claims = client.list::<Value>(RESOURCE_CLAIMS, namespace, &params).await?;
    let has_generated = claims.items.iter().any(|claim| quota::owning_pod(claim).is_some());
    let pods = if has_generated {
        client.list::<Value>(PODS, namespace, &params).await?.items
    } else {
        Vec::new()
    };
    Ok(ExtendedResources::new(&classes.items, &claims.items, pods))
}

/// The resources, as group and plural, whose objects count towards these hard limits.
fn counted_resources(hard: &ResourceList) -> BTreeSet<(String, String)> {
    let mut resources = BTreeSet::new();
    for name in hard.0.keys() {
        for (group, plural) in SPECIALLY_NAMED_RESOURCES {
            if Evaluator::new(group, plural).tracks(name) {
                resources.insert((group.to_owned(), plural.to_owned()));
            }
        }
        let path = name.strip_prefix("count/").unwrap_or(name);
        let (plural, group) = path.split_once('.').unwrap_or((path, ""));
        if Evaluator::new(group, plural).tracks(name) {
            resources.insert((group.to_owned(), plural.to_owned()));
        }
    }
    resources
}

/// Visits each object in a namespace, page by page. A resource that is not served counts as empty.
async fn for_each_object(
    client: &Client,
    group: &str,
    plural: &str,
    namespace: &str,
    mut visit: impl FnMut(&Value) + Send,
) -> Result<(), Error> {
    let Some(resource) = resolve_resource(client, group, plural).await? else { return Ok(()) };
    run::ignore_not_found(
        pagination::for_each(client, resource, namespace, "", |object: Value| visit(&object)).await,
    )
}

/// Resolves a resource from the built-in registry, falling back to discovery.
async fn resolve_resource(
    client: &Client,
    group: &str,
    plural: &str,
) -> Result<Option<ResourceKey>, Error> {
    let built_in = registry::all()
        .iter()
        .find(|resource| resource.key.group == group && resource.key.plural == plural);
    match built_in {
        Some(built_in) => Ok(Some(built_in.key)),
        None => discovery::find(client, group, |key| key.plural == plural).await,
    }
}

#[cfg(test)]
mod tests {
    use kontiki_api::resources::CONFIG_MAPS;
    use kontiki_client::DeleteOptions;
    use serde_json::json;

    use super::*;
    use crate::{garbage_collector, testing};

    fn quota() -> Value {
        let spec = json!({"hard": {"pods": "5", "count/configmaps": "5"}});
        json!({
            "apiVersion": "v1",
            "kind": "ResourceQuota",
            "metadata": {"name": "q", "namespace": "n"},
            "spec": spec,
        })
    }

    fn object(kind: &str) -> Value {
        json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "a", "namespace": "n"}})
    }

    fn collect_garbage(
        context: &Arc<Context>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        garbage_collector::start(&context.base, cancel)
    }

    /// Deletes a pod and a ConfigMap once they are counted.
    fn delete_objects(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
        let context = Arc::clone(context);
        Box::pin(async move {
            let is_counted = || {
                context.quotas.get("n", "q").is_some_and(|quota| quota.status.used["pods"] == "1")
            };
            run::wait_for_cache(is_counted).await;
            for key in [PODS, CONFIG_MAPS] {
                let deleted =
                    context.client().delete(key, "n", "a", &DeleteOptions::default()).await;
                assert!(deleted.is_ok(), "{deleted:?}");
            }
        })
    }

    #[tokio::test(start_paused = true)]
    async fn deletion_releases_usage_immediately() {
        let started_at = Instant::now();
        let is_released = |quota: &Value| {
            let used = &quota["status"]["used"];
            used["pods"] == "0" && used["count/configmaps"] == "0"
        };
        let objects = [quota(), object("Pod"), object("ConfigMap")];
        let quotas = ("v1/resourcequotas", "n/q");
        testing::run_until_object_matches(
            &[collect_garbage, start, delete_objects],
            objects,
            [],
            quotas,
            is_released,
        )
        .await;
        assert!(started_at.elapsed() < Duration::from_secs(5), "{:?}", started_at.elapsed());
    }

    /// Changes a LoadBalancer Service to ClusterIP once it is counted.
    fn change_to_cluster_ip(
        context: &Arc<Context>,
        _: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let context = Arc::clone(context);
        Box::pin(async move {
            run::wait_for_cache(|| {
                context
                    .quotas
                    .get("n", "q")
                    .is_some_and(|quota| quota.status.used["services.loadbalancers"] == "1")
            })
            .await;
            let patch = kontiki_client::Patch::Merge(json!({"spec": {"type": "ClusterIP"}}));
            assert!(context.client().patch::<Value>(SERVICES, "n", "a", None, patch).await.is_ok());
        })
    }

    #[tokio::test(start_paused = true)]
    async fn changing_service_type_releases_load_balancer_usage_immediately() {
        let started_at = Instant::now();
        let mut quota = quota();
        let mut service = object("Service");
        quota["spec"]["hard"] = json!({"services.loadbalancers": "1"});
        service["spec"] = json!({"type": "LoadBalancer"});
        let is_released = |quota: &Value| quota["status"]["used"]["services.loadbalancers"] == "0";
        testing::run_until_object_matches(
            &[start, change_to_cluster_ip],
            [quota, service],
            [],
            ("v1/resourcequotas", "n/q"),
            is_released,
        )
        .await;
        assert!(started_at.elapsed() < RECOUNT_DELAY, "{:?}", started_at.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_quota_is_not_recounted_before_resync() {
        let read = testing::count_requests(
            &[start],
            [quota()],
            [],
            Duration::from_secs(120),
            "/api/v1/namespaces/n/configmaps",
        )
        .await;
        assert!((1..=2).contains(&read), "{read} times");
    }

    #[tokio::test(start_paused = true)]
    async fn resource_served_only_in_an_older_version_is_counted() {
        let mut quota = quota();
        quota["spec"]["hard"] = json!({"count/olds.example.com": "1"});
        let versions = json!([{"version": "v1"}, {"version": "v1alpha1"}]);
        let responses = [
            (
                "/apis/example.com",
                json!({
                    "name": "example.com",
                    "preferredVersion": {"version": "v1"},
                    "versions": versions,
                }),
            ),
            ("/apis/example.com/v1", json!({"resources": []})),
            (
                "/apis/example.com/v1alpha1",
                json!({"resources": [{"name": "olds", "kind": "Old", "namespaced": true}]}),
            ),
            (
                "/apis/example.com/v1alpha1/namespaces/n/olds",
                json!({"metadata": {}, "items": [{"metadata": {"name": "a"}}]}),
            ),
        ];
        let is_counted = |quota: &Value| quota["status"]["used"]["count/olds.example.com"] == "1";
        testing::run_until_object_matches(
            &[start],
            [quota],
            responses,
            ("v1/resourcequotas", "n/q"),
            is_counted,
        )
        .await;
    }

    #[test]
    fn hard_limits_determine_counted_resources() {
        let hard = json!({
            "requests.cpu": "1",
            "services.nodeports": "2",
            "count/deployments.apps": "3",
            "secrets": "4",
            "gold.storageclass.storage.k8s.io/requests.storage": "5Gi",
            "count/pods": "6",
            "nothing": "7",
        });
        let actual = counted_resources(&ResourceList::parse(Some(&hard)));
        let actual: Vec<String> =
            actual.iter().map(|(group, plural)| format!("{group}/{plural}")).collect();
        assert_eq!(
            actual,
            ["/persistentvolumeclaims", "/pods", "/secrets", "/services", "apps/deployments"]
        );
    }
}

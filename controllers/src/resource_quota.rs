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
    quota::{self, Evaluator, ExtendedResources, List},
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
    run::{self, Reconciled},
};

// Pod, Service and PVC events only trigger a recount. The recount lists from the API server, so it
// does not need their caches.
context!(Context reads quotas; events pods, services, claims);

/// Interval between periodic recounts.
const RESYNC: Duration = Duration::from_secs(300);
/// Delay between a charge and the recount that verifies it.
const RECOUNT_DELAY: Duration = Duration::from_secs(30);
/// The cooldown after a recount, as a multiple of the time that the recount took. Recounts are
/// expensive because they list whole collections.
const COOLDOWN_FACTOR: u32 = 20;
/// Group and plural of the resources that have their own quota names, such as `requests.cpu` for
/// pods.
const NAMED: [(&str, &str); 4] = [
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
    let add = Arc::clone(&queue);
    context.quotas.on_change(move |change| match &change.new {
        Some(quota) if quota.spec.hard != quota.status.hard => add.add(change.key.clone()),
        Some(_) => add.add_after(change.key.clone(), RECOUNT_DELAY),
        None => {}
    });
    enqueue_on_released_usage(context, &queue);
    let context = Arc::clone(context);
    let memory = Cooldowns::default();
    Box::pin(async move {
        run::run(queue, "resource_quota", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&memory), key)
        })
        .await;
    })
}

/// Enqueues the quotas that count a deleted or shrunk object, because admission never releases
/// usage.
fn enqueue_on_released_usage(context: &Arc<Context>, queue: &run::Queue) {
    let all = Arc::downgrade(context);
    let queue = Arc::clone(queue);
    let give_back = Arc::new(move |kind: &ResourceKey, namespace: &str, after: Duration| {
        let Some(context) = all.upgrade() else { return };
        let name = (kind.group.to_owned(), kind.plural.to_owned());
        let quotas = context.quotas.in_namespace(namespace);
        let concerned = quotas
            .iter()
            .filter(|quota| counted(&List::parse(quota.spec.hard.as_ref())).contains(&name));
        concerned.for_each(|quota| queue.add_after(quota.metadata.key(), after));
    });
    let [of_any, of_pods, of_services] = [(); 3].map(|()| Arc::clone(&give_back));
    context.deletions.listen(move |kind, object| of_any(kind, &object.namespace, Duration::ZERO));
    context.pods.on_change(move |change| match (&change.old, &change.new) {
        (old, Some(new)) if new.has_ended() && !old.as_ref().is_some_and(|old| old.has_ended()) => {
            of_pods(&PODS, &change.key.namespace, Duration::ZERO);
        }
        // A downsized pod is charged at its old size until the kubelet has applied the resize.
        (Some(old), Some(new)) if old.metadata.generation != new.metadata.generation => {
            of_pods(&PODS, &change.key.namespace, RECOUNT_DELAY);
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
            of_services(&SERVICES, &change.key.namespace, Duration::ZERO);
        }
    });
    context.claims.on_change(move |change| {
        if change
            .old
            .as_ref()
            .zip(change.new.as_ref())
            .is_some_and(|(old, new)| old.spec != new.spec || old.status != new.status)
        {
            give_back(&PERSISTENT_VOLUME_CLAIMS, &change.key.namespace, Duration::ZERO);
        }
    });
}

async fn reconcile(context: Arc<Context>, memory: Cooldowns, key: ObjectKey) -> Reconciled {
    if context.quotas.get(&key.namespace, &key.name).is_none() {
        memory.lock().remove(&key);
        return Ok(None);
    }
    let began = Instant::now();
    let rests = memory
        .lock()
        .get(&key)
        .map(|until| until.duration_since(began))
        .filter(|left| !left.is_zero());
    if rests.is_some() {
        return Ok(rests);
    }
    count(context.client(), &key).await?;
    memory.lock().insert(key, Instant::now() + began.elapsed() * COOLDOWN_FACTOR);
    Ok(Some(RESYNC))
}

async fn count(client: &Client, key: &ObjectKey) -> Result<(), Error> {
    let mut quota: Value = match client.get(RESOURCE_QUOTAS, &key.namespace, &key.name).await {
        Err(error) if error.is_not_found() => return Ok(()),
        found => found?,
    };
    let hard = List::parse(quota.pointer("/spec/hard"));
    let counted = counted(&hard);
    let mut total = List::default();
    for (group, plural) in &counted {
        let mut evaluator = Evaluator::new(group, plural);
        let extended;
        if evaluator.is_of_claims() {
            extended = extended_resources(client, &key.namespace).await?;
            evaluator = evaluator.with(&extended);
        }
        let now = Timestamp::now();
        let charge =
            |object: &Value| total.add_all(&quota::object_usage(evaluator, object, &quota, now));
        each_object(client, group, plural, &key.namespace, charge).await?;
    }
    let measured = |name: &str| {
        counted.iter().any(|(group, plural)| Evaluator::new(group, plural).measures(name))
    };
    if let Some(status) = quota::quota_status(&quota, &total, measured) {
        quota["status"] = status;
        client.update_status::<()>(RESOURCE_QUOTAS, &key.namespace, &key.name, &quota).await?;
    }
    Ok(())
}

/// Loads the objects that determine which ResourceClaims are already charged as extended resources.
async fn extended_resources(client: &Client, namespace: &str) -> Result<ExtendedResources, Error> {
    let all = ListParams::default();
    let classes = client.list::<Value>(DEVICE_CLASSES, "", &all).await?;
    let claims = client.list::<Value>(RESOURCE_CLAIMS, namespace, &all).await?;
    let are_made = claims.items.iter().any(|claim| quota::made_for(claim).is_some());
    let pods = if are_made {
        client.list::<Value>(PODS, namespace, &all).await?.items
    } else {
        Vec::new()
    };
    Ok(ExtendedResources::new(&classes.items, &claims.items, pods))
}

/// The resources, as group and plural, whose objects count towards these hard limits.
fn counted(hard: &List) -> BTreeSet<(String, String)> {
    let mut found = BTreeSet::new();
    for name in hard.0.keys() {
        for (group, plural) in NAMED {
            if Evaluator::new(group, plural).measures(name) {
                found.insert((group.to_owned(), plural.to_owned()));
            }
        }
        let path = name.strip_prefix("count/").unwrap_or(name);
        let (plural, group) = path.split_once('.').unwrap_or((path, ""));
        if Evaluator::new(group, plural).measures(name) {
            found.insert((group.to_owned(), plural.to_owned()));
        }
    }
    found
}

/// Visits each object in a namespace, page by page. A resource that is not served counts as empty.
async fn each_object(
    client: &Client,
    group: &str,
    plural: &str,
    namespace: &str,
    mut look: impl FnMut(&Value) + Send,
) -> Result<(), Error> {
    let Some(resource) = resource(client, group, plural).await? else { return Ok(()) };
    run::ignore_not_found(
        pagination::each(client, resource, namespace, "", |object: Value| look(&object)).await,
    )
}

/// Resolves a resource from the built-in registry, falling back to discovery.
async fn resource(
    client: &Client,
    group: &str,
    plural: &str,
) -> Result<Option<ResourceKey>, Error> {
    let known = registry::all()
        .iter()
        .find(|resource| resource.key.group == group && resource.key.plural == plural);
    match known {
        Some(known) => Ok(Some(known.key)),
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
    fn tidy(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
        let context = Arc::clone(context);
        Box::pin(async move {
            let is_counted = || {
                context.quotas.get("n", "q").is_some_and(|quota| quota.status.used["pods"] == "1")
            };
            run::wait_for_cache(is_counted).await;
            for key in [PODS, CONFIG_MAPS] {
                let gone = context.client().delete(key, "n", "a", &DeleteOptions::default()).await;
                assert!(gone.is_ok(), "{gone:?}");
            }
        })
    }

    #[tokio::test(start_paused = true)]
    async fn deletion_releases_usage_immediately() {
        let began = Instant::now();
        let is_free = |quota: &Value| {
            let used = &quota["status"]["used"];
            used["pods"] == "0" && used["count/configmaps"] == "0"
        };
        let objects = [quota(), object("Pod"), object("ConfigMap")];
        let quotas = ("v1/resourcequotas", "n/q");
        testing::work_until_changed(&[collect_garbage, start, tidy], objects, [], quotas, is_free)
            .await;
        assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    }

    /// Changes a LoadBalancer Service to ClusterIP once it is counted.
    fn withdraw(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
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
        let began = Instant::now();
        let mut quota = quota();
        let mut service = object("Service");
        quota["spec"]["hard"] = json!({"services.loadbalancers": "1"});
        service["spec"] = json!({"type": "LoadBalancer"});
        let is_free = |quota: &Value| quota["status"]["used"]["services.loadbalancers"] == "0";
        testing::work_until_changed(
            &[start, withdraw],
            [quota, service],
            [],
            ("v1/resourcequotas", "n/q"),
            is_free,
        )
        .await;
        assert!(began.elapsed() < RECOUNT_DELAY, "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_quota_is_not_recounted_before_resync() {
        let read = testing::requests_within(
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
        let documents = [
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
        testing::work_until_changed(
            &[start],
            [quota],
            documents,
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
        let found = counted(&List::parse(Some(&hard)));
        let found: Vec<String> =
            found.iter().map(|(group, plural)| format!("{group}/{plural}")).collect();
        assert_eq!(
            found,
            ["/persistentvolumeclaims", "/pods", "/secrets", "/services", "apps/deployments"]
        );
    }
}

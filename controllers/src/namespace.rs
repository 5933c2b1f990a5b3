//! The namespace controller: deletes the content of a terminating namespace, pods first, and then
//! finalizes it.
//!
//! Reads the namespace and its remaining objects; deletes collections, sets conditions that explain
//! what blocks the deletion, and removes the finalizer.
//! <https://kubernetes.io/docs/concepts/overview/working-with-objects/namespaces/>

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use http::Method;
use jiff::Timestamp;
use kontiki_api::resources::{NAMESPACES, PODS, ResourceKey};
use kontiki_client::{Client, DeleteOptions, Error, PropagationPolicy, reflector::ObjectKey};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    conditional_write::write_status_returning,
    context::context,
    discovery::{self, ApiResource},
    model::{Condition, ConditionStatus, Meta, PartialObjectMetadata, conditions, objects},
    pagination,
    run::{self, ReconcileResult, ignore_not_found},
};

context!(Context reads namespaces);

/// Bounds of the requeue delay for a namespace that is not empty yet.
const REQUEUE_DELAY_MIN: Duration = Duration::from_millis(500);
const REQUEUE_DELAY_MAX: Duration = Duration::from_secs(8);
/// The finalizer that this controller removes.
const FINALIZER: &str = "kubernetes";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Namespace {
    pub metadata: Meta,
    pub spec: NamespaceSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct NamespaceSpec {
    pub finalizers: Vec<String>,
}

objects!(Namespace);

/// The result of one attempt to empty a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletionProgress {
    /// The discovery error, if any.
    pub discovery: Option<String>,
    /// Errors from deleting content.
    pub failures: Vec<String>,
    /// Number of remaining objects, by `resource.group`.
    pub remaining: BTreeMap<String, usize>,
    /// Number of remaining objects, by finalizer.
    pub finalizers: BTreeMap<String, usize>,
}

/// Counts of the remaining objects of one kind.
#[derive(Debug, Default)]
struct RemainingObjects {
    objects: usize,
    /// Number of remaining objects, by finalizer.
    finalizers: BTreeMap<String, usize>,
}

impl DeletionProgress {
    fn record(&mut self, kind: ResourceKey, remaining: Result<RemainingObjects, Error>) {
        match remaining {
            Ok(RemainingObjects { objects: 0, .. }) => {}
            Ok(RemainingObjects { objects, finalizers }) => {
                self.remaining.insert(format!("{}.{}", kind.plural, kind.group), objects);
                finalizers
                    .into_iter()
                    .for_each(|(name, count)| *self.finalizers.entry(name).or_default() += count);
            }
            Err(error) => self.failures.push(error.to_string()),
        }
    }
}

const DISCOVERY_FAILURE: &str = "NamespaceDeletionDiscoveryFailure";
const CONTENT_FAILURE: &str = "NamespaceDeletionContentFailure";
const CONTENT_REMAINING: &str = "NamespaceContentRemaining";
const FINALIZERS_REMAINING: &str = "NamespaceFinalizersRemaining";

/// The condition types in order, each with its reason and message on success.
const CONDITIONS: [(&str, &str, &str); 5] = [
    (DISCOVERY_FAILURE, "ResourcesDiscovered", "All resources successfully discovered"),
    (
        "NamespaceDeletionGroupVersionParsingFailure",
        "ParsedGroupVersions",
        "All legacy kube types successfully parsed",
    ),
    (
        CONTENT_FAILURE,
        "ContentDeleted",
        "All content successfully deleted, may be waiting on finalization",
    ),
    (CONTENT_REMAINING, "ContentRemoved", "All content successfully removed"),
    (FINALIZERS_REMAINING, "ContentHasNoFinalizers", "All content-preserving finalizers finished"),
];

/// Computes the namespace's conditions from the deletion progress.
pub fn deletion_conditions(
    before: &[Condition],
    progress: &DeletionProgress,
    now: Timestamp,
) -> Vec<Condition> {
    let joined = |counts: &BTreeMap<String, usize>, verb: &str| {
        counts
            .iter()
            .map(|(name, count)| format!("{name} {verb} {count} resource instances"))
            .collect::<Vec<_>>()
            .join(", ")
    };
    let mut failures = progress.failures.clone();
    failures.sort();
    let failure_for = |type_: &str| match type_ {
        DISCOVERY_FAILURE => progress.discovery.clone().map(|message| ("DiscoveryFailed", message)),
        CONTENT_FAILURE if !failures.is_empty() => {
            let message = format!(
                "Failed to delete all resource types, {} remaining: {}",
                failures.len(),
                failures.join(", ")
            );
            Some(("ContentDeletionFailed", message))
        }
        CONTENT_REMAINING if !progress.remaining.is_empty() => Some((
            "SomeResourcesRemain",
            format!("Some resources are remaining: {}", joined(&progress.remaining, "has")),
        )),
        FINALIZERS_REMAINING if !progress.finalizers.is_empty() => {
            let message = format!(
                "Some content in the namespace has finalizers remaining: {}",
                joined(&progress.finalizers, "in")
            );
            Some(("SomeFinalizersRemain", message))
        }
        _ => None,
    };
    let mut after = before.to_vec();
    for (type_, reason, message) in CONDITIONS {
        match failure_for(type_) {
            Some((reason, message)) => {
                Condition::set(&mut after, type_, ConditionStatus::True, reason, message, now);
            }
            None => Condition::set(&mut after, type_, ConditionStatus::False, reason, message, now),
        }
    }
    after
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("namespace");
    let handler_queue = Arc::clone(&queue);
    context.namespaces.on_change(move |change| {
        let deleted = change.new.iter().filter(|namespace| namespace.metadata.is_terminating());
        deleted.for_each(|namespace| handler_queue.add(namespace.metadata.key()));
    });
    run::controller(context, &queue, "namespace", cancel, reconcile)
}

impl Namespace {
    fn needs_finalizing(&self) -> bool {
        self.metadata.is_terminating()
            && self.spec.finalizers.iter().any(|finalizer| finalizer == FINALIZER)
    }
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let client = context.client();
    let name = &key.name;
    if !context.namespaces.get("", name).is_some_and(|namespace| namespace.needs_finalizing()) {
        return Ok(None);
    }
    // Bypass the cache: content is deleted by namespace name, and the namespace may have been
    // recreated.
    let object: Value = match client.get(NAMESPACES, "", name).await {
        Err(error) if error.is_not_found() => return Ok(None),
        result => result?,
    };
    let undecodable = |error: serde_json::Error| Error::Decode {
        path: NAMESPACES.path("", name),
        message: error.to_string(),
    };
    let namespace = Namespace::deserialize(&object).map_err(undecodable)?;
    if !namespace.needs_finalizing() {
        return Ok(None);
    }
    let DeletionResult { is_empty, progress } = delete_all_content(client, name).await;
    let new_conditions =
        deletion_conditions(&conditions(&namespace.status), &progress, Timestamp::now());
    let written = write_status_returning::<Value>(
        &context,
        NAMESPACES,
        &namespace.metadata,
        &namespace.status,
        &json!({ "conditions": new_conditions }),
    )
    .await;
    if !is_empty {
        return Ok(Some(requeue_delay(namespace.metadata.deletion_timestamp, Timestamp::now())));
    }
    // Keep the resourceVersion, so that the update cannot restore a finalizer that another client
    // has just removed.
    let mut object = written?.unwrap_or(object);
    let others: Vec<_> =
        namespace.spec.finalizers.iter().filter(|finalizer| *finalizer != FINALIZER).collect();
    object["spec"]["finalizers"] = json!(others);
    ignore_not_found(
        client.update_subresource::<()>(NAMESPACES, "", name, "finalize", &object).await,
    )
    .map(|()| None)
}

struct DeletionResult {
    /// Whether the namespace is confirmed empty.
    is_empty: bool,
    progress: DeletionProgress,
}

/// Deletes a namespace's pods and, once they are gone, all other content.
async fn delete_all_content(client: &Client, namespace: &str) -> DeletionResult {
    let mut progress = DeletionProgress::default();
    let pods = delete_collection(client, PODS, true, namespace).await;
    if pods.as_ref().is_ok_and(|remaining| remaining.objects > 0) {
        // While pods remain, nothing else is deleted or reported.
        return DeletionResult { is_empty: false, progress };
    }
    progress.record(PODS, pods);
    let mut kinds = discovery::built_in();
    match discovery::discover_dynamic(client).await {
        Ok(dynamic) => {
            progress.discovery = dynamic.failure_message();
            kinds.extend(dynamic.resources);
        }
        Err(error) => progress.discovery = Some(error.to_string()),
    }
    let deletable =
        |kind: &&ApiResource| kind.key.namespaced && kind.key != PODS && kind.supports("delete");
    let deletions = kinds.iter().filter(deletable).map(async |kind| {
        (
            kind.key,
            delete_collection(client, kind.key, kind.supports("deletecollection"), namespace).await,
        )
    });
    for (kind, remaining) in futures::future::join_all(deletions).await {
        progress.record(kind, remaining);
    }
    DeletionResult { is_empty: progress == DeletionProgress::default(), progress }
}

/// The requeue delay. It grows with the time since deletion, because long-stuck content is unlikely
/// to disappear soon.
fn requeue_delay(deleted: Option<Timestamp>, now: Timestamp) -> Duration {
    let age = Duration::try_from(now.duration_since(deleted.unwrap_or(now))).unwrap_or_default();
    (age / 10).clamp(REQUEUE_DELAY_MIN, REQUEUE_DELAY_MAX)
}

/// Deletes all objects of a kind with `deletecollection`, or individually if that is unsupported.
/// Counts the remaining objects.
async fn delete_collection(
    client: &Client,
    kind: ResourceKey,
    supports_delete_collection: bool,
    namespace: &str,
) -> Result<RemainingObjects, Error> {
    let body = br#"{"propagationPolicy":"Background"}"#.as_slice();
    let delete_all = async || {
        client
            .request(Method::DELETE, kind.path(namespace, ""), "application/json", body.into())
            .await
    };
    if !supports_delete_collection || ignore_unsupported(delete_all().await)?.is_none() {
        let options = DeleteOptions {
            propagation_policy: Some(PropagationPolicy::Background),
            ..DeleteOptions::default()
        };
        let mut names = Vec::new();
        for_each_object(client, kind, namespace, |object| names.push(object.name)).await?;
        for name in names {
            ignore_unsupported(client.delete(kind, namespace, &name, &options).await)?;
        }
    }
    let mut remaining = RemainingObjects::default();
    let count = |object: Meta| {
        remaining.objects += 1;
        object
            .finalizers
            .into_iter()
            .for_each(|finalizer| *remaining.finalizers.entry(finalizer).or_default() += 1);
    };
    for_each_object(client, kind, namespace, count).await?;
    Ok(remaining)
}

/// Visits each object of a paginated list. A kind that is not served or does not support `list`
/// counts as empty.
async fn for_each_object(
    client: &Client,
    kind: ResourceKey,
    namespace: &str,
    mut visit: impl FnMut(Meta),
) -> Result<(), Error> {
    ignore_unsupported(
        pagination::for_each(client, kind, namespace, "", |object: PartialObjectMetadata| {
            visit(object.metadata);
        })
        .await,
    )
    .map(drop)
}

/// Maps a 404 or 405 response to `None`.
fn ignore_unsupported<T>(response: Result<T, Error>) -> Result<Option<T>, Error> {
    match response {
        Err(error) if error.status().is_some_and(|status| matches!(status.code, 404 | 405)) => {
            Ok(None)
        }
        response => response.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    fn terminating_namespace() -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Namespace",
            "spec": {"finalizers": [FINALIZER, "example.com/other"]},
            "metadata": {
                "name": "n",
                "deletionTimestamp": "2026-01-01T00:00:00Z",
                "labels": {"of": "me"},
            },
        })
    }

    /// Counts the requests to `path` while a namespace terminates, given an API group with these
    /// versions and resources.
    async fn request_count(
        versions: [(&'static str, &'static str, Value); 2],
        extra: (&'static str, Value),
        path: &str,
    ) -> usize {
        let names = json!([{"version": versions[0].0}, {"version": versions[1].0}]);
        let group = json!({"name": "example.com", "preferredVersion": names[0], "versions": names});
        let resources =
            versions.map(|(_, path, resources)| (path, json!({"resources": resources})));
        let responses = [("/apis", json!({"groups": [group]})), extra].into_iter().chain(resources);
        testing::count_requests(
            &[start],
            [terminating_namespace()],
            responses,
            Duration::from_secs(1),
            path,
        )
        .await
    }

    fn resource(name: &str, verbs: &[&str]) -> Value {
        json!({"name": name, "kind": name, "namespaced": true, "verbs": verbs})
    }

    #[tokio::test(start_paused = true)]
    async fn resource_served_only_in_an_older_version_is_deleted() {
        let verbs = ["delete", "deletecollection", "list"];
        for (path, is_requested) in [
            ("v1/namespaces/n/new", true),
            ("v1alpha1/namespaces/n/old", true),
            ("v1alpha1/namespaces/n/new", false),
        ] {
            let versions = [
                ("v1", "/apis/example.com/v1", json!([resource("new", &verbs)])),
                (
                    "v1alpha1",
                    "/apis/example.com/v1alpha1",
                    json!([resource("new", &verbs), resource("old", &verbs)]),
                ),
            ];
            let path = format!("/apis/example.com/{path}");
            assert_eq!(
                request_count(versions, ("", Value::Null), &path).await > 0,
                is_requested,
                "{path}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn resource_without_deletecollection_is_deleted_individually() {
        let versions = [
            ("v1", "/apis/example.com/v1", json!([resource("singles", &["delete", "list"])])),
            ("v2", "/apis/example.com/v2", json!([])),
        ];
        let singles = (
            "/apis/example.com/v1/namespaces/n/singles",
            json!({"metadata": {}, "items": [{"metadata": {"name": "a"}}]}),
        );
        assert!(
            request_count(versions, singles, "/apis/example.com/v1/namespaces/n/singles/a").await
                > 0
        );
    }

    /// The fake API server does not implement `deletecollection`, so the pod is never removed,
    /// which simulates slow termination.
    #[tokio::test(start_paused = true)]
    async fn other_content_is_not_deleted_while_pods_remain() {
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "a", "namespace": "n"},
            "spec": {"containers": [{"name": "c", "image": "i"}]},
        });
        for (has_pod, plural, is_requested) in
            [(true, "pods", true), (true, "configmaps", false), (false, "configmaps", true)]
        {
            let objects = [terminating_namespace()].into_iter().chain(has_pod.then(|| pod.clone()));
            let responses = [("/apis", json!({"groups": []}))];
            let path = format!("/api/v1/namespaces/n/{plural}");
            let requests = testing::count_requests(
                &[start],
                objects,
                responses,
                Duration::from_secs(1),
                &path,
            )
            .await;
            assert_eq!(requests > 0, is_requested, "{plural}, with a pod: {has_pod}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn recreated_namespace_keeps_its_content() {
        let new =
            json!({"metadata": {"name": "n", "uid": "new"}, "spec": {"finalizers": [FINALIZER]}});
        let responses = [("/api/v1/namespaces/n", new)];
        let time = Duration::from_secs(1);
        assert_eq!(
            testing::count_requests(
                &[start],
                [terminating_namespace()],
                responses,
                time,
                "/api/v1/namespaces/n/pods"
            )
            .await,
            0
        );
    }

    #[tokio::test(start_paused = true)]
    async fn finalizing_removes_only_the_kubernetes_finalizer() {
        let is_finalized = |namespace: &Value| {
            namespace["spec"]["finalizers"] == json!(["example.com/other"])
                && namespace["metadata"]["labels"]["of"] == "me"
        };
        let responses = [("/apis", json!({"groups": []}))];
        testing::run_until_object_matches(
            &[start],
            [terminating_namespace()],
            responses,
            ("v1/namespaces", "/n"),
            is_finalized,
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_deletecollection_falls_back_to_individual_deletes() {
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "a", "namespace": "n"},
        });
        let rejection = json!({"kind": "Status", "code": 405, "reason": "MethodNotAllowed"});
        let responses = [("DELETE /api/v1/namespaces/n/configmaps", rejection)];
        let path = "/api/v1/namespaces/n/configmaps/a";
        assert!(
            testing::count_requests(
                &[start],
                [terminating_namespace(), map],
                responses,
                Duration::from_secs(1),
                path
            )
            .await
                > 0
        );
    }

    #[tokio::test(start_paused = true)]
    async fn resource_added_to_a_built_in_group_is_deleted() {
        let versions = json!([{"version": "v1"}, {"version": "v9"}]);
        let group = json!({
            "name": "networking.k8s.io",
            "preferredVersion": versions[0],
            "versions": versions,
        });
        let resources =
            json!({"resources": [resource("nets", &["delete", "deletecollection", "list"])]});
        let responses =
            [("/apis", json!({"groups": [group]})), ("/apis/networking.k8s.io/v9", resources)];
        let path = "/apis/networking.k8s.io/v9/namespaces/n/nets";
        assert!(
            testing::count_requests(
                &[start],
                [terminating_namespace()],
                responses,
                Duration::from_secs(1),
                path
            )
            .await
                > 0
        );
    }

    #[test]
    fn requeue_delay_grows_with_time_since_deletion() {
        let at = |second| Timestamp::from_second(second).unwrap_or_default();
        for (age, expected) in [(0, 500), (4, 500), (20, 2000), (80, 8000), (100_000, 8000)] {
            assert_eq!(
                requeue_delay(Some(at(100)), at(100 + age)),
                Duration::from_millis(expected),
                "after {age} s"
            );
        }
    }

    #[test]
    fn conditions_report_deletion_blockers() {
        let mut progress = DeletionProgress::default();
        let at = Timestamp::UNIX_EPOCH;
        let clean = deletion_conditions(&[], &progress, at);
        assert!(
            clean.iter().all(|condition| condition.status == ConditionStatus::False)
                && clean.len() == 5
        );
        progress.remaining.insert("configmaps.".into(), 2);
        progress.finalizers.insert("example.com/hold".into(), 1);
        progress.failures = vec!["b".into(), "a".into()];
        let blocked = deletion_conditions(&clean, &progress, at);
        let message: Vec<_> =
            blocked[2..].iter().map(|condition| condition.message.as_str()).collect();
        assert_eq!(
            message,
            [
                "Failed to delete all resource types, 2 remaining: a, b",
                "Some resources are remaining: configmaps. has 2 resource instances",
                "Some content in the namespace has finalizers remaining: example.com/hold in 1 \
                 resource instances",
            ]
        );
    }
}

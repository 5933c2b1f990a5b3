//! Mirror pods: the API objects that represent static pods.
//!
//! Compares the static pods with this node's pods in the API, and creates and deletes mirror pods
//! ([`plan`], pure) until each static pod has a matching one and no others remain.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use kontiki_api::resources::{NODES, PODS};
use kontiki_client::{DeleteOptions, Error};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{HASH_ANNOTATION, MIRROR_ANNOTATION, annotation};
use crate::{
    Options,
    pods::{Pods, model},
};

/// Resync interval in the absence of pod changes.
const RESYNC_PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq)]
enum Step {
    /// Creates the mirror of this static pod.
    Create(Arc<Pod>),
    /// Deletes a mirror pod that is orphaned, outdated or marked for deletion.
    Delete(Arc<Pod>),
}

/// Whether `pod` mirrors the current version of the static pod `static_pod`.
pub fn is_mirror_of(pod: &Pod, static_pod: &Pod) -> bool {
    annotation(pod, MIRROR_ANNOTATION)
        .is_some_and(|hash| annotation(static_pod, HASH_ANNOTATION) == Some(hash))
}

/// Plans the creation and deletion of mirror pods. `has_sandbox` reports whether the static pod
/// with a given UID still has a sandbox. An outdated mirror pod is kept until that sandbox is gone,
/// unless it is marked for deletion.
fn plan(statics: &[Arc<Pod>], api: &[Arc<Pod>], has_sandbox: impl Fn(&str) -> bool) -> Vec<Step> {
    let name = |pod: &Pod| (model::namespace(pod).to_owned(), model::name(pod).to_owned());
    let stale = |pod: &&Arc<Pod>| {
        let static_pod = statics.iter().find(|static_pod| name(static_pod) == name(pod));
        let is_outdated = |uid: &str| {
            !static_pod.is_some_and(|static_pod| is_mirror_of(pod, static_pod)) && !has_sandbox(uid)
        };
        annotation(pod, MIRROR_ANNOTATION)
            .is_some_and(|uid| model::is_deleted(pod) || is_outdated(uid))
    };
    let stale: Vec<&Arc<Pod>> = api.iter().filter(stale).collect();
    // A mirror cannot be created while any pod has its name.
    let is_free = |static_pod: &&Arc<Pod>| !api.iter().any(|pod| name(pod) == name(static_pod));
    let deletions = stale.into_iter().map(|pod| Step::Delete(Arc::clone(pod)));
    deletions
        .chain(
            statics.iter().filter(is_free).map(|static_pod| Step::Create(Arc::clone(static_pod))),
        )
        .collect()
}

/// Reconciles mirror pods until `cancel` is triggered.
pub async fn run(options: &Options, pods: &Pods, cancel: CancellationToken) {
    let work = async {
        pods.synced().await;
        let mut period = tokio::time::interval(RESYNC_PERIOD);
        loop {
            let statics = pods.static_pods();
            let api = pods.api_pods();
            let sandboxes = options.runtime.list_sandboxes().await.unwrap_or_default();
            let has_sandbox = |uid: &str| sandboxes.iter().any(|sandbox| sandbox.pod_uid == uid);
            for step in plan(&statics, &api, has_sandbox) {
                if let Err(error) = execute(options, &step).await {
                    tracing::warn!(?error, "cannot sync a mirror pod; retrying");
                }
            }
            tokio::select! {
                _ = period.tick() => {}
                () = pods.changed() => {}
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = cancel.cancelled() => {}
    }
}

async fn execute(options: &Options, step: &Step) -> Result<(), Error> {
    let client = &options.client;
    match step {
        Step::Delete(pod) => {
            let delete_options = DeleteOptions {
                grace_period_seconds: Some(0),
                ..DeleteOptions::with_uid(model::uid(pod))
            };
            match client
                .delete(PODS, model::namespace(pod), model::name(pod), &delete_options)
                .await
            {
                Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
                other => other,
            }
        }
        Step::Create(pod) => {
            let node: Value = client.get(NODES, "", &options.node_name).await?;
            match client.create::<Value>(PODS, model::namespace(pod), &mirror(pod, &node)).await {
                // The next sync handles the existing pod.
                Err(error) if error.is_already_exists() => Ok(()),
                other => other.map(drop),
            }
        }
    }
}

/// The mirror of a static pod, owned by the node.
fn mirror(pod: &Pod, node: &Value) -> Value {
    let mut mirror = serde_json::to_value(pod).unwrap_or_default();
    if let Some(metadata) = mirror["metadata"].as_object_mut() {
        metadata.remove("uid");
    }
    mirror["apiVersion"] = json!("v1");
    mirror["kind"] = json!("Pod");
    mirror["metadata"]["annotations"][MIRROR_ANNOTATION] = json!(annotation(pod, HASH_ANNOTATION));
    let name = &node["metadata"]["name"];
    let uid = &node["metadata"]["uid"];
    let owner =
        json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid, "controller": true});
    mirror["metadata"]["ownerReferences"] = json!([owner]);
    mirror
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn pod(name: &str, annotations: Value, deleted: bool) -> Arc<Pod> {
        let mut metadata = json!({
            "name": name,
            "namespace": "d",
            "uid": format!("{name}-uid"),
            "annotations": annotations,
        });
        if deleted {
            metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
    }

    fn check(statics: &[(&str, &str)], api: &[(&str, Option<&str>, bool)], expected: &[&str]) {
        let statics: Vec<_> = statics
            .iter()
            .map(|(name, hash)| pod(name, json!({HASH_ANNOTATION: hash}), false))
            .collect();
        let annotations = |mirror: &Option<&str>| {
            mirror.map_or(json!({}), |hash| json!({MIRROR_ANNOTATION: hash}))
        };
        let api: Vec<_> = api
            .iter()
            .map(|(name, mirror, deleted)| pod(name, annotations(mirror), *deleted))
            .collect();
        let steps = plan(&statics, &api, |uid| uid == "ending");
        let descriptions = steps.iter().map(|step| match step {
            Step::Create(pod) => format!("create {}", model::name(pod)),
            Step::Delete(pod) => format!("delete {}", model::name(pod)),
        });
        assert_eq!(descriptions.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn plan_creates_missing_and_deletes_stale_mirror_pods() {
        check(&[("a", "1")], &[], &["create a"]);
        check(&[("a", "1")], &[("a", Some("1"), false)], &[]);
        check(&[("a", "2")], &[("a", Some("1"), false)], &["delete a"]);
        check(&[("a", "1")], &[("a", Some("1"), true)], &["delete a"]);
        check(&[], &[("a", Some("1"), false), ("b", None, false)], &["delete a"]);
        check(&[("b", "1")], &[("b", None, false)], &[]);
        check(&[("a", "2")], &[("a", Some("ending"), false)], &[]);
        check(&[], &[("a", Some("ending"), false), ("b", Some("ending"), true)], &["delete b"]);
    }

    #[test]
    fn mirror_pod_is_owned_by_node() {
        let node = json!({"metadata": {"name": "n", "uid": "node-uid"}});
        let mirror = mirror(&pod("a", json!({HASH_ANNOTATION: "1"}), false), &node);
        assert_eq!(mirror["metadata"]["annotations"][MIRROR_ANNOTATION], "1");
        assert_eq!(mirror["metadata"]["ownerReferences"][0]["uid"], "node-uid");
        assert!(
            mirror["metadata"].get("uid").is_none(),
            "the API server assigns the mirror pod's UID"
        );
    }
}

//! Creates the `default` ServiceAccount and the root CA ConfigMap in every namespace.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::BoxFuture;
use kontiki_api::resources::{CONFIG_MAPS, SERVICE_ACCOUNTS};
use kontiki_client::{Error, Patch, reflector::ObjectKey};
use kontiki_host::reload::RELOAD_POLL_INTERVAL;
use serde::Deserialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    model::{Meta, objects},
    run::{self, ReconcileResult},
};

context!(Context reads service_accounts, config_maps, namespaces);

const DEFAULT_SERVICE_ACCOUNT: &str = "default";
/// Name of the ConfigMap that holds the CA certificate in each namespace.
pub const ROOT_CA: &str = "kube-root-ca.crt";
/// The identity that writes that ConfigMap.
pub(crate) const ROOT_CA_PUBLISHER: &str = "root-ca-cert-publisher";
const CA_KEY: &str = "ca.crt";

/// A ConfigMap of which only the CA certificate is decoded.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ConfigMap {
    pub metadata: Meta,
    pub data: RootCa,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct RootCa {
    /// PEM-encoded; empty if the key is absent.
    #[serde(rename = "ca.crt")]
    pub certificate: String,
}

objects!(ConfigMap);

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("serviceaccount");
    run::enqueue_changed(&context.namespaces, &queue);
    let service_account_queue = Arc::clone(&queue);
    let config_map_queue = Arc::clone(&queue);
    context.service_accounts.on_old_and_new(move |service_account| {
        service_account_queue.add(ObjectKey::new("", service_account.metadata.namespace.clone()));
    });
    let republish = enqueue_on_new_ca(
        Arc::clone(context),
        context.options.root_ca.current(),
        Arc::clone(&queue),
    );
    tokio::spawn(cancel.clone().run_until_cancelled_owned(republish));
    context.config_maps.on_old_and_new(move |config_map| {
        config_map_queue.add(ObjectKey::new("", config_map.metadata.namespace.clone()));
    });
    run::controller(context, &queue, "serviceaccount", cancel, reconcile)
}

/// Enqueues every namespace whenever the CA file changes.
async fn enqueue_on_new_ca(context: Arc<Context>, mut published: Arc<String>, queue: run::Queue) {
    loop {
        tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
        let current = context.options.root_ca.current();
        if current != published {
            published = current;
            context
                .namespaces
                .list()
                .iter()
                .for_each(|namespace| queue.add(namespace.metadata.key()));
        }
    }
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let name = &key.name;
    let active = context
        .namespaces
        .get("", name)
        .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none());
    if !active {
        return Ok(None);
    }
    // Attempt both the ServiceAccount and the ConfigMap: if a quota rejects one, pods still need
    // the other.
    let service_account = create_service_account(&context, name).await;
    publish_root_ca(&context, name).await.and(service_account).map(|()| None)
}

async fn create_service_account(context: &Context, namespace: &str) -> Result<(), Error> {
    if context.service_accounts.get(namespace, DEFAULT_SERVICE_ACCOUNT).is_some() {
        return Ok(());
    }
    let service_account = json!({
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": { "name": DEFAULT_SERVICE_ACCOUNT },
    });
    ignore_already_exists(
        context.client().create::<()>(SERVICE_ACCOUNTS, namespace, &service_account).await,
    )
}

async fn publish_root_ca(context: &Context, name: &str) -> Result<(), Error> {
    let client = context.client().for_controller(ROOT_CA_PUBLISHER);
    let root_ca = context.options.root_ca.recent();
    let certificate: &String = &root_ca;
    match context.config_maps.get(name, ROOT_CA) {
        Some(existing) if existing.data.certificate == *certificate => {}
        Some(_) => {
            let patch = Patch::Merge(json!({ "data": { CA_KEY: certificate } }));
            client.patch::<()>(CONFIG_MAPS, name, ROOT_CA, None, patch).await?;
        }
        None => {
            let description = "Contains a CA bundle that can be used to verify the kube-apiserver \
                               when using internal endpoints such as the internal service IP or \
                               kubernetes.default.svc. No other usage is guaranteed across \
                               distributions of Kubernetes clusters.";
            let config_map = json!({
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "metadata": {
                    "name": ROOT_CA,
                    "annotations": { "kubernetes.io/description": description },
                },
                "data": BTreeMap::from([(CA_KEY, certificate)]),
            });
            ignore_already_exists(client.create::<()>(CONFIG_MAPS, name, &config_map).await)?;
        }
    }
    Ok(())
}

/// Treats AlreadyExists (a concurrent create) and a terminating namespace as success.
fn ignore_already_exists(created: Result<(), Error>) -> Result<(), Error> {
    match created {
        Err(error) if !error.is_already_exists() && !error.is_namespace_terminating() => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn root_ca_is_published_when_service_account_creation_is_forbidden() {
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "n"}});
        let responses = [(
            "/api/v1/namespaces/n/serviceaccounts",
            json!({"kind": "Status", "code": 403, "reason": "Forbidden"}),
        )];
        let is_created = |config_map: &Value| !config_map.is_null();
        testing::run_until_object_matches(
            &[start],
            [namespace],
            responses,
            ("v1/configmaps", "n/kube-root-ca.crt"),
            is_created,
        )
        .await;
    }
}

//! Tasks that maintain a server's own certificates, server list and API records.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use jiff::Timestamp;
use kontiki_api::resources::{NAMESPACES, NODES, STORAGE_CLASSES};
use kontiki_client::{Patch, https::HttpsTransport};
use kontiki_controllers::ingress::CLASSLESS_ANNOTATION;
use kontiki_node::sleep_with_jitter;
use serde_json::{Value, json};

use crate::{
    operator,
    protocol::Role,
    records::{self, NodeRecord},
    routes,
    server::{CreatedCluster, ServerContext},
    state::{self, Phase},
    token,
};

const LOCAL_SYNC_INTERVAL: Duration = Duration::from_millis(500);
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(30);
const API_SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// Lifetime of the tokens that the first server prints.
const FIRST_TOKENS_TTL: Duration = Duration::from_hours(24);
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// Signs new certificates when they are due, a rotation is requested, or the server list in the
/// admin kubeconfig changes. Needs no quorum.
pub async fn renew_certificates(context: Arc<ServerContext>) {
    let server = &context.server;
    let mut kubeconfig_servers = server.server_urls();
    loop {
        let requested = context.rotation.lock().clone();
        let applied = server.state.get().rotation;
        let rotation = requested.unwrap_or_else(|| applied.clone());
        let is_due = server.validity.lock().needs_renewal(Timestamp::now());
        let servers = server.server_urls();
        if is_due || rotation != applied || servers != kubeconfig_servers {
            let renewed = server
                .sign_certificates()
                .and_then(|()| server.state.update(|state| state.rotation = rotation));
            let has_failed = renewed.is_err();
            context.report_result("renew the certificates", renewed);
            if has_failed {
                kontiki_kubelet::metrics::count_renewal_failure();
                sleep_with_jitter(RENEWAL_RETRY_DELAY).await;
            } else {
                kubeconfig_servers = servers;
                tracing::info!("renewed the server's certificates");
            }
        }
        sleep_with_jitter(LOCAL_SYNC_INTERVAL).await;
    }
}

/// Keeps the voters' addresses in the state file, and gives them to the server's agent.
pub async fn sync_server_list(context: Arc<ServerContext>, agent: Option<Arc<HttpsTransport>>) {
    loop {
        let voters =
            routes::local_members(&context).into_iter().filter(|member| !member.is_learner);
        let servers: Vec<_> = voters.map(|member| member.peer.ip()).collect();
        if !servers.is_empty() {
            let save_result = context.server.state.update(|state| state.servers = servers);
            let agent_result = agent
                .as_ref()
                .map_or(Ok(()), |agent| agent.set_servers(&context.server.server_urls()));
            context.report_result(
                "save the list of servers",
                save_result.and(agent_result.map_err(Into::into)),
            );
        }
        sleep_with_jitter(LOCAL_SYNC_INTERVAL).await;
    }
}

/// Finishes the setup of a new cluster, polls for certificate rotation requests, and keeps the
/// server's record and its Node's role label up to date.
pub async fn publish(context: Arc<ServerContext>, has_node: bool, on_created: fn(&CreatedCluster)) {
    let mut published = None;
    let mut needs_label = has_node;
    loop {
        let sync = async {
            super::pod_network::sync(&context).await?;
            super::load_balancer_pool::apply_flag(&context).await?;
            if context.server.state.get().phase == Phase::Creating {
                on_created(&finish_cluster_setup(&context).await?);
            }
            *context.rotation.lock() = Some(records::read_rotation_id(&context.client).await?);
            // Read the rotation ID before the expiry. The ID is saved only after the new
            // certificates, so it is never published with an outdated expiry.
            let rotation = context.server.state.get().rotation;
            let expires = context.server.validity.lock().not_after;
            let current = (rotation.clone(), expires);
            if published.as_ref() != Some(&current) {
                publish_record(&context, &rotation, expires).await?;
                published = Some(current);
            }
            needs_label = needs_label && !label_node(&context).await?;
            Ok(())
        };
        let result = sync.await;
        context.report_result("update this server's records", result);
        sleep_with_jitter(API_SYNC_INTERVAL).await;
    }
}

/// Creates the default StorageClass and the first tokens, and lets the built-in ingress serve
/// Ingresses without a class. Runs only once, so that the operator can undo each.
async fn finish_cluster_setup(context: &ServerContext) -> Result<CreatedCluster> {
    let class = default_storage_class();
    match context.client.create::<Value>(STORAGE_CLASSES, "", &class).await {
        Err(error) if !error.is_already_exists() => return Err(error.into()),
        _ => {}
    }
    let classless =
        Patch::Merge(json!({ "metadata": { "annotations": { CLASSLESS_ANNOTATION: "true" } } }));
    context.client.patch::<Value>(NAMESPACES, "", "kube-system", None, classless).await?;
    let ca = context.server.ca_certificate()?;
    let create =
        |role| operator::create_token(&context.client, &ca, role, Some(FIRST_TOKENS_TTL), None);
    let created = CreatedCluster {
        url: context.server.url(),
        server_token: create(Role::Server).await?,
        agent_token: create(Role::Agent).await?,
        backups: context.backups.status(),
    };
    context.server.state.update(|state| state.phase = Phase::Member)?;
    Ok(created)
}

async fn publish_record(context: &ServerContext, rotation: &str, expires: Timestamp) -> Result<()> {
    let state = context.server.state.get();
    let stored = records::get::<NodeRecord>(&context.client, &state.name).await?;
    let record = NodeRecord {
        role: Role::Server,
        address: state.address(),
        name: state.name,
        joined: stored.as_ref().map_or_else(Timestamp::now, |(record, _)| record.joined),
        expires: Some(expires),
        rotation: rotation.to_owned(),
        secret_hash: token::hash(&state::node_secret(&context.server.options.directory())?),
    };
    records::put(&context.client, &record, stored.as_ref().map(|(_, version)| version.as_str()))
        .await
}

/// Sets the role label, which a kubelet may not set itself. Returns false while the Node does not
/// exist.
async fn label_node(context: &ServerContext) -> Result<bool> {
    let patch = Patch::Merge(json!({ "metadata": { "labels": { CONTROL_PLANE_LABEL: "" } } }));
    match context.client.patch::<Value>(NODES, "", &context.server.name(), None, patch).await {
        Err(error) if error.is_not_found() => Ok(false),
        patched => Ok(patched.map(|_| true)?),
    }
}

/// The default StorageClass, whose volumes are directories on the node of the first consumer.
#[must_use]
pub fn default_storage_class() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {
            "name": "standard",
            "annotations": { "storageclass.kubernetes.io/is-default-class": "true" },
        },
        "provisioner": "kontiki.io/local",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    })
}

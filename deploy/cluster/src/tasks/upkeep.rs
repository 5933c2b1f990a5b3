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
    server::{Created, Running},
    state::{self, Phase},
    token,
};

const LOCAL_INTERVAL: Duration = Duration::from_millis(500);
const RENEWAL_BACKOFF: Duration = Duration::from_secs(30);
const API_INTERVAL: Duration = Duration::from_secs(2);
/// Lifetime of the tokens that the first server prints.
const FIRST_TOKENS_TTL: Duration = Duration::from_hours(24);
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// Signs new certificates when they are due, a rotation is requested, or the server list in the
/// admin kubeconfig changes. Needs no quorum.
pub async fn renew_certificates(running: Arc<Running>) {
    let server = &running.server;
    let mut listed = server.server_urls();
    loop {
        let requested = running.rotation.lock().clone();
        let done = server.state.get().rotation;
        let rotation = requested.unwrap_or_else(|| done.clone());
        let is_due = server.validity.lock().needs_renewal(Timestamp::now());
        let servers = server.server_urls();
        if is_due || rotation != done || servers != listed {
            let renewed = server
                .sign_certificates()
                .and_then(|()| server.state.update(|state| state.rotation = rotation));
            let has_failed = renewed.is_err();
            running.report_result("renew the certificates", renewed);
            if has_failed {
                kontiki_kubelet::metrics::renewal_failed();
                sleep_with_jitter(RENEWAL_BACKOFF).await;
            } else {
                listed = servers;
                tracing::info!("renewed the server's certificates");
            }
        }
        sleep_with_jitter(LOCAL_INTERVAL).await;
    }
}

/// Keeps the voters' addresses in the state file, and gives them to the server's agent.
pub async fn sync_server_list(running: Arc<Running>, agent: Option<Arc<HttpsTransport>>) {
    loop {
        let voters = routes::of_store(&running).into_iter().filter(|member| !member.is_learner);
        let servers: Vec<_> = voters.map(|member| member.peer.ip()).collect();
        if !servers.is_empty() {
            let saved = running.server.state.update(|state| state.servers = servers);
            let shared = agent
                .as_ref()
                .map_or(Ok(()), |agent| agent.set_servers(&running.server.server_urls()));
            running
                .report_result("save the list of servers", saved.and(shared.map_err(Into::into)));
        }
        sleep_with_jitter(LOCAL_INTERVAL).await;
    }
}

/// Finishes the setup of a new cluster, polls for certificate rotation requests, and keeps the
/// server's record and its Node's role label up to date.
pub async fn publish(running: Arc<Running>, has_node: bool, on_created: fn(&Created)) {
    let mut published = None;
    let mut needs_label = has_node;
    loop {
        let sync = async {
            super::pod_network::sync(&running).await?;
            if running.server.state.get().phase == Phase::Creating {
                on_created(&complete_cluster(&running).await?);
            }
            *running.rotation.lock() = Some(records::rotation(&running.client).await?);
            // Read the rotation ID before the expiry. The ID is saved only after the new
            // certificates, so it is never published with an outdated expiry.
            let current =
                (running.server.state.get().rotation, running.server.validity.lock().not_after);
            if published.as_ref() != Some(&current) {
                publish_record(&running, &current.0, current.1).await?;
                published = Some(current);
            }
            needs_label = needs_label && !label_node(&running).await?;
            Ok(())
        };
        let result = sync.await;
        running.report_result("update this server's records", result);
        sleep_with_jitter(API_INTERVAL).await;
    }
}

/// Creates the default StorageClass and the first tokens, and lets the built-in ingress serve
/// Ingresses without a class. Runs only once, so that the operator can undo each.
async fn complete_cluster(running: &Running) -> Result<Created> {
    let class = default_storage_class();
    match running.client.create::<Value>(STORAGE_CLASSES, "", &class).await {
        Err(error) if !error.is_already_exists() => return Err(error.into()),
        _ => {}
    }
    let classless =
        Patch::Merge(json!({ "metadata": { "annotations": { CLASSLESS_ANNOTATION: "true" } } }));
    running.client.patch::<Value>(NAMESPACES, "", "kube-system", None, classless).await?;
    let ca = running.server.ca_certificate()?;
    let create =
        |role| operator::create_token(&running.client, &ca, role, Some(FIRST_TOKENS_TTL), None);
    let created = Created {
        url: running.server.url(),
        server_token: create(Role::Server).await?,
        agent_token: create(Role::Agent).await?,
        backups: running.backups.status(),
    };
    running.server.state.update(|state| state.phase = Phase::Member)?;
    Ok(created)
}

async fn publish_record(running: &Running, rotation: &str, expires: Timestamp) -> Result<()> {
    let state = running.server.state.get();
    let stored = records::get::<NodeRecord>(&running.client, &state.name).await?;
    let record = NodeRecord {
        role: Role::Server,
        address: state.address(),
        name: state.name,
        joined: stored.as_ref().map_or_else(Timestamp::now, |(record, _)| record.joined),
        expires: Some(expires),
        rotation: rotation.to_owned(),
        secret_hash: token::hash(&state::node_secret(&running.server.options.directory())?),
    };
    records::put(&running.client, &record, stored.as_ref().map(|(_, version)| version.as_str()))
        .await
}

/// Sets the role label, which a kubelet may not set itself. Returns false while the Node does not
/// exist.
async fn label_node(running: &Running) -> Result<bool> {
    let patch = Patch::Merge(json!({ "metadata": { "labels": { CONTROL_PLANE_LABEL: "" } } }));
    match running.client.patch::<Value>(NODES, "", &running.server.name(), None, patch).await {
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

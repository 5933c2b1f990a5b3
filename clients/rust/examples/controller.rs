//! A small controller: each Deployment with the label `expose=PORT` gets a Service of the same name
//! on that port.
//!
//! The Deployment owns its Service, so the garbage collector deletes both together.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use futures::TryStreamExt;
use k8s_openapi::api::apps::v1::Deployment;
use kontiki_client::grpc::{
    self, Change, Client,
    proto::{ApplyRequest, ListRequest, Object, Outcome, WriteOptions},
};
use serde_json::json;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::from_kubeconfig(None, None)?;
    // Optional: the client does this in the background.
    if client.discover_servers().await.is_ok() {
        println!("servers: {}", client.servers().join(", "));
    }
    let resource = Some(grpc::resource("apps/v1", "deployments", ""));
    let mut changes = client.list_and_watch(ListRequest {
        resource,
        label_selector: "expose".to_owned(),
        ..Default::default()
    });

    // The latest version of each Deployment that has to be reconciled, by UID.
    let mut pending = BTreeMap::new();
    loop {
        tokio::select! {
            change = changes.try_next() => match change?.context("the watch has ended")? {
                Change::Listed(objects) => pending = objects.iter().map(decode_with_uid).collect::<Result<_>>()?,
                Change::Applied(object) => pending.extend([decode_with_uid(&object)?]),
                Change::Deleted(object) => drop(pending.remove(&decode_with_uid(&object)?.0)),
            },
            () = tokio::time::sleep(RETRY_INTERVAL), if !pending.is_empty() => {}
        }
        for (uid, deployment) in std::mem::take(&mut pending) {
            if let Err(error) = reconcile(&client, &deployment).await {
                eprintln!(
                    "deployment/{}: {error:#}",
                    deployment.metadata.name.as_deref().unwrap_or_default()
                );
                // Apply is idempotent, so it is safe to repeat even if its result is unknown.
                if error.downcast_ref().is_some_and(grpc::Error::is_transient) {
                    pending.insert(uid, deployment);
                }
            }
        }
    }
}

fn decode_with_uid(object: &Object) -> Result<(String, Deployment)> {
    let deployment: Deployment = grpc::from_object(object)?;
    Ok((deployment.metadata.uid.clone().unwrap_or_default(), deployment))
}

async fn reconcile(client: &Client, deployment: &Deployment) -> Result<()> {
    let metadata = &deployment.metadata;
    let label = metadata.labels.as_ref().and_then(|labels| labels.get("expose"));
    let port: u16 = label
        .and_then(|port| port.parse().ok())
        .context("the label `expose` is not a port number")?;
    let selector = deployment.spec.as_ref().and_then(|spec| spec.selector.match_labels.as_ref());
    let owner = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "name": metadata.name,
        "uid": metadata.uid,
    });
    // If the request omits `resource`, the server infers it from the object's apiVersion and kind.
    let object = Some(grpc::to_object(&json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": metadata.name,
            "namespace": metadata.namespace,
            "ownerReferences": [owner],
        },
        "spec": { "selector": selector, "ports": [{ "port": port }] },
    }))?);
    let options = Some(WriteOptions { field_manager: "expose".to_owned(), ..Default::default() });
    let response =
        client.apply(ApplyRequest { object, options, force: true, ..Default::default() }).await?;
    if response.outcome() != Outcome::Unchanged {
        println!("service/{} has port {port}", metadata.name.as_deref().unwrap_or_default());
    }
    Ok(())
}

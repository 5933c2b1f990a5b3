//! Creates a Deployment, watches it until its pods are ready, and deletes it.

use futures::TryStreamExt;
use kontiki_client::grpc::{
    self, Client,
    proto::{CreateRequest, DeleteRequest, WatchRequest},
};
use serde_json::{Value, json};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::from_kubeconfig(None, None)?;
    let deployments = Some(grpc::resource("apps/v1", "deployments", client.namespace()));

    let object = Some(grpc::to_object(&json!({
        "metadata": { "name": "web" },
        "spec": {
            "replicas": 2,
            "selector": { "matchLabels": { "app": "web" } },
            "template": {
                "metadata": { "labels": { "app": "web" } },
                "spec": { "containers": [{ "name": "nginx", "image": "nginx:1.21" }] },
            },
        },
    }))?);
    client
        .create(CreateRequest { resource: deployments.clone(), object, ..Default::default() })
        .await?;
    println!("created");

    let field_selector = "metadata.name=web".to_owned();
    let mut events = client
        .watch(WatchRequest { resource: deployments.clone(), field_selector, ..Default::default() })
        .await?;
    while let Some(event) = events.try_next().await? {
        let deployment: Value = grpc::from_object(&event.object.unwrap_or_default())?;
        let ready = deployment["status"]["readyReplicas"].as_i64().unwrap_or(0);
        println!("{ready} of 2 ready");
        if ready == 2 {
            break;
        }
    }

    client
        .delete(DeleteRequest {
            resource: deployments,
            name: "web".to_owned(),
            ..Default::default()
        })
        .await?;
    println!("deleted");
    Ok(())
}

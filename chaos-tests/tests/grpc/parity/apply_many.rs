//! `ApplyMany` returns the same results as applying its objects sequentially.

use anyhow::{Context, Result, bail, ensure};
use futures::{SinkExt, TryStreamExt};
use kontiki_proto::api::{self as pb, apply_many_response::Result as Applied};
use serde_json::{Value, json};

use super::cases::{crd, grant, object};
use crate::grpc::server::{
    Server, apply_request, audited, json_object, kubernetes_status, request, resource, wait,
};

const NAMESPACE: &str = "many";

pub async fn check(server: &Server) -> Result<()> {
    order(server).await?;
    credentials(server).await
}

fn map(name: &str, value: &str) -> Value {
    object("v1", "ConfigMap", NAMESPACE, name, json!({ "data": { "key": value } }))
}

/// The outcome's name, or the HTTP code of the error.
fn result(response: &pb::ApplyManyResponse) -> Result<String> {
    match &response.result {
        Some(Applied::Applied(written)) => Ok(written.outcome().as_str_name().to_owned()),
        Some(Applied::Error(error)) => Ok(kubernetes_status(error)?["code"].to_string()),
        None => bail!("no result"),
    }
}

async fn order(server: &Server) -> Result<()> {
    let gadget = object("example.com/v1", "Gadget", NAMESPACE, "g", json!({}));
    let spec = json!({
        "serviceAccountName": "robot",
        "containers": [{ "name": "main", "image": "tiny:1" }],
    });
    let mut objects = vec![
        (map("early", "1"), "404"),
        (object("v1", "Namespace", "", NAMESPACE, json!({})), "CREATED"),
        (map("early", "1"), "CREATED"),
        (gadget.clone(), "404"),
        (crd("gadgets", "Gadget"), "CREATED"),
        (gadget.clone(), "CREATED"),
        (gadget, "UNCHANGED"),
        (object("v1", "ServiceAccount", NAMESPACE, "robot", json!({})), "CREATED"),
        (object("v1", "Pod", NAMESPACE, "pod", json!({ "spec": spec })), "CREATED"),
        (map("Not Valid", "1"), "422"),
        (map("huge", &"x".repeat(5 << 20)), "413"),
        (object("v1", "ConfigMap", "", "homeless", json!({})), "400"),
        (json!([]), "400"),
    ];
    objects.extend((2..20).map(|number| (map("early", &number.to_string()), "UPDATED")));
    objects.extend((0..200).map(|number| (map(&format!("map-{number}"), "1"), "CREATED")));
    let requests: Vec<_> = objects.iter().map(|(object, _)| apply_request(object)).collect();
    let responses = server
        .resources()
        .apply_many(audited("admin", "many", futures::stream::iter(requests)))
        .await?;
    let responses: Vec<_> = responses.into_inner().try_collect().await?;
    ensure!(responses.len() == objects.len(), "{} responses", responses.len());
    for (index, (response, (_, expected))) in responses.iter().zip(&objects).enumerate() {
        ensure!(
            response.index == index as u64 && result(response)? == *expected,
            "expected {expected}: {response:?}"
        );
    }
    ensure!(
        server.get_json("/api/v1/namespaces/many/configmaps/early").await?["data"]["key"] == "19"
    );
    let event = server.audit_event(&format!("many-{}", objects.len() - 1)).await?;
    ensure!(event["verb"] == "patch" && event["objectRef"]["name"] == "map-199", "{event}");
    Ok(())
}

/// Each object of an open stream is authenticated and authorized when it arrives.
async fn credentials(server: &Server) -> Result<()> {
    let mut client = server.resources();
    let token = pb::CreateRequest {
        resource: Some(resource("v1 serviceaccounts/token", NAMESPACE)),
        object: Some(json_object(&json!({}))),
        name: "robot".into(),
        ..Default::default()
    };
    let issued =
        client.create(request("admin", token)).await?.into_inner().object.context("no token")?;
    let issued: Value = serde_json::from_slice(&issued.json)?;
    let (mut requests, stream) = futures::channel::mpsc::channel(1);
    let token = issued["status"]["token"].as_str().context("no token")?;
    let mut responses = client.apply_many(request(token, stream)).await?.into_inner();
    let mut apply = async |object: Value| {
        requests.send(apply_request(&object)).await?;
        result(&responses.message().await?.context("the stream has ended")?)
    };
    ensure!(apply(map("early", "19")).await? == "403");
    let [role, mut binding] = grant(
        NAMESPACE,
        &json!({ "apiGroups": [""], "resources": ["configmaps"], "verbs": ["patch"] }),
    );
    binding["subjects"] = json!([{ "kind": "ServiceAccount", "name": "robot" }]);
    server.apply([role, binding]).await?;
    ensure!(apply(map("early", "19")).await? == "UNCHANGED");
    let resource = Some(resource("v1 serviceaccounts", NAMESPACE));
    client
        .delete(request(
            "admin",
            pb::DeleteRequest { resource, name: "robot".into(), ..Default::default() },
        ))
        .await?;
    wait("the token is rejected", async || {
        let result = apply(map("early", "19")).await?;
        ensure!(result == "401", "{result}");
        Ok(())
    })
    .await
}

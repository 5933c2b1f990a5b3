//! Tests of the handlers through the full request path, with an in-memory store.
#![allow(clippy::unwrap_used)]

mod apply;
mod classes;
mod connections;
mod deletions;
mod encodings;
mod events;
mod identity;
mod lost_responses;
mod metrics;
mod pod_status;
mod reads;
mod services;
mod startup;
mod watches;
mod writes;

use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::{
    service::Handle,
    testing::{self, BufferedResponse},
};

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

fn config_map(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name },
        "data": { "k": "v" },
    })
}

async fn post(handle: &Handle, path: &str, body: &Value) -> BufferedResponse {
    testing::send(handle, Method::POST, path, &[], body.to_string()).await
}

/// Starts a server with the named ConfigMaps.
async fn with_config_maps(names: &[&str]) -> Handle {
    let handle = testing::server().await;
    for name in names {
        assert_eq!(
            post(&handle, CONFIG_MAPS_PATH, &config_map(name)).await.code,
            StatusCode::CREATED
        );
    }
    handle
}

async fn get(handle: &Handle, path: &str) -> BufferedResponse {
    testing::send(handle, Method::GET, path, &[], "").await
}

fn names(list: &Value) -> Vec<&str> {
    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["metadata"]["name"].as_str().unwrap())
        .collect()
}

fn version(object: &Value) -> i64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

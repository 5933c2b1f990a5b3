//! The load balancer's writes of a Service's status and events.

use anyhow::Result;
use kontiki_api::resources::SERVICES;
use kontiki_client::{
    Patch,
    events::{EventType, ObjectReference, Recorder},
};
use kontiki_controllers::load_balancer::Service;
use serde_json::{Value, json};

use crate::server::ServerContext;

/// Applies a strategic merge patch. Returns false if the Service has changed or is gone.
pub async fn patch_status(
    context: &ServerContext,
    service: &Service,
    status: Value,
) -> Result<bool> {
    let meta = &service.metadata;
    // A plan from a stale cache must not overwrite a newer record of the Service's ports.
    let patch = Patch::Strategic(json!({
        "metadata": { "resourceVersion": meta.resource_version },
        "status": status,
    }));
    let client = &context.client;
    match client.patch::<Value>(SERVICES, &meta.namespace, &meta.name, Some("status"), patch).await
    {
        Ok(_) => Ok(true),
        Err(error) if error.is_not_found() || error.is_conflict() => Ok(false),
        Err(error) => Err(anyhow::Error::from(error).context(meta.key().to_string())),
    }
}

pub fn warn(recorder: &Recorder, service: &Service, reason: &str, message: &str) {
    let meta = &service.metadata;
    let object = ObjectReference {
        api_version: SERVICES.api_version(),
        kind: SERVICES.kind.to_owned(),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        ..ObjectReference::default()
    };
    recorder.event(&object, EventType::Warning, reason, message);
}

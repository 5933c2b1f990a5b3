//! Installs the CRDs and the roles of the Vertical Pod Autoscaler, if its admission plugin is
//! enabled.
//!
//! Invariant: existing CRDs are never overwritten, so a CRD that an administrator installed or
//! changed is preserved.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http::Method;
use kontiki_api::{
    registry,
    resources::{CUSTOM_RESOURCE_DEFINITIONS, ResourceKey},
};
use kontiki_backoff::Exponential;
use kontiki_vpa::{AUTOSCALERS, CHECKPOINTS};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{RETRY_DELAY, ensure_until_done, roles, send};
use crate::{admission::VERTICAL_AUTOSCALER, lasting_failures, service::Handle};

/// How long readiness waits for the installation, which an unavailable admission webhook can block.
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);
const CREATE_BACKOFF: Exponential = Exponential::new(RETRY_DELAY, Duration::from_secs(30));

const CRDS: [(ResourceKey, &str); 2] = [
    (AUTOSCALERS, include_str!("autoscalers.yaml")),
    (CHECKPOINTS, include_str!("checkpoints.yaml")),
];

const ROLES: &str = "\
role kontiki:vpa-reader part-of:admin part-of:edit part-of:view
  autoscaling.k8s.io | verticalpodautoscalers verticalpodautoscalers/status verticalpodautoscalercheckpoints | get list watch
role kontiki:vpa-editor part-of:admin part-of:edit
  autoscaling.k8s.io | verticalpodautoscalers | create delete deletecollection patch update
";

/// Starts the installation, and recreates deleted CRDs until `cancel`. Returns when the CRDs are
/// served, or after a timeout.
pub async fn start(handle: &Handle, cancel: &CancellationToken) {
    let settings = &handle.server().options.settings;
    let is_listed = |plugins: &[String]| plugins.iter().any(|name| name == VERTICAL_AUTOSCALER);
    if !is_listed(&settings.enabled_plugins) || is_listed(&settings.disabled_plugins) {
        return;
    }
    let caches = &handle.server().storage.caches;
    let mut changes = caches.changes_of(&[CUSTOM_RESOURCE_DEFINITIONS]);
    tokio::spawn(cancel.clone().run_until_cancelled_owned(maintain_crds(handle.clone())));
    let owned_handle = handle.clone();
    let owned_cancel = cancel.clone();
    tokio::spawn(async move {
        let roles = roles::parse(ROLES.lines());
        join_all(
            roles
                .iter()
                .map(|(key, role)| ensure_until_done(&owned_handle, key, role, &owned_cancel)),
        )
        .await;
    });
    let served = async {
        while CRDS.iter().any(|(key, _)| caches.custom.table().stored(&crd_name(key)).is_none()) {
            changes.changed().await;
        }
    };
    if matches!(
        cancel.run_until_cancelled(tokio::time::timeout(READINESS_TIMEOUT, served)).await,
        Some(Err(_))
    ) {
        tracing::warn!(
            "the CRDs of the Vertical Pod Autoscaler are not served yet; retrying in the background"
        );
    }
}

fn crd_name(key: &ResourceKey) -> String {
    format!("{}.{}", key.plural, key.group)
}

async fn maintain_crds(handle: Handle) {
    let Some(resource) = registry::find_by_key(&CUSTOM_RESOURCE_DEFINITIONS) else { return };
    let storage = &handle.server().storage;
    let mut changes = storage.caches.changes_of(&[CUSTOM_RESOURCE_DEFINITIONS]);
    let mut backoff = CREATE_BACKOFF.start();
    loop {
        let missing = CRDS
            .iter()
            .filter(|(key, _)| storage.get_cached(resource, "", &crd_name(key)).is_err());
        let creations: Vec<_> = missing.map(|(_, manifest)| create(&handle, manifest)).collect();
        if let Some(error) = join_all(creations).await.into_iter().find_map(Result::err) {
            lasting_failures::VPA_CRDS.fail("", &error);
            let delay = backoff.next_delay();
            if delay == CREATE_BACKOFF.max {
                tracing::warn!(
                    message = format!("{error:#}"),
                    "cannot create a CRD of the Vertical Pod Autoscaler"
                );
            }
            tokio::time::sleep(delay.mul_f64(rand::random_range(0.5..1.5))).await;
        } else {
            lasting_failures::VPA_CRDS.resolve("");
            backoff.reset();
            changes.changed().await;
        }
    }
}

/// Creates a CRD and removes its spec from `managedFields`, so that a server-side apply of the
/// upstream CRD does not conflict.
async fn create(handle: &Handle, manifest: &str) -> anyhow::Result<()> {
    let crd = kontiki_yaml::decode(manifest.as_bytes()).map_err(anyhow::Error::msg)?.value;
    let name = crd["metadata"]["name"].as_str().unwrap_or_default();
    let path = CUSTOM_RESOURCE_DEFINITIONS.path("", name);
    let created = send(
        handle,
        Method::POST,
        &CUSTOM_RESOURCE_DEFINITIONS.path("", ""),
        Bytes::from(crd.to_string()),
    )
    .await?;
    if created.status != 201 {
        return created.ok_or_conflict();
    }
    // Keep one `managedFields` entry. Without any, the first apply would attribute every field to
    // the manager `before-first-apply`.
    let owner = json!({
        "manager": "kontiki",
        "operation": "Update",
        "apiVersion": crd["apiVersion"],
        "fieldsType": "FieldsV1",
        "fieldsV1": { "f:metadata": { "f:annotations": { ".": {} } } },
    });
    let patch = json!({ "metadata": { "managedFields": [owner] } });
    send(handle, Method::PATCH, &path, Bytes::from(patch.to_string())).await?.ok_or_conflict()
}

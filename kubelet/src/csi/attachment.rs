//! Waits until a volume is attached to the node. A controller requests the attachment from the
//! driver and records it in the node's status.

use std::{collections::HashMap, time::Duration};

use anyhow::{Result, anyhow, bail};
use kontiki_api::object::Metadata;
use kontiki_api::resources::VOLUME_ATTACHMENTS;
use serde::Deserialize;
use tonic::Code;

use super::{Csi, VolumeSpec};

/// Timeout for a volume to attach, as in Kubernetes.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(123);
/// Timeout for reporting the volume as in use to the API server.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default, Deserialize)]
#[serde(default)]
struct VolumeAttachment {
    metadata: Metadata,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    /// The publish context to pass to the driver's node service.
    attachment_metadata: HashMap<String, String>,
    attach_error: AttachError,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AttachError {
    /// A gRPC status code.
    error_code: Option<i32>,
}

impl Csi {
    /// Waits until the volume is attached.
    pub(super) async fn wait_for_attachment(&self, volume_spec: &VolumeSpec) -> Result<()> {
        let name = volume_spec.unique_name();
        let mut node_watcher = self.node_watcher.clone();
        let attached = async {
            while !node_watcher.current().has_attached(&name) {
                node_watcher.changed().await;
            }
        };
        tokio::time::timeout(ATTACH_TIMEOUT, attached)
            .await
            .map_err(|_| anyhow!("context deadline exceeded"))
    }

    /// Whether the attachment failed because the node has reached the driver's attach limit.
    pub(super) async fn is_attach_limit_reached(&self, volume_spec: &VolumeSpec) -> bool {
        let found = self
            .client
            .get::<VolumeAttachment>(
                VOLUME_ATTACHMENTS,
                "",
                &volume_spec.attachment_name(&self.node),
            )
            .await;
        found.is_ok_and(|attachment| {
            attachment.status.attach_error.error_code == Some(i32::from(Code::ResourceExhausted))
        })
    }

    /// Marks the volume as in use, so that the attach/detach controller does not detach it. Returns
    /// the attachment's publish context.
    pub(super) async fn mark_in_use(
        &self,
        volume_spec: &VolumeSpec,
    ) -> Result<HashMap<String, String>> {
        self.health.set_volume_in_use(&volume_spec.unique_name(), true);
        self.health.wait_until_reported(REPORT_TIMEOUT).await;
        let found = self
            .client
            .get::<VolumeAttachment>(
                VOLUME_ATTACHMENTS,
                "",
                &volume_spec.attachment_name(&self.node),
            )
            .await;
        let attachment = found?;
        if attachment.metadata.deletion_timestamp.is_some() {
            bail!("volume attachment is being deleted");
        }
        Ok(attachment.status.attachment_metadata)
    }
}

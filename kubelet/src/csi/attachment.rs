//! Waits until a volume is attached to the node. A controller requests the attachment from the driver and records it in the
//! node's status.

use std::{collections::HashMap, time::Duration};

use kontiki_api::resources::VOLUME_ATTACHMENTS;
use serde::Deserialize;
use tonic::Code;

use super::{Csi, VolumeSpec};

/// How long a volume may take, as Kubernetes has it.
const DEADLINE: Duration = Duration::from_secs(123);
/// How long the API server may take to hear that the volume is about to be used.
const TOLD_MAX: Duration = Duration::from_secs(10);

#[derive(Default, Deserialize)]
#[serde(default)]
struct VolumeAttachment {
    metadata: Metadata,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    /// What the driver wants to hear again on the node.
    attachment_metadata: HashMap<String, String>,
    /// Why it could not be attached.
    attach_error: AttachError,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AttachError {
    /// As gRPC has them.
    error_code: Option<i32>,
}

impl Csi {
    /// Waits until the volume is attached.
    pub(super) async fn until_attached(&self, wanted: &VolumeSpec) -> Result<(), String> {
        let name = wanted.unique_name();
        let mut own = self.own.clone();
        let is_there = async {
            while !own.now().has_attached(&name) {
                own.changed().await;
            }
        };
        tokio::time::timeout(DEADLINE, is_there).await.map_err(|_| "context deadline exceeded".to_owned())
    }

    /// Whether it is not attached because the node has as many volumes of its driver as it can have.
    pub(super) async fn is_exhausted(&self, wanted: &VolumeSpec) -> bool {
        let found = self.client.get::<VolumeAttachment>(VOLUME_ATTACHMENTS, "", &wanted.attachment(&self.node)).await;
        found.is_ok_and(|attachment| attachment.status.attach_error.error_code == Some(i32::from(Code::ResourceExhausted)))
    }

    /// Says that the volume is about to be used: whoever detaches volumes leaves such ones alone. Returns what its driver
    /// said when it was attached.
    pub(super) async fn keep_attached(&self, wanted: &VolumeSpec) -> Result<HashMap<String, String>, String> {
        self.health.use_volume(&wanted.unique_name(), true);
        self.health.until_told(TOLD_MAX).await;
        let found = self.client.get::<VolumeAttachment>(VOLUME_ATTACHMENTS, "", &wanted.attachment(&self.node)).await;
        let attachment = found.map_err(|error| error.to_string())?;
        if attachment.metadata.deletion_timestamp.is_some() {
            return Err("volume attachment is being deleted".to_owned());
        }
        Ok(attachment.status.attachment_metadata)
    }
}

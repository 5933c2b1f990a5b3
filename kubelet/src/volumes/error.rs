//! Volume errors, with the reasons and messages of Kubernetes' events. Pure.

use std::io;

/// The pod event for a volume that is not set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeEvent {
    pub reason: &'static str,
    pub message: String,
}

/// The stage of volume setup that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Resolving the PVC and PV.
    Resolve,
    /// Waiting for the volume to be attached to the node.
    Attach,
    /// Waiting for the driver's attach result (`WaitForAttach`).
    WaitForAttach,
    /// Inspecting the source path.
    NewMounter,
    /// Staging the volume on the node.
    Stage,
    /// Publishing the volume to the pod.
    Publish,
    /// Expanding the file system.
    Expand,
}

/// A volume setup error.
#[derive(Debug, thiserror::Error)]
#[error("{cause:#}")]
pub struct VolumeError {
    step: Step,
    cause: anyhow::Error,
    /// Name of the PersistentVolume, if known.
    volume: Option<String>,
    /// Whether the volume is a raw block volume.
    is_block: bool,
}

impl From<anyhow::Error> for VolumeError {
    fn from(cause: anyhow::Error) -> Self {
        Step::Publish.failed(cause)
    }
}

impl From<io::Error> for VolumeError {
    fn from(cause: io::Error) -> Self {
        Step::Publish.failed(cause.into())
    }
}

impl Step {
    /// Creates an error for this step.
    pub fn failed(self, cause: anyhow::Error) -> VolumeError {
        VolumeError { step: self, cause, volume: None, is_block: false }
    }
}

impl VolumeError {
    /// Attributes the error to a PersistentVolume.
    #[must_use]
    pub fn for_volume(self, volume: &str, is_block: bool) -> Self {
        Self { volume: Some(volume.to_owned()), is_block, ..self }
    }

    /// The event that reports the error. `spec_name` is the volume's name in the pod spec.
    pub fn event(&self, spec_name: &str) -> VolumeEvent {
        let message = self.to_string();
        let unmounted = format!(
            "Unable to attach or mount volumes: unmounted volumes=[{spec_name}], unattached \
             volumes="
        );
        let (mount_text, map_text) = match self.step {
            Step::Resolve => {
                return VolumeEvent {
                    reason: "FailedMount",
                    message: format!(
                        "{unmounted}[], failed to process volumes=[{spec_name}]: {message}"
                    ),
                };
            }
            Step::Attach => {
                return VolumeEvent {
                    reason: "FailedMount",
                    message: format!(
                        "{unmounted}[{spec_name}], failed to process volumes=[]: {message}"
                    ),
                };
            }
            Step::WaitForAttach => {
                ("MountVolume.WaitForAttach failed", "MapVolume.WaitForAttach failed")
            }
            Step::NewMounter => (
                "MountVolume.NewMounter initialization failed",
                "MapVolume.EvalHostSymlinks failed",
            ),
            Step::Stage => ("MountVolume.MountDevice failed", "MapVolume.SetUpDevice failed"),
            Step::Publish => ("MountVolume.SetUp failed", "MapVolume.MapPodDevice failed"),
            Step::Expand => (
                "MountVolume.Setup failed while expanding volume",
                "MapVolume.MarkVolumeAsMounted failed while expanding volume",
            ),
        };
        let (reason, step_text) =
            if self.is_block { ("FailedMapVolume", map_text) } else { ("FailedMount", mount_text) };
        VolumeEvent {
            reason,
            message: format!(
                "{step_text} for volume \"{}\" : {message}",
                self.volume.as_deref().unwrap_or(spec_name)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_names_failed_step_and_volume() {
        let check = |volume_error: VolumeError, reason: &'static str, message: &str| {
            assert_eq!(
                volume_error.event("data"),
                VolumeEvent { reason, message: message.to_owned() }
            );
        };
        let cause = || anyhow::anyhow!("why");
        check(cause().into(), "FailedMount", "MountVolume.SetUp failed for volume \"data\" : why");
        check(
            Step::Stage.failed(cause()).for_volume("pv", false),
            "FailedMount",
            "MountVolume.MountDevice failed for volume \"pv\" : why",
        );
        check(
            Step::Stage.failed(cause()).for_volume("pv", true),
            "FailedMapVolume",
            "MapVolume.SetUpDevice failed for volume \"pv\" : why",
        );
        let waited =
            "Unable to attach or mount volumes: unmounted volumes=[data], unattached volumes=";
        check(
            Step::Resolve.failed(cause()),
            "FailedMount",
            &format!("{waited}[], failed to process volumes=[data]: why"),
        );
        check(
            Step::Attach.failed(cause()).for_volume("pv", true),
            "FailedMount",
            &format!("{waited}[data], failed to process volumes=[]: why"),
        );
    }
}

//! Volume errors, with the reasons and messages of Kubernetes' events. Pure.

/// What was about to be done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Step {
    /// To find out which volume is meant.
    Find,
    /// To wait until it is attached to the node.
    Attach,
    /// To hear from its driver how that went.
    Confirm,
    /// To look at what is there.
    Open,
    /// To make it usable for the node.
    Stage,
    /// To show it to the pod.
    #[default]
    Show,
    /// To let its file system fill it.
    Expand,
}

/// Why a volume is not as it should be.
#[derive(Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Fault {
    step: Step,
    message: String,
    /// Name of the PersistentVolume, where that is known.
    volume: Option<String>,
    /// Whether containers were to see a device.
    is_block: bool,
}

impl From<String> for Fault {
    fn from(message: String) -> Self {
        Self { message, ..Self::default() }
    }
}

impl Step {
    /// That it failed.
    pub fn failed(self, message: String) -> Fault {
        Fault { step: self, message, ..Fault::default() }
    }
}

impl Fault {
    /// Of a PersistentVolume.
    #[must_use]
    pub fn of(self, volume: &str, is_block: bool) -> Self {
        Self { volume: Some(volume.to_owned()), is_block, ..self }
    }

    /// Reason and message of the event; `own` is the pod's name for the volume.
    pub fn event(&self, own: &str) -> (&'static str, String) {
        let Self { message, .. } = self;
        let unmounted = format!("Unable to attach or mount volumes: unmounted volumes=[{own}], unattached volumes=");
        let (of_files, of_device) = match self.step {
            Step::Find => return ("FailedMount", format!("{unmounted}[], failed to process volumes=[{own}]: {message}")),
            Step::Attach => return ("FailedMount", format!("{unmounted}[{own}], failed to process volumes=[]: {message}")),
            Step::Confirm => ("MountVolume.WaitForAttach failed", "MapVolume.WaitForAttach failed"),
            Step::Open => ("MountVolume.NewMounter initialization failed", "MapVolume.EvalHostSymlinks failed"),
            Step::Stage => ("MountVolume.MountDevice failed", "MapVolume.SetUpDevice failed"),
            Step::Show => ("MountVolume.SetUp failed", "MapVolume.MapPodDevice failed"),
            Step::Expand => {
                ("MountVolume.Setup failed while expanding volume", "MapVolume.MarkVolumeAsMounted failed while expanding volume")
            }
        };
        let (reason, words) = if self.is_block { ("FailedMapVolume", of_device) } else { ("FailedMount", of_files) };
        (reason, format!("{words} for volume \"{}\" : {message}", self.volume.as_deref().unwrap_or(own)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_told_by_the_name_that_is_known_and_by_what_was_being_done() {
        let check = |fault: Fault, reason: &str, message: &str| {
            assert_eq!(fault.event("data"), (reason, message.to_owned()));
        };
        let because = || "why".to_owned();
        check(because().into(), "FailedMount", "MountVolume.SetUp failed for volume \"data\" : why");
        check(
            Step::Stage.failed(because()).of("pv", false),
            "FailedMount",
            "MountVolume.MountDevice failed for volume \"pv\" : why",
        );
        check(
            Step::Stage.failed(because()).of("pv", true),
            "FailedMapVolume",
            "MapVolume.SetUpDevice failed for volume \"pv\" : why",
        );
        let waited = "Unable to attach or mount volumes: unmounted volumes=[data], unattached volumes=";
        check(Step::Find.failed(because()), "FailedMount", &format!("{waited}[], failed to process volumes=[data]: why"));
        check(
            Step::Attach.failed(because()).of("pv", true),
            "FailedMount",
            &format!("{waited}[data], failed to process volumes=[]: why"),
        );
    }
}

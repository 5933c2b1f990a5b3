//! Features that older containerd versions lack. On those versions, tests check for the event that
//! reports the missing feature.

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl};

use super::WAIT_TIMEOUT;

/// A feature's name in event messages, and the first containerd version that supports it.
pub struct Feature(&'static str, (u32, u32));

pub const CDI_DEVICES: Feature = Feature("CDI devices", (1, 7));
pub const USER_NAMESPACES: Feature = Feature("user namespaces", (2, 0));
pub const IMAGE_VOLUMES: Feature = Feature("image volumes", (2, 1));

impl Feature {
    /// Whether the cluster's runtime lacks the feature.
    pub fn is_missing(&self, kubectl: &Kubectl) -> Result<bool> {
        let runtime = kubectl.run(&[
            "get",
            "node",
            "agent-1",
            "-o",
            "jsonpath={.status.nodeInfo.containerRuntimeVersion}",
        ])?;
        let Some(version) = runtime.strip_prefix("containerd://") else { return Ok(false) };
        let numbers: Vec<u32> =
            version.split('.').take(2).map(str::parse).collect::<Result<_, _>>()?;
        Ok(numbers < vec![self.1.0, self.1.1])
    }

    /// Returns whether the runtime lacks the feature. If so, first waits for the pod event that
    /// reports it as unsupported.
    pub fn is_refused(&self, kubectl: &Kubectl, pod: &str) -> Result<bool> {
        if !self.is_missing(kubectl)? {
            return Ok(false);
        }
        eventually(WAIT_TIMEOUT, "an event about the missing feature", || {
            let events = kubectl.run(&["events", &format!("--for=pod/{pod}")])?;
            ensure!(events.contains(&format!("does not support {}", self.0)), "{events}");
            Ok(Some(true))
        })
    }
}

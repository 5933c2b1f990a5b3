//! Registers CSI drivers, publishes them in the API, and releases unused volumes.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::bail;
use async_trait::async_trait;
use kontiki_backoff::Exponential;
use kontiki_proto::pluginregistration::PluginInfo;
use tokio_util::sync::CancellationToken;

use super::{Csi, Driver, attach_limit, node_objects};
use crate::plugins::PluginHandler;

/// Interval between scans for unused staged volumes.
const SWEEP_PERIOD: Duration = Duration::from_secs(30);
/// Backoff for API requests.
const API_BACKOFF: Exponential =
    Exponential::new(Duration::from_millis(100), Duration::from_secs(120));

/// Creates the CSINode, then unstages unused volumes and refreshes attach limits until cancelled.
pub async fn run(csi: Arc<Csi>, cancel: CancellationToken) {
    // Covers volumes that failed to unstage when their last pod terminated, or that a previous
    // kubelet process left.
    let sweep = async {
        create_csi_node(&csi).await;
        loop {
            tokio::time::sleep(SWEEP_PERIOD).await;
            csi.unstage_unused(|_| true).await;
        }
    };
    tokio::select! {
        () = sweep => {}
        () = attach_limit::run(&csi) => {}
        () = cancel.cancelled() => {}
    }
}

/// Creates the CSINode, retrying until it succeeds. Even a node without drivers has one, so that
/// clients can see the empty driver list.
async fn create_csi_node(csi: &Csi) {
    // The Node is being registered concurrently and may not exist yet.
    let mut backoff = API_BACKOFF.start();
    while let Err(error) = node_objects::ensure(&csi.client, &csi.node).await {
        tracing::debug!(%error, "the node has no CSINode yet; retrying");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// The reason to reject a driver, if any.
fn rejection_reason(info: &PluginInfo) -> Option<String> {
    let is_v1 = |version: &String| version.trim_start_matches('v').starts_with("1.");
    let versions = info.supported_versions.join(", ");
    (!info.supported_versions.iter().any(is_v1))
        .then(|| format!("none of the driver's versions {versions} is 1.x"))
}

#[async_trait]
impl PluginHandler for Csi {
    fn plugin_type(&self) -> &'static str {
        "CSIPlugin"
    }

    async fn register(self: Arc<Self>, endpoint: &Path, info: &PluginInfo) -> anyhow::Result<()> {
        if let Some(rejection) = rejection_reason(info) {
            bail!(rejection);
        }
        let (driver, node) = Driver::connect(endpoint).await?;
        node_objects::install(&self.client, &self.node, &info.name, &node).await?;
        self.drivers.lock().insert(info.name.clone(), driver);
        Ok(())
    }

    async fn deregister(self: Arc<Self>, _endpoint: &Path, driver: &str) {
        tracing::info!(driver, "a CSI driver was deregistered");
        self.drivers.lock().remove(driver);
        if let Err(error) = node_objects::uninstall(&self.client, &self.node, driver).await {
            tracing::warn!(
                driver,
                error = format!("{error:#}"),
                "cannot remove a deregistered CSI driver from the API"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_with_unsupported_version_is_rejected() {
        let info = |version: &str| PluginInfo {
            supported_versions: vec![version.to_owned()],
            ..PluginInfo::default()
        };
        assert_eq!(rejection_reason(&info("1.0.0")), None);
        assert!(rejection_reason(&info("0.3.0")).is_some());
    }
}

//! Deletes a DRA driver's ResourceSlices for this node when the driver is gone, which only the
//! kubelet can detect.

use std::{sync::Arc, time::Duration};

use kontiki_api::{object::Identity, resources::RESOURCE_SLICES};
use kontiki_client::{DeleteOptions, Error, ListParams};
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use super::Claims;

/// Grace period before deletion, to allow for a restart of the driver or the kubelet.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Delay before retrying a failed API request.
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResourceSlice {
    metadata: Identity,
    spec: ResourceSliceSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResourceSliceSpec {
    driver: String,
}

/// Deletes the ResourceSlices of drivers that do not re-register after kubelet startup. Stops when
/// cancelled.
pub async fn run(claims: Arc<Claims>, cancel: CancellationToken) {
    tokio::select! {
        () = claims.remove_slices(None) => {}
        () = cancel.cancelled() => {}
    }
}

impl Claims {
    /// Deletes the ResourceSlices of `driver` (all drivers if `None`) unless it re-registers within
    /// the grace period.
    pub(super) async fn remove_slices(&self, driver: Option<&str>) {
        tokio::time::sleep(GRACE_PERIOD).await;
        while let Err(error) = self.try_remove_slices(driver).await {
            tracing::debug!(%error, "cannot delete a driver's ResourceSlices; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn try_remove_slices(&self, driver: Option<&str>) -> Result<(), Error> {
        let params = ListParams {
            field_selector: format!("spec.nodeName={}", self.node),
            ..ListParams::default()
        };
        let slices = self.client.list::<ResourceSlice>(RESOURCE_SLICES, "", &params).await?;
        for slice in slices.items {
            let slice_driver = slice.spec.driver.as_str();
            let is_registered =
                self.drivers.lock().get(slice_driver).is_some_and(|drivers| !drivers.is_empty());
            if is_registered || driver.is_some_and(|driver| driver != slice_driver) {
                continue;
            }
            let name = slice.metadata.name.as_str();
            tracing::info!(
                driver = slice_driver,
                name,
                "deleting a ResourceSlice of an unregistered driver"
            );
            match self.client.delete(RESOURCE_SLICES, "", name, &DeleteOptions::default()).await {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

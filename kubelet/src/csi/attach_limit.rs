//! Refreshes a driver's volume attach limit, which can change, at the interval that its CSIDriver
//! specifies.
//!
//! <https://kubernetes.io/docs/concepts/storage/storage-limits/>

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::Result;

use super::{Csi, Driver, node_objects};

/// The shortest update period that a CSIDriver may specify.
const TICK: Duration = Duration::from_secs(10);

/// Keeps the attach limits in the node's CSINode up to date. Never returns.
pub async fn run(csi: &Csi) {
    let mut last_queried: BTreeMap<String, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(TICK).await;
        let drivers = csi.drivers.lock().clone();
        last_queried.retain(|name, _| drivers.contains_key(name));
        for (name, driver) in drivers {
            let since = last_queried.entry(name.clone()).or_insert_with(Instant::now);
            // A failed read is retried on the next tick.
            let period = csi
                .driver_spec(&name)
                .await
                .map_or(0, |spec| spec.node_allocatable_update_period_seconds);
            if !is_due(period, since.elapsed()) {
                continue;
            }
            *since = Instant::now();
            if let Err(error) = refresh(csi, &name, &driver).await {
                tracing::warn!(
                    driver = name,
                    error = format!("{error:#}"),
                    "cannot update the node's volume attach limit"
                );
            }
        }
    }
}

/// Whether a refresh is due. `period` is in seconds; 0 disables it. Ticks are inexact, so a refresh
/// may be half a tick early.
fn is_due(period: u64, since: Duration) -> bool {
    period > 0 && since + TICK / 2 >= Duration::from_secs(period)
}

/// Queries the driver's current attach limit and writes it to the CSINode.
pub async fn refresh(csi: &Csi, name: &str, driver: &Driver) -> Result<()> {
    let info = driver.node_info().await?;
    Ok(node_objects::update(&csi.client, &csi.node, name, &info).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attach_limit_is_refreshed_at_the_configured_period() {
        let due = |period, since| is_due(period, Duration::from_secs(since));
        assert_eq!(
            [due(0, 1000), due(10, 10), due(30, 20), due(30, 29)],
            [false, true, false, true]
        );
    }
}

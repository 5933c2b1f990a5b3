//! Refreshes a driver's volume attach limit, which can change, at the interval that its CSIDriver specifies.
//!
//! <https://kubernetes.io/docs/concepts/storage/storage-limits/>

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{Csi, Driver, node_objects};

/// The shortest period that a CSIDriver may name.
const STEP: Duration = Duration::from_secs(10);

/// Keeps the node's CSINode true, for as long as it is polled.
pub async fn run(csi: &Csi) {
    let mut asked: BTreeMap<String, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(STEP).await;
        let drivers = csi.drivers.lock().clone();
        asked.retain(|name, _| drivers.contains_key(name));
        for (name, driver) in drivers {
            let since = asked.entry(name.clone()).or_insert_with(Instant::now);
            // What cannot be read now is read with the next step.
            let period = csi.spec(&name).await.map_or(0, |spec| spec.node_allocatable_update_period_seconds);
            if !is_due(period, since.elapsed()) {
                continue;
            }
            *since = Instant::now();
            if let Err(error) = recount(csi, &name, &driver).await {
                tracing::warn!(driver = name, error, "cannot update the node's volume attach limit");
            }
        }
    }
}

/// Whether a driver with that period in seconds, 0 for none, is asked again. Steps are not exact: half of one is no reason to wait.
fn is_due(period: u64, since: Duration) -> bool {
    period > 0 && since + STEP / 2 >= Duration::from_secs(period)
}

/// Asks a driver how many volumes the node can have now, and tells the API.
pub async fn recount(csi: &Csi, name: &str, driver: &Driver) -> Result<(), String> {
    let info = driver.describe_node().await?;
    node_objects::update(&csi.client, &csi.node, name, &info).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_is_asked_as_often_as_it_wants() {
        let due = |period, since| is_due(period, Duration::from_secs(since));
        assert_eq!([due(0, 1000), due(10, 10), due(30, 20), due(30, 29)], [false, true, false, true]);
    }
}

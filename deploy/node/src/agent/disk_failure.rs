//! Runs the agent's check of its data disk, and moves the agent to another API server if it fails.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use kontiki_client::https::HttpsTransport;
use kontiki_kubelet::health::NodeHealth;
use tokio_util::sync::CancellationToken;

use super::Options;
use crate::disk_check;

/// Keeps [`NodeHealth::disk_failure`] up to date until `cancel`. The data directory must exist.
pub(super) fn start(
    options: &Options,
    health: &NodeHealth,
    transport: Arc<HttpsTransport>,
    cancel: &CancellationToken,
) {
    let check = disk_check::run(options.data_dir.clone(), health.disk_failure.clone());
    let mut failure = health.disk_failure.subscribe();
    let addresses: BTreeSet<IpAddr> = options.node_ips.iter().copied().collect();
    // An API server on this machine usually shares the disk, and its watches would go stale.
    let leave_local_server = async move {
        while failure.changed().await.is_ok() {
            if failure.borrow_and_update().is_some() {
                transport.disconnect_from(&addresses);
            }
        }
    };
    let work = futures::future::join(check, leave_local_server);
    tokio::spawn(cancel.clone().run_until_cancelled_owned(work));
}

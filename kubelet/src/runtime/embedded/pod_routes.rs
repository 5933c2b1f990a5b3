//! Maintains the host routes to the sandboxes' addresses. The kernel deletes these routes when the
//! node's address is removed, and does not restore them when the address is added again.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use super::{Embedded, RESYNC_PERIOD, blocking};
use crate::{
    lasting_failures,
    network::{pod, route_table},
};

/// Interval between checks for missing routes. All routes are also reapplied every `RESYNC_PERIOD`.
const CHECK_PERIOD: Duration = Duration::from_secs(2);

/// The route destinations of these sandboxes.
fn ranges(pods: &[(String, Vec<IpAddr>)]) -> impl Iterator<Item = route_table::Destination> {
    pods.iter().flat_map(|(_, addresses)| addresses).map(|address| (*address, 32))
}

impl Embedded {
    /// Retires sandboxes with addresses outside the current pod CIDRs, which are unreachable. This
    /// happens when a Node registers again and gets a different pod CIDR.
    fn retire_unreachable_sandboxes(&self) {
        let state = &self.shared.state;
        let ranges = self.shared.options.pod_ranges.borrow().clone();
        let is_foreign = |address: &IpAddr| {
            ranges.iter().any(|range| range.has_same_family(address) && !range.contains(*address))
        };
        for (id, addresses) in state.veth_sandboxes() {
            if addresses.iter().any(is_foreign) {
                state.retire(&id);
            }
        }
    }

    /// Restores missing routes, at startup and periodically.
    pub(super) async fn maintain_routes(self) {
        let mut last_applied: Option<Instant> = None;
        let mut last_error = String::new();
        loop {
            self.retire_unreachable_sandboxes();
            let pods = self.shared.state.veth_sandboxes();
            let is_due =
                last_applied.is_none_or(|last_applied| last_applied.elapsed() >= RESYNC_PERIOD);
            let node_addresses = self.shared.options.node_addresses.clone();
            let restored = blocking("restore pod routes", move || {
                let is_needed =
                    !pods.is_empty() && (is_due || route_table::is_any_missing(ranges(&pods)));
                if is_needed {
                    pod::restore_routes(pods, node_addresses)?;
                }
                Ok(is_needed)
            });
            let restored = restored.await;
            lasting_failures::POD_ROUTES.record("", &restored);
            match restored {
                Ok(true) => {
                    last_applied = Some(Instant::now());
                    last_error.clear();
                }
                Ok(false) => {}
                Err(error) if error.to_string() == last_error => {}
                Err(error) => {
                    tracing::warn!(%error, "pods may be unreachable; retrying");
                    last_error = error.to_string();
                }
            }
            tokio::time::sleep(CHECK_PERIOD).await;
        }
    }
}

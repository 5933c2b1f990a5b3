//! Volume usage and health, as reported by CSI drivers.

use std::{path::Path, sync::Arc, time::Duration};

use kontiki_proto::csi::{
    NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, VolumeUsage,
    node_service_capability::rpc, volume_usage::Unit,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Csi, path_string,
    records::{self, GLOBAL_MOUNT},
};
use crate::runtime::FileSystem;

/// Cache TTL. The driver may have to query a backend, and the kubelet's stats are requested often.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// Caches the stats of one volume.
pub struct StatsCache {
    csi: Arc<Csi>,
    last: Mutex<Option<(Instant, VolumeStats)>>,
}

impl StatsCache {
    pub fn new(csi: &Arc<Csi>) -> Self {
        Self { csi: Arc::clone(csi), last: Mutex::default() }
    }

    /// The stats of the volume published at `target`, from the cache if they are fresh.
    pub async fn measure(&self, target: &Path) -> VolumeStats {
        let last = *self.last.lock();
        if let Some((_, cached)) = last.filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return cached;
        }
        let cached = self.csi.measure(target).await;
        *self.last.lock() = Some((Instant::now(), cached));
        cached
    }
}

/// Volume stats reported by a driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeStats {
    /// Capacity and usage, if reported.
    pub file_system: Option<FileSystem>,
    /// Whether the volume condition is abnormal, if reported.
    pub is_abnormal: Option<bool>,
}

impl Csi {
    /// Queries the driver of the volume at `target`. Returns empty stats for a non-CSI volume or if
    /// the driver provides none.
    async fn measure(&self, target: &Path) -> VolumeStats {
        let Some(record) = target.parent().and_then(records::read) else {
            return VolumeStats::default();
        };
        let Ok(driver) = self.driver(&record.driver_name) else { return VolumeStats::default() };
        if !driver.supports(rpc::Type::GetVolumeStats) {
            return VolumeStats::default();
        }
        let staging =
            records::staging_directory(&self.root, &record.driver_name, &record.volume_handle)
                .join(GLOBAL_MOUNT);
        let request = NodeGetVolumeStatsRequest {
            volume_id: record.volume_handle,
            volume_path: path_string(target),
            staging_target_path: if driver.supports(rpc::Type::StageUnstageVolume) {
                path_string(&staging)
            } else {
                String::new()
            },
        };
        match driver.stats(request).await {
            Ok(response) => {
                stats_from_response(&response, driver.supports(rpc::Type::VolumeCondition))
            }
            Err(error) => {
                tracing::debug!(
                    volume = record.name,
                    error = format!("{error:#}"),
                    "cannot get volume stats from the CSI driver"
                );
                VolumeStats::default()
            }
        }
    }
}

fn stats_from_response(
    response: &NodeGetVolumeStatsResponse,
    supports_condition: bool,
) -> VolumeStats {
    let usage_in = |unit: Unit| response.usage.iter().find(|usage| usage.unit() == unit);
    let amount = |value: i64| u64::try_from(value).unwrap_or(0);
    let file_system = |bytes: &VolumeUsage| FileSystem {
        capacity_bytes: amount(bytes.total),
        available_bytes: amount(bytes.available),
        inodes: usage_in(Unit::Inodes).map_or(0, |inodes| amount(inodes.total)),
        inodes_free: usage_in(Unit::Inodes).map_or(0, |inodes| amount(inodes.available)),
    };
    let condition = response.volume_condition.as_ref().filter(|_| supports_condition);
    VolumeStats {
        file_system: usage_in(Unit::Bytes).map(file_system),
        is_abnormal: condition.map(|condition| condition.abnormal),
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::csi::VolumeCondition;

    use super::*;

    #[test]
    fn driver_response_is_converted_to_usage_and_condition() {
        let usage = |unit: Unit, total, available| VolumeUsage {
            unit: unit.into(),
            total,
            available,
            used: total - available,
        };
        let response = NodeGetVolumeStatsResponse {
            usage: vec![usage(Unit::Inodes, 10, 4), usage(Unit::Bytes, 100, 30)],
            volume_condition: Some(VolumeCondition { abnormal: true, message: "slow".to_owned() }),
        };
        let file_system =
            FileSystem { capacity_bytes: 100, available_bytes: 30, inodes: 10, inodes_free: 4 };
        assert_eq!(
            stats_from_response(&response, true),
            VolumeStats { file_system: Some(file_system), is_abnormal: Some(true) }
        );
        assert_eq!(
            stats_from_response(&response, false).is_abnormal,
            None,
            "the condition is ignored without the VOLUME_CONDITION capability"
        );
        assert_eq!(
            stats_from_response(&NodeGetVolumeStatsResponse::default(), true),
            VolumeStats::default()
        );
    }
}

//! Volume usage and health, as reported by CSI drivers.

use std::{path::Path, sync::Arc, time::Duration};

use kontiki_proto::csi::{
    NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, VolumeUsage, node_service_capability::rpc, volume_usage::Unit,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Csi,
    records::{self, GLOBAL_MOUNT},
    text,
};
use crate::runtime::FileSystem;

/// How long a driver's word is good: it may have to ask others, and many ask the kubelet.
const GOOD_FOR: Duration = Duration::from_secs(60);

/// Asks the driver of one volume now and then.
pub struct Gauge {
    csi: Arc<Csi>,
    last: Mutex<Option<(Instant, VolumeStats)>>,
}

impl Gauge {
    /// One that has not been looked at.
    pub fn new(csi: &Arc<Csi>) -> Self {
        Self { csi: Arc::clone(csi), last: Mutex::default() }
    }

    /// What the driver says of the volume that a pod sees there.
    pub async fn measure(&self, target: &Path) -> VolumeStats {
        let last = *self.last.lock();
        if let Some((_, told)) = last.filter(|(at, _)| at.elapsed() < GOOD_FOR) {
            return told;
        }
        let told = self.csi.measure(target).await;
        *self.last.lock() = Some((Instant::now(), told));
        told
    }
}

/// What a driver says of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeStats {
    /// What it has; none where the driver does not say.
    pub room: Option<FileSystem>,
    /// Whether something is wrong with it, where the driver knows.
    pub is_abnormal: Option<bool>,
}

impl Csi {
    /// Asks the driver of a volume that a pod sees there. Nothing is known of what is no driver's, nor where it cannot say.
    async fn measure(&self, target: &Path) -> VolumeStats {
        let Some(record) = target.parent().and_then(records::read) else { return VolumeStats::default() };
        let Ok(driver) = self.driver(&record.driver_name) else { return VolumeStats::default() };
        if !driver.can(rpc::Type::GetVolumeStats) {
            return VolumeStats::default();
        }
        let staging = records::staging(&self.root, &record.driver_name, &record.volume_handle).join(GLOBAL_MOUNT);
        let request = NodeGetVolumeStatsRequest {
            volume_id: record.volume_handle,
            volume_path: text(target),
            staging_target_path: if driver.can(rpc::Type::StageUnstageVolume) { text(&staging) } else { String::new() },
        };
        match driver.stats(request).await {
            Ok(said) => told(&said, driver.can(rpc::Type::VolumeCondition)),
            Err(error) => {
                tracing::debug!(volume = record.name, error, "cannot get volume stats from the CSI driver");
                VolumeStats::default()
            }
        }
    }
}

fn told(said: &NodeGetVolumeStatsResponse, knows_condition: bool) -> VolumeStats {
    let of = |unit: Unit| said.usage.iter().find(|usage| usage.unit() == unit);
    let amount = |value: i64| u64::try_from(value).unwrap_or(0);
    let room = |bytes: &VolumeUsage| FileSystem {
        capacity_bytes: amount(bytes.total),
        available_bytes: amount(bytes.available),
        inodes: of(Unit::Inodes).map_or(0, |inodes| amount(inodes.total)),
        inodes_free: of(Unit::Inodes).map_or(0, |inodes| amount(inodes.available)),
    };
    let condition = said.volume_condition.as_ref().filter(|_| knows_condition);
    VolumeStats { room: of(Unit::Bytes).map(room), is_abnormal: condition.map(|condition| condition.abnormal) }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::csi::VolumeCondition;

    use super::*;

    #[test]
    fn a_driver_says_how_full_a_volume_is_and_whether_it_is_well() {
        let usage = |unit: Unit, total, available| VolumeUsage { unit: unit.into(), total, available, used: total - available };
        let said = NodeGetVolumeStatsResponse {
            usage: vec![usage(Unit::Inodes, 10, 4), usage(Unit::Bytes, 100, 30)],
            volume_condition: Some(VolumeCondition { abnormal: true, message: "slow".to_owned() }),
        };
        let room = FileSystem { capacity_bytes: 100, available_bytes: 30, inodes: 10, inodes_free: 4 };
        assert_eq!(told(&said, true), VolumeStats { room: Some(room), is_abnormal: Some(true) });
        assert_eq!(told(&said, false).is_abnormal, None, "who cannot know says nothing");
        assert_eq!(told(&NodeGetVolumeStatsResponse::default(), true), VolumeStats::default());
    }
}

//! Usage of PVC volumes, as reported by their CSI drivers or file systems.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{disk, runtime::FileSystem, volumes::ClaimMount};

/// Timeout for reading a volume's stats. A network file system hangs if its server is down.
const STAT_TIMEOUT: Duration = Duration::from_secs(1);

/// Stats of one PVC volume of a pod.
pub struct ClaimStats {
    /// Name of the pod's volume.
    pub volume: String,
    /// Name of the PVC.
    pub claim: String,
    /// Capacity and free space.
    pub file_system: FileSystem,
    /// Whether the volume is unhealthy, if its CSI driver reports that.
    pub is_abnormal: Option<bool>,
}

/// Measures PVC volumes, omitting unresponsive file systems and block volumes.
pub async fn measure(mounts: Vec<ClaimMount>) -> Vec<ClaimStats> {
    // An async closure in this place crashes incremental builds of rustc 1.95.
    futures::future::join_all(mounts.into_iter().map(measure_claim))
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn measure_claim(
    ClaimMount { volume, claim, path, is_query_in_flight, stats_cache: driver }: ClaimMount,
) -> Option<ClaimStats> {
    let stats = tokio::time::timeout(STAT_TIMEOUT, driver.measure(&path)).await.unwrap_or_default();
    // The usage of a block volume is unknown.
    let fs_stats = tokio::time::timeout(STAT_TIMEOUT, stat_file_system(path, is_query_in_flight))
        .await
        .ok()
        .flatten()?;
    Some(ClaimStats {
        volume,
        claim,
        file_system: stats.file_system.unwrap_or(fs_stats),
        is_abnormal: stats.is_abnormal,
    })
}

async fn stat_file_system(path: PathBuf, is_in_flight: Arc<AtomicBool>) -> Option<FileSystem> {
    if is_in_flight.swap(true, Ordering::AcqRel) {
        return None;
    }
    let task = tokio::task::spawn_blocking(move || {
        let fs_stats = path.is_dir().then(|| disk::file_system(&path));
        is_in_flight.store(false, Ordering::Release);
        fs_stats
    });
    task.await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        csi::{Csi, StatsCache},
        testing,
    };

    #[tokio::test]
    async fn hung_file_system_is_not_queried_again() {
        let csi = Arc::new(Csi::without_drivers(&testing::client(&[]), "/none".as_ref()));
        let directory = |path: &str, is_in_flight| ClaimMount {
            volume: path.to_owned(),
            claim: "c".to_owned(),
            path: path.into(),
            is_query_in_flight: Arc::new(AtomicBool::new(is_in_flight)),
            stats_cache: Arc::new(StatsCache::new(&csi)),
        };
        let measured = measure(vec![
            directory("/", false),
            directory("/tmp", true),
            directory("/dev/null", false),
        ])
        .await;
        assert_eq!(measured.iter().map(|one| one.volume.as_str()).collect::<Vec<_>>(), ["/"]);
        assert!(measured[0].file_system.capacity_bytes > 0);
    }
}

//! Usage of PVC volumes, as reported by their CSI drivers or file systems.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{disk, runtime::FileSystem, volumes::ClaimFolder};

/// How long a file system may take to answer: that of a server that is gone never does.
const DEADLINE: Duration = Duration::from_secs(1);

/// One claim of a pod.
pub struct ClaimStats {
    /// Name of the pod's volume.
    pub volume: String,
    /// Name of the claim.
    pub claim: String,
    /// What its file system has.
    pub room: FileSystem,
    /// Whether something is wrong with it, where its driver knows.
    pub is_abnormal: Option<bool>,
}

/// Asks the file systems of claims. What does not answer, and what is a device, is left out.
pub async fn measure(folders: Vec<ClaimFolder>) -> Vec<ClaimStats> {
    let asked = folders.into_iter().map(async |ClaimFolder { volume, claim, path, is_asked, driver }| {
        let told = tokio::time::timeout(DEADLINE, driver.measure(&path)).await.unwrap_or_default();
        // Of a device nobody knows how full it is.
        let room = tokio::time::timeout(DEADLINE, ask(path, is_asked)).await.ok().flatten()?;
        Some(ClaimStats { volume, claim, room: told.room.unwrap_or(room), is_abnormal: told.is_abnormal })
    });
    futures::future::join_all(asked).await.into_iter().flatten().collect()
}

async fn ask(path: PathBuf, is_asked: Arc<AtomicBool>) -> Option<FileSystem> {
    if is_asked.swap(true, Ordering::AcqRel) {
        return None;
    }
    let answer = tokio::task::spawn_blocking(move || {
        let room = path.is_dir().then(|| disk::file_system(&path));
        is_asked.store(false, Ordering::Release);
        room
    });
    answer.await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        csi::{Csi, Gauge},
        testing,
    };

    #[tokio::test]
    async fn a_file_system_that_does_not_answer_is_not_asked_again() {
        let csi = Arc::new(Csi::without_drivers(&testing::client(&[]), "/none".as_ref()));
        let folder = |path: &str, is_asked| ClaimFolder {
            volume: path.to_owned(),
            claim: "c".to_owned(),
            path: path.into(),
            is_asked: Arc::new(AtomicBool::new(is_asked)),
            driver: Arc::new(Gauge::new(&csi)),
        };
        let found = measure(vec![folder("/", false), folder("/tmp", true), folder("/dev/null", false)]).await;
        assert_eq!(found.iter().map(|one| one.volume.as_str()).collect::<Vec<_>>(), ["/"]);
        assert!(found[0].room.capacity_bytes > 0);
    }
}

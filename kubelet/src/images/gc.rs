//! Image garbage collection: removes unused images when the disk fills up, least recently used
//! first.
//!
//! [`select_for_removal`] (pure) selects the images to remove, given their usage timestamps and the
//! number of bytes to free.
//!
//! <https://kubernetes.io/docs/concepts/architecture/garbage-collection/#container-image-garbage-collection>

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;
use kontiki_client::events::{EventType, Recorder};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{
    Options, node,
    pods::{Handle, model},
    runtime::Image,
};

/// Interval between disk usage checks.
const GC_INTERVAL: Duration = Duration::from_secs(300);

/// Image garbage collection settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Disk usage percentage at which collection starts. 100 disables it.
    pub high_threshold_percent: u8,
    /// Disk usage percentage at which collection stops.
    pub low_threshold_percent: u8,
    /// Minimum age for removal. Newer images are kept, because their containers may be about to
    /// start.
    pub age_min: Duration,
    /// Images unused for this long are removed regardless of disk usage.
    pub age_max: Option<Duration>,
}

/// When an image was first detected and last used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ImageUsage {
    first_detected: Timestamp,
    last_used: Timestamp,
}

/// Tracks image usage and removes unused images.
#[derive(Default)]
pub struct Collector {
    usage: Mutex<BTreeMap<String, ImageUsage>>,
}

impl Collector {
    /// Runs garbage collection periodically until cancelled.
    pub async fn run(
        &self,
        options: &Options,
        pods: &Handle,
        recorder: &Recorder,
        cancel: CancellationToken,
    ) {
        let policy = options.configuration.image_gc;
        let mut interval = tokio::time::interval(GC_INTERVAL);
        loop {
            tokio::select! {
                _ = interval.tick() => {}
                () = cancel.cancelled() => return,
            }
            let file_system = options.cgroups.node_stats().await.unwrap_or_default().file_system;
            if let Some(bytes) =
                bytes_to_free(policy, file_system.capacity_bytes, file_system.available_bytes)
            {
                let freed = self.free_space(options, pods, bytes).await;
                if freed < bytes {
                    let message = failure_message(
                        file_system.capacity_bytes,
                        file_system.available_bytes,
                        freed,
                    );
                    tracing::warn!(wanted = bytes, message);
                    recorder.event(
                        &node::reference(&options.node_name),
                        EventType::Warning,
                        "FreeDiskSpaceFailed",
                        &message,
                    );
                }
            } else if policy.high_threshold_percent < 100 || policy.age_max.is_some() {
                let now = Timestamp::now();
                let images = self.detect_images(options, pods, now).await;
                let expired_images =
                    policy.age_max.map(|age| expired(&images, &self.usage.lock(), age, now));
                remove(options, pods, expired_images.unwrap_or_default()).await;
            }
        }
    }

    /// Removes unused images until `bytes` are freed. Returns the bytes actually freed.
    pub async fn free_space(&self, options: &Options, pods: &Handle, bytes: u64) -> u64 {
        let now = Timestamp::now();
        let images = self.detect_images(options, pods, now).await;
        let chosen = select_for_removal(
            &images,
            &self.usage.lock(),
            options.configuration.image_gc.age_min,
            bytes,
            now,
        );
        remove(options, pods, chosen).await
    }

    /// Lists the images and updates their usage timestamps.
    async fn detect_images(&self, options: &Options, pods: &Handle, now: Timestamp) -> Vec<Image> {
        let images = options.images.list_images().await.unwrap_or_default();
        let mut used = images_in_use(options, pods).await.unwrap_or_default();
        used.extend(images.iter().filter(|image| image.pinned).map(|image| image.id.clone()));
        record_usage(&mut self.usage.lock(), &images, &used, now);
        images
    }
}

/// IDs of the images that containers or active pods reference, or `None` if the runtime does not
/// respond.
async fn images_in_use(options: &Options, pods: &Handle) -> Option<BTreeSet<String>> {
    let containers = options.runtime.list_containers().await.ok()?;
    let mut names: BTreeSet<String> =
        containers.into_iter().map(|container| container.image).collect();
    for pod in pods.active() {
        let volumes =
            pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
        names.extend(volumes.iter().filter_map(|volume| volume.image.as_ref()?.reference.clone()));
        names.extend(
            model::containers(&pod)
                .iter()
                .chain(model::init_containers(&pod))
                .filter_map(|spec| spec.image.clone()),
        );
    }
    let mut used = BTreeSet::new();
    for name in names {
        used.extend(options.images.image_status(&name).await.ok().flatten().map(|image| image.id));
    }
    Some(used)
}

/// Removes images and returns the bytes freed.
async fn remove(options: &Options, pods: &Handle, chosen: Vec<(String, u64)>) -> u64 {
    let mut freed = 0;
    for (id, size) in chosen {
        // Removing large images is slow, so recheck for pods and imports that arrived in the
        // meantime.
        let is_unpinned = options
            .images
            .image_status(&id)
            .await
            .is_ok_and(|image| image.is_some_and(|image| !image.pinned));
        if !is_unpinned || images_in_use(options, pods).await.is_none_or(|used| used.contains(&id))
        {
            continue;
        }
        match options.images.remove_image(&id).await {
            Ok(()) => {
                tracing::info!(image = id, size, "removed an unused image");
                freed += size;
            }
            Err(error) => tracing::warn!(image = id, %error, "cannot remove an image"),
        }
    }
    freed
}

fn record_usage(
    usage: &mut BTreeMap<String, ImageUsage>,
    images: &[Image],
    used: &BTreeSet<String>,
    now: Timestamp,
) {
    usage.retain(|id, _| images.iter().any(|image| image.id == *id));
    for image in images {
        // Images that were never used are removed first.
        let entry = usage
            .entry(image.id.clone())
            .or_insert(ImageUsage { first_detected: now, last_used: Timestamp::MIN });
        if used.contains(&image.id) {
            entry.last_used = now;
        }
    }
}

/// Percentage of the disk that is in use.
fn used_percent(capacity: u64, available: u64) -> Option<u64> {
    Some(100 - available.min(capacity).saturating_mul(100).checked_div(capacity)?)
}

/// The event message for a failure to free enough space.
fn failure_message(capacity: u64, available: u64, freed: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"].into_iter().zip([10, 20, 30, 40]);
    let unit = units.rev().find(|(_, bits)| capacity >= 1 << bits);
    let size = unit.map_or_else(
        || format!("{capacity} B"),
        |(unit, bits)| {
            // Round to one decimal place for display.
            let tenths = (u128::from(capacity) * 10 + (1 << (bits - 1))) >> bits;
            format!("{}.{} {unit}", tenths / 10, tenths % 10)
        },
    );
    format!(
        "Insufficient free disk space on the node's image filesystem ({}% of {size} used). Failed \
         to free sufficient space by deleting unused images (freed {freed} bytes). Investigate \
         disk usage, as it could be used by active images, logs, volumes, or other data.",
        used_percent(capacity, available).unwrap_or_default()
    )
}

/// The bytes to free, or `None` if usage is below the high threshold.
fn bytes_to_free(policy: Policy, capacity: u64, available: u64) -> Option<u64> {
    let used = used_percent(capacity, available)?;
    let target_available = capacity / 100 * u64::from(100 - policy.low_threshold_percent.min(100));
    (policy.high_threshold_percent < 100 && used >= u64::from(policy.high_threshold_percent))
        .then(|| target_available.saturating_sub(available))
}

/// IDs and sizes of images unused for longer than `age`, counted from their last use or first
/// detection.
fn expired(
    images: &[Image],
    usage: &BTreeMap<String, ImageUsage>,
    age: Duration,
    now: Timestamp,
) -> Vec<(String, u64)> {
    let unused = |usage: &ImageUsage| {
        Duration::try_from(now.duration_since(usage.last_used.max(usage.first_detected)))
            .unwrap_or_default()
    };
    let expired =
        images.iter().filter(|image| usage.get(&image.id).is_some_and(|usage| unused(usage) > age));
    expired.map(|image| (image.id.clone(), image.size)).collect()
}

/// Images to remove, with their sizes.
fn select_for_removal(
    images: &[Image],
    usage: &BTreeMap<String, ImageUsage>,
    age_min: Duration,
    bytes: u64,
    now: Timestamp,
) -> Vec<(String, u64)> {
    let age = |usage: &ImageUsage| {
        Duration::try_from(now.duration_since(usage.first_detected)).unwrap_or_default()
    };
    let mut candidates: Vec<(&ImageUsage, &Image)> =
        images.iter().filter_map(|image| Some((usage.get(&image.id)?, image))).collect();
    candidates.retain(|(usage, _)| usage.last_used < now && age(usage) >= age_min);
    candidates.sort_by_key(|(usage, _)| (usage.last_used, usage.first_detected));
    let mut freed = 0;
    let selected = candidates.into_iter().take_while(|(_, image)| {
        let needs_more = freed < bytes;
        freed += image.size;
        needs_more
    });
    selected.map(|(_, image)| (image.id.clone(), image.size)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap_or_default()
    }

    #[test]
    fn gc_frees_space_down_to_the_low_threshold() {
        let policy = Policy {
            high_threshold_percent: 85,
            low_threshold_percent: 80,
            age_min: Duration::ZERO,
            age_max: None,
        };
        assert_eq!(bytes_to_free(policy, 1000, 160), None);
        assert_eq!(bytes_to_free(policy, 1000, 150), Some(50));
        assert_eq!(bytes_to_free(Policy { high_threshold_percent: 100, ..policy }, 1000, 0), None);
        assert_eq!(bytes_to_free(policy, 0, 0), None);
        let message = failure_message(100 << 30, 5 << 30, 7);
        assert!(
            message.contains("(95% of 100.0 GiB used)") && message.contains("(freed 7 bytes)"),
            "{message}"
        );
        assert!(failure_message(1500 << 10, 0, 0).contains("(100% of 1.5 MiB used)"));
    }

    #[test]
    fn gc_removes_least_recently_used_images_and_keeps_used_and_new_ones() {
        let image = |id: &str| Image { id: id.to_owned(), size: 10, ..Image::default() };
        let images: Vec<_> = ["used", "long-ago", "lately", "never", "new"].map(image).into();
        let mut usage = BTreeMap::new();
        let used = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<BTreeSet<_>>();
        record_usage(&mut usage, &images[..4], &used(&["used", "long-ago"]), at(0));
        record_usage(&mut usage, &images[..4], &used(&["used", "lately"]), at(100));
        record_usage(&mut usage, &images, &used(&["used"]), at(200));
        let chosen = |bytes| {
            let chosen =
                select_for_removal(&images, &usage, Duration::from_secs(120), bytes, at(200));
            chosen.into_iter().map(|(id, _)| id).collect::<Vec<_>>()
        };
        assert_eq!(chosen(u64::MAX), ["never", "long-ago", "lately"]);
        assert_eq!(chosen(11), ["never", "long-ago"]);
        assert!(chosen(0).is_empty());
        let expired = |seconds| {
            expired(&images, &usage, Duration::from_secs(seconds), at(200))
                .into_iter()
                .map(|(id, _)| id)
        };
        assert_eq!(
            expired(150).collect::<Vec<_>>(),
            ["long-ago", "never"],
            "age counts from the last use or the first detection"
        );
        record_usage(&mut usage, &images[1..], &used(&[]), at(300));
        assert!(!usage.contains_key("used"), "a removed image is no longer tracked");
    }
}

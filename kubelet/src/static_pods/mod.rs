//! Static pods: defined by manifest files in a directory on the node, independently of the API.
//!
//! The kubelet runs them like pods from the API ([`crate::pods::Pods`] lists both) and creates for
//! each a mirror pod owned by the node ([`mirror`]). A changed file is a different pod, because the
//! UID is a hash of its contents.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/static-pod/>

mod manifest;
pub mod mirror;
mod removals;

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::removals::RemovalWatcher;
use crate::lasting_failures;

/// The hash of a static pod's manifest.
pub const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";
/// A pod's configuration source.
pub const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";
/// The time that a static pod's manifest was first seen.
pub const SEEN_ANNOTATION: &str = "kubernetes.io/config.seen";
/// On a mirror pod: the hash of its static pod.
pub const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Poll interval of the directory. Files are read only after a change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Files changed more recently than this are reread, because a second write within one clock tick
/// leaves the ctime unchanged.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Larger files are ignored.
const BYTES_MAX: u64 = 10 << 20;

/// The static pods; `None` until the directory has been read.
pub type StaticPods = watch::Receiver<Option<Arc<Vec<Arc<Pod>>>>>;

pub fn annotation<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

/// Starts polling a manifest directory or a single manifest file. With `None` there are no static
/// pods.
pub fn start(
    dir: Option<PathBuf>,
    node_name: String,
    changed: impl Fn() + Send + 'static,
    cancel: CancellationToken,
) -> StaticPods {
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        let Some(dir) = dir else {
            sender.send_replace(Some(Arc::default()));
            changed();
            // Keep the sender alive, so that receivers do not mistake the closed channel for a
            // change.
            return cancel.cancelled().await;
        };
        let removals = Arc::new(RemovalWatcher::new());
        let mut previous_files = Files::new();
        let mut first_seen = FirstSeen::new();
        let mut period = tokio::time::interval(POLL_INTERVAL);
        loop {
            tokio::select! {
                _ = period.tick() => {}
                () = cancel.cancelled() => return,
            }
            let path = dir.clone();
            let removals = Arc::clone(&removals);
            let scan = move || {
                let removed = removals.drain(&path);
                list_manifests(&path).map(|files| (files, removed))
            };
            let (files, removed) =
                match tokio::task::spawn_blocking(scan).await.map_err(io::Error::other).flatten() {
                    Ok(manifests) => manifests,
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        (Files::new(), BTreeSet::new())
                    }
                    Err(error) => {
                        lasting_failures::STATIC_POD_DIRECTORY.fail("", &error);
                        // Keep the current pods running.
                        tracing::warn!(
                            directory = %dir.display(),
                            %error,
                            "cannot read the static pod directory",
                        );
                        continue;
                    }
                };
            lasting_failures::STATIC_POD_DIRECTORY.resolve("");
            if sender.borrow().is_some()
                && removed.is_empty()
                && files == previous_files
                && is_settled(&files, SystemTime::now())
            {
                continue;
            }
            update_first_seen(&mut first_seen, &files, &removed, Timestamp::now());
            let paths = first_seen.clone();
            let node = node_name.clone();
            let pods = tokio::task::spawn_blocking(move || load_pods(&paths, &node))
                .await
                .unwrap_or_default();
            previous_files = files;
            let publish = |last_reported: &mut Option<Arc<Vec<Arc<Pod>>>>| {
                let is_changed = last_reported.as_deref() != Some(&pods);
                if is_changed {
                    *last_reported = Some(Arc::new(pods));
                }
                is_changed
            };
            if sender.send_if_modified(publish) {
                changed();
            }
        }
    });
    receiver
}

type Files = BTreeMap<PathBuf, Fingerprint>;
/// When each file was first seen.
type FirstSeen = BTreeMap<PathBuf, Timestamp>;

/// Updates the first-seen times. A file that was removed and recreated counts as new even if its
/// contents are unchanged, so its pod restarts.
fn update_first_seen(
    first_seen: &mut FirstSeen,
    files: &Files,
    removed: &BTreeSet<OsString>,
    now: Timestamp,
) {
    let is_removed = |path: &Path| path.file_name().is_some_and(|name| removed.contains(name));
    first_seen.retain(|path, _| files.contains_key(path) && !is_removed(path));
    for path in files.keys() {
        first_seen.entry(path.clone()).or_insert(now);
    }
}

/// Metadata that changes when a file is modified or replaced, even if its mtime is preserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fingerprint {
    inode: u64,
    /// Whole seconds since the epoch.
    ctime: i64,
    ctime_nsec: i64,
    length: u64,
}

/// Whether all ctimes are old enough that any change after `now` is detectable.
fn is_settled(files: &Files, now: SystemTime) -> bool {
    let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let limit =
        i64::try_from(since_epoch.saturating_sub(SETTLE_TIME).as_secs()).unwrap_or(i64::MAX);
    files.values().all(|fingerprint| fingerprint.ctime < limit)
}

/// Lists the manifests: `manifest_path` itself, or the files in that directory. Hidden files are
/// skipped, since they may be partially written.
fn list_manifests(manifest_path: &Path) -> io::Result<Files> {
    let paths = if fs::metadata(manifest_path)?.is_file() {
        vec![manifest_path.to_owned()]
    } else {
        let entries: Vec<_> = fs::read_dir(manifest_path)?.collect::<io::Result<_>>()?;
        let is_visible =
            |entry: &fs::DirEntry| !entry.file_name().to_string_lossy().starts_with('.');
        entries.into_iter().filter(is_visible).map(|entry| entry.path()).collect()
    };
    let mut manifests = Files::new();
    for path in paths {
        let Some(metadata) = fs::metadata(&path).ok().filter(fs::Metadata::is_file) else {
            continue;
        };
        if metadata.len() <= BYTES_MAX {
            manifests.insert(
                path,
                Fingerprint {
                    inode: metadata.ino(),
                    ctime: metadata.ctime(),
                    ctime_nsec: metadata.ctime_nsec(),
                    length: metadata.len(),
                },
            );
        }
    }
    Ok(manifests)
}

/// Parses the manifests, skipping invalid ones. If two pods have the same name, the first wins.
fn load_pods(paths: &FirstSeen, node_name: &str) -> Vec<Arc<Pod>> {
    let mut pods: Vec<Arc<Pod>> = Vec::new();
    lasting_failures::STATIC_POD.retain(|path| paths.contains_key(Path::new(path)));
    for (path, first_seen) in paths {
        let text = fs::read(path).map_err(anyhow::Error::from);
        let parsed = text.and_then(|text| manifest::parse(&text, path, node_name, *first_seen));
        lasting_failures::STATIC_POD.record(&path.to_string_lossy(), &parsed);
        match parsed {
            Ok(pod) => {
                let name = |pod: &Pod| (pod.metadata.namespace.clone(), pod.metadata.name.clone());
                if !pods.iter().any(|previous_files| name(previous_files) == name(&pod)) {
                    pods.push(Arc::new(pod));
                }
            }
            Err(error) => {
                tracing::warn!(
                    path = %path.display(),
                    error = format!("{error:#}"),
                    "invalid static pod manifest",
                );
            }
        }
    }
    pods
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn text(name: &str) -> String {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{containers: \
             [{{name: c, image: i}}]}}}}"
        )
    }

    #[test]
    fn hidden_invalid_and_duplicate_manifests_are_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
        write("a.yaml", &text("a"));
        write("b", &text("b"));
        write("c.yaml", &text("a"));
        write("d.yaml", "no pod");
        write(".e.yaml", &text("e"));
        fs::create_dir(directory.path().join("f")).unwrap();
        let manifests = list_manifests(directory.path()).unwrap();
        assert_eq!(manifests.len(), 4);
        let paths: FirstSeen =
            manifests.into_keys().map(|path| (path, Timestamp::UNIX_EPOCH)).collect();
        let names: Vec<_> =
            load_pods(&paths, "n").iter().map(|pod| pod.metadata.name.clone().unwrap()).collect();
        assert_eq!(names, ["a-n", "b-n"]);
    }

    #[test]
    fn static_pod_path_may_be_a_single_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.yaml");
        fs::write(&path, text("a")).unwrap();
        assert_eq!(list_manifests(&path).unwrap().into_keys().collect::<Vec<_>>(), [path]);
    }

    #[test]
    fn removed_and_restored_file_counts_as_new() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.yaml");
        let other = directory.path().join("b.yaml");
        [&path, &other].iter().for_each(|path| fs::write(path, text("a")).unwrap());
        let removals = RemovalWatcher::new();
        let mut first_seen = FirstSeen::new();
        let mut scan = |second| {
            let removed = removals.drain(directory.path());
            update_first_seen(
                &mut first_seen,
                &list_manifests(directory.path()).unwrap(),
                &removed,
                Timestamp::from_second(second).unwrap(),
            );
            [&path, &other].map(|path| first_seen[path].as_second())
        };
        assert_eq!(scan(1), [1, 1]);
        assert_eq!(scan(2), [1, 1]);
        let aside = directory.path().join(".aside");
        fs::rename(&path, &aside).unwrap();
        fs::rename(&aside, &path).unwrap();
        assert_eq!(scan(3), [3, 1]);
        assert_eq!(scan(4), [3, 1]);
    }

    #[test]
    fn replacement_with_same_mtime_and_length_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.yaml");
        fs::write(&path, text("a")).unwrap();
        let before = list_manifests(directory.path()).unwrap();
        let other = directory.path().join(".new");
        fs::write(&other, text("b")).unwrap();
        let time = fs::metadata(&path).unwrap().modified().unwrap();
        fs::File::options().write(true).open(&other).unwrap().set_modified(time).unwrap();
        fs::rename(other, path).unwrap();
        assert_ne!(list_manifests(directory.path()).unwrap(), before);
    }

    #[test]
    fn recently_changed_file_is_not_settled() {
        let fingerprint = Fingerprint { inode: 1, ctime: 1000, ctime_nsec: 0, length: 1 };
        let files = Files::from([(PathBuf::from("a"), fingerprint)]);
        let at =
            |seconds| is_settled(&files, SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        assert_eq!([at(1000), at(1002), at(1003)], [false, false, true]);
        assert!(is_settled(&Files::new(), SystemTime::UNIX_EPOCH));
    }
}

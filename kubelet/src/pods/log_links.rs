//! Symbolic links to container logs, `/var/log/containers/POD_NAMESPACE_CONTAINER-ID.log`, where
//! log collectors look by default.
//!
//! A link is created when a container starts and removed with its log.
//!
//! <https://kubernetes.io/docs/concepts/cluster-administration/logging/#log-location-node>

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::Pod;

use super::model;

/// Maximum length of a file name.
const NAME_BYTES_MAX: usize = 255;
const SUFFIX: &str = ".log";

/// The directory of the links, next to the pod log directory.
pub fn directory_path(pod_logs: &Path) -> PathBuf {
    crate::server::log_directory(pod_logs).join("containers")
}

fn link(directory: &Path, pod: &Pod, container: &str, id: &str) -> PathBuf {
    let name = format!("{}_{}_{container}-{id}", model::name(pod), model::namespace(pod));
    let stem: String = name.chars().take(NAME_BYTES_MAX - SUFFIX.len()).collect();
    directory.join(stem + SUFFIX)
}

/// Creates the link to a container's log. Idempotent.
pub fn create(
    directory: &Path,
    pod: &Pod,
    container: &str,
    id: &str,
    log: &Path,
) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    match symlink(log, link(directory, pod, container, id)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Removes the link to the log of a container that is gone.
pub fn remove(directory: &Path, pod: &Pod, container: &str, id: &str) -> io::Result<()> {
    unlink(&link(directory, pod, container, id))
}

/// Removes a link unless it is gone already: the workers of all pods sweep the same directory
/// concurrently.
fn unlink(link: &Path) -> io::Result<()> {
    match fs::remove_file(link) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(with_path(link, &error)),
        _ => Ok(()),
    }
}

/// The entries of the directory; none if it does not exist.
fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Ok(entries) => Ok(entries.flatten().map(|entry| entry.path()).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(with_path(directory, &error)),
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Removes all links that point to `logs`, regardless of their names.
pub fn remove_links_to(directory: &Path, logs: &BTreeSet<PathBuf>) -> io::Result<()> {
    if logs.is_empty() {
        return Ok(());
    }
    for path in list(directory)? {
        if fs::read_link(&path).is_ok_and(|log| logs.contains(&log)) {
            unlink(&path)?;
        }
    }
    Ok(())
}

/// Removes links whose target directory is gone. The log file itself may be briefly missing during
/// rotation.
pub fn sweep(directory: &Path) -> io::Result<()> {
    for path in list(directory)? {
        let is_dangling = fs::read_link(&path)
            .is_ok_and(|log| log.parent().is_some_and(|directory| !directory.exists()));
        if is_dangling {
            unlink(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn concurrent_sweeps_tolerate_links_that_are_already_gone() {
        let directory = tempfile::tempdir().unwrap();
        for index in 0..2000 {
            symlink(
                directory.path().join("deleted/0.log"),
                directory.path().join(format!("{index}.log")),
            )
            .unwrap();
        }
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| sweep(directory.path()).unwrap());
            }
        });
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        remove_links_to(
            &directory.path().join("missing"),
            &BTreeSet::from([PathBuf::from("0.log")]),
        )
        .unwrap();
    }

    #[test]
    fn link_survives_rotation_and_is_removed_with_its_log() {
        let root = tempfile::tempdir().unwrap();
        let directory = directory_path(&root.path().join("pods"));
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"name": "web", "namespace": "shop"}}))
                .unwrap();
        let log =
            |container: &str| root.path().join("pods/shop_web_u").join(container).join("0.log");
        for name in ["a", "b", "c"] {
            fs::create_dir_all(log(name).parent().unwrap()).unwrap();
            fs::write(log(name), name).unwrap();
            create(&directory, &pod, name, "123", &log(name)).unwrap();
            create(&directory, &pod, name, "123", &log(name)).unwrap();
        }
        assert_eq!(
            fs::read_to_string(root.path().join("containers/web_shop_a-123.log")).unwrap(),
            "a"
        );
        fs::remove_file(log("a")).unwrap();
        fs::remove_dir_all(log("b").parent().unwrap()).unwrap();
        remove(&directory, &pod, "c", "123").unwrap();
        remove(&directory, &pod, "c", "123").unwrap();
        sweep(&directory).unwrap();
        let remaining: Vec<_> =
            fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(
            remaining,
            ["web_shop_a-123.log"],
            "the link is kept because its log may be rotating"
        );
        remove_links_to(&directory, &BTreeSet::from([log("a")])).unwrap();
        assert_eq!(
            fs::read_dir(&directory).unwrap().count(),
            0,
            "the link to a deleted log is removed"
        );
        let long = link(&directory, &pod, &"x".repeat(250), "123");
        assert_eq!(long.file_name().unwrap().len(), 255);
    }
}

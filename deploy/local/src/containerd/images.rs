//! `kontiki image` for nodes that run containerd.
//!
//! The cluster keeps the archive of each imported image, so that nodes that are stopped or added
//! later load it when they start. An archive is named `TIME-KEY.tar`. Archives are loaded in name
//! order, and a new archive replaces older archives with the same key.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_host::files::{create_directory, remove_if_exists};
use kontiki_kubelet::images::{ImageRecord, Import, ImportResult, Source};
use kontiki_node::files::sync_file_system;
use sha2::{Digest, Sha256};

use super::{Programs, SOCKET};
use crate::{
    faults,
    paths::Paths,
    spec::{ClusterSpec, Node},
};

/// How long containerd may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn directory(paths: &Paths) -> PathBuf {
    super::shared_directory(paths).join("images")
}

/// The names of the archives, oldest first.
fn list_archives(paths: &Paths) -> Result<Vec<String>> {
    let entries = fs::read_dir(directory(paths))
        .with_context(|| format!("read {}", directory(paths).display()))?;
    let mut names: Vec<String> =
        entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.retain(|name| Path::new(name).extension().is_some_and(|extension| extension == "tar"));
    names.sort();
    Ok(names)
}

/// The `-KEY.tar` suffix of an image's archive name. Images with the same tags have the same key.
fn archive_suffix(image: &ImageRecord) -> String {
    let names = if image.tags.is_empty() { image.id.clone() } else { image.tags.join(" ") };
    format!("-{}.tar", hex::encode(&Sha256::digest(names)[..12]))
}

/// Imports the images of an archive into the running nodes, and stores them for nodes that start
/// later.
pub fn import(
    paths: &Paths,
    spec: &ClusterSpec,
    import: &Import<'_>,
    source: Source<'_>,
) -> Result<ImportResult> {
    let staging = super::shared_directory(paths).join(format!("staging-{}", std::process::id()));
    create_directory(&staging)?;
    let imported = import.convert(source, &staging).map_err(Into::into).and_then(|imported| {
        publish(paths, spec, &staging, &imported.images)?;
        Ok(imported)
    });
    fs::remove_dir_all(&staging).with_context(|| format!("remove {}", staging.display()))?;
    imported
}

fn publish(
    paths: &Paths,
    spec: &ClusterSpec,
    staging: &Path,
    images: &[ImageRecord],
) -> Result<()> {
    let existing = list_archives(paths)?;
    let time = jiff::Timestamp::now().as_nanosecond();
    let names: Vec<String> =
        images.iter().map(|image| format!("{time}{}", archive_suffix(image))).collect();
    let load = || {
        for (index, name) in names.iter().enumerate() {
            let staged = staging.join(format!("{index}.tar"));
            File::open(&staged)?.sync_all()?;
            fs::rename(&staged, directory(paths).join(name))?;
        }
        File::open(directory(paths))?.sync_all()?;
        let load = |node: &Node| {
            let Some(init) = faults::init_pid(paths, node) else { return Ok(()) };
            let socket = format!("/proc/{init}/root{SOCKET}");
            names
                .iter()
                .try_for_each(|name| load(paths, &node.name, &socket, name))
                .with_context(|| node.name.clone())
        };
        let nodes = spec.nodes();
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                nodes.iter().map(|node| scope.spawn(move || load(node))).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("an import panicked"))?)
        })
    };
    let loaded = load();
    let is_replaced =
        |name: &String| images.iter().any(|image| name.ends_with(&archive_suffix(image)));
    let obsolete =
        if loaded.is_ok() { existing.into_iter().filter(is_replaced).collect() } else { names };
    obsolete.iter().try_for_each(|name| remove_if_exists(&directory(paths).join(name)))?;
    loaded
}

/// Loads the archives that a node has not loaded yet. Runs inside the node while containerd is
/// starting.
pub fn load_missing(paths: &Paths, node: &str) -> Result<()> {
    let results: Vec<Result<()>> =
        list_archives(paths)?.iter().map(|name| load(paths, node, SOCKET, name)).collect();
    results.into_iter().collect()
}

/// Loads one archive into a node, unless a marker file shows that it is already loaded.
fn load(paths: &Paths, node: &str, socket: &str, name: &str) -> Result<()> {
    let markers = super::root(paths, node).join("kontiki-imported");
    create_directory(&markers)?;
    let lock = File::open(&markers).and_then(|lock| lock.lock().map(|()| lock));
    let _lock = lock.with_context(|| format!("lock {}", markers.display()))?;
    if markers.join(name).exists() {
        return Ok(());
    }
    let started_at = Instant::now();
    while !Path::new(socket).exists() {
        ensure!(
            started_at.elapsed() < START_TIMEOUT,
            "containerd has not started; see `kontiki logs {node} --part containerd`"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    run_ctr(paths, socket, "import", &[directory(paths).join(name)])?;
    // containerd does not sync the layers that it unpacks, and the marker prevents a second import.
    sync_file_system(&markers)?;
    fs::write(markers.join(name), "").with_context(|| format!("write to {}", markers.display()))
}

fn run_ctr(
    paths: &Paths,
    socket: &str,
    verb: &str,
    arguments: &[impl AsRef<std::ffi::OsStr>],
) -> Result<()> {
    let mut ctr = Command::new(Programs::read(paths)?.ctr);
    ctr.args(["--address", socket, "--namespace", "k8s.io", "images", verb]).args(arguments);
    let output = ctr.stdin(Stdio::null()).output().context("run ctr")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Each imported image with its archive, newest first. A tag belongs to the newest image that has
/// it.
fn list_with_archives(paths: &Paths) -> Result<Vec<(PathBuf, ImageRecord)>> {
    let mut images = Vec::<(PathBuf, ImageRecord)>::new();
    for name in list_archives(paths)?
        .iter()
        .rev()
        .filter(|name| ![super::pause::ARCHIVE, super::DEMO_ARCHIVE].contains(&name.as_str()))
    {
        let path = directory(paths).join(name);
        for mut image in
            Import::inspect(&path).with_context(|| format!("read {}", path.display()))?
        {
            image.size = path.metadata()?.len();
            image.tags.retain(|tag| !images.iter().any(|(_, newer)| newer.tags.contains(tag)));
            images.push((path.clone(), image));
        }
    }
    Ok(images)
}

/// The imported images, with the sizes of their archives.
pub fn list(paths: &Paths) -> Result<Vec<ImageRecord>> {
    Ok(list_with_archives(paths)?.into_iter().map(|(_, image)| image).collect())
}

/// Removes an imported image from all nodes, which must be running, and then its archives.
pub fn remove(paths: &Paths, spec: &ClusterSpec, id: &str) -> Result<()> {
    let init = |node: &Node| {
        faults::init_pid(paths, node)
            .with_context(|| format!("{} is not running; start it first", node.name))
    };
    let init_pids = spec.nodes().iter().map(init).collect::<Result<Vec<_>>>()?;
    for (archive, image) in
        list_with_archives(paths)?.into_iter().filter(|(_, image)| image.id == id)
    {
        let names = [image.tags, image.digests, vec![image.id]].concat();
        init_pids.iter().try_for_each(|init| {
            run_ctr(paths, &format!("/proc/{init}/root{SOCKET}"), "remove", &names)
        })?;
        remove_if_exists(&archive)?;
    }
    Ok(())
}

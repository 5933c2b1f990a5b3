//! The image stores of a local cluster's nodes, which share one directory of layers.

use std::{collections::BTreeSet, fs, io::Write, path::PathBuf};

use anyhow::{Context, Result};
use kontiki_cluster::images::{Images, list_pods};
use kontiki_host::files::open_log;
use kontiki_kubelet::images::{ImageRecord, ImageStore};

use crate::{
    containerd,
    paths::Paths,
    processes, provision,
    spec::{ClusterSpec, Node, Runtime},
};

/// The directory of each node's image store.
#[must_use]
pub fn stores(paths: &Paths, spec: &ClusterSpec) -> Vec<PathBuf> {
    spec.nodes().iter().map(|node| store(paths, node)).collect()
}

fn store(paths: &Paths, node: &Node) -> PathBuf {
    paths.node(&node.name).join("agent/images")
}

/// Path of the file that lists the IDs of the imported images, one per line.
fn imported_list(paths: &Paths) -> PathBuf {
    paths.layers().join("imported")
}

/// Records the IDs of imported images, so that nodes added later also receive them.
pub fn record_imported<'a>(paths: &Paths, ids: impl Iterator<Item = &'a str>) -> Result<()> {
    let path = imported_list(paths);
    let lines = ids.flat_map(|id| [id, "\n"]).collect::<String>();
    // A cluster that was last started by version 0.1.0 has no layers directory.
    if !paths.layers().exists() {
        return Ok(());
    }
    let mut list = open_log(&path)?;
    let written = list.write_all(lines.as_bytes()).and_then(|()| list.sync_all());
    written
        .and_then(|()| fs::File::open(paths.layers())?.sync_all())
        .with_context(|| format!("write {}", path.display()))
}

/// Copies the imported images that existing nodes still have to a new node. Pulled images are not
/// copied, because they may be private.
pub(super) fn copy_imported(paths: &Paths, spec: &ClusterSpec, node: &Node) -> Result<()> {
    let copy = || {
        ImageStore::share_layers(&store(paths, node), &paths.layers())?;
        let target = ImageStore::open(&store(paths, node))?;
        let list = fs::read_to_string(imported_list(paths)).unwrap_or_default();
        let mut missing: BTreeSet<&str> = list.lines().collect();
        for source in stores(paths, spec) {
            if missing.is_empty() {
                break;
            }
            for image in ImageStore::open(&source)?.list() {
                if missing.contains(image.id.as_str()) && target.adopt(&image)? {
                    missing.remove(image.id.as_str());
                }
            }
        }
        anyhow::Ok(())
    };
    copy().with_context(|| format!("copy the imported images to {}", node.name))
}

/// Removes the images of a stopped node, which frees the layers that no other node uses.
pub(super) fn release(paths: &Paths, node: &Node) -> Result<()> {
    let release =
        |store: ImageStore| store.list().iter().try_for_each(|image| store.remove(&image.id));
    ImageStore::open(&store(paths, node))
        .and_then(release)
        .with_context(|| format!("remove the images of {}", node.name))
}

/// Creates [`Paths::layers`] and configures every node to store new layers there. Idempotent, and
/// safe while the nodes run.
pub fn share_layers(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    let share = |store: &PathBuf| ImageStore::share_layers(store, &paths.layers());
    stores(paths, spec).iter().try_for_each(share).context("share image layers between the nodes")
}

/// The images of all nodes. With containerd, only the imported ones.
pub struct ClusterImages {
    paths: Paths,
    spec: ClusterSpec,
}

impl ClusterImages {
    pub fn open(cluster: &str) -> Result<Self> {
        let paths = Paths::new(cluster)?;
        provision::read_spec(&paths).map(|spec| Self { paths, spec })
    }

    fn stores(&self) -> Result<Vec<ImageStore>> {
        stores(&self.paths, &self.spec)
            .iter()
            .map(|directory| ImageStore::open(directory).context("open the image store"))
            .collect()
    }
}

impl Images for ClusterImages {
    fn stored(&self) -> Result<Vec<ImageRecord>> {
        if self.spec.runtime == Runtime::Containerd {
            return containerd::images::list(&self.paths);
        }
        Ok(self
            .stores()?
            .iter()
            .flat_map(ImageStore::list)
            .map(|image| ImageRecord::clone(&image))
            .collect())
    }

    fn delete(&self, id: &str) -> Result<()> {
        if self.spec.runtime == Runtime::Containerd {
            return containerd::images::remove(&self.paths, &self.spec, id);
        }
        Ok(self.stores()?.iter().try_for_each(|store| store.remove(id))?)
    }

    fn pods(&self) -> Result<Vec<serde_json::Value>> {
        processes::query(&processes::observe(self.paths.name())?, async |client| {
            list_pods(client, String::new()).await
        })
    }
}

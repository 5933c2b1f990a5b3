//! An image being pulled or imported. A lease protects its layers from garbage collection while the
//! image has no record yet.
//!
//! Invariant: a record is written only after all of its layers are on disk.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read},
    path::Path,
    sync::Arc,
};

use tokio::runtime::Handle;

use super::{
    ImageRecord, ImageStore,
    layer::LayerMetadata,
    layer_variant,
    pool::{Lease, Pool},
    tree::with_path,
};

/// An image being added. On drop, its layers are deleted unless an image or another ingest uses
/// them.
pub struct Ingest {
    store: Arc<ImageStore>,
    /// Digests of the uncompressed layers, lowest first.
    layers: Vec<String>,
    /// A failure to take the lease is reported by the first operation that needs it.
    lease: io::Result<Lease>,
}

impl Ingest {
    /// Protects `layers` from garbage collection, including those that already exist.
    pub fn new(store: &Arc<ImageStore>, layers: Vec<String>) -> Self {
        let lease = store.pool().and_then(|pool| pool.lease(&layers));
        Self { store: Arc::clone(store), layers, lease }
    }

    fn pool(&self) -> io::Result<&Pool> {
        self.lease
            .as_ref()
            .map(Lease::pool)
            .map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    /// Whether a layer is already unpacked, for any image of any store in the pool.
    pub fn has(&self, layer: &str) -> bool {
        self.pool().is_ok_and(|pool| pool.has(layer))
    }

    /// Unpacks a layer from a file. May be called for several layers concurrently.
    ///
    /// # Errors
    /// Unpacking fails, or the digest does not match.
    pub fn unpack(&self, layer: &str, compressed: &Path) -> io::Result<()> {
        self.unpack_stream(layer, File::open(compressed).map_err(with_path(compressed))?)
    }

    /// Like [`Self::unpack`], from a stream.
    pub fn unpack_stream(&self, layer: &str, compressed: impl Read) -> io::Result<()> {
        self.pool()?
            .unpack(layer, compressed)
            .map_err(|error| io::Error::new(error.kind(), format!("layer {layer}: {error}")))
    }

    /// Records the image, once all its layers are unpacked. Fills in its size and layers.
    pub fn finish(&self, image: ImageRecord) -> io::Result<Arc<ImageRecord>> {
        if let Some(existing) = self.store.lock().and_then(|_lock| self.store.add_names(&image))? {
            return Ok(existing);
        }
        let pool = self.pool()?;
        let layer_names = layer_variant::resolve_layers(pool, &self.layers)?;
        pool.sync()?;
        let distinct: BTreeSet<&String> = self.layers.iter().collect();
        let size = distinct
            .into_iter()
            .filter_map(|layer| LayerMetadata::read(&pool.layer(layer)))
            .map(|layer| layer.size)
            .sum();
        let _lock = self.store.lock()?;
        match self.store.add_names(&image)? {
            Some(existing) => Ok(existing),
            None => {
                self.store.insert(ImageRecord { size, layers: keep_topmost(&layer_names), ..image })
            }
        }
    }
}

impl Drop for Ingest {
    fn drop(&mut self) {
        let Ok(lease) = std::mem::replace(&mut self.lease, Err(io::ErrorKind::NotFound.into()))
        else {
            return;
        };
        let store = Arc::clone(&self.store);
        let release = move || {
            drop(lease);
            if let Err(error) = store.collect_layers() {
                tracing::warn!(%error, "cannot delete unused layers");
            }
        };
        // Deleting gigabytes must not block an async worker thread.
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(release)),
            Err(_) => release(),
        }
    }
}

/// Keeps only the topmost occurrence of each layer. It shadows the lower ones, and overlayfs
/// rejects duplicates.
fn keep_topmost(layers: &[String]) -> Vec<String> {
    let is_last = |(index, layer): &(usize, &String)| !layers[index + 1..].contains(layer);
    layers.iter().enumerate().filter(is_last).map(|(_, layer)| layer.clone()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{fs, path::PathBuf};

    use super::{
        super::testing::{archive, digest},
        *,
    };

    struct Node {
        directory: tempfile::TempDir,
        store: Arc<ImageStore>,
    }

    impl Node {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            Self {
                store: Arc::new(ImageStore::open(&directory.path().join("images")).unwrap()),
                directory,
            }
        }

        /// Creates a layer that contains `file`. Returns its digest and the path of its tar file.
        fn layer(&self, file: &str) -> (String, PathBuf) {
            let bytes = archive(&[(file, b"contents")]);
            let compressed = self.directory.path().join(file);
            fs::write(&compressed, &bytes).unwrap();
            (digest(&bytes), compressed)
        }

        fn image(&self, id: &str, layers: &[&(String, PathBuf)]) -> ImageRecord {
            let ingest =
                Ingest::new(&self.store, layers.iter().map(|(layer, _)| layer.clone()).collect());
            layers.iter().for_each(|(layer, compressed)| ingest.unpack(layer, compressed).unwrap());
            ImageRecord::clone(&ingest.finish(record(id)).unwrap())
        }

        /// The number of entries in the layer and staging directories.
        fn remaining(&self) -> usize {
            let directories = [
                self.directory.path().join("images/layers"),
                self.store.staging().directory().to_owned(),
            ];
            directories.iter().map(|directory| fs::read_dir(directory).unwrap().count()).sum()
        }
    }

    fn record(id: &str) -> ImageRecord {
        ImageRecord { id: id.to_owned(), ..ImageRecord::default() }
    }

    #[test]
    #[ignore = "needs root"]
    fn layers_of_a_failed_ingest_are_deleted() {
        let node = Node::new();
        let first = node.layer("first");
        let second = node.layer("second");
        let ingest = Ingest::new(&node.store, vec![first.0.clone(), second.0.clone()]);
        ingest.unpack(&first.0, &first.1).unwrap();
        assert!(
            ingest.unpack(&second.0, &first.1).is_err(),
            "the contents do not match the layer digest"
        );
        assert!(ingest.has(&first.0) && !ingest.has(&second.0));
        assert!(ingest.finish(record("i")).is_err() && node.store.list().is_empty());
        let later = Arc::new(ImageStore::open(node.store.root()).unwrap());
        let again = Ingest::new(&later, vec![second.0.clone()]);
        assert!(!again.has(&second.0));
        drop((ingest, again));
        assert_eq!(node.remaining(), 0);
    }

    #[test]
    #[ignore = "needs root"]
    fn layers_leased_by_an_ingest_are_kept() {
        let node = Node::new();
        let old = node.layer("old");
        let shared = node.layer("shared");
        let new = node.layer("new");
        node.image("1", &[&shared, &old]);
        let ingests =
            ["2", "3"].map(|_| Ingest::new(&node.store, vec![shared.0.clone(), new.0.clone()]));
        node.store.remove("1").unwrap();
        assert!(ingests[0].has(&shared.0) && !ingests[0].has(&old.0));
        let [second, third] = ingests;
        drop(third);
        second.unpack(&new.0, &new.1).unwrap();
        let image = second.finish(record("2")).unwrap();
        drop(second);
        assert!(image.layers.iter().all(|layer| node.store.layer(layer).is_dir()));
        assert_eq!((image.layers.len(), image.size), (2, 16));
        let needs = Ingest::new(&node.store, vec![shared.0.clone()]);
        node.store.remove("2").unwrap();
        assert!(needs.has(&shared.0));
        drop(needs);
        assert_eq!(node.remaining(), 0, "unreferenced layers are deleted");
    }

    #[test]
    #[ignore = "needs root"]
    fn ingesting_an_existing_image_keeps_its_layers() {
        let node = Node::new();
        let first = node.layer("first");
        let second = node.layer("second");
        let before = node.image("1", &[&first, &second, &first]);
        assert_eq!(
            before.layers,
            [&*second.0, &*first.0],
            "repeated layers are deduplicated for overlayfs"
        );
        let named = ImageRecord { tags: vec!["docker.io/library/x:1".to_owned()], ..record("1") };
        let again = Ingest::new(&node.store, vec![second.0]).finish(named.clone()).unwrap();
        assert_eq!((&again.layers, &again.tags), (&before.layers, &named.tags));
    }
}

//! An image on its way. Its layers lie in the [`Workshop`](super::workshop::Workshop) until all are there; then they get to their
//! places, and the image its record.
//!
//! Invariants: a layer in its place is whole, and was on the disk before it came there, so that neither an end nor a power cut leaves
//! part of one. It goes with the last image that has it, and never otherwise: containers use layers of images alone.

use std::{collections::BTreeSet, fs, io, path::Path, sync::Arc};

use tokio::runtime::Handle;

use super::{ImageRecord, ImageStore, fit, layer::Unpacked, packed, workshop::if_there};

/// An image on its way. What came of it goes with this, unless another image has or needs it.
pub struct Arrival {
    store: Arc<ImageStore>,
    /// Digests of its layers without compression, lowest first.
    layers: Vec<String>,
}

impl Arrival {
    /// Those of its layers that are there stay from now on, whatever image is removed.
    pub fn new(store: &Arc<ImageStore>, layers: Vec<String>) -> Self {
        store.need(&layers);
        Self { store: Arc::clone(store), layers }
    }

    /// Whether a layer is there, be it of this image or of another one.
    pub fn has(&self, layer: &str) -> bool {
        Unpacked::of(&self.store.find_layer(layer)).is_some()
    }

    /// Takes a layer from a file.
    ///
    /// # Errors
    /// The file cannot be unpacked, or is another layer.
    pub fn unpack(&self, layer: &str, packed: &Path) -> io::Result<()> {
        self.take(layer, packed, Some(layer))
    }

    /// The same from a file of this process that was found to be that layer: its digest is most of the work.
    pub fn unpack_again(&self, layer: &str, packed: &Path) -> io::Result<()> {
        self.take(layer, packed, None)
    }

    fn take(&self, layer: &str, packed: &Path, digest: Option<&str>) -> io::Result<()> {
        let [unpacked, known] = [(); 2].map(|()| self.store.workshop().place());
        let place = self.store.unplaced(layer);
        packed::unpack(packed, digest, &unpacked)?.write(&known)?;
        // In one step and before the layer: another image may look for both at any time.
        fs::rename(&*known, Unpacked::file(&place))?;
        match fs::rename(&*unpacked, &place) {
            // Another image with the same layer was faster.
            Err(_) if place.is_dir() => Ok(()),
            other => other,
        }
    }

    /// Makes it an image of the node, once all its layers are there. Its size and layers are found out.
    pub fn finish(&self, image: ImageRecord) -> io::Result<Arc<ImageRecord>> {
        let _alone = self.store.alone()?;
        if let Some(known) = self.store.name(&image)? {
            return Ok(known);
        }
        let places = fit::places(&self.store, &self.layers)?;
        // Whoever finds a layer in its place after a power cut must find all of it.
        nix::unistd::syncfs(fs::File::open(self.store.root())?)?;
        for name in self.layers.iter().chain(&places) {
            self.place(name)?;
        }
        fs::File::open(self.store.root().join("layers"))?.sync_all()?;
        let distinct: BTreeSet<&String> = self.layers.iter().collect();
        let known = distinct.into_iter().filter_map(|layer| Unpacked::of(&self.store.layer(layer)));
        self.store.insert(ImageRecord { size: known.map(|layer| layer.size).sum(), layers: highest(&places), ..image })
    }

    fn place(&self, name: &str) -> io::Result<()> {
        let (here, place) = (self.store.unplaced(name), self.store.layer(name));
        if place.is_dir() {
            return Ok(());
        }
        if_there(fs::rename(Unpacked::file(&here), Unpacked::file(&place)))?;
        let lost = |error: io::Error| io::Error::new(error.kind(), format!("its layer {name} was removed meanwhile: {error}"));
        fs::rename(&here, &place).map_err(lost)?;
        // In case that there will be no record.
        self.store.leave(name);
        Ok(())
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        let (store, layers) = (Arc::clone(&self.store), std::mem::take(&mut self.layers));
        let let_go = move || {
            if let Err(error) = store.let_go(&layers) {
                tracing::warn!(%error, "layers that no image has stay until the next start");
            }
        };
        // Gigabytes take their time, and pulls are given up on threads that others need.
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(let_go)),
            Err(_) => let_go(),
        }
    }
}

/// Of a layer that an image has twice the lower one shows nothing, and overlayfs takes none twice.
fn highest(layers: &[String]) -> Vec<String> {
    let is_last = |(number, layer): &(usize, &String)| !layers[number + 1..].contains(layer);
    layers.iter().enumerate().filter(is_last).map(|(_, layer)| layer.clone()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::PathBuf;

    use super::{
        super::testing::{archive, digest},
        *,
    };

    struct Node {
        folder: tempfile::TempDir,
        store: Arc<ImageStore>,
    }

    impl Node {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            Self { store: Arc::new(ImageStore::open(&folder.path().join("images")).unwrap()), folder }
        }

        /// A layer with that file: its digest, and where it is packed.
        fn layer(&self, file: &str) -> (String, PathBuf) {
            let (bytes, packed) = (archive(&[(file, b"contents")]), self.folder.path().join(file));
            fs::write(&packed, &bytes).unwrap();
            (digest(&bytes), packed)
        }

        fn image(&self, id: &str, layers: &[&(String, PathBuf)]) -> ImageRecord {
            let arrival = Arrival::new(&self.store, layers.iter().map(|(layer, _)| layer.clone()).collect());
            layers.iter().for_each(|(layer, packed)| arrival.unpack(layer, packed).unwrap());
            ImageRecord::clone(&arrival.finish(record(id)).unwrap())
        }

        /// Files and folders of layers, wherever they are.
        fn left(&self) -> usize {
            let folders = [self.folder.path().join("images/layers"), self.store.workshop().folder().to_owned()];
            folders.iter().map(|folder| fs::read_dir(folder).unwrap().count()).sum()
        }
    }

    fn record(id: &str) -> ImageRecord {
        ImageRecord { id: id.to_owned(), ..ImageRecord::default() }
    }

    #[test]
    fn layers_of_an_image_that_does_not_come_go() {
        let node = Node::new();
        let (first, second) = (node.layer("first"), node.layer("second"));
        let arrival = Arrival::new(&node.store, vec![first.0.clone(), second.0.clone()]);
        arrival.unpack(&first.0, &first.1).unwrap();
        assert!(arrival.unpack(&second.0, &first.1).is_err(), "it is not what the configuration says");
        assert!(arrival.has(&first.0) && !arrival.has(&second.0));
        assert!(arrival.finish(record("i")).is_err() && node.store.list().is_empty());
        // As one sees it that starts when this process is gone: the layer may lack files.
        let later = Arc::new(ImageStore::open(node.store.root()).unwrap());
        let again = Arrival::new(&later, vec![second.0.clone()]);
        assert!(!again.has(&second.0));
        drop((arrival, again));
        assert_eq!(node.left(), 0);
    }

    #[test]
    fn layers_that_an_image_on_its_way_needs_stay() {
        let node = Node::new();
        let (old, shared, new) = (node.layer("old"), node.layer("shared"), node.layer("new"));
        node.image("1", &[&shared, &old]);
        let arrivals = ["2", "3"].map(|_| Arrival::new(&node.store, vec![shared.0.clone(), new.0.clone()]));
        node.store.remove("1").unwrap();
        assert!(arrivals[0].has(&shared.0) && !arrivals[0].has(&old.0));
        let [second, third] = arrivals;
        drop(third);
        second.unpack(&new.0, &new.1).unwrap();
        let image = second.finish(record("2")).unwrap();
        drop(second);
        assert!(image.layers.iter().all(|layer| node.store.layer(layer).is_dir()));
        assert_eq!((image.layers.len(), image.size), (2, 16));
        let needs = Arrival::new(&node.store, vec![shared.0.clone()]);
        node.store.remove("2").unwrap();
        assert!(needs.has(&shared.0));
        drop(needs);
        assert_eq!(node.left(), 0, "nobody has or needs it any more");
    }

    #[test]
    fn an_image_that_is_there_keeps_its_layers() {
        let node = Node::new();
        let (first, second) = (node.layer("first"), node.layer("second"));
        let before = node.image("1", &[&first, &second, &first]);
        assert_eq!(before.layers, [&*second.0, &*first.0], "the kernel takes no layer twice");
        let named = ImageRecord { tags: vec!["docker.io/library/x:1".to_owned()], ..record("1") };
        let again = Arrival::new(&node.store, vec![second.0]).finish(named.clone()).unwrap();
        assert_eq!((&again.layers, &again.tags), (&before.layers, &named.tags));
    }
}

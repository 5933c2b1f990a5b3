//! Tests of image stores that share a layer pool.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicUsize, Ordering};

use super::{
    super::{
        ImageRecord, ImageStore,
        ingest::Ingest,
        testing::{Tar, archive, digest},
    },
    *,
};

struct Cluster(tempfile::TempDir);

impl Cluster {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn node(&self, name: &str) -> Arc<ImageStore> {
        ImageStore::share_layers(&self.path(name), &self.path("shared")).unwrap();
        Arc::new(ImageStore::open(&self.path(name)).unwrap())
    }

    fn layers(&self, pool: &str) -> usize {
        list(&self.path(pool).join("layers")).unwrap().iter().filter(|path| path.is_dir()).count()
    }
}

fn add(store: &Arc<ImageStore>, id: &str, layers: &[&[u8]]) -> io::Result<Arc<ImageRecord>> {
    let ingest = Ingest::new(store, layers.iter().map(|layer| digest(layer)).collect());
    layers.iter().try_for_each(|layer| ingest.unpack_stream(&digest(layer), *layer))?;
    ingest.finish(ImageRecord { id: id.to_owned(), ..ImageRecord::default() })
}

#[test]
#[ignore = "needs root"]
fn a_layer_is_stored_once_and_freed_with_its_last_image() {
    let cluster = Cluster::new();
    let a = cluster.node("a");
    let b = cluster.node("b");
    let base = archive(&[("base", b"1")]);
    let top = archive(&[("top", b"2")]);
    add(&a, "one", &[&base, &top]).unwrap();
    assert!(b.find("one").is_none(), "records are per node");
    add(&b, "two", &[&base]).unwrap();
    assert_eq!(["shared", "a", "b"].map(|pool| cluster.layers(pool)), [2, 0, 0]);
    drop(b);
    a.remove("one").unwrap();
    assert_eq!(cluster.layers("shared"), 1, "a stopped node keeps its layers");
    let b = cluster.node("b");
    assert!(b.layer(&digest(&base)).join("base").is_file());
    let pull = Ingest::new(&a, vec![digest(&base)]);
    b.remove("two").unwrap();
    assert!(pull.has(&digest(&base)), "another node's pull holds a lease on the layer");
    drop(pull);
    assert_eq!(list(&cluster.path("shared/layers")).unwrap(), Vec::<PathBuf>::new());
}

#[test]
#[ignore = "needs root"]
fn concurrent_pulls_unpack_a_layer_once() {
    let cluster = Cluster::new();
    let layer = archive(&[("file", &[7; 1 << 20])]);
    let read = AtomicUsize::new(0);
    let pulls = ["a", "b", "c"].map(|node| Ingest::new(&cluster.node(node), vec![digest(&layer)]));
    std::thread::scope(|scope| {
        for pull in &pulls {
            let counted = compression::observe(&layer[..], |bytes| {
                _ = read.fetch_add(bytes.len(), Ordering::Relaxed);
            });
            scope.spawn(|| pull.unpack_stream(&digest(&layer), counted).unwrap());
        }
    });
    assert_eq!(read.into_inner(), layer.len());
}

#[test]
#[ignore = "needs root"]
fn killed_or_paused_node_does_not_block_unpacking() {
    let cluster = Cluster::new();
    let node = cluster.node("a");
    let layer = archive(&[("file", b"whole")]);
    // Simulate a killed process: an unlocked staging directory with a lease, and a layer that was
    // never synced.
    let staging = cluster.path("shared/downloads/killed");
    let unsynced = node.layer(&digest(&layer));
    fs::create_dir_all(staging.join("half")).unwrap();
    fs::write(staging.join("1.lease"), digest(&layer)).unwrap();
    fs::create_dir(&unsynced).unwrap();
    fs::write(LayerMetadata::path(&unsynced), "5").unwrap();
    add(&cluster.node("b"), "image", &[&layer]).unwrap();
    assert!(!staging.exists() && unsynced.join("file").is_file());

    let path = cluster.path("shared/locks/paused");
    let paused = File::create(&path).unwrap();
    paused.lock().unwrap();
    node.pool()
        .unwrap()
        .wait_for_lock("paused", &File::open(&path).unwrap(), Duration::from_millis(50))
        .unwrap();
}

#[test]
#[ignore = "needs root"]
fn enabling_sharing_keeps_existing_layers_in_place() {
    let cluster = Cluster::new();
    let old = archive(&[("old", b"1")]);
    let new = archive(&[("new", b"2")]);
    // Create a store in the on-disk format of the first release.
    let local = cluster.path("a/layers").join(file_name(&digest(&old)));
    fs::create_dir_all(&local).unwrap();
    fs::write(LayerMetadata::path(&local), "1").unwrap();
    fs::create_dir(cluster.path("a/images")).unwrap();
    let config =
        r#"{"env":[],"entrypoint":[],"cmd":["x"],"working_dir":"","user":"","stop_signal":""}"#;
    let record = format!(
        r#"{{"id":"old","tags":[],"digests":[],"size":1,"layers":["{}"],"config":{config}}}"#,
        digest(&old)
    );
    fs::write(cluster.path("a/images/old.json"), record).unwrap();

    let running = Arc::new(ImageStore::open(&cluster.path("a")).unwrap());
    add(&cluster.node("a"), "new", &[&old, &new]).unwrap();
    assert!(running.find_complete("old").is_some() && running.find_complete("new").is_some());
    running.remove("old").unwrap();
    assert_eq!(
        running.layer(&digest(&old)),
        local,
        "the layer stays in place because containers may have it mounted"
    );
    assert_eq!((cluster.layers("a"), cluster.layers("shared")), (1, 1));
    running.remove("new").unwrap();
    assert_eq!((cluster.layers("a"), cluster.layers("shared")), (0, 0));
}

#[test]
#[ignore = "needs root"]
fn a_hard_link_to_a_lower_layer_is_resolved_for_each_image() {
    let cluster = Cluster::new();
    let node = cluster.node("a");
    let top = Tar::new().hard_link("second", "etc/first").finish();
    for contents in ["one", "two"] {
        let image =
            add(&node, contents, &[&archive(&[("etc/first", contents.as_bytes())]), &top]).unwrap();
        assert_eq!(
            fs::read_to_string(node.layer(&image.layers[1]).join("second")).unwrap(),
            contents
        );
    }
    let error = add(&node, "dangling", &[&top]).unwrap_err().to_string();
    assert!(error.contains("second is a hard link to etc/first"), "{error}");
}

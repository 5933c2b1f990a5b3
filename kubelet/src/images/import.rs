//! Images from a file: an OCI layout, or what `docker save` writes, as one tar archive.
//!
//! In: the archive. Out: records in the stores of some nodes, under the names that the archive gives.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read},
    panic::resume_unwind,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{ImageConfig, ImageRecord, ImageStore, arrival::Arrival, config, name};

/// Entries that an archive may have.
const ENTRIES_MAX: usize = 100_000;

/// Imports every image of an archive into each store; returns them, as the first store has them. The archive is read once, and each
/// layer's digest is taken once.
///
/// # Errors
/// The archive is of neither kind or has a layer that is not what its image says, or a store cannot be written.
pub fn import(stores: &[Arc<ImageStore>], archive: impl Read) -> io::Result<Vec<Arc<ImageRecord>>> {
    let Some((first, others)) = stores.split_first() else { return Ok(Vec::new()) };
    let folder = first.workshop().place();
    extract(archive, &folder)?;
    read_images(&folder)?.iter().map(|image| image.add_to_all(first, others)).collect()
}

/// An image in an archive that was extracted.
struct Image {
    record: ImageRecord,
    /// Lowest first.
    layers: Vec<Layer>,
}

struct Layer {
    /// Of what is in the file, without compression, as the image says.
    digest: String,
    file: PathBuf,
    /// Whether that was seen to be so.
    is_checked: AtomicBool,
}

impl Image {
    fn add_to_all(&self, first: &Arc<ImageStore>, others: &[Arc<ImageStore>]) -> io::Result<Arc<ImageRecord>> {
        let record = self.add_to(first)?;
        thread::scope(|scope| {
            let all: Vec<_> = others.iter().map(|store| scope.spawn(|| self.add_to(store))).collect();
            all.into_iter().try_for_each(|one| one.join().unwrap_or_else(|panic| resume_unwind(panic)).map(drop))
        })?;
        Ok(record)
    }

    fn add_to(&self, store: &Arc<ImageStore>) -> io::Result<Arc<ImageRecord>> {
        let arrival = Arrival::new(store, self.layers.iter().map(|layer| layer.digest.clone()).collect());
        for layer in self.layers.iter().filter(|layer| !arrival.has(&layer.digest)) {
            if layer.is_checked.load(Ordering::Relaxed) {
                arrival.unpack_again(&layer.digest, &layer.file)?;
            } else {
                arrival.unpack(&layer.digest, &layer.file)?;
                layer.is_checked.store(true, Ordering::Relaxed);
            }
        }
        arrival.finish(self.record.clone())
    }
}

/// Plain files alone, so that nothing in an archive can lead elsewhere.
fn extract(archive: impl Read, folder: &Path) -> io::Result<()> {
    let mut archive = tar::Archive::new(archive);
    for (number, entry) in archive.entries()?.enumerate() {
        if number > ENTRIES_MAX {
            return Err(invalid("the archive has too many entries".to_owned()));
        }
        let mut entry = entry?;
        let kind = entry.header().entry_type();
        if kind.is_file() || kind.is_symlink() && entry.link_name()?.is_some_and(|to| !to.is_absolute()) {
            fs::create_dir_all(folder)?;
            entry.unpack_in(folder)?;
        }
    }
    Ok(())
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn read_json(path: &Path) -> io::Result<Value> {
    let bytes = fs::read(path).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    Ok(serde_json::from_slice(&bytes)?)
}

fn read_images(folder: &Path) -> io::Result<Vec<Image>> {
    if folder.join("manifest.json").exists() {
        let manifest = read_json(&folder.join("manifest.json"))?;
        return manifest.as_array().into_iter().flatten().map(|image| docker_image(folder, image)).collect();
    }
    if folder.join("index.json").exists() {
        let index = read_json(&folder.join("index.json"))?;
        let images = index["manifests"].as_array().into_iter().flatten();
        return images.map(|image| layout_image(folder, image)).collect();
    }
    Err(invalid("neither an OCI layout (index.json) nor a docker archive (manifest.json)".to_owned()))
}

/// One entry of a docker archive's manifest.json.
fn docker_image(folder: &Path, image: &Value) -> io::Result<Image> {
    let path = |value: &Value| -> io::Result<PathBuf> {
        let name = value.as_str().ok_or_else(|| invalid("manifest.json names no file".to_owned()))?;
        inside(folder, name)
    };
    let config = fs::read(path(&image["Config"])?)?;
    let tags = image["RepoTags"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let files = image["Layers"].as_array().into_iter().flatten().map(path).collect::<io::Result<Vec<_>>>()?;
    describe(&config, tags.map(str::to_owned).collect(), None, files)
}

/// One manifest that an OCI layout's index.json names.
fn layout_image(folder: &Path, entry: &Value) -> io::Result<Image> {
    let blob = |descriptor: &Value| -> io::Result<PathBuf> {
        let digest = descriptor["digest"].as_str().unwrap_or_default();
        inside(folder, &format!("blobs/{}", digest.replace(':', "/")))
    };
    let manifest = read_json(&blob(entry)?)?;
    let annotations = &entry["annotations"];
    let named = annotations["io.containerd.image.name"].as_str().or(annotations["org.opencontainers.image.ref.name"].as_str());
    let config = fs::read(blob(&manifest["config"])?)?;
    let files = manifest["layers"].as_array().into_iter().flatten().map(blob).collect::<io::Result<Vec<_>>>()?;
    let digest = entry["digest"].as_str().map(str::to_owned);
    describe(&config, named.map(str::to_owned).into_iter().collect(), digest, files)
}

fn inside(folder: &Path, name: &str) -> io::Result<PathBuf> {
    let path = folder.join(name).canonicalize().map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))?;
    if path.starts_with(folder.canonicalize()?) { Ok(path) } else { Err(invalid(format!("{name} leads out of the archive"))) }
}

fn describe(config: &[u8], names: Vec<String>, digest: Option<String>, files: Vec<PathBuf>) -> io::Result<Image> {
    let id = format!("sha256:{}", hex::encode(Sha256::digest(config)));
    let layers = config::layers(config, files.len()).map_err(invalid)?.into_iter().zip(files);
    let layers = layers.map(|(digest, file)| Layer { digest, file, is_checked: AtomicBool::new(false) }).collect();
    let references: Vec<_> = names.iter().filter_map(|given| name::parse(given).ok()).collect();
    let digest = digest.unwrap_or_else(|| id.clone());
    // Several tags of one repository have the same.
    let digests: BTreeSet<_> = references.iter().map(|reference| format!("{}@{digest}", name::repository(reference))).collect();
    let record = ImageRecord {
        tags: references.iter().filter_map(name::tagged).collect(),
        digests: digests.into_iter().collect(),
        config: ImageConfig::parse(config)?,
        id,
        ..ImageRecord::default()
    };
    Ok(Image { record, layers })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::{
        super::testing::{append, archive, config},
        *,
    };

    #[test]
    fn a_docker_archive_becomes_an_image() {
        let layer = archive(&[("hello", b"world")]);
        let manifest = br#"[{"Config":"c.json","RepoTags":["hello:1","hello:2"],"Layers":["l.tar"]}]"#;
        let file = archive(&[("c.json", &config("/hello", &[&layer])), ("l.tar", &layer), ("manifest.json", manifest)]);
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(folder.path()).unwrap());
        let images = import(std::slice::from_ref(&store), &file[..]).unwrap();
        assert_eq!(images[0].config.cmd, ["/hello"]);
        assert_eq!((images[0].tags.len(), images[0].digests.len()), (2, 1));
        let found = store.find("hello:1").unwrap();
        assert_eq!(fs::read_to_string(store.layer(&found.layers[0]).join("hello")).unwrap(), "world");
    }

    #[test]
    fn a_file_in_a_folder_that_is_a_link_lies_where_the_link_leads() {
        let mut base = tar::Builder::new(Vec::new());
        append(&mut base, "usr/bin/sh", b"shell");
        let mut link = tar::Header::new_gnu();
        link.set_entry_type(tar::EntryType::Symlink);
        for set in [tar::Header::set_uid, tar::Header::set_gid, tar::Header::set_mtime, tar::Header::set_size] {
            set(&mut link, 0);
        }
        base.append_link(&mut link, "bin", "usr/bin").unwrap();
        let (base, layer) = (base.into_inner().unwrap(), archive(&[("bin/tool", b"tool")]));
        let file = archive(&[
            ("c.json", &config("", &[&base, &layer])),
            ("base.tar", &base),
            ("layer.tar", &layer),
            ("manifest.json", br#"[{"Config":"c.json","RepoTags":["tool:1"],"Layers":["base.tar","layer.tar"]}]"#),
        ]);
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(folder.path()).unwrap());
        import(std::slice::from_ref(&store), &file[..]).unwrap();
        let upper = store.layer(&store.find("tool:1").unwrap().layers[1]);
        assert_eq!(fs::read_to_string(upper.join("usr/bin/tool")).unwrap(), "tool");
        assert!(!upper.join("bin").exists(), "it would hide the link and all that is behind it");
        store.remove("tool:1").unwrap();
        assert_eq!(fs::read_dir(folder.path().join("layers")).unwrap().count(), 0);
    }

    #[test]
    fn every_node_gets_what_is_read_once_and_none_a_false_layer() {
        let (layer, false_layer) = (archive(&[("hello", b"world")]), archive(&[("hello", b"other")]));
        let manifest = br#"[{"Config":"c.json","RepoTags":["hello:1"],"Layers":["l.tar"]}]"#;
        let with = |file: &[u8]| archive(&[("c.json", &config("", &[&layer])), ("l.tar", file), ("manifest.json", manifest)]);
        let folder = tempfile::tempdir().unwrap();
        let stores = ["a", "b", "c", "d"].map(|node| Arc::new(ImageStore::open(&folder.path().join(node)).unwrap()));
        let hello = |store: &Arc<ImageStore>| {
            Some(fs::read_to_string(store.layer(&store.find("hello:1")?.layers[0]).join("hello")).unwrap())
        };
        import(&stores[..3], &with(&layer)[..]).unwrap();
        // The first ones have the layer, and do not look at the file.
        assert!(import(&stores, &with(&false_layer)[..]).is_err());
        assert_eq!(stores.each_ref().map(hello), [Some("world".into()), Some("world".into()), Some("world".into()), None]);
    }

    #[test]
    fn anything_else_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(folder.path()).unwrap());
        let outside = br#"[{"Config":"../../etc/passwd","Layers":[]}]"#;
        for file in [archive(&[("other", b"x")]), archive(&[("manifest.json", outside)])] {
            assert!(import(std::slice::from_ref(&store), &file[..]).is_err());
        }
    }
}

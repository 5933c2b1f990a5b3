//! Debian's PostgreSQL from the test files, with a `VOLUME` for its data as in the official image.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::PathBuf,
};

use anyhow::{Context, Result};
use kontiki_chaos_tests::{host::Host, registry::test_files, tiny_image::digest};
use serde_json::{Value, json};
use tar::{Archive, Builder, EntryType, Header};

pub const IMAGE: &str = "postgres:volume";
/// The image's `VOLUME`.
pub const VOLUME: &str = "/var/lib/postgresql/data";
/// The UID and GID of `postgres`.
const OWNER: u64 = 999;

/// Writes the image's archive into the host's directory and returns its path.
pub fn write_archive(host: &Host) -> Result<PathBuf> {
    let base = File::open(test_files().context("no test files")?.join("postgres.tar"))?;
    let mut files = BTreeMap::new();
    for entry in Archive::new(base).entries()? {
        let mut entry = entry?;
        let mut contents = Vec::new();
        entry.read_to_end(&mut contents)?;
        files.insert(entry.path()?.display().to_string(), contents);
    }

    let mut layer = Builder::new(Vec::new());
    layer.append_data(
        &mut header(EntryType::Directory, 0),
        VOLUME.trim_start_matches('/'),
        io::empty(),
    )?;
    let layer = layer.into_inner()?;
    let mut config: Value = serde_json::from_slice(
        files.get("config.json").context("the image has no configuration")?,
    )?;
    config["config"]["Volumes"] = json!({ VOLUME: {} });
    config["rootfs"]["diff_ids"]
        .as_array_mut()
        .context("the image has no layers")?
        .push(digest(&layer).into());
    let manifest = json!([{
        "Config": "config.json",
        "RepoTags": [IMAGE],
        "Layers": ["layer.tar", "volume.tar"],
    }]);
    files.insert("volume.tar".to_owned(), layer);
    files.insert("config.json".to_owned(), serde_json::to_vec(&config)?);
    files.insert("manifest.json".to_owned(), serde_json::to_vec(&manifest)?);

    let mut archive = Builder::new(Vec::new());
    for (name, contents) in files {
        archive.append_data(
            &mut header(EntryType::Regular, contents.len()),
            name,
            contents.as_slice(),
        )?;
    }
    host.write("postgres.tar", archive.into_inner()?)
}

fn header(kind: EntryType, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size as u64);
    header.set_mode(0o700);
    header.set_uid(OWNER);
    header.set_gid(OWNER);
    header.set_mtime(0);
    header
}

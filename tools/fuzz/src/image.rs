//! The target for image archives, which it imports into a temporary store.
//!
//! The first byte selects what the rest is: `l` a layer, `o` the documents of an OCI layout,
//! anything else a whole archive.

use std::{io::Write, os::unix::fs::MetadataExt, sync::Arc};

use anyhow::{Context, Result};
use flate2::{Compression, write::GzEncoder};
use kontiki_kubelet::images::{ImageStore, Import, Source, docker_archive::Writer};
use serde_json::json;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use crate::Seeds;

const BLOCK_BYTES: usize = 512;
const EMPTY_LAYER: [u8; 1024] = [0; 1024];

pub fn run(input: &[u8]) -> Result<()> {
    let archive = match input.split_first().context("empty input")? {
        (b'l', layer) => docker_archive(&with_checksums(layer))?,
        (b'o', documents) => oci_layout(str::from_utf8(documents)?)?,
        (_, archive) => with_checksums(archive),
    };
    let directory = tempfile::tempdir()?;
    let stores = [Arc::new(ImageStore::open(directory.path())?)];
    Import { stores: &stores, tag: None, progress: &|_| {} }
        .run(Source::Stream(&mut archive.as_slice()))?;
    Ok(())
}

pub fn seeds() -> Seeds {
    let archive = docker_archive(&EMPTY_LAYER)?;
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&archive)?;
    // A Zstandard frame with a 128 KiB window and one raw block.
    let block_header = (((archive.len() as u32) << 3) | 1).to_le_bytes();
    let zstd = [&b"\x28\xb5\x2f\xfd\x00\x38"[..], &block_header[..3], &archive[..]].concat();
    let oci = Vec::from(include_str!("../seeds/oci.txt"));
    let seeds =
        [(b'l', layer()?), (b'o', oci), (b'a', archive), (b'a', gzip.finish()?), (b'a', zstd)];
    Ok(seeds.map(|(form, bytes)| [vec![form], bytes].concat()).into())
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// Repairs the checksum of each tar header.
fn with_checksums(archive: &[u8]) -> Vec<u8> {
    let mut archive = archive.to_vec();
    for block in archive.as_chunks_mut::<BLOCK_BYTES>().0 {
        let mut header = Header::from_byte_slice(block.as_slice()).clone();
        if header.as_ustar().is_some() || header.as_gnu().is_some() {
            header.set_cksum();
            *block = *header.as_bytes();
        }
    }
    archive
}

fn docker_archive(layer: &[u8]) -> Result<Vec<u8>> {
    let mut writer = Writer::new(Vec::new());
    writer.add_layer(layer.len() as u64, layer)?;
    let config = json!({"rootfs": {"diff_ids": [format!("sha256:{}", sha256(layer))]}});
    Ok(writer.finish(config.to_string().as_bytes(), &["example.test/app:1".to_owned()])?)
}

/// Each line is a blob, and the last is also the index. `@N` stands for the digest of line N, and
/// `@0` for that of a layer.
fn oci_layout(documents: &str) -> Result<Vec<u8>> {
    let mut archive = Builder::new(Vec::new());
    let mut add = |name: &str, contents: &[u8]| {
        archive.append_data(&mut header(EntryType::Regular, contents), name, contents)
    };
    let mut digests = vec![sha256(&EMPTY_LAYER)];
    let mut document = String::new();
    add(&format!("blobs/sha256/{}", digests[0]), &EMPTY_LAYER)?;
    for line in documents.lines().take(9) {
        document = line.to_owned();
        for (index, digest) in digests.iter().enumerate() {
            document = document.replace(&format!("@{index}"), &format!("sha256:{digest}"));
        }
        let digest = sha256(document.as_bytes());
        add(&format!("blobs/sha256/{digest}"), document.as_bytes())?;
        digests.push(digest);
    }
    add("index.json", document.as_bytes())?;
    Ok(archive.into_inner()?)
}

fn header(kind: EntryType, contents: &[u8]) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(contents.len() as u64);
    header.set_mode(0o755);
    header
}

/// A layer that needs no privileges: it belongs to the current user, and its whiteout is one
/// mutation away.
fn layer() -> Result<Vec<u8>> {
    let owner = tempfile::tempfile()?.metadata()?;
    let mut layer = Builder::new(Vec::new());
    let records = [("GNU.sparse.realsize", "9"), ("mtime", "1.5"), ("SCHILY.xattr.user.a", "b")];
    layer.append_pax_extensions(records.map(|(key, value)| (key, value.as_bytes())))?;
    let sparse = format!("{:\0<BLOCK_BYTES$}data", "1\n2\n4\n");
    for (kind, name, contents, target) in [
        (EntryType::Regular, "sparse", sparse.as_str(), ""),
        (EntryType::Directory, "dir", "", ""),
        (EntryType::Symlink, "link", "", "dir"),
        (EntryType::Regular, "link/implied/_wh..wh..opq", "", ""),
        (EntryType::Link, "hard", "", "sparse"),
        (EntryType::Fifo, "fifo", "", ""),
    ] {
        let mut header = header(kind, contents.as_bytes());
        header.set_uid(owner.uid().into());
        header.set_gid(owner.gid().into());
        header.set_link_name_literal(target)?;
        layer.append_data(&mut header, name, contents.as_bytes())?;
    }
    Ok(layer.into_inner()?)
}

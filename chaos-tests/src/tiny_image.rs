//! A one-layer image of a static BusyBox, small enough to build in each test.

use std::{io, path::Path};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use crate::{cluster::checked_stdout, registry::test_files};

/// The contents of an image.
pub struct TinyImage {
    /// The uncompressed layer.
    pub layer: Vec<u8>,
    /// The image configuration, JSON.
    pub config: Vec<u8>,
}

impl TinyImage {
    /// Builds an image with every BusyBox applet in `/bin`. `config` is the `config` object of the
    /// image configuration.
    pub fn new(config: &Value) -> Result<Self> {
        let layer = layer(&busybox()?)?;
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let rootfs = json!({ "type": "layers", "diff_ids": [digest(&layer)] });
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "config": config,
            "rootfs": rootfs,
        });
        Ok(Self { layer, config: serde_json::to_vec(&config)? })
    }

    /// The image as `docker save` writes it.
    pub fn docker_archive(&self, tag: &str) -> Result<Vec<u8>> {
        let manifest = serde_json::to_vec(
            &json!([{ "Config": "config.json", "RepoTags": [tag], "Layers": ["layer.tar"] }]),
        )?;
        let mut archive = Builder::new(Vec::new());
        for (name, contents) in [
            ("config.json", &self.config),
            ("layer.tar", &self.layer),
            ("manifest.json", &manifest),
        ] {
            archive.append_data(
                &mut header(EntryType::Regular, 0o644, contents.len()),
                name,
                contents.as_slice(),
            )?;
        }
        Ok(archive.into_inner()?)
    }
}

/// The OCI digest of a blob.
#[must_use]
pub fn digest(blob: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(blob)))
}

/// Path of the static BusyBox among the test files.
pub fn busybox() -> Result<std::path::PathBuf> {
    let files = test_files().context("no test files")?;
    let candidates = ["tools/bin/busybox", "tools/usr/bin/busybox"].map(|path| files.join(path));
    candidates.into_iter().find(|path| path.is_file()).context("the test files have no BusyBox")
}

fn layer(busybox: &Path) -> Result<Vec<u8>> {
    let program = std::fs::read(busybox).with_context(|| format!("read {}", busybox.display()))?;
    let applets = checked_stdout(&std::process::Command::new(busybox).arg("--list").output()?)?;
    let mut layer = Builder::new(Vec::new());
    for (directory, mode) in [("bin", 0o755), ("etc", 0o755), ("tmp", 0o1777)] {
        layer.append_data(&mut header(EntryType::Directory, mode, 0), directory, io::empty())?;
    }
    layer.append_data(
        &mut header(EntryType::Regular, 0o755, program.len()),
        "bin/busybox",
        program.as_slice(),
    )?;
    for applet in applets.lines().filter(|applet| *applet != "busybox") {
        layer.append_link(
            &mut header(EntryType::Symlink, 0o777, 0),
            format!("bin/{applet}"),
            "busybox",
        )?;
    }
    Ok(layer.into_inner()?)
}

fn header(kind: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

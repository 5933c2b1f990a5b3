//! Builds images for tests.

use sha2::{Digest, Sha256};

/// Adds a file to an archive.
pub fn append(archive: &mut tar::Builder<Vec<u8>>, name: &str, contents: &[u8]) {
    let mut header = tar::Header::new_gnu();
    header.set_size(contents.len() as u64);
    header.set_mode(0o644);
    for set in [tar::Header::set_uid, tar::Header::set_gid, tar::Header::set_mtime] {
        set(&mut header, 0);
    }
    archive.append_data(&mut header, name, contents).unwrap();
}

pub fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    files.iter().for_each(|(name, contents)| append(&mut archive, name, contents));
    archive.into_inner().unwrap()
}

/// `sha256:...`
pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// The configuration of an image with these layers.
pub fn config(command: &str, layers: &[&[u8]]) -> Vec<u8> {
    let layers: Vec<String> = layers.iter().map(|layer| digest(layer)).collect();
    serde_json::to_vec(
        &serde_json::json!({"config": {"Cmd": [command]}, "rootfs": {"diff_ids": layers}}),
    )
    .unwrap()
}

/// A tar stream with entries of any type. Names are written as given, without normalisation.
pub struct Tar(tar::Builder<Vec<u8>>);

impl Tar {
    pub fn new() -> Self {
        Self(tar::Builder::new(Vec::new()))
    }

    fn add(
        mut self,
        name: &str,
        kind: tar::EntryType,
        contents: &[u8],
        edit: impl FnOnce(&mut tar::Header),
    ) -> Self {
        let mut header = tar::Header::new_ustar();
        header.as_mut_bytes()[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(kind);
        header.set_size(contents.len() as u64);
        header.set_mode(0o644);
        edit(&mut header);
        header.set_cksum();
        self.0.append(&header, contents).unwrap();
        self
    }

    pub fn file(self, name: &str, contents: &[u8]) -> Self {
        self.add(name, tar::EntryType::Regular, contents, |_| {})
    }

    pub fn directory(self, name: &str, mode: u32, uid: u64) -> Self {
        self.add(name, tar::EntryType::Directory, b"", |header| {
            header.set_mode(mode);
            header.set_uid(uid);
        })
    }

    pub fn symlink(self, name: &str, target: &str) -> Self {
        self.add(name, tar::EntryType::Symlink, b"", |header| {
            header.set_link_name_literal(target).unwrap();
        })
    }

    pub fn hard_link(self, name: &str, target: &str) -> Self {
        self.add(name, tar::EntryType::Link, b"", |header| {
            header.set_link_name_literal(target).unwrap();
        })
    }

    /// A FIFO, or the device 1/3.
    pub fn special(self, name: &str, kind: tar::EntryType) -> Self {
        self.add(name, kind, b"", |header| {
            header.set_device_major(1).and_then(|()| header.set_device_minor(3)).unwrap();
        })
    }

    /// PAX records for the next entry.
    pub fn pax(mut self, records: &[(&str, &[u8])]) -> Self {
        self.0.append_pax_extensions(records.iter().copied()).unwrap();
        self
    }

    pub fn finish(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

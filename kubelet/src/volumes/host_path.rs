//! `hostPath` volumes.
//!
//! <https://kubernetes.io/docs/concepts/storage/volumes/#hostpath-volume-types>

use std::{fs, os::unix::fs::FileTypeExt, path::PathBuf};

use anyhow::{Result, anyhow};

/// Checks a host path against its type, creating it if the type allows.
pub fn host_path(path: &str, kind: &str) -> Result<PathBuf> {
    let path_buf = PathBuf::from(path);
    let existing = fs::metadata(&path_buf).ok();
    let is = |matches: fn(&fs::Metadata) -> bool| existing.as_ref().is_some_and(matches);
    let (is_expected_type, expected) = match kind {
        "" => {
            if existing.is_none() {
                // Other runtimes also create a missing source.
                fs::create_dir_all(&path_buf)?;
            }
            (true, "")
        }
        "DirectoryOrCreate" => {
            if existing.is_none() {
                fs::create_dir_all(&path_buf)?;
            }
            (existing.is_none() || is(fs::Metadata::is_dir), "directory")
        }
        "FileOrCreate" => {
            if existing.is_none() {
                fs::File::create(&path_buf)?;
            }
            (existing.is_none() || is(fs::Metadata::is_file), "file")
        }
        "Directory" => (is(fs::Metadata::is_dir), "directory"),
        "File" => (is(fs::Metadata::is_file), "file"),
        "Socket" => (is(|metadata| metadata.file_type().is_socket()), "socket file"),
        "CharDevice" => (is(|metadata| metadata.file_type().is_char_device()), "character device"),
        "BlockDevice" => (is(|metadata| metadata.file_type().is_block_device()), "block device"),
        _ => (false, "known type"),
    };
    if is_expected_type {
        Ok(path_buf)
    } else {
        Err(anyhow!("hostPath type check failed: {path} is not a {expected}"))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn host_path_is_checked_or_created_according_to_type() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name).to_string_lossy().into_owned();
        assert!(
            host_path(&path("none"), "Directory")
                .unwrap_err()
                .to_string()
                .ends_with("is not a directory")
        );
        assert!(host_path(&path("f"), "FileOrCreate").unwrap().is_file());
        assert!(host_path(&path("d"), "DirectoryOrCreate").unwrap().is_dir());
        assert!(host_path(&path("any"), "").unwrap().is_dir());
        for (name, kind) in [
            ("f", "Directory"),
            ("d", "File"),
            ("f", "Socket"),
            ("d", "BlockDevice"),
            ("f", "Nonsense"),
        ] {
            assert!(host_path(&path(name), kind).is_err(), "{name} {kind}");
        }
    }
}

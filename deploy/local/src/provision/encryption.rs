//! Keeps the cluster's `pki/encryption.yaml` and the servers' copies in sync.
//!
//! Either side can change: `kontiki secrets rotate-key` rewrites the servers' files, and a user
//! edits or restores the one in `pki`. A copy of the last synced contents shows which side changed.
//! On a conflict, the user's edit wins.

use std::{fs, path::PathBuf};

use anyhow::Result;
use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};

use super::keys::ENCRYPTION;
use crate::{
    join,
    lock::Lock,
    paths::Paths,
    spec::{BootstrapMode, ClusterSpec, Node},
};

/// The file that a server uses.
pub(super) fn server_config_path(paths: &Paths, spec: &ClusterSpec, server: &Node) -> PathBuf {
    match spec.bootstrap_mode {
        BootstrapMode::Explicit => paths.node_etc(&server.name).join(ENCRYPTION),
        BootstrapMode::Join => join::state_directory(paths, server).join("pki").join(ENCRYPTION),
    }
}

/// The encryption configuration files of the servers that have joined. Other servers receive the
/// keys from the cluster when they join.
fn joined_files(paths: &Paths, spec: &ClusterSpec) -> Vec<PathBuf> {
    spec.server_nodes()
        .iter()
        .filter(|server| join::has_joined(paths, server))
        .map(|server| server_config_path(paths, spec, server))
        .collect()
}

/// Copies the servers' file to `pki` if all their copies are identical, unless the file in `pki`
/// was edited.
pub(crate) fn copy_from_servers(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    let Ok(synced) = fs::read(paths.synced_encryption()) else { return Ok(()) };
    let mut server_copies =
        joined_files(paths, spec).into_iter().map(|file| fs::read(file).unwrap_or_default());
    let Some(current) = server_copies.next().filter(|first| !first.is_empty() && *first != synced)
    else {
        return Ok(());
    };
    let host_file = paths.pki().join(ENCRYPTION);
    if server_copies.all(|other| other == current)
        && fs::read(&host_file).is_ok_and(|text| text == synced || text == current)
    {
        write_atomically(&host_file, &current, SECRET_FILE_MODE)?;
        write_atomically(&paths.synced_encryption(), &current, SECRET_FILE_MODE)?;
    }
    Ok(())
}

/// Restores a deleted `pki/encryption.yaml`, so that no new key is generated for the existing
/// Secrets.
pub(super) fn recover(paths: &Paths) -> Result<()> {
    let host_file = paths.pki().join(ENCRYPTION);
    fs::read(paths.synced_encryption())
        .ok()
        .filter(|_| !host_file.exists())
        .map_or(Ok(()), |text| write_atomically(&host_file, &text, SECRET_FILE_MODE))
}

/// Writes `text`, the contents of `pki/encryption.yaml`, to every joined server if the user has
/// edited that file. Otherwise writes it only to joined servers whose copy is missing.
pub(super) fn copy_to_servers(
    paths: &Paths,
    spec: &ClusterSpec,
    text: &str,
    _lock: &Lock,
) -> Result<()> {
    // If the file in `pki` differs from `text`, the supervisor has copied in a rotated key since
    // the caller read it. The stale `text` must not be treated as an edit.
    let has_text = |path: PathBuf| fs::read_to_string(path).is_ok_and(|contents| contents == text);
    let is_edited = !has_text(paths.synced_encryption()) && has_text(paths.pki().join(ENCRYPTION));
    let mut files = joined_files(paths, spec);
    files.retain(|file| is_edited || !file.exists());
    files.extend(is_edited.then(|| paths.synced_encryption()));
    files.iter().try_for_each(|file| write_atomically(file, text.as_bytes(), SECRET_FILE_MODE))
}

//! Installs the embedded shim executable in the run directory.

use std::{
    fs,
    io::Write,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

/// Writes `program` into `directory` unless it is already installed. The file name includes the
/// program's digest, so the executable of running shims of another version is not overwritten. The
/// file is world-executable because the root user of a user namespace runs it as a container hook.
pub(super) fn install(program: &[u8], directory: &Path) -> Result<PathBuf> {
    fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    let digest = hex::encode(Sha256::digest(program));
    let path = directory.join(format!("kontiki-shim-{}", &digest[..16]));
    if fs::metadata(&path).is_ok_and(|metadata| metadata.len() == program.len() as u64) {
        return Ok(path);
    }
    let temporary = directory.join(format!("kontiki-shim.{}", std::process::id()));
    let file =
        fs::OpenOptions::new().create(true).write(true).truncate(true).mode(0o755).open(&temporary);
    let mut file = file.with_context(|| format!("create {}", temporary.display()))?;
    file.write_all(program).with_context(|| format!("write {}", temporary.display()))?;
    file.set_permissions(fs::Permissions::from_mode(0o755))?;
    drop(file);
    fs::rename(&temporary, &path).with_context(|| format!("create {}", path.display()))?;
    Ok(path)
}

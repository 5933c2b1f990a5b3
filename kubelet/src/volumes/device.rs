//! Local volumes on block devices: formatted if they have no file system, and mounted for each pod
//! that uses them.
//!
//! <https://kubernetes.io/docs/concepts/storage/volumes/#local>

use std::{
    fs,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
    process::Output,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use nix::mount::{MsFlags, mount};

use super::memory;

/// The default `fsType` for formatting.
const DEFAULT_FS_TYPE: &str = "ext4";
/// blkid's exit code for a device without a known signature.
const NOTHING_FOUND: i32 = 2;

/// Whether a path is a block device.
pub fn is_block_device(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_block_device())
}

/// Mounts a device in a pod's directory, formatting it if empty. It stays mounted until the
/// directory is removed.
pub async fn format_and_mount(
    device: PathBuf,
    target: PathBuf,
    file_system: String,
    read_only: bool,
) -> Result<()> {
    let task = tokio::task::spawn_blocking(move || {
        format_and_mount_blocking(&device, &target, &file_system, read_only)
    });
    task.await?
}

fn format_and_mount_blocking(
    device: &Path,
    target: &Path,
    requested_fs_type: &str,
    read_only: bool,
) -> Result<()> {
    fs::create_dir_all(target)?;
    if memory::is_mounted(target) {
        return Ok(());
    }
    let device_name = device.display();
    let fs_type = match detect_fs_type(device)? {
        Some(fs_type) => fs_type,
        None if read_only => {
            bail!("cannot mount unformatted disk {device_name} as it is read only");
        }
        None => {
            let fs_type =
                if requested_fs_type.is_empty() { DEFAULT_FS_TYPE } else { requested_fs_type };
            // `-F` skips the confirmation prompt, since blkid found the device empty.
            let options: &[&str] = if fs_type.starts_with("ext") { &["-F", "-m0"] } else { &[] };
            let created = run(&format!("mkfs.{fs_type}"), options, device)?;
            if !created.status.success() {
                bail!(
                    "cannot format {device_name}: {}",
                    String::from_utf8_lossy(&created.stderr).trim()
                );
            }
            fs_type.to_owned()
        }
    };
    let flags = if read_only { MsFlags::MS_RDONLY } else { MsFlags::empty() };
    mount(Some(device), target, Some(fs_type.as_str()), flags, None::<&str>)
        .with_context(|| format!("cannot mount {device_name}"))
}

/// Expands the mounted file system to the size of its device.
pub async fn expand(device: PathBuf, mounted_at: PathBuf) -> Result<()> {
    let resized = tokio::task::spawn_blocking(move || expand_blocking(&device, &mounted_at));
    resized.await?
}

fn expand_blocking(device: &Path, mounted_at: &Path) -> Result<()> {
    let fs_type = detect_fs_type(device)?.unwrap_or_default();
    let (program, options, target): (_, &[&str], _) = match fs_type.as_str() {
        "ext2" | "ext3" | "ext4" => ("resize2fs", &[], device),
        "xfs" => ("xfs_growfs", &["-d"], mounted_at),
        "btrfs" => ("btrfs", &["filesystem", "resize", "max"], mounted_at),
        _ => {
            bail!("resize of format {fs_type} is not supported for device {}", device.display());
        }
    };
    let resized = run(program, options, target)?;
    ensure!(
        resized.status.success(),
        "resize of device {} failed: {}",
        device.display(),
        String::from_utf8_lossy(&resized.stderr).trim()
    );
    Ok(())
}

/// The device's file system type; `None` if unformatted.
fn detect_fs_type(device: &Path) -> Result<Option<String>> {
    parse_blkid_output(&run(
        "blkid",
        &["-p", "-s", "TYPE", "-s", "PTTYPE", "-o", "export"],
        device,
    )?)
}

fn run(program: &str, options: &[&str], device: &Path) -> Result<Output> {
    let output = kontiki_host::environment::command(program).args(options).arg(device).output();
    output.with_context(|| format!("cannot run {program}, which this volume needs on the node"))
}

/// Parses the file system type from blkid's output; `None` if the device is empty.
fn parse_blkid_output(output: &Output) -> Result<Option<String>> {
    if output.status.code() == Some(NOTHING_FOUND) {
        return Ok(None);
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let value = |name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=').map(str::to_owned))
    };
    match (value("TYPE"), value("PTTYPE")) {
        (Some(fs_type), _) => Ok(Some(fs_type)),
        (None, Some(table)) => {
            Err(anyhow!("the device has a partition table ({table}) and no file system"))
        }
        (None, None) => Err(anyhow!(
            "blkid cannot read the device: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

    use super::*;

    #[test]
    fn only_empty_device_counts_as_unformatted() {
        let output = |code: i32, text: &str| Output {
            status: ExitStatus::from_raw(code << 8),
            stdout: text.as_bytes().to_vec(),
            stderr: b"no".to_vec(),
        };
        assert_eq!(parse_blkid_output(&output(2, "")).unwrap(), None);
        assert_eq!(
            parse_blkid_output(&output(0, "DEVNAME=/dev/x\nTYPE=xfs\n")).unwrap(),
            Some("xfs".to_owned())
        );
        assert!(
            parse_blkid_output(&output(0, "PTTYPE=gpt\n")).is_err(),
            "a partitioned device may hold data"
        );
        assert!(parse_blkid_output(&output(4, "")).is_err(), "the device's contents are unknown");
    }
}

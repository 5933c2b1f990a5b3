//! `kontiki up --runtime containerd`: every node runs its own containerd, from the host's programs.
//!
//! A node's init starts two more processes, both as `kontiki node-containerd`: one writes containerd's configuration and becomes
//! containerd, and the other loads the imported images before the agent starts.

mod config;
pub mod images;
mod pause;
mod programs;

use std::{
    fs::{self, File},
    io::Read,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use kontiki_kubelet::images::registries::Registries;
use nix::{
    mount::{MsFlags, mount},
    sys::signal::SigSet,
};

pub(super) use self::programs::Programs;
use super::{egress, paths::Paths, provision::REGISTRIES_FILE};
use crate::{
    files::{PUBLIC, SECRET, remove_if_exists, write_atomically},
    spec::{CNI_CONF_DIR, ClusterSpec, Mount, Runtime},
};

/// Name of the node's process, and of its log.
pub const PROCESS: &str = "containerd";
/// Name of the process that loads the images; it runs once for each boot.
pub(super) const IMPORT_PROCESS: &str = "image-import";
/// containerd's socket in a node.
pub(super) const SOCKET: &str = "/run/containerd/containerd.sock";

/// The directory that all nodes share.
fn shared_directory(paths: &Paths) -> PathBuf {
    paths.layers().join("containerd")
}

/// containerd's images and containers on a node.
#[must_use]
pub fn root(paths: &Paths, node: &str) -> PathBuf {
    paths.node(node).join("containerd")
}

/// Writes the files that a cluster's nodes share: the paths of the programs, and the sandbox image.
pub(super) fn provision(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    if spec.runtime != Runtime::Containerd {
        return Ok(());
    }
    Programs::find(paths)?.store(paths)?;
    write_atomically(&images::directory(paths).join(pause::ARCHIVE), &pause::archive()?, PUBLIC)
}

/// The host files that a node needs, opened before the node's init switches to the node's file system.
pub(super) struct NodeSetup {
    /// The directories of the programs.
    pub mounts: Vec<Mount>,
    plugins: Vec<(String, File)>,
}

impl NodeSetup {
    /// `None` for the embedded runtime.
    pub fn open(paths: &Paths, spec: &ClusterSpec) -> Result<Option<Self>> {
        if spec.runtime != Runtime::Containerd {
            return Ok(None);
        }
        let programs = Programs::read(paths)?;
        let open = |(name, path): (&String, &PathBuf)| {
            anyhow::Ok((name.clone(), File::open(path).with_context(|| format!("open {}", path.display()))?))
        };
        Ok(Some(Self { mounts: programs.mounts(), plugins: programs.plugins.iter().map(open).collect::<Result<_>>()? }))
    }

    /// Installs the CNI plugins and the template of the network configuration in the node's file system.
    pub fn apply(self, spec: &ClusterSpec) -> Result<()> {
        // containerd requires this of the source of a mount with propagation, as systemd sets it up on a real machine.
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_SHARED | MsFlags::MS_REC, none).context("make the node's mounts shared")?;
        for (name, mut source) in self.plugins {
            // Copies, because containerd 1.6 searches one directory, in which the installers of CNI networks replace files.
            let (target, mut program) = (Path::new(config::CNI_BIN_DIR).join(&name), Vec::new());
            if !target.exists() {
                source.read_to_end(&mut program).with_context(|| format!("read the CNI plugin {name}"))?;
                write_atomically(&target, &program, 0o755)?;
            }
        }
        // The node may have another pod CIDR than at its last boot.
        remove_if_exists(&Path::new(CNI_CONF_DIR).join(config::GENERATED_NETWORK))?;
        if spec.settings.disable_default_cni {
            return Ok(());
        }
        write_atomically(Path::new(config::NETWORK_TEMPLATE), config::network_template(spec).as_bytes(), PUBLIC)
    }
}

/// Writes containerd's configuration from the node's `registries.yaml`, and replaces this process with containerd.
pub fn exec(paths: &Paths, node: &str) -> Result<()> {
    let (programs, hosts) = (Programs::read(paths)?, Path::new(config::HOSTS_DIR));
    let file = paths.node_etc(node).join(REGISTRIES_FILE);
    let registries = Registries::read(&file)?.for_containerd(hosts).with_context(|| file.display().to_string())?;
    if hosts.exists() {
        fs::remove_dir_all(hosts).with_context(|| format!("remove {}", hosts.display()))?;
    }
    registries.files.iter().try_for_each(|(path, contents)| write_atomically(path, contents, SECRET))?;
    let text = config::render(&root(paths, node), &programs, &registries.credentials);
    write_atomically(Path::new(config::FILE), text.as_bytes(), SECRET)?;
    // Containers would inherit the signals that the init blocks.
    SigSet::empty().thread_set_mask().context("unblock signals")?;
    let mut command = Command::new(&programs.containerd);
    command.args(["--config", config::FILE]).env("PATH", programs.search_path()).env_remove("NOTIFY_SOCKET");
    let error = command.envs(["HTTP_PROXY", "HTTPS_PROXY"].map(|name| (name, egress::image_proxy()))).exec();
    Err(error).with_context(|| format!("run {}", programs.containerd.display()))
}

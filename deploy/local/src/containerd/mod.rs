//! `kontiki up --runtime containerd`: every node runs its own containerd, using the binaries
//! installed on the host.
//!
//! A node's init starts two additional `kontiki node-containerd` processes. The first writes
//! containerd's configuration and execs containerd. The second loads the imported images before the
//! agent starts.

mod config;
pub mod images;
mod pause;
mod programs;

use std::{
    fs::{self, File},
    io::Read,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use kontiki_host::files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, remove_if_exists, write_atomically};
use kontiki_kubelet::images::{demo, registries::Registries};
use nix::{
    mount::{MsFlags, mount},
    sys::signal::SigSet,
};

pub(super) use self::programs::Programs;
use crate::{
    egress,
    paths::Paths,
    provision::REGISTRIES_FILE,
    spec::{CNI_CONF_DIR, ClusterSpec, Mount, Runtime},
};

/// Name of a node's containerd process and of its log.
pub const PROCESS: &str = "containerd";
/// Name of the process that loads the images; it runs once for each boot.
pub(super) const IMPORT_PROCESS: &str = "image-import";
/// containerd's socket in a node.
pub(super) const SOCKET: &str = "/run/containerd/containerd.sock";
/// The file name of the demo image, which sorts before the archives of imported images.
const DEMO_ARCHIVE: &str = "0-demo1.tar";

/// The directory that all nodes share.
fn shared_directory(paths: &Paths) -> PathBuf {
    paths.layers().join("containerd")
}

/// containerd's root directory on a node, which holds its images and containers.
#[must_use]
pub fn root(paths: &Paths, node: &str) -> PathBuf {
    paths.node(node).join("containerd")
}

/// Writes the files that a cluster's nodes share: the paths of the programs, the sandbox image and
/// the demo image.
pub(super) fn provision(paths: &Paths, spec: &ClusterSpec, shim: &[u8]) -> Result<()> {
    if spec.runtime != Runtime::Containerd {
        return Ok(());
    }
    Programs::find(paths)?.store(paths)?;
    write_atomically(
        &images::directory(paths).join(pause::ARCHIVE),
        &pause::build_archive()?,
        PUBLIC_FILE_MODE,
    )?;
    let demo = images::directory(paths).join(DEMO_ARCHIVE);
    if demo.exists() {
        return Ok(());
    }
    let program = shared_directory(paths).join("demo");
    write_atomically(&program, shim, 0o755)?;
    let archive = demo::archive(&program).context("build the demo image")?;
    remove_if_exists(&program)?;
    write_atomically(&demo, &archive, PUBLIC_FILE_MODE)
}

/// The host files that a node needs, opened before the node's init switches to the node's file
/// system.
pub(super) struct NodeSetup {
    /// Mounts of the host directories that contain the containerd and OCI runtime binaries.
    pub mounts: Vec<Mount>,
    plugins: Vec<(String, File)>,
}

impl NodeSetup {
    /// Opens the host files. Returns `None` if the cluster does not use containerd.
    pub fn open(paths: &Paths, spec: &ClusterSpec) -> Result<Option<Self>> {
        if spec.runtime != Runtime::Containerd {
            return Ok(None);
        }
        let programs = Programs::read(paths)?;
        let open = |(name, path): (&String, &PathBuf)| {
            anyhow::Ok((
                name.clone(),
                File::open(path).with_context(|| format!("open {}", path.display()))?,
            ))
        };
        Ok(Some(Self {
            mounts: programs.mounts(),
            plugins: programs.plugins.iter().map(open).collect::<Result<_>>()?,
        }))
    }

    /// Installs the CNI plugins and the template of the network configuration in the node's file
    /// system.
    pub fn apply(self, spec: &ClusterSpec) -> Result<()> {
        // containerd requires the source of a mount with propagation to be a shared mount. On a
        // real machine, systemd makes `/` shared.
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_SHARED | MsFlags::MS_REC, none)
            .context("make the node's mounts shared")?;
        for (name, mut source) in self.plugins {
            // Copy the plugins instead of mounting them: containerd 1.6 searches only one
            // directory, and CNI installers must be able to replace files in it.
            let target = Path::new(config::CNI_BIN_DIR).join(&name);
            let mut program = Vec::new();
            if !target.exists() {
                source
                    .read_to_end(&mut program)
                    .with_context(|| format!("read the CNI plugin {name}"))?;
                write_atomically(&target, &program, 0o755)?;
            }
        }
        // Remove the generated network configuration, because the node's pod CIDR may have changed
        // since its last boot.
        remove_if_exists(&Path::new(CNI_CONF_DIR).join(config::GENERATED_NETWORK))?;
        if spec.settings.disable_default_cni {
            return Ok(());
        }
        write_atomically(
            Path::new(config::NETWORK_TEMPLATE),
            config::network_template(spec).as_bytes(),
            PUBLIC_FILE_MODE,
        )
    }
}

/// Writes containerd's configuration from the node's `registries.yaml`, and replaces this process
/// with containerd.
pub fn exec(paths: &Paths, node: &str) -> Result<()> {
    let programs = Programs::read(paths)?;
    let hosts = Path::new(config::HOSTS_DIR);
    let file = paths.node_etc(node).join(REGISTRIES_FILE);
    let registries = Registries::read(&file)?
        .for_containerd(hosts)
        .with_context(|| file.display().to_string())?;
    if hosts.exists() {
        fs::remove_dir_all(hosts).with_context(|| format!("remove {}", hosts.display()))?;
    }
    registries
        .files
        .iter()
        .try_for_each(|(path, contents)| write_atomically(path, contents, SECRET_FILE_MODE))?;
    let text = config::render(&root(paths, node), &programs, &registries.credentials);
    write_atomically(Path::new(config::FILE), text.as_bytes(), SECRET_FILE_MODE)?;
    // Clear the signal mask, or containers would inherit the signals that the init blocks.
    SigSet::empty().thread_set_mask().context("unblock signals")?;
    let mut command = kontiki_host::environment::command(&programs.containerd);
    command.args(["--config", config::FILE]).env("PATH", programs.search_path());
    let error = command
        .envs(["HTTP_PROXY", "HTTPS_PROXY"].map(|name| (name, egress::image_proxy())))
        .exec();
    Err(error).with_context(|| format!("run {}", programs.containerd.display()))
}

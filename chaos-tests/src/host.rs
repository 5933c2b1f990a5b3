//! A stand-in for a user's machine: network and mount namespaces with loopback only, a state
//! directory and a kubeconfig.
//!
//! The namespaces belong to the calling thread. Its sockets, threads and child processes inherit
//! them, so a cluster reaches only the servers that its test starts.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use serde_json::{Value, json};

use crate::{
    cluster::{ClusterAddress, binary, checked_stdout, eventually},
    kubectl::{Kubectl, program},
    tiny_image::TinyImage,
};

/// Generous timeout for operations that take a few seconds on an idle machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Name of the image that [`Host::import_tiny`] imports.
pub const TINY_IMAGE: &str = "tiny:1";

/// Moves the calling thread into a new network namespace with loopback only.
pub fn isolate_network() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace")?;
    ip("link set lo up").map(drop)
}

/// Runs `ip` with space-separated arguments in the calling thread's network namespace.
pub fn ip(arguments: &str) -> Result<String> {
    checked_stdout(&Command::new("ip").args(arguments.split(' ')).output().context("run ip")?)
        .with_context(|| format!("ip {arguments}"))
}

/// The simulated host machine of one test. Its cluster is removed on drop.
pub struct Host {
    /// The cluster name. It must be unique on the real machine, because cgroups are not isolated.
    pub name: String,
    binary: PathBuf,
    directory: tempfile::TempDir,
}

impl Host {
    /// Runs a test on a new thread that has its own namespaces and an empty `/etc/resolv.conf`.
    pub fn isolated(test: impl FnOnce(&Self) -> Result<()> + Send + 'static) -> Result<()> {
        let thread = std::thread::spawn(move || {
            isolate_network()?;
            unshare(CloneFlags::CLONE_NEWNS).context("create a mount namespace")?;
            mount(
                None::<&str>,
                "/",
                None::<&str>,
                MsFlags::MS_REC | MsFlags::MS_PRIVATE,
                None::<&str>,
            )?;
            let name = format!("test-{:08x}", rand::random::<u32>());
            let host = Self {
                name,
                binary: binary().context("no binary")?,
                directory: tempfile::tempdir()?,
            };
            host.replace_file("/etc/resolv.conf", "")?;
            test(&host)
        });
        thread.join().unwrap_or_else(|_| bail!("the test panicked"))
    }

    /// A scratch directory; also the working directory of `kontiki`.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The name and port for a [`crate::cluster::Cluster`] on this machine.
    #[must_use]
    pub fn cluster_address(&self) -> ClusterAddress {
        ClusterAddress { name: self.name.clone(), port: 26_443 }
    }

    /// The cluster's state directory.
    #[must_use]
    pub fn state(&self) -> PathBuf {
        self.directory().join("state").join(&self.name)
    }

    /// Writes a file into the scratch directory and returns its path.
    pub fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> Result<PathBuf> {
        let path = self.directory().join(name);
        fs::create_dir_all(path.parent().context("no parent directory")?)?;
        fs::write(&path, contents).with_context(|| format!("write {}", path.display()))?;
        Ok(path)
    }

    /// Bind-mounts a file with `contents` over `path`, for this test only. Returns the path of the
    /// replacement file.
    pub fn replace_file(&self, path: &str, contents: &str) -> Result<PathBuf> {
        let source = self.write(&format!("replaced/{:08x}", rand::random::<u32>()), contents)?;
        mount(Some(&source), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .with_context(|| format!("replace {path}"))?;
        Ok(source)
    }

    /// A `kontiki` command for this host's cluster, not started yet.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.command_with_binary(&self.binary, arguments)
    }

    /// Like [`Self::command`], with another build of `kontiki`.
    #[must_use]
    pub fn command_with_binary(&self, binary: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary);
        command.args(arguments).current_dir(self.directory()).stdin(Stdio::null());
        command
            .env("KONTIKI_NAME", &self.name)
            .env("KONTIKI_STATE", self.directory().join("state"));
        command.env("KUBECONFIG", self.directory().join("kubeconfig"));
        for proxy in ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"] {
            command.env_remove(proxy).env_remove(proxy.to_lowercase());
        }
        command
    }

    /// Runs `kontiki` and returns its standard output. The error of a failed command holds all its
    /// output.
    pub fn kontiki(&self, arguments: &[&str]) -> Result<String> {
        checked_stdout(&self.command(arguments).output().context("run kontiki")?)
    }

    /// Starts one server and one agent, passing `flags` to `kontiki up`, and imports
    /// [`TINY_IMAGE`].
    pub fn up(&self, flags: &[&str]) -> Result<()> {
        self.kontiki(&[&["up", "--servers", "1", "--agents", "1"], flags].concat())?;
        self.import_tiny()
    }

    /// Imports a BusyBox image as [`TINY_IMAGE`].
    pub fn import_tiny(&self) -> Result<()> {
        self.write(
            "tiny.tar",
            TinyImage::new(&json!({ "Env": ["PATH=/bin"], "Cmd": ["sh"] }))?
                .docker_archive(TINY_IMAGE)?,
        )?;
        self.kontiki(&["image", "import", "tiny.tar"]).map(drop)
    }

    /// kubectl, pointed at the cluster.
    pub fn kubectl(&self) -> Result<Kubectl> {
        Ok(Kubectl::new(&program()?, &self.directory().join("kubeconfig")))
    }

    /// Runs a shell script in a pod with the [`TINY_IMAGE`] image and returns its log; fails if the
    /// script fails. The fields of `pod` and `container` are merged into the pod spec and the
    /// container spec.
    pub fn run_pod(&self, script: &str, pod: &Value, container: &Value) -> Result<String> {
        let name = format!("pod-{:08x}", rand::random::<u32>());
        let container = merged(
            json!({ "name": "main", "image": TINY_IMAGE, "command": ["sh", "-ec", script] }),
            container,
        );
        let spec = merged(json!({ "restartPolicy": "Never", "containers": [container] }), pod);
        let manifest = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": name },
            "spec": spec,
        });
        let kubectl = self.kubectl()?;
        kubectl.run_with(&["create", "--validate=false", "-f", "-"], &manifest.to_string())?;
        let phase = eventually(WAIT_TIMEOUT, "the pod terminates", || {
            let status = kubectl.get(&["pod", &name])?["status"].take();
            ensure!(status["phase"] == "Succeeded" || status["phase"] == "Failed", "{status}");
            Ok(Some(status["phase"].clone()))
        })?;
        let log = kubectl.run(&["logs", &name])?;
        ensure!(phase == "Succeeded", "`{script}` failed: {log}");
        Ok(log)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Err(error) = self.kontiki(&["down"]) {
            eprintln!("cluster {} was not removed: {error:#}", self.name);
        }
    }
}

fn merged(mut object: Value, fields: &Value) -> Value {
    for (key, value) in fields.as_object().into_iter().flatten() {
        object[key] = value.clone();
    }
    object
}

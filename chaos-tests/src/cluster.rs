//! A local cluster with its own name, state directory and kubeconfig; removed on drop.

use std::{
    path::{Path, PathBuf},
    process::{Command, Output},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

/// The name and the API port of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterAddress {
    pub name: String,
    /// Port on 127.0.0.1.
    pub port: u16,
}

/// How many nodes a cluster has.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSize {
    pub servers: u8,
    pub agents: u8,
}

/// Locates a cluster's state files and processes. Cheap to pass to threads.
#[derive(Clone, Debug)]
pub struct ClusterHandle {
    /// Name of the cluster.
    pub name: String,
    /// The cluster's state directory.
    pub root: PathBuf,
    pub size: ClusterSize,
}

impl ClusterHandle {
    /// Returns a node's state directory.
    #[must_use]
    pub fn node_directory(&self, node: &str) -> PathBuf {
        self.root.join("nodes").join(node)
    }

    /// Names of the servers.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        (1..=self.size.servers).map(|ordinal| format!("server-{ordinal}")).collect()
    }

    /// Names of the agents.
    #[must_use]
    pub fn agents(&self) -> Vec<String> {
        (1..=self.size.agents).map(|ordinal| format!("agent-{ordinal}")).collect()
    }

    /// Names of all nodes.
    #[must_use]
    pub fn nodes(&self) -> Vec<String> {
        [self.servers(), self.agents()].concat()
    }

    /// Returns a node's cgroup: in the memory hierarchy on cgroup v1, otherwise in the unified
    /// hierarchy.
    #[must_use]
    pub fn cgroup(&self, node: &str) -> PathBuf {
        let relative = format!("kontiki/{}/{node}", self.name);
        let cgroup_v1 = Path::new("/sys/fs/cgroup/memory").join(&relative);
        if cgroup_v1.exists() { cgroup_v1 } else { Path::new("/sys/fs/cgroup").join(relative) }
    }

    /// Returns the supervisor's PID.
    pub fn supervisor(&self) -> Result<i32> {
        let contents = std::fs::read_to_string(self.root.join("supervisor.pid"))
            .context("read supervisor.pid")?;
        contents.trim().parse().context("parse supervisor.pid")
    }

    /// Returns the host PIDs of the node's processes that have `subcommand` as their first
    /// argument.
    pub fn processes(&self, node: &str, subcommand: &str) -> Result<Vec<i32>> {
        let cgroup = format!("/kontiki/{}/{node}/", self.name);
        let mut pids = Vec::new();
        for entry in std::fs::read_dir("/proc").context("read /proc")?.flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok())
            else {
                continue;
            };
            let read =
                |file: &str| std::fs::read_to_string(entry.path().join(file)).unwrap_or_default();
            let is_subcommand = read("cmdline").split('\0').nth(1) == Some(subcommand);
            if is_subcommand && read("cgroup").contains(&cgroup) {
                pids.push(pid);
            }
        }
        Ok(pids)
    }
}

/// The result of `kontiki status`.
pub struct StatusOutput {
    pub succeeded: bool,
    pub stdout: String,
}

/// A running cluster.
pub struct Cluster {
    pub name: String,
    pub kubeconfig: PathBuf,
    binary: PathBuf,
    directory: tempfile::TempDir,
    address: ClusterAddress,
    size: ClusterSize,
    environment: Vec<(String, String)>,
}

/// The binary under test: `KONTIKI_BINARY`, which `make end-to-end` sets.
#[must_use]
pub fn binary() -> Option<PathBuf> {
    std::env::var_os("KONTIKI_BINARY").map(PathBuf::from).filter(|path| path.is_file())
}

impl Cluster {
    /// Starts a cluster. `mirrors` is the content of the nodes' registries.yaml.
    pub fn start(
        binary: &Path,
        address: &ClusterAddress,
        size: ClusterSize,
        mirrors: &str,
    ) -> Result<Self> {
        let cluster = Self::prepare(binary, address, size, mirrors)?;
        cluster.up()?;
        Ok(cluster)
    }

    /// Creates the cluster's directory. Call [`Self::up`] to start it.
    pub fn prepare(
        binary: &Path,
        address: &ClusterAddress,
        size: ClusterSize,
        mirrors: &str,
    ) -> Result<Self> {
        let directory = tempfile::tempdir().context("make a folder")?;
        std::fs::write(directory.path().join("registries.yaml"), mirrors)
            .context("write the mirrors")?;
        let kubeconfig = directory.path().join("kubeconfig");
        Ok(Self {
            name: address.name.clone(),
            kubeconfig,
            binary: binary.to_owned(),
            directory,
            address: address.clone(),
            size,
            environment: Vec::new(),
        })
    }

    /// Sets environment variables for the nodes' processes. Call before [`Self::up`].
    #[must_use]
    pub fn with_env(mut self, environment: &[(&str, &str)]) -> Self {
        self.environment = environment
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        self
    }

    /// Runs `kontiki up`, which starts the cluster unless it is already running.
    pub fn up(&self) -> Result<String> {
        let mirrors = self.directory.path().join("registries.yaml");
        let mirrors = mirrors.to_str().context("the folder has a name")?;
        let port = self.address.port.to_string();
        let servers = self.size.servers.to_string();
        let agents = self.size.agents.to_string();
        let name = &self.address.name;
        let flags = [
            "--name",
            name,
            "--port",
            &port,
            "--servers",
            &servers,
            "--agents",
            &agents,
            "--registries",
            mirrors,
        ];
        self.run(&[&["up"], flags.as_slice()].concat())
    }

    /// Runs `kontiki up` with a kind configuration file.
    pub fn up_with_config(&self, configuration: &Path) -> Result<String> {
        let configuration = configuration.to_str().context("the file has a name")?;
        self.run(&[
            "up",
            "--name",
            &self.address.name,
            "--port",
            &self.address.port.to_string(),
            "--config",
            configuration,
        ])
    }

    /// Runs `kontiki status`.
    pub fn status(&self) -> Result<StatusOutput> {
        let output =
            self.command(&["status", "--name", &self.name]).output().context("run kontiki")?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok(StatusOutput { succeeded: output.status.success(), stdout })
    }

    /// Runs `kontiki image import`.
    pub fn import(&self, archive: &Path) -> Result<String> {
        self.run(&[
            "image",
            "import",
            "--name",
            &self.name,
            archive.to_str().context("the archive has a name")?,
        ])
    }

    /// Runs `kontiki node ACTION NODE`.
    pub fn node_command(&self, action: &str, node: &str) -> Result<String> {
        self.run(&["node", action, node, "--name", &self.name])
    }

    /// The cluster's temporary directory, removed on drop.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Stops all nodes but keeps their data. It does not wait for containers that ignore their stop
    /// signal.
    pub fn stop(&self) -> Result<String> {
        self.run(&["down", "--name", &self.name, "--keep-data", "--stop-timeout=1s"])
    }

    /// Runs `kontiki down`.
    pub fn down(&self) -> Result<String> {
        self.run(&["down", "--name", &self.name])
    }

    /// The directory passed as `KONTIKI_STATE`.
    #[must_use]
    pub fn state(&self) -> PathBuf {
        self.directory.path().join("state")
    }

    /// Returns a node's state directory.
    #[must_use]
    pub fn node_directory(&self, node: &str) -> PathBuf {
        self.state().join(&self.name).join("nodes").join(node)
    }

    /// Runs `kontiki` and returns its standard output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        checked_stdout(&self.command(arguments).output().context("run kontiki")?)
    }

    /// Builds a `kontiki` command with SIGINT and SIGQUIT ignored, as in a shell's background job.
    /// Containers must not inherit these signal dispositions.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("sh");
        command
            .args(["-c", "trap '' INT QUIT; exec \"$0\" \"$@\""])
            .arg(&self.binary)
            .args(arguments)
            .env("KONTIKI_STATE", self.state())
            .env("KUBECONFIG", &self.kubeconfig)
            .envs(self.environment.clone());
        command
    }

    /// Returns the host PIDs of the node's processes that have `subcommand` as their first
    /// argument.
    pub fn processes(&self, node: &str, subcommand: &str) -> Result<Vec<i32>> {
        self.handle().processes(node, subcommand)
    }

    /// Returns a handle for locating the cluster's state files and processes.
    #[must_use]
    pub fn handle(&self) -> ClusterHandle {
        ClusterHandle {
            name: self.name.clone(),
            root: self.state().join(&self.name),
            size: self.size,
        }
    }

    /// Port of the API on 127.0.0.1.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.address.port
    }
}

impl Cluster {
    /// Copies all logs to the `KONTIKI_TEST_LOGS` directory, if set.
    fn save_logs(&self) -> Result<()> {
        let Some(log_root) = std::env::var_os("KONTIKI_TEST_LOGS").map(PathBuf::from) else {
            return Ok(());
        };
        let handle = self.handle();
        for node in handle.nodes() {
            let destination = log_root.join(&self.name).join(&node);
            std::fs::create_dir_all(&destination)
                .with_context(|| format!("make {}", destination.display()))?;
            for entry in std::fs::read_dir(handle.node_directory(&node))?.flatten() {
                if entry.path().extension().is_some_and(|extension| extension == "log") {
                    std::fs::copy(entry.path(), destination.join(entry.file_name()))?;
                }
            }
        }
        std::fs::copy(
            handle.root.join("supervisor.log"),
            log_root.join(&self.name).join("supervisor.log"),
        )?;
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = self.save_logs() {
            eprintln!("the logs of cluster {} were not kept: {error:#}", self.name);
        }
        if let Err(error) = self.down() {
            eprintln!("cluster {} was not taken down: {error:#}", self.name);
        }
    }
}

/// Returns a command's standard output, or an error with all its output if it failed.
pub fn checked_stdout(output: &Output) -> Result<String> {
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(out.into_owned()) } else { bail!("{out}{err}") }
}

/// Waits for a condition, with a timeout.
pub fn eventually<T>(
    timeout: Duration,
    description: &str,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let result = poll();
        match result {
            Ok(Some(value)) => return Ok(value),
            Ok(None) if Instant::now() > deadline => bail!("{description}: not within {timeout:?}"),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context(format!("{description}: not within {timeout:?}")));
            }
            _ => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

//! Stand-ins for real machines: each has its own network, PID, mount and UTS namespaces, and a disk
//! for Kontiki's directories.
//!
//! They are attached to one bridge in a [`Host`]'s network namespace, so they reach only each other
//! and the test.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    cluster::{binary, checked_stdout, eventually},
    host::{Host, WAIT_TIMEOUT, ip},
    kubectl::{Kubectl, program},
    process::ChildGuard,
};

/// The test's own address, which is also the machines' default gateway.
pub const GATEWAY: &str = "192.0.2.254";
/// A machine's default KubeletConfiguration. Disables disk eviction and image GC, because the
/// shared host disk may be more than 85% full.
pub const NO_DISK_EVICTION: &str = "imageGCHighThresholdPercent: 100\n\
                                    evictionHard: {nodefs.available: 0%, imagefs.available: 0%}\n";
const BRIDGE: &str = "lan";

/// The machine's init. It mounts the disk (`$1`) over the directories that Kontiki writes to, then
/// only reaps orphans.
const INIT: &str = r#"
    hostname "$2"
    mkdir -p "$1/lib" "$1/log" "$1/etc" "$1/work"
    mount --bind "$1/lib" /var/lib
    mount --bind "$1/log" /var/log
    mount -t overlay -o "lowerdir=/etc,upperdir=$1/etc,workdir=$1/work" overlay /etc
    rm -f /etc/resolv.conf
    touch /etc/resolv.conf
    mount -t tmpfs tmpfs /run
    mount --make-rshared /
    touch "$1/booted"
    while :; do sleep 3600 & wait; done"#;

/// A simulated machine. Dropping it powers it off.
pub struct Machine<'a> {
    host: &'a Host,
    /// The hostname.
    pub name: String,
    /// IPv4 address on the bridge.
    pub address: String,
    /// The `kontiki` binary that the machine runs. Defaults to the build under test.
    pub binary: PathBuf,
    /// Additional environment variables for subsequently started processes.
    pub environment: Vec<(&'static str, String)>,
    /// `None` while the machine is powered off.
    init: Option<Init>,
    /// The `nsenter` process of the server or agent.
    service: Option<ChildGuard>,
}

/// The init process of a running machine.
struct Init {
    /// The init's parent.
    unshare: ChildGuard,
    pid: i32,
}

impl<'a> Machine<'a> {
    /// Boots a machine with the address 192.0.2.`host_octet`.
    pub fn new(host: &'a Host, name: &str, host_octet: u8) -> Result<Self> {
        if ip(&format!("link show {BRIDGE}")).is_err() {
            ip(&format!("link add {BRIDGE} address 02:00:00:00:00:fe up type bridge"))?;
            ip(&format!("address add {GATEWAY}/24 dev {BRIDGE}"))?;
        }
        let address = format!("192.0.2.{host_octet}");
        let binary = binary().context("no binary")?;
        let mut machine = Self {
            host,
            name: name.to_owned(),
            address,
            binary,
            environment: Vec::new(),
            init: None,
            service: None,
        };
        machine.boot()?;
        Ok(machine)
    }

    fn disk(&self) -> PathBuf {
        self.host.directory().join(&self.address)
    }

    /// The URL of a server on this machine.
    #[must_use]
    pub fn url(&self) -> String {
        format!("https://{}:6443", self.address)
    }

    /// Returns the host path of a file under the machine's `/var/lib/kontiki`.
    #[must_use]
    pub fn data(&self, path: &str) -> PathBuf {
        self.disk().join("lib/kontiki").join(path)
    }

    /// The admin kubeconfig that a server on this machine has written.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.disk().join("etc/kontiki/admin.kubeconfig")
    }

    /// kubectl with [`Self::kubeconfig`].
    pub fn kubectl(&self) -> Result<Kubectl> {
        Ok(Kubectl::new(&program()?, &self.kubeconfig()))
    }

    /// Boots the machine without starting a server or agent.
    pub fn boot(&mut self) -> Result<()> {
        let disk = self.disk();
        let booted = self.disk().join("booted");
        fs::create_dir_all(&disk)?;
        fs::write(disk.join("kubelet.yaml"), NO_DISK_EVICTION)?;
        drop(fs::remove_file(&booted));
        let mut command = Command::new("unshare");
        command
            .args([
                "--net",
                "--pid",
                "--uts",
                "--mount-proc",
                "--kill-child",
                "bash",
                "-ec",
                INIT,
                "init",
            ])
            .arg(&disk);
        let unshare = ChildGuard::start(
            command.arg(&self.name).stderr(File::create(disk.join("init.log"))?),
        )?;
        let log = || fs::read_to_string(disk.join("init.log")).unwrap_or_default();
        eventually(WAIT_TIMEOUT, "the machine boots", || Ok(booted.exists().then_some(())))
            .with_context(log)?;
        let init = child_of(&unshare)?;
        self.init = Some(Init { unshare, pid: init });
        // As on real hardware, the MAC address survives a reboot.
        let mac = format!(
            "02:00:00:00:00:{:02x}",
            self.address.rsplit('.').next().unwrap_or_default().parse::<u8>()?
        );
        ip(&format!(
            "link add port{init} up master {BRIDGE} type veth peer name eth0 address {mac} netns \
             {init}"
        ))?;
        let network = format!(
            "ip link set lo up; ip address add {}/24 dev eth0; ip link set eth0 up",
            self.address
        );
        self.shell(&format!("{network}; ip route add default via {GATEWAY}")).map(drop)
    }

    /// Cuts the power: every process dies, and the machine leaves the network.
    pub fn power_off(&mut self) -> Result<()> {
        let Some(Init { mut unshare, pid: init }) = self.init.take() else { return Ok(()) };
        ip(&format!("link delete port{init}"))?;
        kill(Pid::from_raw(init), Signal::SIGKILL)?;
        // The init process cannot finish exiting until `nsenter` has reaped its own child in the
        // PID namespace.
        self.service.take().map(|mut service| service.0.wait()).transpose()?;
        unshare.0.wait()?;
        let hierarchies = fs::read_dir("/sys/fs/cgroup")?.flatten().map(|entry| entry.path());
        for root in hierarchies.chain(["/sys/fs/cgroup".into()]) {
            let cgroup = root.join(self.cgroup());
            eventually(WAIT_TIMEOUT, "the machine's cgroups are removed", || {
                remove_cgroup(&cgroup).map(Some)
            })?;
        }
        Ok(())
    }

    /// Cuts the power and replaces the disk with an empty one.
    pub fn lose_disk(&mut self) -> Result<()> {
        self.power_off()?;
        Ok(fs::remove_dir_all(self.disk())?)
    }

    /// The cgroup root for this machine's pods. It is unique per machine, because cgroups are not
    /// isolated.
    fn cgroup(&self) -> String {
        format!("kontiki-{}-{}", self.host.name, self.address)
    }

    fn command(&self, program: &Path) -> Result<Command> {
        let init = self.init.as_ref().context("the machine is off")?.pid;
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &init.to_string(), "--net", "--pid", "--uts", "--mount"])
            .arg(program)
            .stdin(Stdio::null());
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", "/run");
        command.env("KONTIKI_KUBELET_CONFIG", self.disk().join("kubelet.yaml"));
        command.env("KONTIKI_CGROUP_ROOT", self.cgroup()).envs(self.environment.iter().cloned());
        Ok(command)
    }

    /// Opens the machine's network namespace.
    pub fn network(&self) -> Result<File> {
        Ok(File::open(format!(
            "/proc/{}/ns/net",
            self.init.as_ref().context("the machine is off")?.pid
        ))?)
    }

    /// Runs a shell script on the machine and returns its output.
    pub fn shell(&self, script: &str) -> Result<String> {
        checked_stdout(&self.command(Path::new("sh"))?.args(["-ec", script]).output()?)
            .with_context(|| format!("{}: {script}", self.name))
    }

    fn kontiki_command(&self, command_line: &str) -> Result<Command> {
        let mut command = self.command(&self.binary)?;
        command.args(command_line.split_whitespace());
        Ok(command)
    }

    fn output(&self, command_line: &str) -> Result<Output> {
        let mut command = self.command(Path::new("timeout"))?;
        Ok(command
            .arg(WAIT_TIMEOUT.as_secs().to_string())
            .arg(&self.binary)
            .args(command_line.split_whitespace())
            .output()?)
    }

    /// Runs `kontiki` with space-separated arguments to completion, and returns its standard
    /// output.
    pub fn kontiki(&self, command_line: &str) -> Result<String> {
        checked_stdout(&self.output(command_line)?)
            .with_context(|| format!("{}: kontiki {command_line}", self.name))
    }

    /// Checks that `kontiki` fails and that its output contains `expected`.
    pub fn fails(&self, command_line: &str, expected: &str) -> Result<()> {
        let output = self.output(command_line)?;
        let printed = format!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        ensure!(
            matches!(output.status.code(), Some(1 | 2)) && printed.contains(expected),
            "kontiki {command_line}: {}: {printed}",
            output.status
        );
        Ok(())
    }

    /// Starts a server or an agent in the background. Its output is appended to [`Self::log`].
    pub fn start(&mut self, command_line: &str) -> Result<()> {
        let log =
            File::options().create(true).append(true).open(self.disk().join("kontiki.log"))?;
        self.service = Some(ChildGuard::start(
            self.kontiki_command(command_line)?.stdout(log.try_clone()?).stderr(log),
        )?);
        Ok(())
    }

    /// Sends a signal to the server or agent, and waits until it has exited.
    pub fn stop(&mut self, signal: Signal) -> Result<()> {
        kill(Pid::from_raw(child_of(self.service.as_ref().context("nothing runs")?)?), signal)?;
        self.wait_for_exit().map(drop)
    }

    /// Waits until the server or agent has exited, and returns whether it succeeded.
    pub fn wait_for_exit(&mut self) -> Result<bool> {
        let service = self.service.as_mut().context("nothing runs")?;
        let status = eventually(WAIT_TIMEOUT, "the process exits", || Ok(service.0.try_wait()?))?;
        self.service = None;
        Ok(status.success())
    }

    /// All output of the servers and agents that ran on this disk.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.disk().join("kontiki.log")).unwrap_or_default()
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        if let Some(directory) = std::env::var_os("KONTIKI_TEST_LOGS") {
            drop(fs::write(
                Path::new(&directory).join(format!("{}-{}.log", self.host.name, self.name)),
                self.log(),
            ));
        }
        if let Err(error) = self.power_off() {
            eprintln!("machine {} was not removed: {error:#}", self.name);
        }
    }
}

fn child_of(parent: &ChildGuard) -> Result<i32> {
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", parent.0.id()))?;
    Ok(children.split_whitespace().next().context("the process has no child")?.parse()?)
}

fn remove_cgroup(cgroup: &Path) -> Result<()> {
    let Ok(entries) = fs::read_dir(cgroup) else { return Ok(()) };
    entries
        .flatten()
        .filter(|entry| entry.path().is_dir())
        .try_for_each(|entry| remove_cgroup(&entry.path()))?;
    fs::remove_dir(cgroup).with_context(|| format!("remove {}", cgroup.display()))
}

//! Network namespaces attached to one bridge. They are unnamed, so the kernel removes them even if
//! the test crashes.

use std::{ffi::OsStr, fs::File, os::fd::AsRawFd, process::Command};

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns, unshare};

use super::faults::Direction;
use crate::cluster::checked_stdout;

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

fn address(member: usize) -> String {
    format!("10.90.0.{}", 11 + member)
}

pub fn client_url(member: usize) -> String {
    format!("http://{}:{CLIENT_PORT}", address(member))
}

pub fn peer_url(member: usize) -> String {
    format!("http://{}:{PEER_PORT}", address(member))
}

/// A network namespace, kept alive by its open file.
pub struct Namespace(File);

impl Namespace {
    fn new() -> Result<Self> {
        let create = || -> Result<Self> {
            unshare(CloneFlags::CLONE_NEWNET).context("make a network namespace")?;
            Ok(Self(File::open("/proc/thread-self/ns/net")?))
        };
        std::thread::spawn(create).join().map_err(|_| anyhow!("no network namespace"))?
    }

    /// Creates the clients' namespace, which holds the bridge.
    pub fn for_clients() -> Result<Self> {
        let namespace = Self::new()?;
        namespace.run("ip link add members up type bridge")?;
        namespace.run("ip address add 10.90.0.1/24 dev members")?;
        Ok(namespace)
    }

    /// Creates a member's namespace, attached to the bridge.
    pub fn for_member(member: usize, clients: &Self) -> Result<Self> {
        let namespace = Self::new()?;
        clients.run(&format!(
            "ip link add member{member} up master members type veth peer name eth0 netns {}",
            namespace.path()
        ))?;
        namespace.run(&format!("ip address add {}/24 dev eth0", address(member)))?;
        namespace.run("ip link set eth0 up")?;
        namespace.run("ip link set lo up")?;
        Ok(namespace)
    }

    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Moves the calling thread into the namespace. Threads and processes that it spawns inherit
    /// it.
    pub fn enter(&self) -> Result<()> {
        setns(&self.0, CloneFlags::CLONE_NEWNET).context("enter a network namespace")
    }

    /// Builds a command that runs in the namespace.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.path())).arg(program);
        command
    }

    fn run(&self, line: &str) -> Result<String> {
        let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
        checked_stdout(
            &self.command(program).args(arguments.split(' ')).output().context("run nsenter")?,
        )
        .with_context(|| line.to_owned())
    }

    /// Drops peer traffic. Clients can still reach the partitioned member, which must not serve
    /// them stale data.
    pub fn partition(&self, direction: Direction) -> Result<()> {
        let dropped: &[(&str, &str)] = match direction {
            Direction::Inbound => &[("inbound", "dport")],
            Direction::Outbound => &[("outbound", "dport")],
            Direction::Both => &[
                ("inbound", "dport"),
                ("inbound", "sport"),
                ("outbound", "dport"),
                ("outbound", "sport"),
            ],
        };
        let mut lines = vec!["add table inet chaos".to_owned()];
        for (chain, hook) in [("inbound", "input"), ("outbound", "output")] {
            lines.push(format!(
                "add chain inet chaos {chain} {{ type filter hook {hook} priority 0; }}"
            ));
        }
        lines.extend(dropped.iter().map(|(chain, port)| {
            format!("add rule inet chaos {chain} tcp {port} {PEER_PORT} counter drop")
        }));
        self.run(&format!("nft {}", lines.join("; "))).map(drop)
    }

    /// Whether the partition has dropped any packets.
    pub fn has_dropped(&self) -> Result<bool> {
        Ok(self
            .run("nft list table inet chaos")?
            .split("counter packets ")
            .skip(1)
            .any(|count| !count.starts_with('0')))
    }

    /// Heals the partition.
    pub fn heal(&self) -> Result<()> {
        self.run("nft delete table inet chaos").map(drop)
    }
}

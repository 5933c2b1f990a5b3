//! The default ports of a node, and their current owners according to the kernel's socket tables.

use std::{fs, path::PathBuf};

use kontiki_node::{
    agent::HEALTH_PORT,
    server::{CONTROLLERS_PORT, SCHEDULER_PORT},
};

use super::{
    Finding, Options,
    observe::{command_output, list_directory, read_or_empty},
};

pub(super) struct Port {
    pub number: u16,
    /// `tcp` or `udp`.
    pub protocol: &'static str,
    /// Description of the port for messages. For a UDP port, this is the tunnel's link type.
    pub purpose: &'static str,
    /// Whether the port must be reachable from the cluster's other machines.
    pub is_remote: bool,
}

pub(super) enum Owner {
    Kontiki,
    Process {
        name: String,
        pid: u32,
    },
    /// The kernel, or a process in another PID namespace.
    Unknown,
}

pub(super) fn required_ports(options: &Options) -> Vec<Port> {
    let tcp = |number, purpose| Port { number, protocol: "tcp", purpose, is_remote: true };
    let udp = |number, purpose| Port { protocol: "udp", ..tcp(number, purpose) };
    let local = |number, purpose| Port { is_remote: false, ..tcp(number, purpose) };
    let mut ports = vec![tcp(10250, "kubelet"), local(HEALTH_PORT, "kubelet health")];
    ports.extend([local(10249, "proxy metrics"), local(10256, "proxy health")]);
    ports.extend(options.tunnel().map(|(port, link_type)| udp(port, link_type)));
    if options.is_server {
        ports.extend([tcp(6443, "API"), local(2379, "store clients"), tcp(2380, "store peers")]);
        ports.extend([
            local(CONTROLLERS_PORT, "controller metrics"),
            local(SCHEDULER_PORT, "scheduler metrics"),
        ]);
    }
    ports
}

/// The required ports that are in use.
pub(super) async fn observe(options: &Options) -> Vec<(Port, Owner)> {
    let mut used = Vec::new();
    for port in required_ports(options) {
        let table = ["", "6"]
            .map(|family| read_or_empty(&format!("/proc/net/{}{family}", port.protocol)))
            .concat();
        let Some(inode) = listener_inode(&table, port.number) else { continue };
        let owner = match owning_process(inode) {
            Some(owner) => owner,
            None if port.protocol == "udp" => tunnel_owner(port.purpose).await,
            None => Owner::Unknown,
        };
        used.push((port, owner));
    }
    used
}

/// Finds a socket on `port` that has no peer.
fn listener_inode(table: &str, port: u16) -> Option<u64> {
    let suffix = format!(":{port:04X}");
    table.lines().find_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let is_listener = fields.next()?.ends_with(&suffix) && fields.next()?.ends_with(":0000");
        if is_listener { fields.nth(6)?.parse().ok() } else { None }
    })
}

fn owning_process(inode: u64) -> Option<Owner> {
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    let pid =
        list_directory("/proc").iter().filter_map(|name| name.parse::<u32>().ok()).find(|pid| {
            let directory = format!("/proc/{pid}/fd");
            list_directory(&directory).iter().any(|fd| {
                fs::read_link(format!("{directory}/{fd}")).is_ok_and(|target| target == socket)
            })
        })?;
    let program = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    let name = program.file_name()?.to_string_lossy().into_owned();
    // After an upgrade, the name is "kontiki (deleted)".
    let is_kontiki = name.starts_with("kontiki")
        || std::env::current_exe().is_ok_and(|current_exe| current_exe == program);
    Some(if is_kontiki { Owner::Kontiki } else { Owner::Process { name, pid } })
}

/// Determines the owner of a tunnel's port from the link names, because the socket belongs to the
/// kernel and outlives the agent that created the link.
async fn tunnel_owner(link_type: &str) -> Owner {
    let links = command_output("ip", &["-brief", "link", "show", "up", "type", link_type])
        .await
        .unwrap_or_default();
    if links.lines().any(|line| line.starts_with("kontiki")) {
        Owner::Kontiki
    } else {
        Owner::Unknown
    }
}

pub(super) fn check(port: &Port, owner: &Owner) -> Option<Finding> {
    let Port { number, protocol, purpose, .. } = port;
    let remedy = match owner {
        Owner::Kontiki => return None,
        Owner::Process { name, pid } => {
            format!("stop {name} (PID {pid}), or move it to another port")
        }
        Owner::Unknown => "find its owner with `ss -lntup` or, for a tunnel, `ip -details link`, \
                           and free the port"
            .to_owned(),
    };
    Some(Finding::failure("ports", format!("{number}/{protocol} ({purpose}) is in use"), remedy))
}

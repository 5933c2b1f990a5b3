//! A node's labels, `extraMounts` and `extraPortMappings`.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use anyhow::{Context, Result, anyhow, bail};
use kontiki_api::names;

use super::{
    NodeState,
    file::{ExtraMount, ExtraPort, Node, items},
    report::Report,
};
use crate::spec::{Mount, NodeExtras, PortMapping};

pub fn translate(node: Node, field: &str, report: &mut Report) -> NodeExtras {
    report.reject_unknown_fields(&format!("{field}."), &node.unknown_fields);
    if node.image.is_some_and(|image| !image.is_empty()) {
        report.ignore("image", "every node runs this binary, which implements Kubernetes 1.36");
    }
    let mut extras = NodeExtras::default();
    for (key, value) in node.labels.unwrap_or_default() {
        add_label(
            &format!("{field}.labels"),
            &key,
            &value.unwrap_or_default(),
            &mut extras,
            report,
        );
    }
    for (index, item) in items(&node.extra_mounts) {
        extras.mounts.extend(translate_mount(
            item,
            &format!("{field}.extraMounts[{index}]"),
            report,
        ));
    }
    for (index, item) in items(&node.extra_port_mappings) {
        match translate_port_mapping(item) {
            Ok(port) => extras.ports.push(port),
            Err(reason) => report.reject(&format!("{field}.extraPortMappings[{index}]"), reason),
        }
    }
    extras
}

/// Adds a node label, or reports an error if the API server would reject it.
pub fn add_label(
    field: &str,
    key: &str,
    value: &str,
    extras: &mut NodeExtras,
    report: &mut Report,
) {
    match names::qualified_name(key).into_iter().chain(names::label_value(value)).next() {
        Some(reason) => report.reject(&format!("{field} {key}={value}"), reason),
        None => drop(extras.labels.insert(key.to_owned(), value.to_owned())),
    }
}

fn translate_mount(mount: &ExtraMount, field: &str, report: &mut Report) -> Option<Mount> {
    // As in kind, a relative path is resolved against the working directory.
    let Some(from) = mount.host_path.as_ref().and_then(|path| std::path::absolute(path).ok())
    else {
        report.reject(field, "hostPath is required");
        return None;
    };
    let Some(to) =
        mount.container_path.clone().filter(|path| path.is_absolute() && path.parent().is_some())
    else {
        report.reject(field, "containerPath must be an absolute path below /");
        return None;
    };
    if report.boolean(&format!("{field}.selinuxRelabel"), &mount.selinux_relabel) {
        report.ignore("selinuxRelabel", "nodes and pods get no SELinux labels");
    }
    let propagation = mount.propagation.as_deref().unwrap_or_default();
    let rejection = match propagation {
        "" | "None" | "HostToContainer" => None,
        "Bidirectional" => {
            Some("a node may not create mounts on the host; use HostToContainer or None")
        }
        _ => Some("use None or HostToContainer"),
    };
    if let Some(reason) = rejection {
        report.reject(&format!("{field}.propagation {propagation}"), reason);
    }
    let read_only = report.boolean(&format!("{field}.readOnly"), &mount.read_only);
    Some(Mount { from, to, read_only, propagates_from_host: propagation == "HostToContainer" })
}

fn translate_port_mapping(port: &ExtraPort) -> Result<PortMapping> {
    let node = port
        .container_port
        .filter(|port| *port > 0)
        .context("containerPort is required: 1 to 65535")?;
    // Both 0 and -1 mean any free port. In kind, 0 makes kind choose the port and -1 leaves the
    // choice to Docker.
    let host = match port.host_port.unwrap_or_default() {
        -1 => 0,
        host => u16::try_from(host)
            .map_err(|_| anyhow!("hostPort {host}: use 1 to 65535, or 0 for any free port"))?,
    };
    let listen = match port.listen_address.as_deref().unwrap_or_default() {
        "" => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        address => {
            address.parse().map_err(|_| anyhow!("listenAddress {address}: use an IP address"))?
        }
    };
    let udp = match port.protocol.as_deref().unwrap_or_default().to_uppercase().as_str() {
        "" | "TCP" => false,
        "UDP" => true,
        other => bail!("protocol {other} is not forwarded; use TCP or UDP"),
    };
    Ok(PortMapping { listen, host_port: host, node_port: node, udp, any_host_port: host == 0 })
}

/// Rejects a host port that is mapped twice.
pub fn check_port_conflicts(nodes: &[NodeState], report: &mut Report) {
    let mut seen = BTreeSet::new();
    for port in nodes.iter().flat_map(|node| &node.extras.ports).filter(|port| !port.any_host_port)
    {
        if !seen.insert((port.listen, port.host_port, port.udp)) {
            report.reject(
                &format!("extraPortMappings hostPort {}", port.host_port),
                "it is mapped twice; use another port for one",
            );
        }
    }
}

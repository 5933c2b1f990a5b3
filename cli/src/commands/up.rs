//! `kontiki up`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use kontiki_deploy::{
    kind_config::{self, Wanted},
    local::{preflight, up},
    shape::{IpFamily, Shape},
};

/// Flags.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the cluster: kontiki, if nothing says otherwise
    #[arg(long, env = "KONTIKI_NAME")]
    name: Option<String>,
    /// Number of servers, 3 by default; an odd one survives the most
    #[arg(long, env = "KONTIKI_SERVERS")]
    servers: Option<u8>,
    /// Number of agents, 2 by default
    #[arg(long, env = "KONTIKI_AGENTS")]
    agents: Option<u8>,
    /// Addresses of nodes, pods and Services: ipv4, or dual for IPv4 and IPv6 [default: ipv4]
    #[arg(long, env = "KONTIKI_IP_FAMILY")]
    ip_family: Option<IpFamily>,
    /// Cluster configuration of kind (kind.x-k8s.io/v1alpha4): nodes, their labels, mounts and ports, families of addresses
    #[arg(long = "config", conflicts_with_all = ["servers", "agents"])]
    kind_config: Option<PathBuf>,
    /// File with mirrors of registries for the nodes
    #[arg(long, env = "KONTIKI_REGISTRIES")]
    registries: Option<PathBuf>,
    /// Port on 127.0.0.1 that leads to a ready API server, 6443 by default
    #[arg(long, env = "KONTIKI_PORT")]
    port: Option<u16>,
    /// Cut pods off from everything outside the cluster; image pulls still work
    #[arg(long, env = "KONTIKI_OFFLINE")]
    offline: bool,
}

/// Starts the cluster, or finds it running, and returns when every node is Ready.
pub fn run(arguments: &Arguments) -> Result<()> {
    preflight::check()?;
    up::run(&shape(arguments)?, arguments.registries.as_deref())
}

/// A flag wins over the file, and the file over the defaults.
fn shape(arguments: &Arguments) -> Result<Shape> {
    let wanted = match &arguments.kind_config {
        Some(path) => {
            let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
            kind_config::parse(&text).with_context(|| path.display().to_string())?
        }
        None => Wanted { servers: arguments.servers.unwrap_or(3), agents: arguments.agents.unwrap_or(2), ..Wanted::default() },
    };
    let name = arguments.name.clone().or(wanted.name).unwrap_or_else(|| "kontiki".to_owned());
    Ok(Shape {
        ip_family: arguments.ip_family.unwrap_or(wanted.ip_family),
        extras: wanted.extras,
        offline: arguments.offline,
        ..Shape::new(&name, wanted.servers, wanted.agents, arguments.port.or(wanted.port).unwrap_or(6443))
    })
}

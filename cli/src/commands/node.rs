//! `kontiki node`, which injects faults into single nodes of a local cluster, and the internal `node-launch` and `node-init`.

use std::process::ExitCode;

use anyhow::Result;
use kontiki_deploy::{
    local::{
        faults::{self, Action},
        node_init, preflight,
    },
    output,
};

use crate::config_file;

/// Flags of `kontiki node-launch` and `kontiki node-init`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the cluster
    #[arg(long)]
    pub cluster: String,
    /// Name of the node
    #[arg(long)]
    pub node: String,
}

/// Flags of `kontiki node-launch`.
#[derive(clap::Args)]
pub struct Launch {
    /// The node.
    #[command(flatten)]
    pub node: Arguments,
    /// Initial soft limit on open files for the node's processes
    #[arg(long)]
    pub open_files: Option<u64>,
}

/// Flags of `kontiki node-init`.
#[derive(clap::Args)]
pub struct Init {
    #[command(flatten)]
    node: Arguments,
    /// The node's cgroup, as seen in the node
    #[arg(long)]
    cgroup_root: Option<String>,
}

/// Runs as the init of a node.
pub fn init(arguments: Init, program: &clap::Command) -> Result<ExitCode> {
    let Init { node: Arguments { cluster, node }, cgroup_root } = arguments;
    let setting_mounts = config_file::mounts_for_environment(program, |name| std::env::var_os(name));
    node_init::run(node_init::Options { cluster, node, cgroup_root, setting_mounts })
}

/// Flags of `kontiki node`.
#[derive(clap::Args)]
pub struct FaultArguments {
    /// Action to apply to the node
    action: NodeAction,
    /// Name of the node
    node: String,
    /// Name of the cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum NodeAction {
    /// Shut the node down gracefully; it stays down
    Stop,
    /// Start a stopped node
    Start,
    /// Kill every process, as in a power cut; the node restarts immediately
    Kill,
    /// Kill Kontiki's own processes with SIGKILL; containers keep running
    Crash,
    /// Pause every process, including containers
    Pause,
    /// Resume a paused node
    Resume,
    /// Drop all packets to and from the node
    Isolate,
    /// Reconnect an isolated node
    Rejoin,
}

/// Applies the action to the node.
pub fn run(arguments: &FaultArguments) -> Result<()> {
    preflight::require_root()?;
    let (action, done) = match arguments.action {
        NodeAction::Stop => (Action::Stop, "is stopped; `kontiki node start` or `kontiki up` starts it"),
        NodeAction::Start => (Action::Start, "is starting"),
        NodeAction::Kill => (Action::Kill, "was killed and is restarting"),
        NodeAction::Crash => (Action::Crash, "crashed and its Kontiki processes are restarting; its containers keep running"),
        NodeAction::Pause => (Action::Pause, "is paused until `kontiki node resume`"),
        NodeAction::Resume => (Action::Resume, "is running again"),
        NodeAction::Isolate => (Action::Isolate, "is isolated until `kontiki node rejoin`"),
        NodeAction::Rejoin => (Action::Rejoin, "is connected again"),
    };
    faults::act(&arguments.name, &arguments.node, action)?;
    output::line(format_args!("{} {done}", arguments.node))?;
    Ok(())
}

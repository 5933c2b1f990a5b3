//! `kontiki node`, which adds, removes and injects faults into nodes of a local cluster, and the
//! internal `node-launch` and `node-init`. `node out-of-service` works on any cluster.

use std::{path::PathBuf, process::ExitCode};

use anyhow::Result;
use kontiki_ctl::{Connection, out_of_service};
use kontiki_host::output;
use kontiki_local::{
    access, containerd,
    faults::{self, Action, Direction, Percent},
    membership, node_init,
    paths::Paths,
    provision,
    spec::Role,
};

use super::stop_flags::StopFlags;
use crate::config_file;

/// Flags of `kontiki node-launch`, `node-init` and `node-simulate`.
#[derive(clap::Args)]
pub struct NodeIdentity {
    /// Name of the cluster
    #[arg(long)]
    pub cluster: String,
    /// Name of the node
    #[arg(long)]
    pub node: String,
}

/// Flags of `kontiki node-launch`.
#[derive(clap::Args)]
pub struct LaunchArguments {
    /// The node.
    #[command(flatten)]
    pub node: NodeIdentity,
    /// Initial soft limit on open files for the node's processes
    #[arg(long)]
    pub open_files: Option<u64>,
}

/// Flags of `kontiki node-init`.
#[derive(clap::Args)]
pub struct InitArguments {
    #[command(flatten)]
    node: NodeIdentity,
    /// The node's cgroup, as seen in the node
    #[arg(long)]
    cgroup_root: Option<String>,
}

/// Runs as a node's init process.
pub fn init(arguments: InitArguments, program: &clap::Command) -> Result<ExitCode> {
    let InitArguments { node: NodeIdentity { cluster, node }, cgroup_root } = arguments;
    let config_mounts = config_file::mounts_for_environment(program, |name| std::env::var_os(name));
    node_init::run(node_init::Options { cluster, node, cgroup_root, setting_mounts: config_mounts })
}

/// Runs as the agent of a simulated node.
pub fn simulate(NodeIdentity { cluster, node }: &NodeIdentity) -> Result<()> {
    super::start_logging();
    super::runtime()?.block_on(async {
        Box::pin(kontiki_local::simulated::run(cluster, node, super::cancel_on_signal()?)).await
    })
}

/// Flags of `kontiki node-containerd`.
#[derive(clap::Args)]
pub struct ContainerdArguments {
    #[command(flatten)]
    node: NodeIdentity,
    /// Load the imported images into the node's containerd, and exit
    #[arg(long)]
    load_images: bool,
}

/// Executes containerd inside a node, or loads the imported images into it.
pub fn containerd(arguments: &ContainerdArguments) -> Result<ExitCode> {
    let run =
        if arguments.load_images { containerd::images::load_missing } else { containerd::exec };
    run(&Paths::new(&arguments.node.cluster)?, &arguments.node.node).map(|()| ExitCode::SUCCESS)
}

/// Flags of `kontiki node`.
#[derive(clap::Args)]
pub struct NodeArguments {
    /// Name of the local cluster [default: kontiki]
    #[arg(long, global = true, env = "KONTIKI_NAME")]
    name: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Args)]
struct Target {
    /// Name of the node
    node: String,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum NewRole {
    /// A control-plane node
    Server,
    /// A worker node
    Agent,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Add a node and wait until it is Ready
    Add {
        /// What the node runs
        #[arg(long, default_value = "agent")]
        role: NewRole,
    },
    /// Shut a node down and delete it; keeps its volumes' files, names their claims, and refuses to
    /// break the quorum
    Remove {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        stop: StopFlags,
    },
    /// Copy the cluster's state to a server whose data has diverged; its own data is set aside
    Resync(Target),
    /// Shut the node down gracefully; it stays down
    Stop {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        stop: StopFlags,
    },
    /// Start a node after `stop` or `kill --stay-down`
    Start(Target),
    /// Kill every process, as in a power cut; the node restarts immediately unless --stay-down is
    /// given
    Kill {
        #[command(flatten)]
        target: Target,
        /// Silence the node's link first, and keep the node off until `kontiki node start`
        #[arg(long)]
        stay_down: bool,
    },
    /// Kill Kontiki's own processes with SIGKILL; containers keep running
    Crash(Target),
    /// Pause every process, including containers
    Pause(Target),
    /// Resume a paused node
    Resume(Target),
    /// Drop all packets to and from the node
    Isolate {
        #[command(flatten)]
        target: Target,
        /// Drop only the packets of this direction: a one-way partition
        #[arg(long)]
        direction: Option<Direction>,
    },
    /// Drop a random share of the packets to the node
    Loss {
        #[command(flatten)]
        target: Target,
        /// Share of the packets, such as 5%
        share: Percent,
    },
    /// End a node's isolation or packet loss
    Rejoin(Target),
    /// Declare that a machine of any cluster is powered off, which releases its pods and volumes
    OutOfService {
        #[command(flatten)]
        target: Target,
        /// Put the node back into service
        #[arg(long)]
        undo: bool,
        /// Path of the kubeconfig [default: $KUBECONFIG, ~/.kube/config or
        /// /etc/kontiki/admin.kubeconfig]
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
        /// Name of the kubeconfig's context [default: that of --name, or else the current one]
        #[arg(long, value_name = "NAME")]
        context: Option<String>,
    },
}

pub fn run(NodeArguments { name: explicit_name, command }: &NodeArguments) -> Result<()> {
    let name = explicit_name.as_deref().unwrap_or("kontiki");
    if !matches!(command, Command::OutOfService { .. }) {
        access::enter(name)?;
    }
    let (Target { node }, action, message) = match command {
        Command::Add { role } => {
            let role = if matches!(role, NewRole::Server) { Role::Server } else { Role::Agent };
            return output::line(format_args!("{} is Ready", membership::add(name, role)?.name));
        }
        Command::Remove { target: Target { node }, stop } => {
            let report = membership::remove(name, node, stop.stop_timeout)?;
            output::line(format_args!("{node} was removed"))?;
            return report
                .iter()
                .try_for_each(|line| output::line(super::cluster::printable(line)));
        }
        Command::Resync(Target { node }) => return membership::resync(name, node),
        Command::OutOfService { target, undo, kubeconfig, context } => {
            let mut connection = Connection {
                kubeconfig: kubeconfig.clone(),
                context: context.clone(),
                ..Connection::default()
            };
            if explicit_name.is_some() && context.is_none() {
                connection.context = Some(provision::read_spec(&Paths::new(name)?)?.context());
            }
            return output::line(super::runtime()?.block_on(out_of_service::run(
                &connection,
                &target.node,
                *undo,
            ))?);
        }
        Command::Stop { target: Target { node }, stop } => {
            faults::apply_with_stop_timeout(name, node, Action::Stop, stop.stop_timeout)?;
            return output::line(format_args!(
                "{node} is stopped; `kontiki node start` or `kontiki up` starts it"
            ));
        }
        Command::Start(target) => (target, Action::Start, "is starting"),
        Command::Kill { target, stay_down: true } => {
            (target, Action::PowerCut, "is powered off until `kontiki node start`")
        }
        Command::Kill { target, stay_down: false } => {
            (target, Action::Kill, "was killed and is restarting")
        }
        Command::Crash(target) => (
            target,
            Action::Crash,
            "crashed and its Kontiki processes are restarting; its containers keep running",
        ),
        Command::Pause(target) => (target, Action::Pause, "is paused until `kontiki node resume`"),
        Command::Resume(target) => (target, Action::Resume, "is running again"),
        Command::Loss { target, share } => {
            (target, Action::Loss(*share), "loses packets until `kontiki node rejoin`")
        }
        Command::Isolate { target, direction: Some(direction) } => (
            target,
            Action::OneWay(*direction),
            "is isolated in one direction until `kontiki node rejoin`",
        ),
        Command::Isolate { target, direction: None } => {
            (target, Action::Isolate, "is isolated until `kontiki node rejoin`")
        }
        Command::Rejoin(target) => (target, Action::Rejoin, "is connected again"),
    };
    faults::apply(name, node, action)?;
    if action == Action::Start {
        membership::readmit(name, node)?;
    }
    output::line(format_args!("{node} {message}"))
}

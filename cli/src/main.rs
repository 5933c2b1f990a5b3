//! The `kontiki` binary: subcommands and nothing else.

mod admission;
mod api_server;
mod authorization;
mod choices;
mod commands;
mod flags;
mod heap;
mod in_process;
mod init_daemon;
mod openid;
mod settings;
mod shim;
mod text;
mod webhooks;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use kontiki_kubelet::open_files;
use nix::sys::signal::SigSet;

use crate::commands::node::Launch;

/// Kubernetes on Raft: one binary that is a whole highly available cluster.
#[derive(Parser)]
#[command(name = "kontiki", version, args_override_self = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a highly available cluster on this machine and make it kubectl's current context
    Up(commands::up::Arguments),
    /// Stop a cluster on this machine and remove everything that it left
    Down(commands::down::Arguments),
    /// List the clusters on this machine
    List,
    /// Say what is wrong with a cluster on this machine, and what to do
    Status(commands::status::Arguments),
    /// Print what the processes of a node of a cluster on this machine say
    Logs(commands::logs::Arguments),
    /// Run one control-plane node: store, API server, controllers and scheduler
    #[command(args_override_self = true, next_line_help = true)]
    Server(Box<commands::server::Arguments>),
    /// Run one node: kubelet, service proxy and DNS
    #[command(args_override_self = true, next_line_help = true)]
    Agent(Box<commands::agent::Arguments>),
    /// Run one API server on an etcd, with kube-apiserver's flags
    Apiserver(commands::apiserver::Arguments),
    /// Run one member of a store that speaks etcd's API, with etcd's flags
    Store(commands::store::Arguments),
    /// Save, look into and restore snapshots of a store
    Snapshot(commands::snapshot::Arguments),
    /// Images on the nodes
    Image(commands::image::Arguments),
    /// Stop, kill, crash, pause or isolate a node of a cluster on this machine, and the way back
    Node(commands::node::Trouble),
    /// Make trouble for a cluster on this machine by plan, and see whether it keeps its word
    #[command(subcommand)]
    Chaos(commands::chaos::Command),
    /// Print a script with which a shell completes these commands
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Watch over the nodes of a cluster on this machine
    #[command(hide = true)]
    Supervise(commands::supervise::Arguments),
    /// Make a node's namespaces and start its init
    #[command(hide = true)]
    NodeLaunch(commands::node::Launch),
    /// Run as the init of a node
    #[command(hide = true)]
    NodeInit(commands::node::Init),
}

impl Command {
    fn lives_long(&self) -> bool {
        matches!(self, Self::Server(_) | Self::Agent(_) | Self::Apiserver(_) | Self::Store(_))
    }
}

fn main() -> ExitCode {
    // A process inherits what its parent holds back: a node's init reads SIGTERM in its own way, and its parts would never hear it.
    if let Err(error) = SigSet::empty().thread_set_mask() {
        return fail(&anyhow::anyhow!("cannot hear signals: {error}"));
    }
    heap::keep_little();
    kontiki_metrics::count_tasks_by(tasks);
    end_when_nobody_reads();
    // One crypto provider everywhere, also in libraries that ask for the process's own.
    if rustls::crypto::ring::default_provider().install_default().is_err() {
        return fail(&anyhow::anyhow!("a crypto provider is installed already"));
    }
    if commands::store::is_called_etcd(std::env::args_os().next().as_deref()) {
        text::keep_little();
        serve_many();
        let arguments: Vec<String> = std::env::args().skip(1).collect();
        return commands::store::start(&arguments, true).unwrap_or_else(|error| fail(&error));
    }
    let arguments = match settings::expand(std::env::args_os().collect()) {
        Ok(arguments) => arguments,
        Err(error) => return fail(&error),
    };
    let matches = Cli::command().get_matches_from(arguments);
    let given = || settings::told(&Cli::command(), &matches);
    let command = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).command;
    if command.lives_long() {
        text::keep_little();
    }
    if command.lives_long() || matches!(command, Command::Supervise(_)) {
        serve_many();
    }
    if matches!(command, Command::Server(_) | Command::Apiserver(_)) {
        heap::keep_for_a_moment();
    }
    let result = match command {
        Command::Up(arguments) => commands::up::run(&arguments).map(|()| ExitCode::SUCCESS),
        Command::Down(arguments) => commands::down::run(&arguments).map(|()| ExitCode::SUCCESS),
        Command::List => commands::list::run().map(|()| ExitCode::SUCCESS),
        Command::Status(arguments) => commands::status::run(&arguments),
        Command::Logs(arguments) => commands::logs::run(&arguments).map(|()| ExitCode::SUCCESS),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "kontiki", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
            Ok(ExitCode::SUCCESS)
        }
        Command::Server(arguments) => commands::server::run(*arguments, given()).map(|()| ExitCode::SUCCESS),
        Command::Agent(arguments) => commands::agent::run(*arguments, given()).map(|()| ExitCode::SUCCESS),
        Command::Apiserver(arguments) => commands::apiserver::run(&arguments),
        Command::Store(arguments) => commands::store::run(&arguments),
        Command::Snapshot(arguments) => commands::snapshot::run(arguments).map(|()| ExitCode::SUCCESS),
        Command::Image(arguments) => commands::image::run(arguments).map(|()| ExitCode::SUCCESS),
        Command::Node(arguments) => commands::node::run(&arguments).map(|()| ExitCode::SUCCESS),
        Command::Chaos(command) => commands::chaos::run(command),
        Command::Supervise(arguments) => commands::supervise::run(&arguments).map(|()| ExitCode::SUCCESS),
        Command::NodeLaunch(Launch { node, open_files }) => {
            kontiki_deploy::local::launch::run(&node.cluster, &node.node, open_files)
        }
        Command::NodeInit(arguments) => commands::node::init(arguments, &Cli::command()),
    };
    result.unwrap_or_else(|error| fail(&error))
}

/// Makes room for more connections than the usual thousand.
fn serve_many() {
    if let Err(error) = open_files::raise() {
        eprintln!("kontiki: no more files than before may be open: {error}");
    }
}

/// What the runtime that asks has to do.
fn tasks() -> kontiki_metrics::Tasks {
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return kontiki_metrics::Tasks::default() };
    let metrics = runtime.metrics();
    kontiki_metrics::Tasks { alive: metrics.num_alive_tasks(), workers: metrics.num_workers() }
}

/// A command whose reader has heard enough, such as `head`, ends; printing to nobody would be a panic.
fn end_when_nobody_reads() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let is_unread = |why: &str| why.starts_with("failed printing to stdout: Broken pipe");
        if panic.payload_as_str().is_some_and(is_unread) {
            std::process::exit(0);
        }
        usual(panic);
    }));
}

fn fail(error: &anyhow::Error) -> ExitCode {
    eprintln!("kontiki: {error:#}");
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_told_of_a_flag_fits_into_a_terminal() {
        for command in Cli::command().get_subcommands_mut() {
            let help = command.render_help().to_string();
            let margin = |line: &str| line.len() - line.trim_start().len();
            let narrow = help.lines().find(|line| margin(line) > 50);
            assert_eq!(narrow, None, "kontiki {} --help", command.get_name());
        }
    }
}

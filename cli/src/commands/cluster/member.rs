//! `kontiki member`: lists and removes the servers of a cluster. Also the `kontiki status` of such a cluster.

use std::process::ExitCode;

use anyhow::Result;
use jiff::Timestamp;
use kontiki_deploy::output;
use kontiki_node::cluster::{
    operator::{Cluster, health},
    protocol::Member,
};

#[derive(clap::Subcommand)]
pub enum Command {
    /// List the servers, with the leader and each one's lag in revisions
    List,
    /// Remove a server and its Node; refuses if the rest would have no quorum
    Remove {
        /// The server's name or member ID
        name: String,
    },
}

pub async fn run(cluster: &Cluster, command: Command) -> Result<()> {
    match command {
        Command::List => print_members(&cluster.members().await?),
        Command::Remove { name } => {
            cluster.remove_member(&name).await?;
            output::line(format_args!("member {name} was removed"))
        }
    }
}

fn print_members(members: &[Member]) -> Result<()> {
    let row = |member: &Member| {
        let name = if member.name.is_empty() { "-" } else { &member.name };
        let lag = health::lag(member, members).map_or_else(|| "-".to_owned(), |lag| lag.to_string());
        [name.to_owned(), format!("{:x}", member.id), member.peer.ip().to_string(), health::state(member).to_owned(), lag]
    };
    super::print_table(["NAME", "ID", "ADDRESS", "STATE", "LAG"], members.iter().map(row))
}

/// Prints the cluster's health; the exit code is 1 if it has a problem.
pub async fn status(cluster: &Cluster) -> Result<ExitCode> {
    let observed = cluster.observe().await?;
    let (groups, of_groups) = if observed.machines.is_ok() { cluster.node_groups().await } else { Default::default() };
    let problems = [health::problems(&observed, Timestamp::now()), of_groups].concat();
    output::line(format_args!("cluster {}: {}", cluster.url, if problems.is_empty() { "healthy" } else { "unhealthy" }))?;
    print_members(&observed.members)?;
    if let Ok(machines) = &observed.machines {
        let ready = machines.nodes.iter().filter(|(_, is_ready)| *is_ready).count();
        output::line(format_args!("nodes: {ready} of {} Ready", machines.nodes.len()))?;
        if let Some((expires, name)) =
            machines.certificates.iter().filter_map(|record| Some((record.expires?, &record.name))).min()
        {
            output::line(format_args!("certificates: the first expires at {expires:.0}, on {}", super::printable(name)))?;
        }
    }
    for group in &groups {
        output::line(format_args!("node group {}", super::printable(group)))?;
    }
    super::backup::print_status(&observed.members)?;
    for problem in &problems {
        output::line(format_args!("  * {}", super::printable(problem)))?;
    }
    Ok(if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

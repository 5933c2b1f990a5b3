//! `kontiki member`: lists, removes and resyncs the servers of a cluster.

use anyhow::Result;
use kontiki_cluster::operator::{
    Cluster,
    members::{self, Summary},
};
use kontiki_host::output;

#[derive(clap::Subcommand)]
pub enum Command {
    /// List the servers, with the leader and each one's lag in revisions
    List,
    /// Remove a server and its Node; refuses if the rest would have no quorum
    Remove {
        /// The server's name or member ID
        name: String,
    },
    /// Copy the cluster's state to a server whose data has diverged; its own data is set aside
    Resync {
        /// The server's name or member ID
        name: String,
    },
}

pub async fn run(cluster: &Cluster, command: Command) -> Result<()> {
    match command {
        Command::List => print_members(&members::summarize(&cluster.members().await?)),
        Command::Resync { name } => {
            cluster.resync_member(&name, |line| output::line(super::printable(line))).await
        }
        Command::Remove { name } => {
            let volumes = cluster.remove_member(&name).await?;
            output::line(format_args!("member {name} was removed"))?;
            output::line(
                "its disk still has the cluster's keys; unless you erase it, run `kontiki cert \
                 rotate-ca`",
            )?;
            let describe = |volume| {
                format!("{volume} has lost its node; its files stay on that machine's disk")
            };
            volumes
                .into_iter()
                .try_for_each(|volume| output::line(super::printable(&describe(volume))))
        }
    }
}

/// Prints the member table. Lag is undefined without a leader, so the last column then shows each
/// member's revision.
pub fn print_members(members: &[Summary]) -> Result<()> {
    let has_leader = members.iter().any(|member| member.lag.is_some());
    let row = |member: &Summary| {
        let name = if member.name.is_empty() { "-" } else { &member.name };
        let lag_or_revision = if has_leader { member.lag } else { member.revision };
        let lag_or_revision =
            lag_or_revision.map_or_else(|| "-".to_owned(), |value| value.to_string());
        [
            name.to_owned(),
            member.id.clone(),
            member.address.to_string(),
            member.state.to_owned(),
            lag_or_revision,
        ]
    };
    super::print_table(
        ["NAME", "ID", "ADDRESS", "STATE", if has_leader { "LAG" } else { "REVISION" }],
        members.iter().map(row),
    )
}

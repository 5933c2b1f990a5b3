//! `kontiki token`: creates, lists and deletes join tokens.

use std::time::Duration;

use anyhow::Result;
use jiff::Timestamp;
use kontiki_cluster::{operator::Cluster, protocol::Role};
use kontiki_host::output;

#[derive(clap::Subcommand)]
pub enum Command {
    /// Create a join token and print it
    Create {
        /// What may join with it: agent, or server, which receives all of the cluster's keys
        #[arg(long, default_value = "agent")]
        role: Role,
        /// How long it is valid, such as 30m, 24h or 7d; 0 never expires
        #[arg(long, default_value = "24h", value_parser = super::parse_duration)]
        ttl: Duration,
        /// Let only one machine join with it
        #[arg(long)]
        one_time: bool,
    },
    /// List the join tokens, without their secrets
    List,
    /// Delete a join token; machines that joined with it stay
    Delete {
        /// The token or its ID
        token: String,
    },
}

pub async fn run(cluster: &Cluster, command: Command) -> Result<()> {
    match command {
        Command::Create { role, ttl, one_time } => {
            let ttl = Some(ttl).filter(|ttl| !ttl.is_zero());
            output::line(if one_time {
                cluster.create_one_time_token(role, ttl).await?
            } else {
                cluster.create_token(role, ttl).await?
            })
        }
        Command::List => {
            let expiry = |expires: Option<Timestamp>| match expires {
                None => "never".to_owned(),
                Some(time) if time <= Timestamp::now() => format!("{time:.0} (expired)"),
                Some(time) => format!("{time:.0}"),
            };
            let rows = cluster.tokens().await?.into_iter().map(|token| {
                let note = token.one_time.map_or("", |one_time| {
                    if one_time.is_used() { " (used)" } else { " (one-time)" }
                });
                [token.id, token.role.to_string(), expiry(token.expires) + note]
            });
            super::print_table(["ID", "ROLE", "EXPIRES"], rows)
        }
        Command::Delete { token } => {
            output::line(format_args!("token {} was deleted", cluster.delete_token(&token).await?))
        }
    }
}

//! `kontiki kubeconfig`: creates, lists and revokes users' kubeconfigs.

use std::time::Duration;

use anyhow::Result;
use kontiki_cluster::{
    operator::{Cluster, IssuedKubeconfig, kubeconfigs::Kubeconfig},
    revocation::ADMIN_USER,
};
use kontiki_host::output;

use super::printable;

#[derive(clap::Subcommand)]
pub enum Command {
    /// Print a kubeconfig with a new client certificate; grant the user permissions with RBAC
    Create {
        /// The user's name
        user: String,
        /// A group of the user; can be repeated
        #[arg(long)]
        group: Vec<String>,
        /// How long the certificate is valid, from 10m to 365d
        #[arg(long, default_value = "30d", value_parser = super::parse_duration)]
        ttl: Duration,
    },
    /// List the kubeconfigs that have not expired, and the revoked users
    List,
    /// Revoke all client certificates that a user has, and end their connections; later ones work
    Revoke {
        /// The user's name; `kubernetes-admin` revokes all copies of the admin kubeconfig
        user: String,
    },
}

pub async fn run(cluster: &Cluster, command: Command) -> Result<()> {
    match command {
        Command::Create { user, group, ttl } => {
            let IssuedKubeconfig { text, record_result } =
                cluster.create_kubeconfig(&user, &group, ttl).await?;
            if let Err(error) = record_result {
                eprintln!(
                    "Warning: `kontiki kubeconfig list` will not show this kubeconfig: {}",
                    printable(&format!("{error:#}"))
                );
            }
            output::write(text)
        }
        Command::List => super::print_table(
            ["USER", "GROUPS", "EXPIRES", "STATUS"],
            cluster.kubeconfigs().await?.into_iter().map(row),
        ),
        Command::Revoke { user } => revoke(cluster, &user).await,
    }
}

fn row(kubeconfig: Kubeconfig) -> [String; 4] {
    let Kubeconfig { user, groups, expires, revoked } = kubeconfig;
    [
        user,
        if groups.is_empty() { "-".to_owned() } else { groups.join(",") },
        expires.map_or_else(|| "-".to_owned(), |time| format!("{time:.0}")),
        revoked.map_or_else(|| "valid".to_owned(), |time| format!("revoked at {time:.0}")),
    ]
}

async fn revoke(cluster: &Cluster, user: &str) -> Result<()> {
    // The right to revoke does not include the right to list.
    let is_unknown = cluster
        .kubeconfigs()
        .await
        .is_ok_and(|kubeconfigs| kubeconfigs.iter().all(|kubeconfig| kubeconfig.user != user));
    let revoked = cluster.revoke_user(user).await?;
    output::line(format_args!(
        "Revoked the certificates that were issued to {user} until {:.0}.",
        revoked.cutoff
    ))?;
    if user == ADMIN_USER {
        output::line(
            "Each server writes a new admin kubeconfig. For a local cluster, run `kontiki up` \
             with its usual flags.",
        )?;
    }
    if is_unknown {
        eprintln!(
            "Warning: no kubeconfig of {user} is on record; check the name with `kontiki \
             kubeconfig list`."
        );
    }
    for (names, until) in [(revoked.outdated, "are upgraded"), (revoked.unreachable, "reconnect")] {
        if !names.is_empty() {
            eprintln!(
                "Warning: these machines accept the certificates until they {until}: {}",
                printable(&names.join(", "))
            );
        }
    }
    Ok(())
}

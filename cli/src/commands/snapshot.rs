//! `kontiki snapshot`: saves a store to a snapshot file in etcd's format, inspects such a file, and
//! restores a member from it.

use std::{net::SocketAddr, path::PathBuf};

use anyhow::{Context, Result, bail};
use kontiki_host::output;
use kontiki_store::{Options, backup};

/// Arguments of `kontiki snapshot`.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Save a snapshot of a member to a file
    Save(Save),
    /// Create a new member's data directory from a snapshot of Kontiki or etcd
    Restore(Restore),
    /// Print a snapshot's hash, revision, number of keys, size in bytes and version
    Status {
        /// Path of the snapshot file
        file: PathBuf,
        /// Accept a file without a checksum, such as a copy of `member/snap/db` from etcd's data
        /// directory
        #[arg(long)]
        skip_hash_check: bool,
    },
}

#[derive(clap::Args)]
struct Save {
    /// Path of the snapshot file
    file: PathBuf,
    /// Client URL of a member: http, https, unix or unixs
    #[arg(long, default_value = "http://127.0.0.1:2379")]
    endpoint: String,
    /// CA certificate file for verifying the member
    #[arg(long)]
    cacert: Option<PathBuf>,
    /// Client certificate file
    #[arg(long, requires = "key")]
    cert: Option<PathBuf>,
    /// Private key file of the client certificate
    #[arg(long, requires = "cert")]
    key: Option<PathBuf>,
}

#[derive(clap::Args)]
struct Restore {
    /// Path of the snapshot file
    file: PathBuf,
    /// Data directory of the new member
    #[arg(long)]
    data_dir: PathBuf,
    /// Name of the member
    #[arg(long, default_value = "default")]
    name: String,
    /// Every member of the new cluster as NAME=URL, separated by commas
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Token that distinguishes clusters with the same peer URLs
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Accept a file without a checksum, such as a copy of `member/snap/db` from etcd's data
    /// directory
    #[arg(long)]
    skip_hash_check: bool,
    /// Increase the revision by this amount and compact the earlier history. 0 keeps both, which is
    /// safe if no client has used the store since the snapshot. By default, revisions continue from
    /// the current time in microseconds, which is higher than any revision that a client has seen,
    /// even if the file is restored repeatedly
    #[arg(long)]
    bump_revision: Option<u32>,
}

pub fn run(arguments: Arguments) -> Result<()> {
    match arguments.command {
        Command::Save(save) => {
            let client = backup::Client {
                endpoint: save.endpoint,
                cacert: save.cacert,
                identity: save.cert.zip(save.key),
            };
            super::runtime()?.block_on(client.save(&save.file)).context("save a snapshot")?;
            output::line(format_args!("Snapshot saved at {}", save.file.display()))?;
            Ok(())
        }
        Command::Restore(restore) => self::restore(restore),
        Command::Status { file, skip_hash_check } => {
            let status = backup::status(&file, skip_hash_check)
                .with_context(|| format!("inspect {}", file.display()))?;
            output::line(format_args!(
                "{:x}, {}, {}, {}, {}",
                status.hash, status.revision, status.total_keys, status.total_size, status.version
            ))?;
            Ok(())
        }
    }
}

fn restore(arguments: Restore) -> Result<()> {
    // Placeholder address: a restore opens no listeners.
    let placeholder = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut options = Options::new(&arguments.name, arguments.data_dir, placeholder, placeholder);
    options.initial_cluster_token = arguments.initial_cluster_token;
    for member in arguments.initial_cluster.split(',') {
        let Some((name, url)) = member.split_once('=') else {
            bail!("--initial-cluster {member:?}: expected NAME=URL");
        };
        options.initial_cluster.push((name.to_owned(), url.to_owned()));
    }
    let restore_options = backup::RestoreOptions {
        skip_hash_check: arguments.skip_hash_check,
        bump_revision: arguments.bump_revision,
    };
    let identity = backup::restore(&arguments.file, restore_options, &options)
        .with_context(|| format!("restore {}", arguments.file.display()))?;
    output::line(format_args!(
        "restored member {:x} of cluster {:x} in {}",
        identity.member_id,
        identity.cluster_id,
        options.data_dir.display()
    ))?;
    eprintln!(
        "Access that was revoked after the snapshot was taken works again: repeat those \
         revocations."
    );
    Ok(())
}

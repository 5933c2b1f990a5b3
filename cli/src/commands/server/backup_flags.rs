//! The `--backup-*` flags of `kontiki server`.

use std::{
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_cluster::backup::{self, Location};
use kontiki_host::environment::BackupVariables;

use crate::{commands::cluster::parse_duration, config_file::FlagValues, path_flags::PublicPath};

#[derive(clap::Args)]
#[group(skip)]
pub struct BackupFlags {
    /// Where this server stores backups: a directory, or s3://BUCKET/PATH with the AWS_* variables;
    /// DATA_DIR/backups by default
    #[arg(long, value_name = "LOCATION", env = "KONTIKI_BACKUP_LOCATION")]
    backup_location: Option<Location>,
    #[command(flatten)]
    s3: S3Flags,
    /// Time between this server's scheduled backups, such as 30m or 1d, or `off`
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "6h",
        value_parser = parse_interval,
        env = "KONTIKI_BACKUP_INTERVAL"
    )]
    backup_interval: Interval,
    /// How many of its scheduled backups this server keeps
    #[arg(
        long,
        value_name = "COUNT",
        default_value = "8",
        value_parser = parse_retention,
        env = "KONTIKI_BACKUP_RETENTION"
    )]
    backup_retention: NonZeroUsize,
    /// File with the secret that encrypts backups, 16 bytes or more; by default a generated one, in
    /// DATA_DIR/server/backup-secret
    #[arg(long, value_name = "FILE", env = "KONTIKI_BACKUP_SECRET_FILE")]
    backup_secret_file: Option<PathBuf>,
}

#[derive(clap::Args)]
#[group(skip)]
pub struct S3Flags {
    /// CA certificates of the backups' S3 server, trusted for nothing else; AWS_CA_BUNDLE by
    /// default
    #[arg(long, value_name = "FILE", env = "KONTIKI_BACKUP_S3_CA_FILE")]
    backup_s3_ca_file: Option<PublicPath>,
}

impl S3Flags {
    pub fn apply(&self, location: Location) -> Result<Location> {
        location.with_s3_ca_file(self.backup_s3_ca_file.as_ref().map(|path| path.0.as_path()))
    }
}

/// `None` turns the schedule off.
#[derive(Clone, Copy)]
struct Interval(Option<Duration>);

fn parse_interval(text: &str) -> Result<Interval> {
    match parse_duration(text) {
        _ if text == "off" => Ok(Interval(None)),
        Ok(interval) if interval >= Duration::from_secs(1) => Ok(Interval(Some(interval))),
        _ => bail!("expected `off` or a duration of at least 1s, such as 30m or 1d"),
    }
}

fn parse_retention(text: &str) -> Result<NonZeroUsize> {
    text.parse().ok().context("expected a number of backups, at least 1")
}

impl BackupFlags {
    /// Keeps the variables that configure S3 from the server's other parts.
    pub fn reserve_variables(&self) {
        let uses_s3 = matches!(self.backup_location, Some(Location::S3(_)));
        let variables = BackupVariables::new(uses_s3, self.s3.backup_s3_ca_file.is_some());
        if variables == BackupVariables::AwsAndSslCertFile {
            tracing::warn!(
                "SSL_CERT_FILE is taken for the S3 server's CA: it adds to the system's CAs, and \
                 plugins do not inherit it; set --backup-s3-ca-file to separate the two"
            );
        }
        variables.set_for_process();
    }

    pub fn options(&self, data_dir: &Path, flags: &FlagValues) -> Result<backup::Options> {
        let interval = self.backup_interval.0;
        ensure!(
            interval.is_some() || flags.if_set("backup-retention", &()).is_none(),
            "--backup-retention has no effect with --backup-interval off"
        );
        let location = self
            .backup_location
            .clone()
            .unwrap_or_else(|| Location::Local(data_dir.join("backups")));
        Ok(backup::Options {
            location: self.s3.apply(location)?,
            interval,
            retention: self.backup_retention,
            secret_file: self.backup_secret_file.as_deref().map(std::path::absolute).transpose()?,
        })
    }
}

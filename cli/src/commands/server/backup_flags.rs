//! The `--backup-*` flags of `kontiki server`.

use std::{
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, ensure};
use kontiki_cluster::backup::{self, Location};

use crate::{commands::cluster::duration, config_file::FlagValues};

#[derive(clap::Args)]
#[group(skip)]
pub struct BackupFlags {
    /// Where this server stores backups: a directory, or s3://BUCKET/PATH with the AWS_* variables; DATA_DIR/backups by default
    #[arg(long, value_name = "LOCATION", env = "KONTIKI_BACKUP_LOCATION")]
    backup_location: Option<Location>,
    /// Time between this server's scheduled backups, such as 30m or 1d, or `off`
    #[arg(long, value_name = "DURATION", default_value = "6h", value_parser = interval, env = "KONTIKI_BACKUP_INTERVAL")]
    backup_interval: Interval,
    /// How many of its scheduled backups this server keeps
    #[arg(long, value_name = "COUNT", default_value = "8", value_parser = retention, env = "KONTIKI_BACKUP_RETENTION")]
    backup_retention: NonZeroUsize,
    /// File with the secret that encrypts backups, 16 bytes or more; by default a generated one, in DATA_DIR/server/backup-secret
    #[arg(long, value_name = "FILE", env = "KONTIKI_BACKUP_SECRET_FILE")]
    backup_secret_file: Option<PathBuf>,
}

/// `None` turns the schedule off.
#[derive(Clone, Copy)]
struct Interval(Option<Duration>);

fn interval(text: &str) -> Result<Interval, &'static str> {
    match duration(text) {
        _ if text == "off" => Ok(Interval(None)),
        Ok(interval) if interval >= Duration::from_secs(1) => Ok(Interval(Some(interval))),
        _ => Err("expected `off` or a duration of at least 1s, such as 30m or 1d"),
    }
}

fn retention(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse().map_err(|_| "expected a number of backups, at least 1")
}

impl BackupFlags {
    pub fn options(&self, data_dir: &Path, flags: &FlagValues) -> Result<backup::Options> {
        let interval = self.backup_interval.0;
        ensure!(
            interval.is_some() || flags.if_set("backup-retention", &()).is_none(),
            "--backup-retention has no effect with --backup-interval off"
        );
        Ok(backup::Options {
            location: self.backup_location.clone().unwrap_or_else(|| Location::Local(data_dir.join("backups"))),
            interval,
            retention: self.backup_retention,
            secret_file: self.backup_secret_file.as_deref().map(std::path::absolute).transpose()?,
        })
    }
}

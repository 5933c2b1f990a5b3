//! Backup storage: a directory or an S3 bucket. A backup gets its final name only once it is
//! complete.
//!
//! The operations on a directory block, so a server calls them [on their own
//! thread](super::run_on_dedicated_thread).

use std::{
    fmt,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    str::FromStr,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_host::files::{SECRET_FILE_MODE, remove_if_exists};
use serde::{Deserialize, Serialize};

use super::{Name, s3};

/// A local path or S3 URL that names either a directory of backups or a single backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// An absolute path.
    Local(PathBuf),
    /// `s3://BUCKET/KEY`.
    S3(s3::Url),
}

/// A backup in a location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBackup {
    pub name: Name,
    /// File size.
    pub bytes: u64,
}

impl FromStr for Location {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Some(rest) = text.strip_prefix("s3://") {
            return rest.parse().map(Self::S3);
        }
        let is_url = text.contains("://") || text.to_lowercase().starts_with("s3:");
        ensure!(
            !text.is_empty() && !is_url,
            "expected a path or s3://BUCKET/PATH; AWS_ENDPOINT_URL selects the S3 server"
        );
        Ok(Self::Local(std::path::absolute(text)?.components().collect()))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(path) => write!(formatter, "{}", path.display()),
            Self::S3(url) => write!(formatter, "{url}"),
        }
    }
}

impl Location {
    /// Applies `--backup-s3-ca-file`, which only an S3 location can honour.
    pub fn with_s3_ca_file(mut self, ca_file: Option<&Path>) -> Result<Self> {
        let Some(path) = ca_file else { return Ok(self) };
        let Self::S3(url) = &mut self else {
            bail!("--backup-s3-ca-file has no effect with {self}, which is not in S3")
        };
        url.ca_file = Some(path.to_owned());
        Ok(self)
    }

    pub(super) fn check(&self) -> Result<()> {
        match self {
            Self::Local(path) => ensure!(!path.is_file(), "{self} is not a directory"),
            Self::S3(url) => drop(url.client()?),
        }
        Ok(())
    }

    /// Lists the backups of all clusters, in no particular order. A missing directory is treated as
    /// empty.
    pub async fn list(&self) -> Result<Vec<StoredBackup>> {
        let files = match self {
            Self::Local(directory) => list_directory(directory).map_err(Into::into),
            Self::S3(url) => url.list().await,
        };
        let files = files.with_context(|| format!("list {self}"))?;
        Ok(files
            .into_iter()
            .filter_map(|(name, bytes)| Some(StoredBackup { name: Name::parse(&name)?, bytes }))
            .collect())
    }

    /// Stores a copy of `file`.
    pub(super) async fn put(&self, name: &Name, file: &Path) -> Result<()> {
        let stored = match self {
            Self::Local(directory) => copy_into(directory, name, file),
            Self::S3(url) => url.upload(&name.to_string(), file).await,
        };
        stored.with_context(|| format!("write to {self}"))
    }

    pub(super) async fn delete(&self, name: &Name) -> Result<()> {
        match self {
            Self::Local(directory) => remove_if_exists(&directory.join(name.to_string())),
            Self::S3(url) => {
                url.delete(&name.to_string()).await.with_context(|| format!("delete {self}/{name}"))
            }
        }
    }

    /// Opens the location as one backup. An S3 object is first downloaded to the file `download`.
    pub(super) async fn open(&self, download: &Path) -> Result<File> {
        match self {
            Self::Local(path) => {
                ensure!(
                    !path.is_dir(),
                    "this is a directory; `kontiki backup list --location {self}` shows its backups"
                );
                Ok(File::open(path)?)
            }
            Self::S3(url) => {
                url.download(download).await?;
                Ok(File::open(download)?)
            }
        }
    }
}

fn list_directory(directory: &Path) -> io::Result<Vec<(String, u64)>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    // In a shared directory, another server may delete a file meanwhile.
    let describe = |entry: fs::DirEntry| {
        Some((
            entry.file_name().into_string().ok()?,
            fs::metadata(entry.path()).ok().filter(fs::Metadata::is_file)?.len(),
        ))
    };
    Ok(entries.into_iter().filter_map(describe).collect())
}

fn copy_into(directory: &Path, name: &Name, file: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    // Each server always uses the same temporary name, so crashes leave at most one partial file
    // per server.
    let partial = directory.join(format!(".kontiki-{}-{}.partial", name.cluster, name.server));
    remove_if_exists(&partial)?;
    let copy = || {
        let mut target =
            File::options().write(true).create_new(true).mode(SECRET_FILE_MODE).open(&partial)?;
        io::copy(&mut File::open(file)?, &mut target)?;
        target.sync_all()?;
        fs::rename(&partial, directory.join(name.to_string()))
    };
    copy().inspect_err(|_| drop(fs::remove_file(&partial)))?;
    match File::open(directory).and_then(|directory| directory.sync_all()) {
        // Some network file systems cannot sync a directory.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
            Ok(())
        }
        synced => Ok(synced?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_url_is_not_parsed_as_a_directory() {
        for (text, expected) in [
            ("/mnt/backups/", "/mnt/backups"),
            ("s3://b/", "s3://b"),
            ("s3://b/x/y/", "s3://b/x/y"),
        ] {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), expected);
        }
        for text in [
            "",
            "s3://",
            "s3:/b",
            "S3://b",
            "https://s3.example.com/b",
            "s3://key:secret@b",
            "s3://b/../x",
            "s3://b/x?y=z",
        ] {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }
}

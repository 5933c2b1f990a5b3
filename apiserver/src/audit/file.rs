//! The audit log's file backend: rotates the file by size and retains old files for a limited time.
//!
//! Rotated files are named as in kube-apiserver: `audit-2026-01-31T10-20-30.456.log`.

use std::{
    io::{ErrorKind, Result},
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use prometheus_client::metrics::counter::Counter;
use tokio::{
    fs::{DirBuilder, File},
    io::{AsyncWriteExt, BufWriter},
    sync::mpsc,
};

use crate::lasting_failures;

/// Format of the rotation time in a rotated file's name.
const ROTATION_TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S";

/// Location, rotation and retention of the audit log file.
#[derive(Clone, Debug)]
pub struct FileSettings {
    pub path: PathBuf,
    /// Size in bytes at which the file is rotated; 0 disables rotation.
    pub bytes_max: u64,
    /// Maximum number of rotated files to keep; 0 keeps all.
    pub files_max: usize,
    /// Maximum age of rotated files; zero keeps them forever.
    pub age_max: Duration,
}

impl FileSettings {
    /// Uses kube-apiserver's limits: 100 rotated files of 100 MB each, kept for a year.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            bytes_max: 100 << 20,
            files_max: 100,
            age_max: Duration::from_secs(366 * 24 * 3600),
        }
    }

    fn directory(&self) -> &Path {
        self.path.parent().filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    /// The prefix and suffix of a rotated file's name.
    fn rotated_name_affixes(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| {
            part.map(|part| part.to_string_lossy().into_owned()).unwrap_or_default()
        };
        let extension = part(self.path.extension());
        let dot = if extension.is_empty() { "" } else { "." };
        (format!("{}-", part(self.path.file_stem())), format!("{dot}{extension}"))
    }

    fn rotated_name(&self, now: Timestamp) -> String {
        let (prefix, suffix) = self.rotated_name_affixes();
        format!(
            "{prefix}{}.{:03}{suffix}",
            now.strftime(ROTATION_TIME_FORMAT),
            now.subsec_millisecond()
        )
    }

    /// Parses the rotation time from a file name; `None` if it is not a rotated file of this log.
    fn rotated_at(&self, name: &str) -> Option<Timestamp> {
        let (prefix, suffix) = self.rotated_name_affixes();
        let (time, milliseconds) =
            name.strip_prefix(&prefix)?.strip_suffix(&suffix)?.rsplit_once('.')?;
        let time = DateTime::strptime(ROTATION_TIME_FORMAT, time)
            .ok()?
            .to_zoned(TimeZone::UTC)
            .ok()?
            .timestamp();
        time.checked_add(Duration::from_millis(milliseconds.parse().ok()?)).ok()
    }

    /// The rotated files among `names` that exceed the count or age limit.
    fn expired<'a>(&self, names: &'a [String], now: Timestamp) -> Vec<&'a str> {
        let mut rotated: Vec<_> =
            names.iter().filter_map(|name| Some((self.rotated_at(name)?, name.as_str()))).collect();
        rotated.sort_unstable_by_key(|rotated| std::cmp::Reverse(*rotated));
        let is_expired = |(index, (rotated_at, _)): &(usize, (Timestamp, &str))| {
            let age = Duration::try_from(now.duration_since(*rotated_at)).unwrap_or_default();
            (self.files_max > 0 && *index >= self.files_max)
                || (!self.age_max.is_zero() && age > self.age_max)
        };
        rotated.into_iter().enumerate().filter(is_expired).map(|(_, (_, name))| name).collect()
    }
}

/// The open audit log file.
pub struct LogFile {
    settings: FileSettings,
    file: BufWriter<File>,
    bytes: u64,
}

async fn open(settings: &FileSettings) -> Result<(BufWriter<File>, u64)> {
    // Events may hold Secrets and tokens.
    DirBuilder::new().recursive(true).mode(0o700).create(settings.directory()).await?;
    let file = File::options().create(true).append(true).mode(0o600).open(&settings.path).await?;
    let bytes = file.metadata().await?.len();
    Ok((BufWriter::new(file), bytes))
}

impl LogFile {
    /// Opens the file for appending.
    pub async fn open(settings: FileSettings) -> Result<Self> {
        let (file, bytes) = open(&settings).await?;
        Ok(Self { settings, file, bytes })
    }

    /// Writes a line, rotating first if necessary. Output is buffered until [`LogFile::flush`].
    pub async fn write(&mut self, line: &str, now: Timestamp) -> Result<()> {
        let bytes = line.len() as u64;
        if self.settings.bytes_max > 0
            && self.bytes > 0
            && self.bytes + bytes > self.settings.bytes_max
        {
            self.rotate(now).await?;
        }
        self.bytes += bytes;
        self.file.write_all(line.as_bytes()).await
    }

    /// Flushes buffered lines to the OS, without fsync.
    pub async fn flush(&mut self) -> Result<()> {
        self.file.flush().await
    }

    async fn rotate(&mut self, now: Timestamp) -> Result<()> {
        self.flush().await?;
        let dir = self.settings.directory();
        match tokio::fs::rename(&self.settings.path, dir.join(self.settings.rotated_name(now)))
            .await
        {
            // Ignore NotFound: another process has already moved or deleted the file.
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => (self.file, self.bytes) = open(&self.settings).await?,
        }
        // A failed cleanup must not stop logging.
        if let Err(error) = self.remove_expired(now).await {
            tracing::warn!(
                directory = %self.settings.directory().display(),
                %error,
                "cannot remove rotated audit log files",
            );
        }
        Ok(())
    }

    async fn remove_expired(&self, now: Timestamp) -> Result<()> {
        let dir = self.settings.directory();
        let mut names = Vec::new();
        let mut entries = tokio::fs::read_dir(dir).await?;
        while let Some(entry) = entries.next_entry().await? {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
        for name in self.settings.expired(&names, now) {
            tokio::fs::remove_file(dir.join(name)).await?;
        }
        Ok(())
    }
}

/// Writes lines until all senders are dropped.
pub async fn write(mut log_file: LogFile, mut lines: mpsc::Receiver<String>, errors: Counter) {
    while let Some(line) = lines.recv().await {
        let mut written = log_file.write(&line, Timestamp::now()).await;
        while written.is_ok()
            && let Ok(line) = lines.try_recv()
        {
            written = log_file.write(&line, Timestamp::now()).await;
        }
        if written.is_ok() {
            written = log_file.flush().await;
        }
        lasting_failures::AUDIT_LOG.record("", &written);
        if let Err(error) = written {
            errors.inc();
            tracing::warn!(%error, "cannot write the audit log");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_700_000_000 + second).unwrap()
    }

    #[tokio::test]
    async fn file_is_rotated_by_size_and_oldest_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        std::fs::write(&path, "old\n").unwrap();
        std::fs::write(directory.path().join("audit-of-mine.log"), "").unwrap();
        let mut log_file = LogFile::open(FileSettings {
            bytes_max: 8,
            files_max: 2,
            ..FileSettings::new(path.clone())
        })
        .await
        .unwrap();
        for second in 0..5 {
            log_file.write(&format!("line{second}\n"), at(second)).await.unwrap();
        }
        log_file.flush().await.unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "line4\n");
        let mut names: Vec<_> = std::fs::read_dir(directory.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        names.sort_unstable();
        let expected = [
            "audit-2023-11-14T22-13-23.000.log",
            "audit-2023-11-14T22-13-24.000.log",
            "audit-of-mine.log",
            "audit.log",
        ];
        assert_eq!(names, expected);
        assert_eq!(std::fs::read_to_string(directory.path().join(expected[0])).unwrap(), "line2\n");
    }

    #[tokio::test]
    async fn logging_continues_after_file_is_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        let mut log_file =
            LogFile::open(FileSettings { bytes_max: 10, ..FileSettings::new(path.clone()) })
                .await
                .unwrap();
        log_file.write("line0\n", at(0)).await.unwrap();
        std::fs::remove_file(&path).unwrap();
        for (second, line) in [(1, "line1\n"), (2, "2\n")] {
            log_file.write(line, at(second)).await.unwrap();
        }
        log_file.flush().await.unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "line1\n2\n");
    }

    #[test]
    fn rotated_files_past_max_age_are_removed() {
        let settings = FileSettings {
            age_max: Duration::from_secs(60),
            ..FileSettings::new("a/audit".into())
        };
        let names =
            [settings.rotated_name(at(0)), settings.rotated_name(at(50)), "audit".to_owned()];
        assert_eq!(settings.expired(&names, at(70)), [&names[0]]);
        assert!(
            FileSettings { age_max: Duration::ZERO, ..settings }.expired(&names, at(70)).is_empty()
        );
    }

    #[tokio::test]
    async fn log_files_have_mode_0600() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        let mut log_file = LogFile::open(FileSettings {
            bytes_max: 8,
            ..FileSettings::new(directory.path().join("audit.log"))
        })
        .await
        .unwrap();
        for second in 0..2 {
            log_file.write("line0\n", at(second)).await.unwrap();
        }
        let files = std::fs::read_dir(directory.path()).unwrap();
        let modes: Vec<u32> = files
            .map(|file| file.unwrap().metadata().unwrap().permissions().mode() & 0o777)
            .collect();
        assert_eq!(modes, [0o600, 0o600]);
    }

    #[tokio::test]
    async fn missing_directory_is_created_with_mode_0700() {
        use std::os::unix::fs::PermissionsExt;
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("log/kubernetes");
        LogFile::open(FileSettings::new(directory.join("audit.log"))).await.unwrap();
        assert!(directory.join("audit.log").is_file());
        assert_eq!(std::fs::metadata(directory).unwrap().permissions().mode() & 0o777, 0o700);
    }
}

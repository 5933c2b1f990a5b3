//! Reads a log from a given position and follows it across rotations.
//!
//! Invariant: everything that a shim wrote is read once and in order, even if the log is rotated
//! meanwhile. A rotated file is complete as soon as the next one exists, because the shim creates
//! that file and from then on writes only to it.

use std::{
    fs::{File, Metadata},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use super::tail;
use crate::blocking::ThreadLimit;

/// Size of each read.
const CHUNK_BYTES: u64 = 64 * 1024;
/// Attempts and delay for opening a missing log. Its path briefly does not exist during a rotation.
const OPEN_ATTEMPTS: u32 = 5;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(50);

static READS: ThreadLimit = ThreadLimit::new(32);

pub struct Reader {
    path: PathBuf,
    file: Arc<File>,
    /// Bytes remaining up to the file's length when it was opened; `None` in follow mode.
    remaining_bytes: Option<u64>,
}

impl Reader {
    /// Opens the log, positioned at its last `tail` lines if set. Without `follow`, reading stops
    /// at the current end.
    pub async fn open(path: PathBuf, tail: Option<usize>, follow: bool) -> io::Result<Self> {
        let mut attempts = 1;
        loop {
            let log_path = path.clone();
            let opened = blocking(move || {
                let mut file = File::open(log_path)?;
                let end = file.metadata()?.len();
                let offset = tail.map_or(Ok(0), |lines| tail::offset(&mut file, end, lines))?;
                file.seek(SeekFrom::Start(offset))?;
                Ok((file, end - offset))
            });
            match opened.await {
                Ok((file, length)) => {
                    return Ok(Self {
                        path,
                        file: Arc::new(file),
                        remaining_bytes: (!follow).then_some(length),
                    });
                }
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound && attempts < OPEN_ATTEMPTS => {}
                Err(error) => return Err(error),
            }
            attempts += 1;
            tokio::time::sleep(OPEN_RETRY_DELAY).await;
        }
    }

    /// The next chunk; empty if no more data is available yet.
    pub async fn next(&mut self) -> io::Result<Vec<u8>> {
        let mut chunk = self.read().await?;
        if let Some(remaining_bytes) = &mut self.remaining_bytes {
            chunk.truncate(usize::try_from(*remaining_bytes).unwrap_or(usize::MAX));
            *remaining_bytes -= chunk.len() as u64;
            return Ok(chunk);
        }
        if !chunk.is_empty() {
            return Ok(chunk);
        }
        let Some(next_file) = self.open_if_rotated().await? else { return Ok(chunk) };
        // More may have been written between the previous read and the creation of the new file.
        let rest = self.read().await?;
        if !rest.is_empty() {
            return Ok(rest);
        }
        self.file = Arc::new(next_file);
        self.read().await
    }

    async fn read(&self) -> io::Result<Vec<u8>> {
        let file = Arc::clone(&self.file);
        blocking(move || {
            let mut chunk = Vec::new();
            file.as_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)?;
            Ok(chunk)
        })
        .await
    }

    /// Opens the file at the log's path if a rotation has replaced the current one.
    async fn open_if_rotated(&self) -> io::Result<Option<File>> {
        let path = self.path.clone();
        let file = Arc::clone(&self.file);
        blocking(move || {
            let current = match File::open(path) {
                // The log is being rotated or was deleted.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                current => current?,
            };
            let file_id = |metadata: Metadata| (metadata.dev(), metadata.ino());
            let is_rotated = file_id(current.metadata()?) != file_id(file.metadata()?);
            Ok(is_rotated.then_some(current))
        })
        .await
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    READS.run(work).await?
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{fs, io::Write};

    use super::*;

    async fn read_all(reader: &mut Reader) -> String {
        let mut text = Vec::new();
        loop {
            let chunk = reader.next().await.unwrap();
            if chunk.is_empty() {
                return String::from_utf8(text).unwrap();
            }
            text.extend(chunk);
        }
    }

    /// Writes after each step of a rotation, and checks that nothing is lost or duplicated.
    #[tokio::test]
    async fn reader_follows_log_across_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("0.log");
        let old = directory.path().join("0.log.1");
        let mut writer = fs::File::create(&log).unwrap();
        writer.write_all(b"1\n2\n").unwrap();
        let mut reader = Reader::open(log.clone(), Some(1), true).await.unwrap();
        assert_eq!(read_all(&mut reader).await, "2\n");
        fs::rename(&log, &old).unwrap();
        writer.write_all(b"3\n").unwrap();
        assert_eq!(read_all(&mut reader).await, "3\n");
        writer.write_all(b"4\n").unwrap();
        let mut writer = fs::File::create(&log).unwrap();
        writer.write_all(b"5\n").unwrap();
        fs::remove_file(&old).unwrap();
        assert_eq!(read_all(&mut reader).await, "4\n5\n");
        writer.write_all(b"6\n").unwrap();
        assert_eq!(read_all(&mut reader).await, "6\n");
        assert!(Reader::open(directory.path().join("none"), None, true).await.is_err());
    }

    #[tokio::test]
    async fn reader_without_follow_ignores_later_writes() {
        let mut log = tempfile::NamedTempFile::new().unwrap();
        log.write_all(b"1\n2\n").unwrap();
        let mut reader = Reader::open(log.path().to_owned(), Some(1), false).await.unwrap();
        log.write_all(b"3\n").unwrap();
        assert_eq!(read_all(&mut reader).await, "2\n");
    }
}

//! Server side of a snapshot: creates it and streams it, followed by its checksum.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Instant;

use kontiki_proto::etcdserverpb as pb;
use prometheus_client::metrics::histogram::Histogram;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use tonic::Status;

use super::{BackupError, schema, write};
use crate::error::Error;
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::metrics::requests::GaugeGuard;
use crate::state::store::State;

/// Maximum number of chunks queued for sending.
const QUEUED_CHUNKS_MAX: usize = 8;

type Sender = mpsc::Sender<Result<pb::SnapshotResponse, Status>>;
type Receiver = mpsc::Receiver<Result<pb::SnapshotResponse, Status>>;

/// Streams a snapshot to a client and records the duration, in seconds, in `duration`. The
/// `read_guard` guard counts the snapshot as an open read until it has been sent.
pub fn send(state: Arc<State>, duration: Histogram, read_guard: GaugeGuard) -> Receiver {
    stream(move |sender| {
        let started_at = Instant::now();
        let _read_guard = read_guard;
        let (file, bytes) = write::write(&state, &|| !sender.is_closed())?;
        send_chunks(file, bytes, sender)?;
        duration.observe(started_at.elapsed().as_secs_f64());
        Ok(())
    })
}

/// Streams the output of blocking work. Any failure, including a panic, appends an error, because a
/// clean end of stream signals a complete snapshot.
fn stream(work: impl FnOnce(&Sender) -> Result<(), BackupError> + Send + 'static) -> Receiver {
    let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let chunk_sender = sender.clone();
    let task = tokio::task::spawn_blocking(move || work(&chunk_sender));
    tokio::spawn(async move {
        let message = match task.await {
            Ok(Ok(()) | Err(BackupError::Unwanted)) => return,
            Ok(Err(error)) => with_cause(&error),
            Err(error) => error.to_string(),
        };
        tracing::error!(error = message, "cannot create a snapshot");
        drop(sender.send(Err(Error::Internal(message).into())).await);
    });
    receiver
}

fn with_cause(error: &BackupError) -> String {
    std::error::Error::source(error)
        .map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

/// Sends the file and its checksum, stopping early if the client disconnects. Blocks.
fn send_chunks(mut file: File, bytes: u64, sender: &Sender) -> io::Result<()> {
    io::Seek::rewind(&mut file)?;
    let mut hasher = Sha256::new();
    let mut remaining = bytes;
    while remaining > 0 {
        let mut blob =
            vec![0; SNAPSHOT_CHUNK_BYTES.min(usize::try_from(remaining).unwrap_or(usize::MAX))];
        file.read_exact(&mut blob)?;
        hasher.update(&blob);
        remaining -= blob.len() as u64;
        if sender.blocking_send(Ok(chunk(remaining, blob))).is_err() {
            return Ok(());
        }
    }
    drop(sender.blocking_send(Ok(chunk(0, hasher.finalize().to_vec()))));
    Ok(())
}

/// One response of the stream. As in etcd, it has no header.
fn chunk(remaining_bytes: u64, blob: Vec<u8>) -> pb::SnapshotResponse {
    pb::SnapshotResponse {
        header: None,
        remaining_bytes,
        blob: blob.into(),
        version: schema::STORAGE_VERSION.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn panic_ends_snapshot_stream_with_an_error() {
        let mut chunks = stream(|sender| {
            sender.blocking_send(Ok(chunk(1, vec![7]))).unwrap();
            panic!("in the middle")
        });
        assert_eq!(chunks.recv().await.unwrap().unwrap().remaining_bytes, 1);
        assert_eq!(chunks.recv().await.unwrap().unwrap_err().code(), tonic::Code::Internal);
        assert!(chunks.recv().await.is_none());
        assert!(stream(|_| Ok(())).recv().await.is_none());
    }
}

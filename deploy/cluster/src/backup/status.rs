//! The JSON messages about backups on a server's API port.

use serde::{Deserialize, Serialize};

use super::StoredBackup;
use crate::protocol::Outcome;

/// A server's backup status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Directory or S3 URL of the backups.
    pub location: String,
    /// Path of the backup secret on the server.
    pub secret_file: String,
    /// False if the schedule is off.
    pub is_scheduled: bool,
    /// The newest backup, scheduled or manual.
    pub last: Option<StoredBackup>,
    /// The sequence number of the latest [`Ticket`] that is not finished.
    pub pending: Option<u64>,
    /// The latest manual backup since the server started.
    pub finished: Option<FinishedBackup>,
}

/// An accepted request for a manual backup. A backup may take longer than a request, so the client
/// polls [`Status::finished`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ticket {
    /// The server that takes the backup.
    pub server: String,
    /// Increases with each request, also across restarts.
    #[serde(rename = "number")]
    pub sequence: u64,
}

/// The outcome of a manual backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedBackup {
    /// The backup began after the [`Ticket`] with this sequence number, so it satisfies that ticket
    /// and all earlier ones.
    #[serde(rename = "number")]
    pub sequence: u64,
    pub result: Outcome<StoredBackup>,
}

/// The backups in one server's location.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// Name of the server.
    pub server: String,
    /// Directory or S3 URL of the backups.
    pub location: String,
    pub result: Outcome<Vec<StoredBackup>>,
}

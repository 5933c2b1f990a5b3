//! The JSON messages about backups on a server's API port.

use serde::{Deserialize, Serialize};

use super::Stored;

/// What a server reports about its own backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Where it stores them.
    pub location: String,
    /// Path of their secret, on the server.
    pub secret_file: String,
    /// False if the schedule is off.
    pub is_scheduled: bool,
    /// The newest one, of either kind.
    pub last: Option<Stored>,
    /// The number of the latest [`Ticket`] that is not finished.
    pub pending: Option<u64>,
    /// The latest manual backup since the server started.
    pub finished: Option<Finished>,
}

/// An accepted request for a manual backup. A backup may take longer than a request, so the client polls [`Status::finished`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ticket {
    /// The server that takes it.
    pub server: String,
    /// Increases with each request, also across restarts.
    pub number: u64,
}

/// The outcome of a manual backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finished {
    /// It began after the [`Ticket`] with this number, and so serves that one and all earlier ones.
    pub number: u64,
    /// The backup, or the error message.
    pub result: Result<Stored, String>,
}

/// The backups in one server's location.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// Name of the server.
    pub server: String,
    /// Its location.
    pub location: String,
    /// The backups, or the error message.
    pub result: Result<Vec<Stored>, String>,
}

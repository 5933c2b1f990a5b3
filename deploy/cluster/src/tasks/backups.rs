//! Takes a server's scheduled and manual backups, one at a time, and tracks their state for
//! `kontiki status`.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_backoff::Exponential;
use kontiki_store::kv::Kv;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    backup::{FinishedBackup, Kind, Name, Status, StoredBackup, create, schedule},
    server::{EnrolledServer, ServerContext},
    state::Phase,
};

/// The location is listed at least this often, to detect deleted backups and clock jumps.
const SYNC_INTERVAL_MAX: Duration = Duration::from_mins(10);
const SYNC_INTERVAL_MIN: Duration = Duration::from_secs(1);
const BACKOFF: Exponential = Exponential::new(Duration::from_secs(2), Duration::from_mins(5));
const TASK: &str = "take a backup";

/// The state of a server's backups.
pub struct Backups {
    status: Mutex<Status>,
    started: Timestamp,
    requested: Notify,
    /// The error of the last manual backup. It is cleared when any later backup succeeds.
    failure: Mutex<Option<String>>,
}

impl Backups {
    /// Creates the state and writes the generated backup secret, so that the operator can copy the
    /// secret before the first backup.
    pub fn new(server: &EnrolledServer) -> Result<Self> {
        server.generate_backup_secret()?;
        let status = Status {
            location: server.options.backups.location.to_string(),
            secret_file: server.backup_secret_file().display().to_string(),
            is_scheduled: server.options.backups.interval.is_some(),
            ..Status::default()
        };
        Ok(Self {
            status: Mutex::new(status),
            started: Timestamp::now(),
            requested: Notify::new(),
            failure: Mutex::default(),
        })
    }

    pub fn status(&self) -> Status {
        self.status.lock().clone()
    }

    /// Requests a manual backup and returns the ticket number. Requests that are queued at the same
    /// time are served by a single backup.
    pub fn request(&self) -> u64 {
        let mut status = self.status.lock();
        let latest =
            status.pending.or_else(|| status.finished.as_ref().map(|finished| finished.sequence));
        let sequence = latest.unwrap_or_else(|| self.started.as_microsecond().unsigned_abs()) + 1;
        status.pending = Some(sequence);
        self.requested.notify_one();
        sequence
    }
}

/// Describes a failed manual backup or an overdue one. Called outside the backup task, which may be
/// hung.
pub fn unreported_problem(context: &ServerContext) -> Option<String> {
    if context.problems.lock().get(TASK).is_some_and(|problems| !problems.is_empty()) {
        return None;
    }
    let failure = context.backups.failure.lock().clone();
    let failure = failure.map(|error| {
        format!(
            "its last backup failed: {error}; fix the cause, then run {}",
            retry_command(context)
        )
    });
    failure.or_else(|| overdue_problem(context))
}

fn retry_command(context: &ServerContext) -> String {
    format!("`kontiki backup create --on {}`", context.server.name())
}

fn overdue_problem(context: &ServerContext) -> Option<String> {
    let interval = context.server.options.backups.interval?;
    let status = context.backups.status();
    let last = status.last.map(|last| last.name.time);
    let started = context.backups.started;
    schedule::is_overdue(last, started, interval, Timestamp::now()).then(|| {
        format!(
            "its backup is overdue, with none since {:.0}; check that {} responds, then run {}",
            last.unwrap_or(started),
            status.location,
            retry_command(context)
        )
    })
}

pub async fn run(context: Arc<ServerContext>) {
    let mut backoff = BACKOFF.start();
    loop {
        take_requested_backup(&context).await;
        let delay = match sync(&context).await {
            Ok(delay) => {
                context.report_problems(TASK, Vec::new());
                backoff.reset();
                delay.min(SYNC_INTERVAL_MAX)
            }
            Err(error) => {
                if context.server.options.backups.interval.is_some() {
                    let remedy = format!(
                        "fix the cause or change --backup-location, then run {}",
                        retry_command(&context)
                    );
                    context.report_problems(
                        TASK,
                        vec![format!("scheduled backups are failing: {error:#}; {remedy}")],
                    );
                }
                backoff.next_delay().mul_f64(rand::random_range(0.5..1.0))
            }
        };
        // Sleep until the delay expires or a manual backup is requested.
        drop(tokio::time::timeout(delay, context.backups.requested.notified()).await);
    }
}

async fn take_requested_backup(context: &Arc<ServerContext>) {
    let Some(sequence) = context.backups.status().pending else { return };
    let take_manual = async {
        let stored = create::list(context).await?;
        loop {
            let name = context.server.backup_name(Kind::Manual)?;
            if stored.iter().all(|backup| backup.name != name) {
                return take(context, name).await;
            }
            // Backup names have a resolution of one second.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let result = take_manual.await;
    *context.backups.failure.lock() = result.as_ref().err().map(|error| format!("{error:#}"));
    let mut status = context.backups.status.lock();
    status.pending = status.pending.filter(|latest| *latest != sequence);
    status.finished = Some(FinishedBackup { sequence, result: result.into() });
}

/// Takes a scheduled backup if one is due, applies retention, and returns how long to wait.
async fn sync(context: &Arc<ServerContext>) -> Result<Duration> {
    let mut stored = create::list(context).await?;
    let current = context.server.backup_name(Kind::Scheduled)?;
    context.backups.status.lock().last =
        schedule::server_backups(&stored, &current).first().copied().cloned();
    let Some(interval) = context.server.options.backups.interval else {
        return Ok(SYNC_INTERVAL_MAX);
    };
    if schedule::time_until_due(&stored, &current, interval).is_zero() {
        // Retry without an error, because a missing quorum is reported as a separate problem.
        if context.server.state.get().phase != Phase::Member
            || context.store.read_index().await.is_err()
        {
            return Ok(SYNC_INTERVAL_MIN);
        }
        stored.push(take(context, current.clone()).await?);
    }
    let expired =
        schedule::expired_backups(&stored, &current, context.server.options.backups.retention);
    create::delete(context, expired).await.context("the backup was taken, but old ones remain")?;
    // If backups take longer than the interval, the server still pauses between them.
    Ok(schedule::time_until_due(&stored, &context.server.backup_name(Kind::Scheduled)?, interval)
        .max(SYNC_INTERVAL_MIN))
}

async fn take(context: &Arc<ServerContext>, name: Name) -> Result<StoredBackup> {
    let stored = create::take_backup(context, name).await?;
    tracing::info!(
        location = %context.server.options.backups.location,
        name = %stored.name,
        "saved a backup",
    );
    context.backups.status.lock().last = Some(stored.clone());
    *context.backups.failure.lock() = None;
    Ok(stored)
}

//! Takes a server's scheduled and manual backups, one at a time, and tracks their state for
//! `kontiki status`.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_store::kv::Kv;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    backup::{Finished, Kind, Name, Status, Stored, create, schedule},
    server::{Enrolled, Running},
    state::Phase,
};

/// The location is listed at least this often, to detect deleted backups and clock jumps.
const SYNC_INTERVAL_MAX: Duration = Duration::from_mins(10);
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_mins(5);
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
    pub fn new(server: &Enrolled) -> Result<Self> {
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
            status.pending.or_else(|| status.finished.as_ref().map(|finished| finished.number));
        let number = latest.unwrap_or_else(|| self.started.as_microsecond().unsigned_abs()) + 1;
        status.pending = Some(number);
        self.requested.notify_one();
        number
    }
}

/// Describes a failed manual backup or an overdue one. Called outside the backup task, which may be
/// hung.
pub fn unreported_problem(running: &Running) -> Option<String> {
    if running.problems.lock().get(TASK).is_some_and(|problems| !problems.is_empty()) {
        return None;
    }
    let failure = running.backups.failure.lock().clone();
    let failure = failure.map(|error| {
        format!(
            "its last backup failed: {error}; fix the cause, then run {}",
            retry_command(running)
        )
    });
    failure.or_else(|| overdue_problem(running))
}

fn retry_command(running: &Running) -> String {
    format!("`kontiki backup create --on {}`", running.server.name())
}

fn overdue_problem(running: &Running) -> Option<String> {
    let interval = running.server.options.backups.interval?;
    let status = running.backups.status();
    let last = status.last.map(|last| last.name.time);
    let started = running.backups.started;
    schedule::is_overdue(last, started, interval, Timestamp::now()).then(|| {
        format!(
            "its backup is overdue, with none since {:.0}; check that {} responds, then run {}",
            last.unwrap_or(started),
            status.location,
            retry_command(running)
        )
    })
}

pub async fn run(running: Arc<Running>) {
    let mut backoff = BACKOFF_MIN;
    loop {
        take_requested(&running).await;
        let wait = match sync(&running).await {
            Ok(wait) => {
                running.report(TASK, Vec::new());
                backoff = BACKOFF_MIN;
                wait.min(SYNC_INTERVAL_MAX)
            }
            Err(error) => {
                if running.server.options.backups.interval.is_some() {
                    let remedy = format!(
                        "fix the cause or change --backup-location, then run {}",
                        retry_command(&running)
                    );
                    running.report(
                        TASK,
                        vec![format!("scheduled backups are failing: {error:#}; {remedy}")],
                    );
                }
                backoff = BACKOFF_MAX.min(backoff * 2);
                backoff.mul_f64(rand::random_range(0.5..1.0))
            }
        };
        // Sleep until the delay expires or a manual backup is requested.
        drop(tokio::time::timeout(wait, running.backups.requested.notified()).await);
    }
}

async fn take_requested(running: &Arc<Running>) {
    let Some(number) = running.backups.status().pending else { return };
    let take_manual = async {
        let stored = create::list(running).await?;
        loop {
            let name = running.server.backup_name(Kind::Manual)?;
            if stored.iter().all(|backup| backup.name != name) {
                return take(running, name).await;
            }
            // Backup names have a resolution of one second.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let result = take_manual.await.map_err(|error| format!("{error:#}"));
    *running.backups.failure.lock() = result.as_ref().err().cloned();
    let mut status = running.backups.status.lock();
    status.pending = status.pending.filter(|latest| *latest != number);
    status.finished = Some(Finished { number, result });
}

/// Takes a scheduled backup if one is due, applies retention, and returns how long to wait.
async fn sync(running: &Arc<Running>) -> Result<Duration> {
    let mut stored = create::list(running).await?;
    let current = running.server.backup_name(Kind::Scheduled)?;
    running.backups.status.lock().last = schedule::own(&stored, &current).first().copied().cloned();
    let Some(interval) = running.server.options.backups.interval else {
        return Ok(SYNC_INTERVAL_MAX);
    };
    if schedule::until_due(&stored, &current, interval).is_zero() {
        // Retry without an error, because a missing quorum is reported as a separate problem.
        if running.server.state.get().phase != Phase::Member
            || running.store.read_index().await.is_err()
        {
            return Ok(BACKOFF_MIN);
        }
        stored.push(take(running, current.clone()).await?);
    }
    let expired = schedule::expired(&stored, &current, running.server.options.backups.retention);
    create::delete(running, expired).await.context("the backup was taken, but old ones remain")?;
    // If backups take longer than the interval, the server still pauses between them.
    Ok(schedule::until_due(&stored, &running.server.backup_name(Kind::Scheduled)?, interval)
        .max(BACKOFF_MIN))
}

async fn take(running: &Arc<Running>, name: Name) -> Result<Stored> {
    let stored = create::take(running, name).await?;
    tracing::info!(
        location = %running.server.options.backups.location,
        name = %stored.name,
        "saved a backup",
    );
    running.backups.status.lock().last = Some(stored.clone());
    *running.backups.failure.lock() = None;
    Ok(stored)
}

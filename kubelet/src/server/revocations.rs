//! Watches the cluster's list of revoked client certificates by long polling, and keeps it on disk
//! for the next start.

use std::{io::ErrorKind, path::Path, time::Duration};

use bytes::Bytes;
use http::Method;
use kontiki_api::revocation::{PATH, Revocations};
use kontiki_backoff::Exponential;
use kontiki_client::Client;
use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};
use tokio::sync::watch;

/// Delay between two polls, and the first backoff.
const POLL_DELAY: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum backoff while the server refuses the route: it is an older version, or its cluster has
/// no revocations.
const REFUSED_BACKOFF_MAX: Duration = Duration::from_secs(30);
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Reads the saved list. A missing file is an empty list.
pub fn read(file: &Path) -> std::io::Result<Revocations> {
    match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Revocations::default()),
        text => Ok(serde_json::from_slice(&text?)?),
    }
}

/// Keeps `list` and `file` up to date, and sets `save_error` while the file is not. Never returns.
pub async fn watch_and_save(
    client: &Client,
    file: &Path,
    list: &watch::Sender<Revocations>,
    save_error: &watch::Sender<Option<String>>,
) {
    // Saving runs beside the watch, so that a hung disk delays no revocation.
    tokio::join!(save_changes(file, list.subscribe(), save_error), watch_list(client, list));
}

async fn watch_list(client: &Client, list: &watch::Sender<Revocations>) {
    let mut delay = POLL_DELAY;
    loop {
        let path = format!("{PATH}?known={}", list.borrow().digest());
        let response = client.request(Method::GET, path, "", Bytes::new()).await;
        // The maximum depends on the failure, so each delay is derived from the previous one.
        delay = match response.map(|body| serde_json::from_slice::<Option<Revocations>>(&body)) {
            Ok(Ok(None)) => POLL_DELAY,
            Ok(Ok(Some(received))) => {
                list.send_replace(received);
                POLL_DELAY
            }
            Err(error) if error.status().is_none_or(|status| status.code >= 500) => {
                Exponential::new(delay, BACKOFF_MAX).delay(1)
            }
            _ => Exponential::new(delay, REFUSED_BACKOFF_MAX).delay(1),
        };
        tokio::time::sleep(delay.mul_f64(rand::random_range(0.5..1.0))).await;
    }
}

async fn save_changes(
    file: &Path,
    mut list: watch::Receiver<Revocations>,
    save_error: &watch::Sender<Option<String>>,
) {
    while list.changed().await.is_ok() {
        let error = save(file, &list).await.err().map(|error| format!("{error:#}"));
        let has_failed = error.is_some();
        save_error.send_replace(error);
        if has_failed {
            tokio::time::sleep(SAVE_RETRY_DELAY.mul_f64(rand::random_range(0.5..1.0))).await;
            list.mark_changed();
        }
    }
}

async fn save(file: &Path, list: &watch::Receiver<Revocations>) -> anyhow::Result<()> {
    let file = file.to_owned();
    let text = serde_json::to_vec(&*list.borrow())?;
    tokio::task::spawn_blocking(move || write_atomically(&file, &text, SECRET_FILE_MODE)).await?
}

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
    let mut delay = POLL_DELAY;
    let mut is_saved = true;
    loop {
        let path = format!("{PATH}?known={}", list.borrow().digest());
        let response = client.request(Method::GET, path, "", Bytes::new()).await;
        // The maximum depends on the failure, so each delay is derived from the previous one.
        delay = match response.map(|body| serde_json::from_slice::<Option<Revocations>>(&body)) {
            Ok(Ok(None)) => POLL_DELAY,
            Ok(Ok(Some(received))) => {
                list.send_replace(received);
                is_saved = false;
                POLL_DELAY
            }
            Err(error) if error.status().is_none_or(|status| status.code >= 500) => {
                Exponential::new(delay, BACKOFF_MAX).delay(1)
            }
            _ => Exponential::new(delay, REFUSED_BACKOFF_MAX).delay(1),
        };
        if !is_saved {
            let saved = save(file, list).await;
            is_saved = saved.is_ok();
            save_error.send_replace(saved.err().map(|error| format!("{error:#}")));
        }
        tokio::time::sleep(delay.mul_f64(rand::random_range(0.5..1.0))).await;
    }
}

async fn save(file: &Path, list: &watch::Sender<Revocations>) -> anyhow::Result<()> {
    let file = file.to_owned();
    let text = serde_json::to_vec(&*list.borrow())?;
    tokio::task::spawn_blocking(move || write_atomically(&file, &text, SECRET_FILE_MODE)).await?
}

//! Reloads the encryption configuration when its file changes. If the new one is invalid, the
//! previous one stays in effect.

use std::{path::PathBuf, sync::Arc, time::Duration};

use jiff::Timestamp;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::{Activator, config::Rules, metrics};
use crate::lasting_failures;

/// Poll interval of the file.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Poll interval after a failed reload.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The configuration file and the hash of its active contents.
pub struct Reloader {
    path: PathBuf,
    hash: String,
    activator: Activator,
}

impl Reloader {
    /// `hash` identifies the contents that are already loaded.
    pub fn new(path: PathBuf, hash: String, activator: Activator) -> Self {
        Self { path, hash, activator }
    }

    /// Reads the file and activates it if it has changed.
    pub async fn reload_if_changed(&mut self, now: Timestamp) -> anyhow::Result<()> {
        let read = tokio::fs::read(&self.path).await.map_err(anyhow::Error::msg);
        let parsed = read.and_then(|text| {
            let hash = metrics::hash(&text);
            if hash == self.hash {
                return Ok(None);
            }
            let rules = Rules::parse(&text).map_err(anyhow::Error::msg)?;
            Ok(Some((hash, rules)))
        });
        let parsed = match parsed {
            // Keep the previous configuration if a KMS provider in the new one is unhealthy.
            Ok(Some((hash, rules))) => {
                self.activator.check_providers(&rules).await.map(|()| Some((hash, rules)))
            }
            parsed => parsed,
        };
        match parsed {
            Ok(None) => Ok(()),
            Ok(Some((hash, rules))) => {
                self.activator.activate(rules);
                self.activator.metrics.reloads.set_active_hash(&hash);
                self.activator.metrics.reloads.record_reload(true, now);
                self.hash = hash;
                Ok(())
            }
            Err(error) => {
                self.activator.metrics.reloads.record_reload(false, now);
                Err(error)
            }
        }
    }
}

/// Polls the file until shutdown.
pub async fn run(reload: Arc<Mutex<Reloader>>, shutdown: CancellationToken) {
    let mut delay = POLL_INTERVAL;
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(delay) => {}
        }
        let mut reload = reload.lock().await;
        let reloaded = reload.reload_if_changed(Timestamp::now()).await;
        lasting_failures::CONFIGURATION.record(&reload.path.to_string_lossy(), &reloaded);
        delay = match reloaded {
            Ok(()) => POLL_INTERVAL,
            Err(error) => {
                let path = reload.path.display();
                tracing::error!(
                    %path, error = format!("{error:#}"),
                    "cannot reload the encryption configuration; keeping the previous one",
                );
                RETRY_INTERVAL
            }
        };
    }
}

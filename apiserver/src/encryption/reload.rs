//! Reloads the encryption configuration when its file changes. If the new one is invalid, the previous one stays in effect.

use std::{path::PathBuf, sync::Arc, time::Duration};

use jiff::Timestamp;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::{Force, config::Rules, metrics};

/// How often the file is looked at.
const PERIOD: Duration = Duration::from_secs(60);
/// How soon a file that could not be used is looked at again.
const RETRY: Duration = Duration::from_secs(5);

/// A file and what was read from it last.
pub struct Reload {
    path: PathBuf,
    hash: String,
    force: Force,
}

impl Reload {
    /// A file of which something was read already.
    pub fn new(path: PathBuf, hash: String, force: Force) -> Self {
        Self { path, hash, force }
    }

    /// Looks at the file, and puts in force what is new in it.
    pub async fn look(&mut self, now: Timestamp) -> Result<(), String> {
        let read = tokio::fs::read(&self.path).await.map_err(|error| error.to_string());
        let parsed = read.and_then(|text| {
            let hash = metrics::hash(&text);
            if hash == self.hash {
                return Ok(None);
            }
            let rules = Rules::parse(&text).map_err(|error| error.to_string())?;
            Ok(Some((hash, rules)))
        });
        let parsed = match parsed {
            // Who cannot write with the new one goes on with the one before.
            Ok(Some((hash, rules))) => self.force.prime(&rules).await.map(|()| Some((hash, rules))),
            parsed => parsed,
        };
        match parsed {
            Ok(None) => Ok(()),
            Ok(Some((hash, rules))) => {
                self.force.put(rules);
                self.force.metrics.reloads.in_force(&hash);
                self.force.metrics.reloads.reloaded(true, now);
                self.hash = hash;
                Ok(())
            }
            Err(error) => {
                self.force.metrics.reloads.reloaded(false, now);
                Err(error)
            }
        }
    }
}

/// Looks at the file again and again.
pub async fn run(reload: Arc<Mutex<Reload>>, shutdown: CancellationToken) {
    let mut wait = PERIOD;
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(wait) => {}
        }
        let mut reload = reload.lock().await;
        wait = match reload.look(Timestamp::now()).await {
            Ok(()) => PERIOD,
            Err(error) => {
                let path = reload.path.display();
                tracing::error!(%path, error, "cannot reload the encryption configuration; keeping the previous one");
                RETRY
            }
        };
    }
}

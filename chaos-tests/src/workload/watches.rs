//! A watch that resumes from its last resourceVersion after a broken connection, as clients do.

use std::time::Duration;

use tokio::task::JoinHandle;

use super::SharedLog;
use crate::{api::Api, history::Event};

/// Delay before a broken watch is resumed.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A watch that runs until it is dropped.
pub struct ResumingWatch {
    /// The events received so far.
    pub events: SharedLog<Event>,
    task: JoinHandle<()>,
}

/// Watches a collection from resourceVersion `resource_version`.
#[must_use]
pub fn start(
    runtime: &tokio::runtime::Handle,
    api: &Api,
    path: &str,
    resource_version: u64,
) -> ResumingWatch {
    let events = SharedLog::default();
    let api = api.clone();
    let path = path.to_owned();
    let log = SharedLog::clone(&events);
    let mut resource_version = resource_version;
    let task = runtime.spawn(async move {
        loop {
            // Resume after any error. The checkers detect missed events.
            let _ = api.watch(&path, &mut resource_version, |event| log.push(event)).await;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    });
    ResumingWatch { events, task }
}

impl Drop for ResumingWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

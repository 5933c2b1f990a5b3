//! A watch that resumes from its last resourceVersion after a broken connection, as clients do.

use std::time::Duration;

use tokio::task::JoinHandle;

use super::Record;
use crate::{api::Api, history::Event};

/// Delay before a broken watch is resumed.
const PAUSE: Duration = Duration::from_millis(200);

/// A watch that runs until it is dropped.
pub struct Follower {
    /// The events received so far.
    pub events: Record<Event>,
    task: JoinHandle<()>,
}

/// Watches a collection from resourceVersion `after`.
#[must_use]
pub fn follow(runtime: &tokio::runtime::Handle, api: &Api, path: &str, after: u64) -> Follower {
    let events = Record::default();
    let api = api.clone();
    let path = path.to_owned();
    let log = Record::clone(&events);
    let mut after = after;
    let task = runtime.spawn(async move {
        loop {
            // Resume after any error. The checkers detect missed events.
            let _ = api.watch(&path, &mut after, |event| log.push(event)).await;
            tokio::time::sleep(PAUSE).await;
        }
    });
    Follower { events, task }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.task.abort();
    }
}

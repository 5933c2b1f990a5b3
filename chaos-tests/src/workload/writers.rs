//! Clients that create and update objects and record each response. Without a response, a write's
//! outcome is unknown.

use std::time::Duration;

use http::Method;
use serde_json::json;
use tokio::task::JoinHandle;

use super::{Clock, SharedLog};
use crate::{
    api::{Api, version},
    history::Write,
};

/// Delay between writes, to limit the load on the machine.
const WRITE_INTERVAL: Duration = Duration::from_millis(60);
/// Delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Tasks that write until they are stopped.
pub struct Writers {
    /// Acknowledged creates.
    pub created: SharedLog<Write>,
    /// Acknowledged updates. Each writer updates its own counter object.
    pub updated: SharedLog<Write>,
    tasks: Vec<JoinHandle<()>>,
}

/// Starts writers in a namespace.
#[must_use]
pub fn start(
    runtime: &tokio::runtime::Handle,
    api: &Api,
    clock: Clock,
    namespace: &str,
    count: usize,
) -> Writers {
    let created = SharedLog::default();
    let updated = SharedLog::default();
    let tasks = (0..count).map(|writer| {
        let work = write(
            api.clone(),
            clock,
            format!("/api/v1/namespaces/{namespace}/configmaps"),
            writer,
            created.clone(),
            updated.clone(),
        );
        runtime.spawn(work)
    });
    Writers { tasks: tasks.collect(), created, updated }
}

impl Writers {
    /// Aborts all writers.
    pub fn stop(&mut self) {
        self.tasks.drain(..).for_each(|task| task.abort());
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn write(
    api: Api,
    clock: Clock,
    path: String,
    writer: usize,
    created: SharedLog<Write>,
    updated: SharedLog<Write>,
) {
    let register = format!("register-{writer}");
    for sequence in 0_u64.. {
        let name =
            if sequence == 0 { register.clone() } else { format!("write-{writer}-{sequence}") };
        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name},
            "data": {"number": "0"},
        });
        let mut failed = false;
        match api.call(Method::POST, &path, Some(&object)).await {
            Ok(object) if sequence > 0 => created.push(Write {
                name,
                version: version(&object),
                sequence,
                acknowledged_at: clock.now(),
            }),
            result => failed |= result.is_err(),
        }
        let patch = json!({"data": {"number": sequence.to_string()}});
        match api.call(Method::PATCH, &format!("{path}/{register}"), Some(&patch)).await {
            Ok(object) => updated.push(Write {
                name: register.clone(),
                version: version(&object),
                sequence,
                acknowledged_at: clock.now(),
            }),
            Err(_) => failed = true,
        }
        tokio::time::sleep(if failed { RETRY_DELAY } else { WRITE_INTERVAL }).await;
    }
}

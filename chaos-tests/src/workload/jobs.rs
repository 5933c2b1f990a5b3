//! Keeps creating single-pod Jobs. A second pod for a Job reveals that the controller performed an
//! action twice.

use std::time::Duration;

use http::Method;
use serde_json::json;
use tokio::task::JoinHandle;

use crate::api::Api;

/// Interval between Jobs.
const JOB_INTERVAL: Duration = Duration::from_secs(5);

/// A task that creates Jobs until it is dropped.
pub struct Jobs(JoinHandle<()>);

/// Starts creating Jobs in a namespace.
#[must_use]
pub fn start(runtime: &tokio::runtime::Handle, api: &Api, namespace: &str) -> Jobs {
    let api = api.clone();
    let path = format!("/apis/batch/v1/namespaces/{namespace}/jobs");
    Jobs(runtime.spawn(async move {
        for index in 0_u64.. {
            let container = json!({
                "name": "main",
                "image": "nginx:1.21",
                "command": ["sh", "-c", "exit 0"],
            });
            // With `OnFailure`, a node failure restarts the same pod, so a second pod is always a
            // bug.
            let pod = json!({"restartPolicy": "OnFailure", "containers": [container]});
            let job = json!({
                "apiVersion": "batch/v1",
                "kind": "Job",
                "metadata": {"name": format!("once-{index}")},
                "spec": {"template": {"spec": pod}},
            });
            // The result is ignored: the checker uses the Pod watch.
            let _ = api.call(Method::POST, &path, Some(&job)).await;
            tokio::time::sleep(JOB_INTERVAL).await;
        }
    }))
}

impl Drop for Jobs {
    fn drop(&mut self) {
        self.0.abort();
    }
}

//! Reports on standard error what a slow wait is waiting for, such as a failing pull. Standard
//! output stays that of kubectl.

use std::time::Duration;

use kontiki_api::{object::text, resources::PODS};
use serde_json::Value;

use super::{
    apply::{diagnosis, progress::list_warning_events},
    requests,
};
use crate::{
    discovery::ResourceType,
    object::{Object, items},
    output,
    session::Session,
};

/// The time before the first report, and between checks.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
const KINDS_WITH_PODS: [&str; 6] =
    ["Pod", "Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Job"];

/// Runs `wait`, and meanwhile reports each new reason for which the pods of `object` are not ready.
pub async fn with_progress<T>(
    session: &Session,
    object: &Object,
    wait: impl Future<Output = T>,
) -> T {
    if !KINDS_WITH_PODS.contains(&object.resource.kind.as_str()) {
        return wait.await;
    }
    let report = async {
        let mut reported = None;
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            if let Some(cause) = pending_cause(session, object)
                .await
                .filter(|cause| reported.as_ref() != Some(cause))
            {
                output::stderr_line(format!(
                    "{}: {}",
                    object.reference(),
                    cause.replace(char::is_control, " ")
                ));
                reported = Some(cause);
            }
        }
    };
    tokio::select! {
        result = wait => result,
        never = Box::pin(report) => never,
    }
}

/// `None` also if the user may not read the pods.
async fn pending_cause(session: &Session, object: &Object) -> Option<String> {
    let live = requests::read(session, object).await.ok()??;
    let pods: Vec<Value> = if live.resource.kind == "Pod" {
        vec![live.value.clone()]
    } else {
        requests::list_selected(session, &live, &ResourceType::builtin(&PODS))
            .await
            .ok()?
            .into_iter()
            .map(|pod| pod.value)
            .collect()
    };
    let events = list_warning_events(session, live.namespace()).await;
    diagnosis::cause(&live.value, &pods, &events)
        .or_else(|| pods.iter().find_map(starting_container_cause))
}

/// A pull from a registry that does not respond records no warning until it times out.
fn starting_container_cause(pod: &Value) -> Option<String> {
    let statuses = items(&pod["status"]["containerStatuses"]);
    let status = statuses
        .iter()
        .find(|status| status["state"]["waiting"]["reason"] == "ContainerCreating")?;
    Some(format!(
        "pod {}: pulling or starting the image {}",
        text(pod, "/metadata/name"),
        text(status, "/image")
    ))
}

//! Publishes on the Node which addresses it can hold, and which it holds or finds in use.

use std::time::Duration;

use kontiki_api::resources::NODES;
use kontiki_client::{Client, Patch, reflector::Reflector};
use kontiki_routes::pool::{ANNOUNCER_ANNOTATION, Announcer, REPORT_ANNOTATION, Report};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::model::Node;

/// The mean interval of retries.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// `None` until the announcer knows the pool.
pub type Desired = Option<(Announcer, Report)>;

/// A default value has no annotation.
fn encode<T: Default + PartialEq + Serialize>(value: &T) -> Option<String> {
    (*value != T::default()).then(|| json!(value).to_string())
}

/// Never returns. Failures are retried without logging, because the kubelet already reports an
/// unreachable API server, and the load balancer an address that no node reports.
pub async fn publish(
    client: Client,
    name: String,
    nodes: Reflector<Node>,
    mut desired: watch::Receiver<Desired>,
) {
    loop {
        let texts = desired
            .borrow_and_update()
            .as_ref()
            .map(|(announcer, report)| [encode(announcer), encode(report)]);
        if let Some((texts, node)) = texts.zip(nodes.get("", &name)) {
            let current = &node.metadata.annotations;
            let current = [&current.load_balancer_links, &current.load_balancer_addresses];
            if texts.each_ref().map(|text| text.as_deref().unwrap_or_default()) != current {
                let [announcer, report] = texts;
                let annotations =
                    json!({ ANNOUNCER_ANNOTATION: announcer, REPORT_ANNOTATION: report });
                let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
                let request = client.patch::<Value>(NODES, "", &name, None, patch);
                drop(tokio::time::timeout(REQUEST_TIMEOUT, request).await);
            }
        }
        tokio::select! {
            Ok(()) = desired.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL.mul_f64(0.5 + rand::random::<f64>())) => {}
        }
    }
}

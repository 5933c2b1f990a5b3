//! The audit webhook backend: sends events in batches and retries while the webhook is unavailable.
//! <https://kubernetes.io/docs/tasks/debug/debug-cluster/audit/#webhook-backend>

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use serde_json::{Value, json};
use tokio::{
    sync::mpsc::{self, error::TryRecvError},
    time::Instant,
};

use crate::{
    lasting_failures,
    outbound::kubeconfig::{Server, webhook_backoff},
};

/// Timeout of one webhook request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Delivery attempts before a batch is dropped.
const ATTEMPTS: u32 = 5;

/// Configuration of the webhook backend.
#[derive(Clone, Debug)]
pub struct Settings {
    pub server: Server,
    /// Maximum number of events per batch.
    pub batch_max_size: usize,
    /// Maximum time to wait for a batch to fill.
    pub batch_max_wait: Duration,
    /// Initial retry backoff; grows by a factor of 1.5.
    pub initial_backoff: Duration,
}

/// Sends batches until all senders are dropped.
pub async fn send(settings: Settings, mut events: mpsc::Receiver<Value>, errors: Counter) {
    while let Some(batch) =
        next_batch(&mut events, settings.batch_max_size, settings.batch_max_wait).await
    {
        let count = batch.len();
        let list = json!({
            "kind": "EventList",
            "apiVersion": "audit.k8s.io/v1",
            "metadata": {},
            "items": batch,
        });
        let delivered = deliver(&settings, &list).await;
        lasting_failures::AUDIT_WEBHOOK.record("", &delivered);
        if let Err(error) = delivered {
            errors.inc_by(count as u64);
            tracing::warn!(
                error = format!("{error:#}"),
                count,
                "dropped audit events: cannot deliver them to the webhook"
            );
        }
    }
}

async fn deliver(settings: &Settings, list: &Value) -> anyhow::Result<()> {
    let mut backoff = webhook_backoff(settings.initial_backoff);
    for _ in 1..ATTEMPTS {
        match settings.server.post(list, REQUEST_TIMEOUT).await {
            Ok(_) => return Ok(()),
            Err(error) => {
                tracing::debug!(error = format!("{error:#}"), "cannot send audit events; retrying");
            }
        }
        tokio::time::sleep(backoff.next_delay().mul_f64(rand::random_range(1.0..1.2))).await;
    }
    settings.server.post(list, REQUEST_TIMEOUT).await.map(drop)
}

/// Collects the next batch; `None` once the channel is closed and empty.
async fn next_batch(
    events: &mut mpsc::Receiver<Value>,
    batch_max: usize,
    wait_max: Duration,
) -> Option<Vec<Value>> {
    let mut batch = vec![events.recv().await?];
    let deadline = Instant::now() + wait_max;
    while batch.len() < batch_max {
        match events.try_recv() {
            Ok(event) => batch.push(event),
            Err(TryRecvError::Disconnected) => break,
            Err(TryRecvError::Empty) => {
                match tokio::time::timeout_at(deadline, events.recv()).await {
                    Ok(Some(event)) => batch.push(event),
                    _ => break,
                }
            }
        }
    }
    Some(batch)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::Bytes;
    use http::Request;

    use super::*;
    use crate::testing::extension::{Extension, json as answer_json};

    #[tokio::test]
    async fn events_are_batched_and_retried() {
        let (batches, mut lists) = mpsc::channel(8);
        let webhook = Extension::start(&["localhost"], None, move |request: Request<Bytes>| {
            let batches = batches.clone();
            async move {
                let list: Value = serde_json::from_slice(request.body()).unwrap();
                let is_first = batches.capacity() == batches.max_capacity();
                batches.send(list["items"].clone()).await.unwrap();
                answer_json(if is_first { 503 } else { 200 }, &json!({}))
            }
        })
        .await;
        let (sender, receiver) = mpsc::channel(8);
        for event in 1..=3 {
            sender.send(json!(event)).await.unwrap();
        }
        drop(sender);
        let server = webhook.kubeconfig_server("/");
        let tick = Duration::from_millis(1);
        let errors = Counter::default();
        send(
            Settings { server, batch_max_size: 2, batch_max_wait: tick, initial_backoff: tick },
            receiver,
            errors.clone(),
        )
        .await;
        let mut received = Vec::new();
        while let Ok(list) = lists.try_recv() {
            received.push(list);
        }
        assert_eq!((received, errors.get()), (vec![json!([1, 2]), json!([1, 2]), json!([3])], 0));
    }
}

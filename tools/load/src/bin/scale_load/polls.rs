//! An agent's requests to Kontiki's own routes. Each loop ends if the server does not have its
//! route.
//!
//! They are long polls, and are reported as watches because no latency objective applies to them.

use std::{sync::Arc, time::Duration};

use kontiki_api::revocation::{self, Revocations};
use serde_json::Value;

use crate::{
    client::{Call, Client, Error, backoff_millis, sleep_with_jitter},
    stats::Verb,
};

const INFO_INTERVAL: Duration = Duration::from_secs(5);
const INFO_LONG_POLL_DELAY: Duration = Duration::from_secs(1);

pub async fn cluster_info(client: Arc<Client>) {
    let mut known_digest = String::new();
    loop {
        let call = Call::new(
            Verb::Watch,
            "kontiki/info",
            format!("/kontiki/v1/info?known={known_digest}"),
        );
        let delay = match client.send(&call).await {
            Err(Error::Status(403 | 404, _)) => return,
            Ok(body) if body == b"null" => INFO_LONG_POLL_DELAY,
            response => {
                let info: Value =
                    serde_json::from_slice(&response.unwrap_or_default()).unwrap_or_default();
                info["digest"].as_str().unwrap_or_default().clone_into(&mut known_digest);
                INFO_INTERVAL
            }
        };
        tokio::time::sleep(delay.mul_f64(rand::random_range(0.75..1.25))).await;
    }
}

pub async fn revocations(client: Arc<Client>) {
    let mut revocations = Revocations::default();
    let mut backoff = backoff_millis(100, 1000);
    loop {
        let call = Call::new(
            Verb::Watch,
            "kontiki/revocations",
            format!("{}?known={}", revocation::PATH, revocations.digest()),
        );
        match client.send(&call).await {
            Ok(body) => revocations = serde_json::from_slice(&body).unwrap_or(revocations),
            Err(Error::Status(403 | 404, _)) => return,
            Err(_) => {}
        }
        sleep_with_jitter(&mut backoff).await;
    }
}

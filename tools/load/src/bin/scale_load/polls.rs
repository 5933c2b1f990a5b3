//! An agent's requests to Kontiki's own routes. Each loop ends if the server does not have its
//! route.
//!
//! They are long polls, and are reported as watches because no latency objective applies to them.

use std::{sync::Arc, time::Duration};

use kontiki_api::revocation::{self, Revocations};
use serde_json::Value;

use crate::{
    client::{Backoff, Call, Client, Error},
    stats::Verb,
};

const INFO_INTERVAL: Duration = Duration::from_secs(5);
const INFO_LONG_POLL_PAUSE: Duration = Duration::from_secs(1);

pub async fn cluster_info(client: Arc<Client>) {
    let mut known = String::new();
    loop {
        let call =
            Call::new(Verb::Watch, "kontiki/info", format!("/kontiki/v1/info?known={known}"));
        let pause = match client.send(&call).await {
            Err(Error::Status(403 | 404, _)) => return,
            Ok(body) if body == b"null" => INFO_LONG_POLL_PAUSE,
            response => {
                let info: Value =
                    serde_json::from_slice(&response.unwrap_or_default()).unwrap_or_default();
                info["digest"].as_str().unwrap_or_default().clone_into(&mut known);
                INFO_INTERVAL
            }
        };
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
    }
}

pub async fn revocations(client: Arc<Client>) {
    let mut known = Revocations::default();
    let mut backoff = Backoff::new(100, 1000);
    loop {
        let call = Call::new(
            Verb::Watch,
            "kontiki/revocations",
            format!("{}?known={}", revocation::PATH, known.digest()),
        );
        match client.send(&call).await {
            Ok(body) => known = serde_json::from_slice(&body).unwrap_or(known),
            Err(Error::Status(403 | 404, _)) => return,
            Err(_) => {}
        }
        backoff.wait().await;
    }
}

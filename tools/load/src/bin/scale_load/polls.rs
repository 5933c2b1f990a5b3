//! An agent's requests to Kontiki's own routes. Each loop ends if the server does not have its route.

use std::{sync::Arc, time::Duration};

use kontiki_api::revocation::{self, Revocations};

use crate::{
    client::{Backoff, Call, Client, Error},
    stats::Verb,
};

const INFO_INTERVAL: Duration = Duration::from_secs(5);

pub async fn cluster_info(client: Arc<Client>) {
    let call = Call::new(Verb::Get, "kontiki/info", "/kontiki/v1/info");
    while !matches!(client.stream(&call, |_| {}).await, Err(Error::Status(403 | 404, _))) {
        tokio::time::sleep(INFO_INTERVAL.mul_f64(rand::random_range(0.75..1.25))).await;
    }
}

/// A long poll. It is reported as a watch, because no latency objective applies to it.
pub async fn revocations(client: Arc<Client>) {
    let (mut known, mut backoff) = (Revocations::default(), Backoff::new(100, 1000));
    loop {
        let call = Call::new(Verb::Watch, "kontiki/revocations", format!("{}?known={}", revocation::PATH, known.digest()));
        match client.send(&call).await {
            Ok(body) => known = serde_json::from_slice(&body).unwrap_or(known),
            Err(Error::Status(403 | 404, _)) => return,
            Err(_) => {}
        }
        backoff.wait().await;
    }
}

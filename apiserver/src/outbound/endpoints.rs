//! Endpoint selection: tries a server's addresses in random order and returns the first connection
//! that succeeds.
//!
//! Recently unresponsive endpoints are tried last, because a Service keeps listing the pods of a
//! failed node for most of a minute.

use std::{collections::HashMap, time::Duration};

use anyhow::anyhow;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::time::Instant;

/// How long an unresponsive endpoint stays deprioritized.
const UNRESPONSIVE_TTL: Duration = Duration::from_secs(60);
/// Delay before the next endpoint is tried in parallel with a pending connection attempt.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(500);
/// Maximum endpoints tried per request.
const ATTEMPTS_MAX: usize = 5;
/// Maximum unresponsive endpoints tracked.
const UNRESPONSIVE_MAX: usize = 1024;

/// Unresponsive endpoints, each with the time of its last timeout.
#[derive(Debug, Default)]
pub(super) struct Endpoints(Mutex<HashMap<String, Instant>>);

impl Endpoints {
    /// Shuffles the addresses and moves recently unresponsive ones to the end.
    pub(super) fn order_addresses(&self, mut addresses: Vec<String>) -> Vec<String> {
        let mut unresponsive = self.0.lock();
        unresponsive.retain(|_, since| since.elapsed() < UNRESPONSIVE_TTL);
        addresses.shuffle(&mut rand::rng());
        addresses.sort_by_key(|address| unresponsive.contains_key(address));
        addresses
    }

    pub(super) fn mark_unresponsive(&self, address: &str) {
        let mut unresponsive = self.0.lock();
        if unresponsive.len() < UNRESPONSIVE_MAX {
            unresponsive.insert(address.to_owned(), Instant::now());
        }
    }

    /// Tries the addresses in order, starting each attempt when an earlier one fails or after
    /// [`CONNECTION_ATTEMPT_DELAY`].
    ///
    /// # Errors
    /// The first error, if every attempt fails.
    pub(super) async fn connect<'a, C>(
        &self,
        addresses: &[String],
        connect: impl Fn(String) -> BoxFuture<'a, anyhow::Result<C>>,
    ) -> anyhow::Result<(String, C)> {
        let mut attempts = FuturesUnordered::new();
        let mut first_error = None;
        let mut remaining = addresses.iter().take(ATTEMPTS_MAX).peekable();
        loop {
            let started = remaining.next();
            if let Some(address) = started {
                attempts
                    .push(connect(address.clone()).map(move |result| (address.clone(), result)));
            }
            let is_last = remaining.peek().is_none();
            tokio::select! {
                Some((address, result)) = attempts.next() => match result {
                    Ok(connection) => return Ok((address, connection)),
                    Err(error) => drop(first_error.get_or_insert(error)),
                },
                () = tokio::time::sleep(CONNECTION_ATTEMPT_DELAY), if !is_last => started.into_iter().for_each(|address| self.mark_unresponsive(address)),
                else => return Err(first_error.unwrap_or_else(|| anyhow!("no address"))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test]
    async fn unresponsive_endpoint_is_tried_last() {
        let endpoints = Endpoints::default();
        let addresses = ["gone", "closed", "there"].map(str::to_owned);
        let connect = |address: String| {
            let result = async move {
                match address.as_str() {
                    "gone" => std::future::pending().await,
                    "closed" => Err(anyhow!("connection refused")),
                    _ => Ok(()),
                }
            };
            result.boxed()
        };
        assert_eq!(endpoints.connect(&addresses, connect).await.unwrap(), ("there".to_owned(), ()));
        for _ in 0..20 {
            assert_eq!(
                endpoints.order_addresses(addresses.to_vec()).last().map(String::as_str),
                Some("gone")
            );
        }
        assert_eq!(
            endpoints.connect(&addresses[1..2], connect).await.unwrap_err().to_string(),
            "connection refused"
        );
        assert_eq!(endpoints.connect(&[], connect).await.unwrap_err().to_string(), "no address");
    }
}

//! `EventRateLimit`: limits Event writes per second for the server, per namespace, per user, or per
//! source and object.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use kontiki_api::status::Status;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;

use crate::admission::{ConfigurationError, Context, Operation, Plugin, Request};

/// The scope of a token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum LimitType {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Limit {
    r#type: LimitType,
    /// Sustained rate, in Events per second.
    qps: u32,
    /// Capacity of the token bucket.
    burst: u32,
    /// Maximum number of buckets to track; 0 means 4096.
    #[serde(default)]
    cache_size: usize,
}

/// Configuration of `EventRateLimit`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventRateLimits {
    #[serde(rename = "apiVersion")]
    version: String,
    kind: String,
    limits: Vec<Limit>,
}

impl EventRateLimits {
    /// Validates the configuration and returns the first error.
    pub fn validate(&self) -> Result<(), ConfigurationError> {
        if self.limits.is_empty() {
            return Err(ConfigurationError::Value(
                "limits: Invalid value: []: must not be empty".to_owned(),
            ));
        }
        for (index, limit) in self.limits.iter().enumerate() {
            for (field, value) in [("burst", limit.burst), ("qps", limit.qps)] {
                if value == 0 {
                    return Err(ConfigurationError::Value(format!(
                        "limits[{index}].{field}: Invalid value: 0: must be positive"
                    )));
                }
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
struct TokenBucket {
    tokens: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    /// Takes one token if there is one, and returns whether it did.
    fn try_take(&mut self) -> bool {
        let has_token = self.tokens >= 1.0;
        if has_token {
            self.tokens -= 1.0;
        }
        has_token
    }
}

impl Limit {
    /// Adds the tokens that have accrued since the last refill. A new bucket is full.
    fn refill(&self, bucket: Option<TokenBucket>, now: Instant) -> TokenBucket {
        let capacity = f64::from(self.burst);
        let tokens = bucket.map_or(capacity, |bucket| {
            let elapsed = now.saturating_duration_since(bucket.refilled_at);
            (bucket.tokens + elapsed.as_secs_f64() * f64::from(self.qps)).min(capacity)
        });
        TokenBucket { tokens, refilled_at: now }
    }

    /// Time for an empty bucket to refill completely.
    fn refill_time(&self) -> Duration {
        Duration::from_secs_f64(f64::from(self.burst) / f64::from(self.qps))
    }

    fn max_buckets(&self) -> usize {
        if self.cache_size == 0 { 4096 } else { self.cache_size }
    }
}

pub struct EventRateLimit {
    limits: Vec<(Limit, Mutex<HashMap<String, TokenBucket>>)>,
}

impl EventRateLimit {
    #[must_use]
    pub fn new(limits: EventRateLimits) -> Self {
        Self { limits: limits.limits.into_iter().map(|limit| (limit, Mutex::default())).collect() }
    }
}

#[async_trait]
impl Plugin for EventRateLimit {
    fn name(&self) -> &'static str {
        "EventRateLimit"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        matches!(request.operation, Operation::Create | Operation::Update)
            && request.resource.key.kind == "Event"
            && !request.dry_run
    }

    async fn validate(
        &self,
        _: &Context,
        request: &Request<'_>,
        object: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        let now = Instant::now();
        let mut exceeded = Vec::new();
        for (limit, buckets) in &self.limits {
            let key = bucket_key(limit.r#type, request, object);
            let mut buckets = buckets.lock();
            let mut bucket = limit.refill(buckets.get(&key).copied(), now);
            if !bucket.try_take() {
                exceeded.push(format!("limit reached on type {:?} for key {key}", limit.r#type));
            }
            // Full buckets need no entry. If dropping them frees no space, evict an arbitrary one.
            if buckets.len() >= limit.max_buckets() && !buckets.contains_key(&key) {
                let refill_time = limit.refill_time();
                buckets.retain(|_, bucket| {
                    now.saturating_duration_since(bucket.refilled_at) < refill_time
                });
                if buckets.len() >= limit.max_buckets()
                    && let Some(evicted) = buckets.keys().next().cloned()
                {
                    buckets.remove(&evicted);
                }
            }
            buckets.insert(key, bucket);
        }
        let exceeded = match exceeded.as_slice() {
            [] => return Ok(()),
            [message] => message.clone(),
            messages => format!("[{}]", messages.join(", ")),
        };
        Err(Status::failure(429, "TooManyRequests", format!("Too many requests: {exceeded}")))
    }
}

fn bucket_key(limit_type: LimitType, request: &Request<'_>, event: &Value) -> String {
    match limit_type {
        LimitType::Server => String::new(),
        LimitType::Namespace => request.namespace.to_owned(),
        LimitType::User => request.user.name.clone(),
        LimitType::SourceAndObject => {
            // Events of both API groups arrive here in the storage version.
            let source = &event["source"];
            let involved_object = &event["involvedObject"];
            let parts = [
                &source["component"],
                &source["host"],
                &involved_object["kind"],
                &involved_object["namespace"],
                &involved_object["name"],
                &involved_object["uid"],
            ];
            let parts = parts.into_iter().chain([&involved_object["apiVersion"]]);
            parts.filter_map(Value::as_str).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_bucket_drains_and_refills_up_to_burst() {
        let limit = Limit { r#type: LimitType::Server, qps: 2, burst: 3, cache_size: 0 };
        let start = Instant::now();
        let mut bucket = None;
        let mut take = |elapsed_ms: u64| {
            let refilled = limit.refill(bucket, start + Duration::from_millis(elapsed_ms));
            bucket.insert(refilled).try_take()
        };
        assert_eq!([take(0), take(0), take(0), take(0)], [true, true, true, false]);
        assert_eq!([take(500), take(500)], [true, false], "one token is refilled every 500 ms");
        assert_eq!(
            [take(60_000), take(60_000), take(60_000), take(60_000)],
            [true, true, true, false],
            "never more than the burst"
        );
    }
}

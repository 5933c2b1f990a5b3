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

use crate::admission::{Context, Operation, Plugin, Request};

/// The scope of a token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum Type {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Limit {
    r#type: Type,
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
pub struct Limits {
    #[serde(rename = "apiVersion")]
    version: String,
    kind: String,
    limits: Vec<Limit>,
}

impl Limits {
    /// Validates the configuration and returns the first error.
    pub fn check(&self) -> Result<(), String> {
        if self.limits.is_empty() {
            return Err("limits: Invalid value: []: must not be empty".to_owned());
        }
        for (index, limit) in self.limits.iter().enumerate() {
            for (field, value) in [("burst", limit.burst), ("qps", limit.qps)] {
                if value == 0 {
                    return Err(format!(
                        "limits[{index}].{field}: Invalid value: 0: must be positive"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// A token bucket: the tokens that were left at time `at`.
#[derive(Clone, Copy, Debug)]
struct TokenBucket {
    events: f64,
    at: Instant,
}

impl Limit {
    /// Tries to take one token. Returns whether it succeeded, and the updated bucket.
    fn take(&self, left: Option<TokenBucket>, now: Instant) -> (bool, TokenBucket) {
        let most = f64::from(self.burst);
        let events = left.map_or(most, |left| {
            let earned = now.saturating_duration_since(left.at).as_secs_f64() * f64::from(self.qps);
            (left.events + earned).min(most)
        });
        let allowed = events >= 1.0;
        (allowed, TokenBucket { events: if allowed { events - 1.0 } else { events }, at: now })
    }

    /// Time for an empty bucket to refill completely.
    fn full_after(&self) -> Duration {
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
    pub fn new(limits: Limits) -> Self {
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
        let mut reached = Vec::new();
        for (limit, known) in &self.limits {
            let key = key(limit.r#type, request, object);
            let mut known = known.lock();
            let (allowed, left) = limit.take(known.get(&key).copied(), now);
            if !allowed {
                reached.push(format!("limit reached on type {:?} for key {key}", limit.r#type));
            }
            // Full buckets need no entry. If dropping them frees no space, evict an arbitrary one.
            if known.len() >= limit.max_buckets() && !known.contains_key(&key) {
                let full = limit.full_after();
                known.retain(|_, left| now.saturating_duration_since(left.at) < full);
                if known.len() >= limit.max_buckets()
                    && let Some(any) = known.keys().next().cloned()
                {
                    known.remove(&any);
                }
            }
            known.insert(key, left);
        }
        let reached = match reached.as_slice() {
            [] => return Ok(()),
            [one] => one.clone(),
            all => format!("[{}]", all.join(", ")),
        };
        Err(Status::failure(429, "TooManyRequests", format!("Too many requests: {reached}")))
    }
}

fn key(of: Type, request: &Request<'_>, event: &Value) -> String {
    match of {
        Type::Server => String::new(),
        Type::Namespace => request.namespace.to_owned(),
        Type::User => request.user.name.clone(),
        Type::SourceAndObject => {
            // Events of both API groups arrive here in the storage version.
            let source = &event["source"];
            let about = &event["involvedObject"];
            let parts = [
                &source["component"],
                &source["host"],
                &about["kind"],
                &about["namespace"],
                &about["name"],
                &about["uid"],
            ];
            let parts = parts.into_iter().chain([&about["apiVersion"]]);
            parts.filter_map(Value::as_str).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_bucket_drains_and_refills_up_to_burst() {
        let limit = Limit { r#type: Type::Server, qps: 2, burst: 3, cache_size: 0 };
        let start = Instant::now();
        let mut left = None;
        let mut take = |after: u64| {
            let (allowed, now) = limit.take(left, start + Duration::from_millis(after));
            left = Some(now);
            allowed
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

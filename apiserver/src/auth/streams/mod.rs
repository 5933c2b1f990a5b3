//! Ends the streams that a bearer token opened when the token becomes invalid.
//!
//! A certificate identifies a whole connection, which closes with it. Tokens of different users can
//! share a connection, so each stream holds a [`Lifetime`] instead. All streams of one token share
//! one task, which authenticates the token again only when its result can have changed:
//! [`triggers`] reports deleted objects and changed keys, and bootstrap and webhook tokens are
//! polled.

mod lifetime;
mod triggers;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use http::HeaderMap;
use jiff::Timestamp;
use kontiki_api::{registry, resources::NODES};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

pub use self::lifetime::{Ending, Lifetime, invalidated};
pub(crate) use self::triggers::run;
use super::{
    Authenticator, Credential, TokenError, UserInfo, authenticator::presented_token, bound, openid,
};
use crate::{service::ApiServer, storage::keys};

/// Delay of the first check, which covers a change between the authentication and the registration.
/// Short requests never reach it.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(1);
/// Poll interval of a bootstrap token, minimum poll interval of a webhook token, and retry delay of
/// a failed check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long streams stay open while their token cannot be verified, so that they survive an
/// election or a webhook's restart.
const UNVERIFIED_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest sleep before the wall clock, which may jump, is read again.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

/// The tokens that have open streams.
#[derive(Default)]
pub struct TokenStreams(Mutex<Index>);

#[derive(Default)]
struct Index {
    by_token: HashMap<TokenKey, Arc<Signals>>,
    /// By the store key of a bound object, and the ID of the token's [`Registration`].
    by_object: BTreeMap<(Arc<str>, u64), Arc<Signals>>,
    last_id: u64,
}

/// A token's hash, and the user that it yielded, which a changed configuration or verdict can
/// alter.
#[derive(Clone, PartialEq, Eq, Hash)]
struct TokenKey {
    hash: [u8; 32],
    user: Arc<UserInfo>,
}

#[derive(Default)]
struct Signals {
    /// Each stream holds a receiver.
    is_invalidated: watch::Sender<bool>,
    recheck: Notify,
    #[cfg(test)]
    is_checked: std::sync::atomic::AtomicBool,
}

/// A token's entries in the [`Index`]. Dropping it removes them and ends the token's streams.
struct Registration {
    server: Arc<ApiServer>,
    id: u64,
    key: TokenKey,
    objects: Vec<Arc<str>>,
    signals: Arc<Signals>,
}

impl ApiServer {
    /// The lifetime of a stream that the token in `headers` has authenticated as `user`; `None` if
    /// there is no token.
    pub(crate) fn stream_lifetime(
        self: &Arc<Self>,
        headers: &HeaderMap,
        user: &Arc<UserInfo>,
        credential: Credential,
    ) -> Option<Lifetime> {
        let token = presented_token(headers).ok()??;
        let key =
            TokenKey { hash: Sha256::digest(token.as_bytes()).into(), user: Arc::clone(user) };
        let mut index = self.token_streams.0.lock();
        if let Some(signals) = index.by_token.get(&key) {
            return Some(Lifetime(signals.is_invalidated.subscribe()));
        }
        index.last_id += 1;
        let id = index.last_id;
        let signals = Arc::<Signals>::default();
        let lifetime = Lifetime(signals.is_invalidated.subscribe());
        let objects = bound_objects(&credential);
        index.by_token.insert(key.clone(), Arc::clone(&signals));
        index
            .by_object
            .extend(objects.iter().map(|object| ((Arc::clone(object), id), Arc::clone(&signals))));
        drop(index);
        let registration = Registration { server: Arc::clone(self), id, key, objects, signals };
        tokio::spawn(registration.monitor(token.into_owned(), credential));
        Some(lifetime)
    }
}

/// The store keys of the objects whose deletion invalidates a ServiceAccount token.
fn bound_objects(credential: &Credential) -> Vec<Arc<str>> {
    let Credential::ServiceAccount(claims) = credential else { return Vec::new() };
    let mut objects = bound::required_objects(&claims.bound);
    // The expulsion of a pod's node also invalidates the pod's tokens.
    objects.extend(
        claims.bound.pod.as_ref().and(claims.bound.node.as_ref()).map(|node| (NODES, "", node)),
    );
    let mut store_keys = Vec::new();
    for (key, namespace, reference) in objects {
        store_keys.extend(
            registry::find_by_key(&key)
                .map(|resource| Arc::from(keys::object(resource, namespace, &reference.name))),
        );
    }
    store_keys
}

impl Registration {
    async fn monitor(self, token: String, credential: Credential) {
        let expiry = match &credential {
            Credential::ServiceAccount(claims) => Timestamp::from_second(claims.exp).ok(),
            Credential::OpenId => openid::expiry(&token),
            Credential::Connection | Credential::BootstrapToken | Credential::Webhook => None,
        };
        let reason = tokio::select! {
            () = self.wait_until_unused() => return,
            () = sleep_until(expiry) => "it has expired".to_owned(),
            reason = self.wait_until_invalid(&token, &credential) => reason,
        };
        tracing::debug!(user = self.key.user.name, reason, "ending the streams of a token");
    }

    /// Waits until the token has no streams, and keeps new ones from using this registration.
    async fn wait_until_unused(&self) {
        loop {
            self.signals.is_invalidated.closed().await;
            let mut index = self.server.token_streams.0.lock();
            if self.signals.is_invalidated.is_closed() {
                index.by_token.remove(&self.key);
                return;
            }
        }
    }

    /// Waits until the token does not authenticate its user any more, and returns the reason.
    async fn wait_until_invalid(&self, token: &str, credential: &Credential) -> String {
        let authenticator = &self.server.authenticator;
        let mut delay = FIRST_CHECK_DELAY;
        let mut unverified_since = None;
        loop {
            drop(tokio::time::timeout(delay, self.signals.recheck.notified()).await);
            // Boxed, because this task is idle for nearly all of its life.
            match Box::pin(authenticator.authenticate_token(token, Timestamp::now())).await {
                Ok(authenticated)
                    if authenticated.credential == *credential
                        && is_same_user(&authenticated.user, &self.key.user) =>
                {
                    #[cfg(test)]
                    self.signals.is_checked.store(true, std::sync::atomic::Ordering::Relaxed);
                    unverified_since = None;
                    delay = next_check_delay(authenticator, credential);
                }
                Ok(_) => return "its user has changed".to_owned(),
                Err(TokenError::Invalid(reason)) => return reason.into_owned(),
                Err(TokenError::Unavailable(status)) => {
                    if unverified_since.get_or_insert_with(Instant::now).elapsed()
                        >= UNVERIFIED_TIMEOUT
                    {
                        return status.message;
                    }
                    delay = with_jitter(POLL_INTERVAL);
                }
            }
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut index = self.server.token_streams.0.lock();
        if index.by_token.get(&self.key).is_some_and(|signals| Arc::ptr_eq(signals, &self.signals))
        {
            index.by_token.remove(&self.key);
        }
        for object in self.objects.drain(..) {
            index.by_object.remove(&(object, self.id));
        }
        drop(index);
        self.signals.is_invalidated.send_replace(true);
    }
}

/// Whether `current` is the same user as `original`, in at least the same groups. Extra attributes
/// are not compared, because a webhook may return different ones for each review.
fn is_same_user(current: &UserInfo, original: &UserInfo) -> bool {
    current.name == original.name
        && current.uid == original.uid
        && original.groups.iter().all(|group| current.is_in(group))
}

/// How long a valid token needs no check unless it is triggered.
fn next_check_delay(authenticator: &Authenticator, credential: &Credential) -> Duration {
    match credential {
        Credential::BootstrapToken => with_jitter(POLL_INTERVAL),
        // Most of these checks hit the cache of verdicts.
        Credential::Webhook => {
            with_jitter(POLL_INTERVAL.max(authenticator.webhook_cache_ttl() / 10))
        }
        Credential::ServiceAccount(claims) => {
            bound::deletion_deadline(&claims.bound, authenticator.objects())
                .map_or(Duration::MAX, |deadline| time_until(deadline) + POLL_INTERVAL)
        }
        Credential::OpenId | Credential::Connection => Duration::MAX,
    }
}

fn with_jitter(delay: Duration) -> Duration {
    delay.mul_f64(rand::random_range(0.8..1.2))
}

fn time_until(time: Timestamp) -> Duration {
    Duration::try_from(time.duration_since(Timestamp::now())).unwrap_or_default()
}

/// Waits until the wall clock has passed `time`; forever for `None`.
pub async fn sleep_until(time: Option<Timestamp>) {
    let Some(time) = time else { return std::future::pending().await };
    while Timestamp::now() <= time {
        tokio::time::sleep(time_until(time).min(CLOCK_INTERVAL)).await;
    }
}

#[cfg(test)]
impl TokenStreams {
    /// Whether every token has passed its first check.
    pub(crate) fn are_checked(&self) -> bool {
        self.0
            .lock()
            .by_token
            .values()
            .all(|signals| signals.is_checked.load(std::sync::atomic::Ordering::Relaxed))
    }

    pub(crate) fn is_empty(&self) -> bool {
        let index = self.0.lock();
        index.by_token.is_empty() && index.by_object.is_empty()
    }
}

//! Per-kind change notifications. If every subscriber woke on every revision, each Pod write would
//! pay for all of them.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::{CacheVersion, ResourceCache};

#[derive(Default)]
pub(super) struct Subscribers(Mutex<Vec<Subscriber>>);

struct Subscriber {
    /// Each subscribed cache, with its version at the last notification.
    caches: Vec<(Arc<ResourceCache>, Option<CacheVersion>)>,
    sender: watch::Sender<()>,
}

impl Subscribers {
    /// Adds a subscriber. The next revision notifies it, regardless of which kind changed.
    pub(super) fn add(
        &self,
        caches: impl Iterator<Item = Arc<ResourceCache>>,
        revision: watch::Receiver<i64>,
    ) -> ChangeReceiver {
        let (sender, notifications) = watch::channel(());
        self.0
            .lock()
            .push(Subscriber { caches: caches.map(|cache| (cache, None)).collect(), sender });
        ChangeReceiver { notifications, revision }
    }

    /// Notifies the subscribers of every kind that has changed.
    pub(super) fn notify(&self) {
        self.0.lock().retain_mut(|subscriber| {
            let mut has_changes = false;
            for (cache, last_version) in &mut subscriber.caches {
                let version = Some(cache.version());
                has_changes |= std::mem::replace(last_version, version) != version;
            }
            !has_changes || subscriber.sender.send(()).is_ok()
        });
    }
}

/// Receives change notifications for a set of kinds.
pub struct ChangeReceiver {
    notifications: watch::Receiver<()>,
    revision: watch::Receiver<i64>,
}

impl ChangeReceiver {
    /// Waits until the caches are synced and an object of a subscribed kind may have changed.
    /// Cancellation-safe.
    pub async fn changed(&mut self) {
        if self.notifications.changed().await.is_err() {
            // The caches were dropped.
            std::future::pending::<()>().await;
        }
    }

    /// Like [`Self::changed`] if `retry_delay` is `None`. A caller with failed work passes a delay
    /// in `retry_delay`; the wait then ends after that delay, with jitter, or when an object of any
    /// kind changes.
    pub async fn changed_or_retry(&mut self, retry_delay: Option<Duration>) {
        let Some(retry_delay) = retry_delay else { return self.changed().await };
        drop(
            tokio::time::timeout(
                retry_delay.mul_f64(rand::random_range(0.5..1.5)),
                self.revision.changed(),
            )
            .await,
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt;
    use http::Method;
    use kontiki_api::resources::SECRETS;
    use serde_json::json;

    use crate::{auth::UserInfo, testing};

    #[tokio::test]
    async fn subscriber_is_notified_only_for_its_kinds() {
        let handle = testing::server().await;
        let storage = &handle.server().storage;
        let mut changes = storage.caches.changes_of(&[SECRETS]);
        for (plural, name, is_notified) in
            [("configmaps", "a", true), ("configmaps", "b", false), ("secrets", "c", true)]
        {
            let path = format!("/api/v1/namespaces/default/{plural}");
            let object = json!({"metadata": {"name": name}});
            assert_eq!(
                testing::call(&handle, &UserInfo::apiserver(), Method::POST, &path, &object)
                    .await
                    .0,
                201
            );
            storage.catch_up().await.unwrap();
            assert_eq!(changes.changed().now_or_never().is_some(), is_notified, "{name}");
        }
    }
}

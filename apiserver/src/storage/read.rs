//! Reads: from the cache once it has caught up, and from the store's history for past revisions.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kontiki_api::{
    registry::Resource,
    selector::{FieldSelector, LabelSelector},
    status::Status,
};
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error as StoreError;

use super::{Storage, continue_token, keys, store_failure};
use crate::{
    cache::{CachedObject, RemainingRange, ResourceCache, Snapshot, WatchScope, decode_object},
    metrics::store::timed,
};

/// How long a read waits for this member to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The `resourceVersion` semantics of a list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VersionMatch {
    /// A consistent read of the latest state.
    #[default]
    Latest,
    /// The cached state, at this revision or later.
    NotOlderThan(i64),
    /// The state at exactly this revision.
    Exact(i64),
}

/// Scope, filters and pagination of a list.
#[derive(Clone, Debug, Default)]
pub struct ListOptions {
    /// Namespace; empty for all.
    pub namespace: String,
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    /// Maximum page size; 0 for no limit.
    pub limit: usize,
    /// Token from the previous page; empty for the first.
    pub continue_token: String,
    /// Ignored if `continue_token` is set.
    pub version: VersionMatch,
}

impl ListOptions {
    fn selects_all(&self) -> bool {
        self.labels.is_empty() && self.fields.terms.is_empty()
    }
}

/// One page of a list.
#[derive(Debug, Default)]
pub struct Page {
    /// Objects in the order of their keys.
    pub objects: Vec<Arc<CachedObject>>,
    /// The revision at which the list is consistent.
    pub revision: i64,
    /// Token of the next page; empty on the last.
    pub continue_token: String,
    /// Number of objects after this page, if known.
    pub remaining: Option<usize>,
}

/// Error message for a continue token whose revision has been compacted.
const INCONSISTENT_CONTINUE: &str = "The provided continue parameter is too old to display a \
                                     consistent list result. You can start a new list without the \
                                     continue parameter, or use the continue token in this \
                                     response to retrieve the remainder of the results. Continuing \
                                     with the provided token results in an inconsistent list - \
                                     objects that were created, modified, or deleted between the \
                                     time the first chunk was returned and now may show up in the \
                                     list.";
/// Batch size for reading history when the list has a selector.
const HISTORY_BATCH_SIZE: usize = 500;

impl Storage {
    fn cache(&self, resource: &Resource) -> Result<Arc<ResourceCache>, Status> {
        let missing =
            || Status::internal_error(format!("resource {} is not stored", resource.key.plural));
        self.caches.get(resource).ok_or_else(missing)
    }

    /// Waits for the initial cache sync. Until then, neither objects nor the policies that
    /// constrain them are available.
    ///
    /// # Errors
    /// 429, as in kube-apiserver, which clients retry automatically.
    pub async fn wait_for_initial_sync(&self) -> Result<(), Status> {
        if self.caches.current_revision() > 0 {
            return Ok(());
        }
        let mut cache_revision = self.caches.revision();
        match tokio::time::timeout(
            CATCH_UP_TIMEOUT,
            cache_revision.wait_for(|cache_revision| *cache_revision > 0),
        )
        .await
        {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Status::too_many_requests("storage is (re)initializing", 1)),
        }
    }

    /// Waits until the cache includes every write that any member has acknowledged.
    pub async fn catch_up(&self) -> Result<i64, Status> {
        // Safe to retry: there are no side effects yet, and a leader change completes within a
        // second.
        let retryable = |status: Status| status.with_retry_after(1);
        let unreachable = || {
            retryable(Status::service_unavailable("the store has no leader or is not responding"))
        };
        let mut leader_lost = self.leader_lost.clone();
        let revision = tokio::select! {
            result = tokio::time::timeout(CATCH_UP_TIMEOUT, self.kv.read_index()) => {
                result.map_err(|_| unreachable())?.map_err(|error| retryable(store_failure(&error)))?
            }
            _ = leader_lost.wait_for(|leader_lost| *leader_lost) => return Err(unreachable()),
        };
        self.wait_for(revision).await?;
        Ok(revision)
    }

    /// Waits until the cache has reached a revision.
    pub async fn wait_for(&self, revision: i64) -> Result<(), Status> {
        let mut cache_revision = self.caches.revision();
        let wait = tokio::time::timeout(
            CATCH_UP_TIMEOUT,
            cache_revision.wait_for(|cache_revision| *cache_revision >= revision),
        )
        .await;
        match wait {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Status::resource_version_too_large(revision, self.caches.current_revision())),
        }
    }

    /// Returns the latest state of an object (a consistent read).
    pub async fn get(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<CachedObject>, Status> {
        self.catch_up().await?;
        let object = self.get_cached(resource, namespace, name)?;
        self.convert_fresh(resource, object).await
    }

    /// Returns an object from the cache, which may be stale.
    pub fn get_cached(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<CachedObject>, Status> {
        let key = keys::object(resource, namespace, name);
        let cache = self.cache(resource)?;
        cache.get(&key).ok_or_else(|| match cache.decode_error(&key) {
            Some(message) => Status::internal_error(message),
            None => Status::not_found(resource.key.group, resource.key.plural, name),
        })
    }

    /// Fails if any object under `prefix` cannot be decrypted or decoded.
    pub fn check_readable(&self, resource: &Resource, prefix: &str) -> Result<(), Status> {
        match self.cache(resource)?.first_unreadable(prefix) {
            Some((key, message)) => Err(unreadable_error(&key, &message)),
            None => Ok(()),
        }
    }

    /// Returns one page of a list, in the served version.
    pub async fn list(
        &self,
        resource: &'static Resource,
        options: &ListOptions,
    ) -> Result<Page, Status> {
        if resource.strategy.custom().is_some() && options.fields.needs_object_fields() {
            return self.list_converted(resource, options).await;
        }
        let mut page = self.list_stored(resource, options).await?;
        page.objects = self.convert_all(resource, page.objects).await?;
        Ok(page)
    }

    /// Lists with a field selector on the served version, whose fields the storage version may
    /// lack. Ignores `limit`, because objects can only be filtered after conversion.
    async fn list_converted(
        &self,
        resource: &'static Resource,
        options: &ListOptions,
    ) -> Result<Page, Status> {
        let unfiltered =
            ListOptions { fields: FieldSelector::default(), limit: 0, ..options.clone() };
        let mut page = self.list_stored(resource, &unfiltered).await?;
        page.objects = self.convert_all(resource, page.objects).await?;
        page.objects
            .retain(|object| object.matches_selectors(resource, &options.labels, &options.fields));
        Ok(page)
    }

    async fn list_stored(
        &self,
        resource: &'static Resource,
        options: &ListOptions,
    ) -> Result<Page, Status> {
        let prefix = keys::collection(resource, &options.namespace);
        let mut start = prefix.clone();
        let mut version = options.version;
        if !options.continue_token.is_empty() {
            let token = continue_token::decode(&options.continue_token, &prefix)?;
            start = token.start;
            version = token.revision.map_or(VersionMatch::Latest, VersionMatch::Exact);
        }
        match version {
            VersionMatch::Exact(revision) => {
                if revision > self.caches.current_revision() {
                    self.wait_for(revision).await?;
                }
                let cache = self.cache(resource)?;
                // A continue token must expire when its revision is compacted, even if no object
                // has changed, so use only a retained snapshot.
                let cached = if options.continue_token.is_empty() {
                    cache.snapshot_at(revision, self.caches.current_revision())
                } else {
                    cache.retained_snapshot(revision)
                };
                if let Some(snapshot) = cached {
                    self.check_readable(resource, &prefix)?;
                    return Ok(self.page(resource, options, &prefix, &start, &snapshot, revision));
                }
                return self.list_history(resource, options, &prefix, &start, revision).await;
            }
            VersionMatch::NotOlderThan(revision) => self.wait_for(revision.max(1)).await?,
            VersionMatch::Latest => {
                self.catch_up().await?;
            }
        }
        self.check_readable(resource, &prefix)?;
        let revision = self.caches.current_revision();
        // The snapshot may include changes after `revision`, and the list must match the revision
        // that it reports.
        let (snapshot, last_revision) = self.cache(resource)?.snapshot_and_revision();
        Ok(self.page(resource, options, &prefix, &start, &snapshot, revision.max(last_revision)))
    }

    /// Returns a page of a snapshot, and retains the snapshot if more pages follow.
    fn page(
        &self,
        resource: &'static Resource,
        options: &ListOptions,
        prefix: &str,
        start: &str,
        snapshot: &Snapshot,
        revision: i64,
    ) -> Page {
        let scope =
            WatchScope::for_request(resource, &options.namespace, &options.labels, &options.fields);
        let is_selected = |object: &&Arc<CachedObject>| {
            options.selects_all()
                || object.matches_selectors(resource, &options.labels, &options.fields)
        };
        let mut selected = snapshot
            .candidates(&scope, &options.labels, prefix, start)
            .filter(is_selected)
            .peekable();
        let limit = if options.limit == 0 { usize::MAX } else { options.limit };
        let mut page = Page {
            objects: selected.by_ref().take(limit).cloned().collect(),
            revision,
            ..Page::default()
        };
        let (Some(_), Some(cache)) = (selected.peek(), self.caches.get(resource)) else {
            return page;
        };
        let remaining_range =
            |start: &str| RemainingRange { prefix: prefix.to_owned(), start: start.to_owned() };
        let remaining = options.selects_all().then(|| {
            let cached_count = if start == cache.prefix {
                Some(snapshot.len())
            } else {
                cache.remaining_count(revision, &remaining_range(start))
            };
            cached_count
                .map_or_else(|| selected.count(), |cached_count| cached_count.saturating_sub(limit))
        });
        cache.retain_snapshot(
            revision,
            snapshot,
            page.next_key().map(|next| remaining_range(&next)).zip(remaining),
        );
        page.set_continue(prefix, remaining);
        page
    }

    /// Lists at a past revision from the store, reading only as much as the page needs.
    async fn list_history(
        &self,
        resource: &'static Resource,
        options: &ListOptions,
        prefix: &str,
        start: &str,
        revision: i64,
    ) -> Result<Page, Status> {
        let selects_all = options.selects_all();
        let mut page = Page { revision, ..Page::default() };
        let mut start_key = start.to_owned();
        loop {
            let batch_size = if selects_all {
                options.limit - page.objects.len().min(options.limit)
            } else {
                HISTORY_BATCH_SIZE
            };
            let request = pb::RangeRequest {
                key: Bytes::copy_from_slice(start_key.as_bytes()),
                range_end: keys::range_end(prefix),
                revision,
                limit: if options.limit == 0 {
                    0
                } else {
                    i64::try_from(batch_size).unwrap_or(i64::MAX)
                },
                ..pb::RangeRequest::default()
            };
            let response = match timed("list", resource, self.kv.range(request)).await {
                Ok(response) => response,
                // The partial page is discarded, so the list must resume at the start of the page.
                Err(error) => return Err(history_failure(&error, options, prefix, start)),
            };
            let read_count = i64::try_from(response.kvs.len()).unwrap_or(i64::MAX);
            for key_value in &response.kvs {
                let key = String::from_utf8_lossy(&key_value.key);
                self.encryption.load_seed(&key_value.value).await;
                let decoded = decode_object(
                    &self.encryption,
                    resource.stored(),
                    &key,
                    &key_value.value,
                    key_value.mod_revision,
                );
                let object = decoded.map_err(|error| unreadable_error(&key, &error.to_string()))?;
                if !object.matches_selectors(resource, &options.labels, &options.fields) {
                    continue;
                }
                if options.limit > 0 && page.objects.len() == options.limit {
                    page.set_continue(prefix, None);
                    return Ok(page);
                }
                page.objects.push(Arc::new(object));
            }
            match response.kvs.last() {
                Some(last_entry) if response.more => {
                    start_key = format!("{}\0", String::from_utf8_lossy(&last_entry.key));
                }
                _ => return Ok(page),
            }
            if selects_all {
                page.set_continue(prefix, usize::try_from(response.count - read_count).ok());
                return Ok(page);
            }
        }
    }
}

/// The list error for an object that cannot be decrypted or decoded.
fn unreadable_error(key: &str, message: &str) -> Status {
    Status::internal_error(format!("unable to transform key {key:?}: {message}"))
}

/// Maps a failed history read to a Status. After a compaction, it includes a token to continue from
/// the current state.
fn history_failure(
    error: &StoreError,
    options: &ListOptions,
    prefix: &str,
    start_key: &str,
) -> Status {
    let status = store_failure(error);
    if status.code != 410 || options.continue_token.is_empty() {
        return status;
    }
    let mut status = Status::expired(INCONSISTENT_CONTINUE);
    status.metadata =
        serde_json::json!({ "continue": continue_token::encode(prefix, start_key, None) });
    status
}

impl Page {
    /// The smallest key after the page's last object.
    fn next_key(&self) -> Option<String> {
        self.objects.last().map(|last_entry| format!("{}\0", last_entry.key))
    }

    /// Sets the continue token and remaining count on a page that is not the last.
    fn set_continue(&mut self, prefix: &str, remaining: Option<usize>) {
        if let Some(next) = self.next_key() {
            self.continue_token = continue_token::encode(prefix, &next, Some(self.revision));
            self.remaining = remaining;
        }
    }
}

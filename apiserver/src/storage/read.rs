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
    cache::{CachedObject, Interest, Remainder, ResourceCache, Snapshot, decode_object},
    metrics::store::timed,
};

/// How long a read waits for this member to catch up.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(3);

/// The `resourceVersion` semantics of a list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VersionMatch {
    /// A consistent read of the latest state.
    #[default]
    Newest,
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
const HISTORY_CHUNK: usize = 500;

impl Storage {
    fn cache(&self, resource: &Resource) -> Result<Arc<ResourceCache>, Status> {
        let missing =
            || Status::internal_error(format!("resource {} is not stored", resource.key.plural));
        self.caches.of(resource).ok_or_else(missing)
    }

    /// Waits for the initial cache sync. Until then, neither objects nor the policies that
    /// constrain them are available.
    ///
    /// # Errors
    /// 429, as in kube-apiserver, which clients retry automatically.
    pub async fn filled(&self) -> Result<(), Status> {
        if self.caches.current_revision() > 0 {
            return Ok(());
        }
        let mut seen = self.caches.revision();
        match tokio::time::timeout(CATCH_UP_DEADLINE, seen.wait_for(|seen| *seen > 0)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Status::too_many_requests("storage is (re)initializing", 1)),
        }
    }

    /// Waits until the cache includes every write that any member has acknowledged.
    pub async fn catch_up(&self) -> Result<i64, Status> {
        // Safe to retry: there are no side effects yet, and a leader change completes within a
        // second.
        let again = |status: Status| status.with_retry_after(1);
        let unreachable =
            || again(Status::service_unavailable("the store has no leader or is not responding"));
        let mut cut_off = self.cut_off.clone();
        let revision = tokio::select! {
            result = tokio::time::timeout(CATCH_UP_DEADLINE, self.kv.read_index()) => {
                result.map_err(|_| unreachable())?.map_err(|error| again(store_failure(&error)))?
            }
            _ = cut_off.wait_for(|cut_off| *cut_off) => return Err(unreachable()),
        };
        self.wait_for(revision).await?;
        Ok(revision)
    }

    /// Waits until the cache has reached a revision.
    pub async fn wait_for(&self, revision: i64) -> Result<(), Status> {
        let mut seen = self.caches.revision();
        let wait =
            tokio::time::timeout(CATCH_UP_DEADLINE, seen.wait_for(|seen| *seen >= revision)).await;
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
        self.serve_uncached(resource, object).await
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
        cache.get(&key).ok_or_else(|| match cache.unreadable(&key) {
            Some(why) => Status::internal_error(why),
            None => Status::not_found(resource.key.group, resource.key.plural, name),
        })
    }

    /// Fails if any object under `prefix` cannot be decrypted or decoded.
    pub fn all_readable(&self, resource: &Resource, prefix: &str) -> Result<(), Status> {
        match self.cache(resource)?.first_unreadable(prefix) {
            Some((key, why)) => Err(unreadable(&key, &why)),
            None => Ok(()),
        }
    }

    /// Returns one page of a list, in the served version.
    pub async fn list(
        &self,
        resource: &'static Resource,
        options: &ListOptions,
    ) -> Result<Page, Status> {
        if resource.strategy.custom().is_some() && options.fields.looks_inside() {
            return self.list_converted(resource, options).await;
        }
        let mut page = self.list_stored(resource, options).await?;
        page.objects = self.serve_all(resource, page.objects).await?;
        Ok(page)
    }

    /// Lists with a field selector on the served version, whose fields the storage version may
    /// lack. Ignores `limit`, because objects can only be filtered after conversion.
    async fn list_converted(
        &self,
        resource: &'static Resource,
        options: &ListOptions,
    ) -> Result<Page, Status> {
        let wider = ListOptions { fields: FieldSelector::default(), limit: 0, ..options.clone() };
        let mut page = self.list_stored(resource, &wider).await?;
        page.objects = self.serve_all(resource, page.objects).await?;
        page.objects.retain(|object| object.selected(resource, &options.labels, &options.fields));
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
            version = token.revision.map_or(VersionMatch::Newest, VersionMatch::Exact);
        }
        match version {
            VersionMatch::Exact(revision) => {
                if revision > self.caches.current_revision() {
                    self.wait_for(revision).await?;
                }
                let cache = self.cache(resource)?;
                // A continue token must expire when its revision is compacted, even if no object
                // has changed, so use only a retained snapshot.
                let known = if options.continue_token.is_empty() {
                    cache.snapshot_at(revision, self.caches.current_revision())
                } else {
                    cache.kept(revision)
                };
                if let Some(snapshot) = known {
                    self.all_readable(resource, &prefix)?;
                    return Ok(self.page(resource, options, &prefix, &start, &snapshot, revision));
                }
                return self.list_history(resource, options, &prefix, &start, revision).await;
            }
            VersionMatch::NotOlderThan(revision) => self.wait_for(revision.max(1)).await?,
            VersionMatch::Newest => {
                self.catch_up().await?;
            }
        }
        self.all_readable(resource, &prefix)?;
        let revision = self.caches.current_revision();
        // The snapshot may include changes after `revision`, and the list must match the revision
        // that it reports.
        let (snapshot, last) = self.cache(resource)?.snapshot_and_revision();
        Ok(self.page(resource, options, &prefix, &start, &snapshot, revision.max(last)))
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
        let interest = Interest::of(resource, &options.namespace, &options.labels, &options.fields);
        let is_selected = |object: &&Arc<CachedObject>| {
            options.selects_all() || object.selected(resource, &options.labels, &options.fields)
        };
        let mut selected = snapshot
            .candidates(&interest, &options.labels, prefix, start)
            .filter(is_selected)
            .peekable();
        let limit = if options.limit == 0 { usize::MAX } else { options.limit };
        let mut page = Page {
            objects: selected.by_ref().take(limit).cloned().collect(),
            revision,
            ..Page::default()
        };
        let (Some(_), Some(cache)) = (selected.peek(), self.caches.of(resource)) else {
            return page;
        };
        let rest = |start: &str| Remainder { prefix: prefix.to_owned(), start: start.to_owned() };
        let remaining = options.selects_all().then(|| {
            let counted = if start == cache.prefix {
                Some(snapshot.len())
            } else {
                cache.counted(revision, &rest(start))
            };
            counted.map_or_else(|| selected.count(), |counted| counted.saturating_sub(limit))
        });
        cache.keep(revision, snapshot, page.next_key().map(|next| rest(&next)).zip(remaining));
        page.finish(prefix, remaining);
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
        let unselected = options.selects_all();
        let mut page = Page { revision, ..Page::default() };
        let mut from = start.to_owned();
        loop {
            let wanted = if unselected {
                options.limit - page.objects.len().min(options.limit)
            } else {
                HISTORY_CHUNK
            };
            let request = pb::RangeRequest {
                key: Bytes::copy_from_slice(from.as_bytes()),
                range_end: keys::range_end(prefix),
                revision,
                limit: if options.limit == 0 {
                    0
                } else {
                    i64::try_from(wanted).unwrap_or(i64::MAX)
                },
                ..pb::RangeRequest::default()
            };
            let answer = match timed("list", resource, self.kv.range(request)).await {
                Ok(answer) => answer,
                // The partial page is discarded, so the list must resume at the start of the page.
                Err(error) => return Err(history_failure(&error, options, prefix, start)),
            };
            let read = i64::try_from(answer.kvs.len()).unwrap_or(i64::MAX);
            for pair in &answer.kvs {
                let key = String::from_utf8_lossy(&pair.key);
                self.encryption.unlock(&pair.value).await;
                let decoded = decode_object(
                    &self.encryption,
                    resource.stored(),
                    &key,
                    &pair.value,
                    pair.mod_revision,
                );
                let object = decoded.map_err(|error| unreadable(&key, &error.to_string()))?;
                if !object.selected(resource, &options.labels, &options.fields) {
                    continue;
                }
                if options.limit > 0 && page.objects.len() == options.limit {
                    page.finish(prefix, None);
                    return Ok(page);
                }
                page.objects.push(Arc::new(object));
            }
            match answer.kvs.last() {
                Some(last) if answer.more => {
                    from = format!("{}\0", String::from_utf8_lossy(&last.key))
                }
                _ => return Ok(page),
            }
            if unselected {
                page.finish(prefix, usize::try_from(answer.count - read).ok());
                return Ok(page);
            }
        }
    }
}

/// The list error for an object that cannot be decrypted or decoded.
fn unreadable(key: &str, why: &str) -> Status {
    Status::internal_error(format!("unable to transform key {key:?}: {why}"))
}

/// Maps a failed history read to a Status. After a compaction, it includes a token to continue from
/// the current state.
fn history_failure(error: &StoreError, options: &ListOptions, prefix: &str, from: &str) -> Status {
    let status = store_failure(error);
    if status.code != 410 || options.continue_token.is_empty() {
        return status;
    }
    let mut status = Status::expired(INCONSISTENT_CONTINUE);
    status.metadata = serde_json::json!({ "continue": continue_token::encode(prefix, from, None) });
    status
}

impl Page {
    /// The smallest key after the page's last object.
    fn next_key(&self) -> Option<String> {
        self.objects.last().map(|last| format!("{}\0", last.key))
    }

    /// Sets the continue token and remaining count on a page that is not the last.
    fn finish(&mut self, prefix: &str, remaining: Option<usize>) {
        if let Some(next) = self.next_key() {
            self.continue_token = continue_token::encode(prefix, &next, Some(self.revision));
            self.remaining = remaining;
        }
    }
}

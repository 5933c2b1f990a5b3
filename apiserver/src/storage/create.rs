//! Object creation: each object is created once, even if the store's response is lost.

use std::time::Duration;

use bytes::Bytes;
use kontiki_api::{object::meta, registry::Resource, status::Status};
use kontiki_proto::{etcdserverpb as pb, mvccpb};
use serde_json::Value;

use super::{
    Condition, Guard, Quota, Storage, Written,
    guard::{read_conflicts_on_failure, refusals},
    keys, store_failure, unknown_outcome,
    write::{encode, first_pair, is_absent, pair, put, revision_of},
};
use crate::metrics::store::timed;

/// Timeout for resolving a create with an unknown outcome. A new leader is normally elected within
/// a second.
const OUTCOME_DEADLINE: Duration = Duration::from_secs(5);
/// Average retry delay while the store has no leader.
const PAUSE: Duration = Duration::from_millis(50);

/// An encoded object, ready to be created.
pub struct NewObject {
    key: String,
    name: String,
    uid: String,
    served: Bytes,
    stored: Bytes,
}

impl NewObject {
    /// Decodes the object in its served version.
    #[must_use]
    pub fn value(&self) -> Value {
        serde_json::from_slice(&self.served).unwrap_or_default()
    }
}

/// The result of a create transaction.
enum CreateOutcome {
    /// Committed at this revision.
    Created(i64),
    /// A comparison failed.
    Refused(pb::TxnResponse),
}

impl Storage {
    /// Encodes an object for creation, in its served and storage versions.
    pub async fn prepare(&self, resource: &Resource, object: Value) -> Result<NewObject, Status> {
        let name = meta::name(&object).to_owned();
        let uid = meta::uid(&object).to_owned();
        let key = keys::object(resource, meta::namespace(&object), &name);
        let (served, stored) = self.both_bytes(resource, object).await?;
        Ok(NewObject { key, name, uid, served, stored })
    }

    /// Creates an object that must not exist yet. Returns `None` if one of the `holds` conditions
    /// fails.
    pub async fn create(
        &self,
        resource: &Resource,
        object: &NewObject,
        guard: &Guard,
        holds: &[Condition],
    ) -> Result<Option<Written>, Status> {
        let NewObject { key, name, uid, served, stored } = object;
        let stored = self.seal(resource, key, stored.clone())?;
        let mut request =
            pb::TxnRequest { compare: vec![is_absent(key)], ..pb::TxnRequest::default() };
        request.success.push(put(key, stored, self.lease(resource).await?));
        self.add_guard(&mut request, guard)?;
        request.compare.extend(holds.iter().map(Condition::compare));
        read_conflicts_on_failure(&mut request, key, guard);
        let answer = match self.insert(resource, key, uid, request).await? {
            CreateOutcome::Created(revision) => {
                return encode(served, revision).map(Written::Stored).map(Some);
            }
            CreateOutcome::Refused(answer) => answer,
        };
        match first_pair(&answer) {
            Some(found) => {
                let found = self.current(resource, key, &found).await;
                Err(taken(
                    resource,
                    name,
                    found.is_ok_and(|found| meta::is_deleting(&found.object.value())),
                ))
            }
            None if answer.responses.iter().any(|response| pair(response).is_some()) => {
                Ok(Some(Written::Taken(refusals(&answer, guard))))
            }
            None => Ok(None),
        }
    }

    /// Commits a create transaction. Retries once if the first attempt was lost, for example during
    /// a leader change.
    async fn insert(
        &self,
        resource: &Resource,
        key: &str,
        uid: &str,
        request: pb::TxnRequest,
    ) -> Result<CreateOutcome, Status> {
        let before = self.caches.current_revision();
        let quota = Quota::of_key(key);
        let error = match timed("create", resource, self.txn(request.clone(), quota)).await {
            Ok(answer) => return Ok(CreateOutcome::of(answer)),
            Err(error) if error.is_undecided() => error,
            Err(error) => return Err(store_failure(&error)),
        };
        match self.created_at(resource, key, uid, before).await {
            Some(Some(revision)) => return Ok(CreateOutcome::Created(revision)),
            Some(None) => {}
            None => return Err(unknown_outcome(&error)),
        }
        match timed("create", resource, self.txn(request, quota)).await {
            Ok(answer) => match first_pair(&answer) {
                // The first attempt was committed late.
                Some(pair) if self.is(resource, key, &pair, uid).await => {
                    Ok(CreateOutcome::Created(pair.create_revision))
                }
                _ => Ok(CreateOutcome::of(answer)),
            },
            Err(error) => match self.created_at(resource, key, uid, before).await {
                Some(Some(revision)) => Ok(CreateOutcome::Created(revision)),
                _ => Err(unknown_outcome(&error)),
            },
        }
    }

    /// Resolves a create with an unknown outcome. Returns its revision, `Some(None)` if it was not
    /// committed, or `None` if the outcome is still unknown. Searches the key's history after
    /// revision `before` for the UID, because a blind retry could resurrect an object that another
    /// client has since deleted.
    async fn created_at(
        &self,
        resource: &Resource,
        key: &str,
        uid: &str,
        before: i64,
    ) -> Option<Option<i64>> {
        if *self.cut_off.borrow() {
            return None;
        }
        let look = async {
            let now = loop {
                match self.kv.read_index().await {
                    Ok(now) => break now,
                    Err(_) => tokio::time::sleep(PAUSE.mul_f64(rand::random_range(0.5..1.5))).await,
                }
            };
            let key_bytes = Bytes::copy_from_slice(key.as_bytes());
            let start_revision = before + 1;
            let request = pb::WatchCreateRequest {
                key: key_bytes,
                start_revision,
                progress_notify: true,
                ..Default::default()
            };
            let mut reached = before;
            let mut history = self.kv.watch(request).await.ok()?;
            while reached < now {
                let response = history.recv().await.filter(|response| !response.canceled)?;
                for pair in response
                    .events
                    .iter()
                    .filter_map(|event| event.kv.as_ref())
                    .filter(|pair| !pair.value.is_empty())
                {
                    if self.is(resource, key, pair, uid).await {
                        return Some(Some(pair.mod_revision));
                    }
                }
                reached = response
                    .header
                    .filter(|_| !response.created)
                    .map_or(reached, |header| header.revision);
            }
            Some(None)
        };
        tokio::time::timeout(OUTCOME_DEADLINE, look).await.ok()?
    }

    /// Whether a stored value is the object with this UID.
    async fn is(&self, resource: &Resource, key: &str, pair: &mvccpb::KeyValue, uid: &str) -> bool {
        self.current(resource, key, pair).await.is_ok_and(|found| found.object.uid() == uid)
    }
}

/// Builds the `AlreadyExists` error, noting whether the existing object is being deleted.
#[must_use]
pub fn taken(resource: &Resource, name: &str, is_deleting: bool) -> Status {
    let mut status = Status::already_exists(resource.key.group, resource.key.plural, name);
    if is_deleting {
        status.message.insert_str(0, "object is being deleted: ");
    }
    status
}

impl CreateOutcome {
    fn of(answer: pb::TxnResponse) -> Self {
        if answer.succeeded { Self::Created(revision_of(&answer)) } else { Self::Refused(answer) }
    }
}

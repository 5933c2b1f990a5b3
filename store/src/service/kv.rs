//! The store's operations on a running member: validates, authorizes and executes each request.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use wire_pb::proposal::Operation;

use super::handle::Handle;
use super::{propose, read_index};
use crate::auth::{Auth, Caller};
use crate::error::Error;
use crate::kv::{Kv, Leadership};
use crate::metrics::requests::RequestMetrics;
use crate::mvcc::check;
use crate::raft::engine::Indexes;
use crate::state::apply::Outcome;
use crate::state::shared::Encoded;
use crate::state::store::State;
use crate::watch::History;

fn alarm_text(alarm: &pb::AlarmMember) -> String {
    format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name())
}

fn mismatch() -> Error {
    Error::Internal("the result does not match the request".to_owned())
}

/// Authorizes before and after the read, so that a concurrently revoked permission cannot expose
/// data written after the revocation.
fn read_authorized<T>(
    state: &State,
    authorize: impl Fn(&Auth) -> Result<(), Error>,
    read: impl FnOnce() -> Result<T, Error>,
) -> Result<T, Error> {
    let before = state.auth();
    authorize(&before)?;
    let response = read()?;
    let after = state.auth();
    if !Arc::ptr_eq(&before, &after) {
        authorize(&after)?;
    }
    Ok(response)
}

impl Handle {
    pub(crate) fn request_metrics(&self) -> &RequestMetrics {
        &self.core.metrics.served
    }

    /// Returns the encoded range response, preceded by `prefix_bytes` reserved bytes, and the time
    /// at which a quorum confirmed the read index (`None` if no confirmation was needed).
    pub(crate) async fn range_encoded(
        &self,
        request: pb::RangeRequest,
        prefix_bytes: usize,
    ) -> Result<(Encoded, Option<Instant>), Error> {
        self.read_range(request, move |state, request| state.range_encoded(request, prefix_bytes))
            .await
    }

    async fn read_range<T: Send + 'static>(
        &self,
        request: pb::RangeRequest,
        read: impl FnOnce(&State, &pb::RangeRequest) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, Option<Instant>), Error> {
        check::range(&request)?;
        self.request_metrics().ranges.inc();
        let mut confirmed = None;
        if !request.serializable {
            self.check_not_learner()?;
            confirmed = read_index::wait(&self.core).await?;
        }
        self.check_not_corrupt()?;
        let caller = self.caller.clone();
        let is_small = State::is_small(&request);
        let read = move |state: &State| {
            read_authorized(
                state,
                |auth| auth.authorize_read(&caller, &request.key, &request.range_end),
                || read(state, &request),
            )
        };
        Ok((self.read(is_small, read).await?, confirmed))
    }
}

#[async_trait]
impl Kv for Handle {
    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.read_range(request, State::range).await.map(|(response, _)| response)
    }

    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        check::put(&request)?;
        match self.propose(Operation::Put(request)).await? {
            (Outcome::Put(response), header) => {
                Ok(pb::PutResponse { header: Some(header), ..response })
            }
            _ => Err(mismatch()),
        }
    }

    async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        check::delete_range(&request)?;
        match self.propose(Operation::DeleteRange(request)).await? {
            (Outcome::DeleteRange(response), header) => {
                Ok(pb::DeleteRangeResponse { header: Some(header), ..response })
            }
            _ => Err(mismatch()),
        }
    }

    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        check::txn(&request, self.core.options.txn_operations_max)?;
        self.request_metrics().transactions.inc();
        if check::is_read_only(&request) {
            if !check::is_serializable(&request) {
                read_index::wait(&self.core).await?;
            }
            self.check_not_corrupt()?;
            let caller = self.caller.clone();
            let read = move |state: &State| {
                read_authorized(
                    state,
                    |auth| auth.authorize_txn(&caller, &request),
                    || state.read_only_txn(&request),
                )
            };
            return self.read(false, read).await;
        }
        match self.propose(Operation::Txn(request)).await? {
            (Outcome::Txn(response), header) => {
                Ok(pb::TxnResponse { header: Some(header), ..response })
            }
            _ => Err(mismatch()),
        }
    }

    async fn txn_over_quota(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        if self.caller != Caller::Trusted || check::is_read_only(&request) {
            return self.txn(request).await;
        }
        check::txn(&request, self.core.options.txn_operations_max)?;
        self.request_metrics().transactions.inc();
        let applied = propose::submit_over_quota(&self.core, Operation::Txn(request)).await?;
        let header = pb::ResponseHeader {
            raft_term: applied.term,
            ..self.core.state.header(applied.revision)
        };
        match applied.result? {
            Outcome::Txn(response) => Ok(pb::TxnResponse { header: Some(header), ..response }),
            _ => Err(mismatch()),
        }
    }

    async fn compact(
        &self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        let physical = request.physical;
        let (_, header) = self.propose(Operation::Compact(request)).await?;
        if physical {
            let state = self.core.state.clone();
            let throttle = self.core.compaction_throttle();
            drop(crate::blocking::run(move || state.finish_compaction(&throttle)).await);
        }
        Ok(pb::CompactionResponse { header: Some(header) })
    }

    async fn watch(
        &self,
        request: pb::WatchCreateRequest,
    ) -> Result<mpsc::Receiver<pb::WatchResponse>, Error> {
        Ok(crate::watch::start(self.create_watch(request)?))
    }

    async fn lease_grant(
        &self,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Error> {
        // Choose the ID before proposing, so that every member applies the same one.
        let id = if request.id == 0 { rand::random_range(1..i64::MAX) } else { request.id };
        match self.propose(Operation::LeaseGrant(pb::LeaseGrantRequest { id, ..request })).await? {
            (Outcome::LeaseGrant(ttl), header) => {
                self.request_metrics().leases_granted.inc();
                self.core.metrics.lease_ttl.observe(Duration::from_secs(ttl.unsigned_abs()));
                Ok(pb::LeaseGrantResponse { header: Some(header), id, ttl, error: String::new() })
            }
            _ => Err(mismatch()),
        }
    }

    async fn lease_revoke(
        &self,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Error> {
        let (_, header) = self
            .propose(Operation::LeaseRevoke(wire_pb::LeaseRevoke { id: request.id, granted: 0 }))
            .await?;
        self.request_metrics().leases_revoked.inc();
        Ok(pb::LeaseRevokeResponse { header: Some(header) })
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.may_renew_lease(id)?;
        let time = self.lease_time(id, true).await?;
        self.request_metrics().leases_renewed.inc_by(u64::from(time.found));
        let header = self.core.state.header(self.revision());
        // As in etcd, a missing lease returns a TTL of 0 rather than an error.
        Ok(pb::LeaseKeepAliveResponse { header: Some(header), id, ttl: time.granted_seconds })
    }

    async fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        let time = self.lease_time(request.id, false).await?;
        self.check_authenticated()?;
        let header = Some(self.core.state.header(self.revision()));
        let id = request.id;
        if !time.found {
            return Ok(pb::LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() });
        }
        let keys: Vec<_> = if request.keys {
            read_index::wait(&self.core).await?;
            self.core
                .state
                .lease(id)
                .map(|lease| lease.keys.into_iter().collect())
                .unwrap_or_default()
        } else {
            vec![]
        };
        // Authorize the keys that are returned: a lagging member may have lacked some before the
        // wait.
        self.may_see_lease(|| keys.iter().cloned())?;
        Ok(pb::LeaseTimeToLiveResponse {
            header,
            id,
            ttl: time.remaining_seconds,
            granted_ttl: time.granted_seconds,
            keys,
        })
    }

    async fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, Error> {
        read_index::wait(&self.core).await?;
        let mut leases = self.core.state.leases();
        let keys = |id| self.core.state.lease(id).map(|lease| lease.keys).unwrap_or_default();
        leases.iter().try_for_each(|((id, _), ..)| self.may_see_lease(|| keys(*id)))?;
        // Sort by grant index, oldest lease first.
        leases.sort_by_key(|((_, granted), ..)| *granted);
        let leases = leases.into_iter().map(|((id, _), ..)| pb::LeaseStatus { id }).collect();
        Ok(pb::LeaseLeasesResponse {
            header: Some(self.core.state.header(self.revision())),
            leases,
        })
    }

    async fn member_list(&self) -> Result<pb::MemberListResponse, Error> {
        Ok(pb::MemberListResponse { header: Some(self.header(0)), members: self.members() })
    }

    async fn status(&self) -> Result<pb::StatusResponse, Error> {
        let Indexes { last, applied, .. } = self.core.raft()?.indexes();
        let leadership = *self.core.leadership.borrow();
        let (size, used) = self.sizes().await?;
        let mut errors =
            if leadership.leader_id.is_none() { vec![Error::NoLeader.to_string()] } else { vec![] };
        errors.extend(
            crate::state::cluster::alarms(&self.core.state.alarms()).iter().map(alarm_text),
        );
        Ok(pb::StatusResponse {
            header: Some(self.core.state.header(self.revision())),
            version: crate::ETCD_VERSION.to_owned(),
            db_size: size,
            leader: leadership.leader_id.unwrap_or(0),
            raft_index: last,
            raft_term: leadership.term,
            raft_applied_index: applied,
            errors,
            db_size_in_use: used,
            is_learner: self.is_learner(),
            storage_version: format!("{}.0", crate::API_VERSION),
            db_size_quota: self.core.options.quota_bytes.cast_signed(),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        })
    }

    async fn read_index(&self) -> Result<i64, Error> {
        read_index::wait(&self.core).await?;
        Ok(self.revision())
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.core.leadership.subscribe()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use wire_pb::auth_change::Change;

    use super::*;
    use crate::auth::ROOT;
    use crate::state::tests::TestState;

    #[test]
    fn permission_revoked_during_read_denies_the_read() {
        let mut store = TestState::new();
        let state = store.state.clone().unwrap();
        let change = |change| Operation::Auth(wire_pb::AuthChange { change: Some(change) });
        let user = |name: &str| {
            change(Change::UserAdd(pb::AuthUserAddRequest {
                name: name.into(),
                ..Default::default()
            }))
        };
        let grant = |user: &str, role: &str| {
            change(Change::UserGrantRole(pb::AuthUserGrantRoleRequest {
                user: user.into(),
                role: role.into(),
            }))
        };
        let perm = kontiki_proto::authpb::Permission { key: "k".into(), ..Default::default() };
        let permission =
            pb::AuthRoleGrantPermissionRequest { name: "reader".into(), perm: Some(perm) };
        let role = pb::AuthRoleAddRequest { name: "reader".into() };
        let role = change(Change::RoleAdd(role));
        let permission = change(Change::RoleGrant(permission));
        let enable = change(Change::Enable(pb::AuthEnableRequest {}));
        let results = store.apply(&[
            user(ROOT),
            user("u"),
            role,
            permission,
            grant(ROOT, ROOT),
            grant("u", "reader"),
            enable,
        ]);
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        let caller = Caller::User { name: "u".into(), revision: None };
        let authorize = |auth: &Auth| auth.authorize_read(&caller, &"k".into(), &"".into());
        assert_eq!(read_authorized(&state, authorize, || Ok(())), Ok(()));
        let revoke = pb::AuthUserRevokeRoleRequest { name: "u".into(), role: "reader".into() };
        let revoke_during_read = || {
            assert_eq!(store.apply(&[change(Change::UserRevokeRole(revoke))]).len(), 1);
            Ok(())
        };
        assert_eq!(
            read_authorized(&state, authorize, revoke_during_read),
            Err(Error::PermissionDenied)
        );
    }
}

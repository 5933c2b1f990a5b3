//! Key permissions: which user may read or write which key ranges.

use bytes::Bytes;
use kontiki_proto::authpb;
use kontiki_proto::authpb::permission::Type;
use kontiki_proto::etcdserverpb::{self as pb, request_op::Request};

use super::{Auth, Caller, ROOT, User};
use crate::error::Error;

/// A half-open key range, optionally without an upper bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interval {
    start: Bytes,
    end: Option<Bytes>,
}

impl Interval {
    /// Follows etcd's convention: an empty `range_end` means a single key, and `\0` means no upper
    /// bound.
    #[must_use]
    pub fn new(key: &Bytes, range_end: &Bytes) -> Self {
        let end = match range_end.as_ref() {
            // The range of a single key ends at its immediate successor.
            [] => Some([key.as_ref(), b"\0"].concat().into()),
            [0] => None,
            _ => Some(range_end.clone()),
        };
        Self { start: key.clone(), end }
    }

    /// Whether the range is valid in a permission: neither the key nor the range is empty.
    #[must_use]
    pub fn is_valid(key: &Bytes, range_end: &Bytes) -> bool {
        let interval = Self::new(key, range_end);
        !key.is_empty() && interval.end.is_none_or(|end| interval.start < end)
    }
}

/// Whether the union of the `granted` ranges covers the `requested` range.
fn is_covered(mut granted: Vec<Interval>, requested: &Interval) -> bool {
    granted.sort_by(|left, right| left.start.cmp(&right.start));
    let mut covered_until = requested.start.clone();
    for interval in granted {
        if interval.start > covered_until {
            break;
        }
        match (interval.end, &requested.end) {
            (None, _) => return true,
            (Some(end), Some(requested)) if end >= *requested => return true,
            (Some(end), _) => covered_until = covered_until.max(end),
        }
    }
    false
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

impl Auth {
    fn check_range(
        &self,
        user: Option<&User>,
        access: Access,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), Error> {
        let Some(user) = user.filter(|user| !user.roles.contains(ROOT)) else {
            return Ok(());
        };
        let allows = |permission: &&authpb::Permission| match Type::try_from(permission.perm_type) {
            Ok(Type::Read) => access == Access::Read,
            Ok(Type::Write) => access == Access::Write,
            Ok(Type::Readwrite) => true,
            Err(_) => false,
        };
        let permissions =
            user.roles.iter().filter_map(|role| self.roles.get(role)).flatten().filter(allows);
        let granted = permissions
            .map(|permission| Interval::new(&permission.key, &permission.range_end))
            .collect();
        if is_covered(granted, &Interval::new(key, range_end)) {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    /// Whether a caller may read keys.
    pub fn authorize_read(
        &self,
        caller: &Caller,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), Error> {
        self.check_range(self.user(caller)?, Access::Read, key, range_end)
    }

    /// Whether a caller may write one key.
    pub fn authorize_write(&self, caller: &Caller, key: &Bytes) -> Result<(), Error> {
        self.check_range(self.user(caller)?, Access::Write, key, &Bytes::new())
    }

    /// Authorizes a put. `prev_kv` also requires read access.
    pub fn authorize_put(&self, caller: &Caller, request: &pb::PutRequest) -> Result<(), Error> {
        self.authorize_write(caller, &request.key)?;
        if request.prev_kv {
            self.authorize_read(caller, &request.key, &Bytes::new())
        } else {
            Ok(())
        }
    }

    /// Authorizes a delete. `prev_kv` also requires read access.
    pub fn authorize_delete(
        &self,
        caller: &Caller,
        request: &pb::DeleteRangeRequest,
    ) -> Result<(), Error> {
        self.check_range(self.user(caller)?, Access::Write, &request.key, &request.range_end)?;
        if request.prev_kv {
            self.authorize_read(caller, &request.key, &request.range_end)
        } else {
            Ok(())
        }
    }

    /// Authorizes a transaction's comparisons and both of its branches.
    pub fn authorize_txn(&self, caller: &Caller, request: &pb::TxnRequest) -> Result<(), Error> {
        if self.user(caller)?.is_none() {
            return Ok(());
        }
        for condition in &request.compare {
            self.authorize_read(caller, &condition.key, &condition.range_end)?;
        }
        for operation in request.success.iter().chain(&request.failure) {
            match &operation.request {
                Some(Request::RequestRange(nested)) => {
                    self.authorize_read(caller, &nested.key, &nested.range_end)?;
                }
                Some(Request::RequestPut(nested)) => self.authorize_put(caller, nested)?,
                Some(Request::RequestDeleteRange(nested)) => {
                    self.authorize_delete(caller, nested)?;
                }
                Some(Request::RequestTxn(nested)) => self.authorize_txn(caller, nested)?,
                None => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auth(permissions: &[(Type, &'static str, &'static str)]) -> Auth {
        let mut auth = Auth { enabled: true, ..Auth::default() };
        let permission =
            |(kind, key, end): &(Type, &'static str, &'static str)| authpb::Permission {
                perm_type: *kind as i32,
                key: (*key).into(),
                range_end: (*end).into(),
            };
        auth.roles.insert("r".into(), permissions.iter().map(permission).collect());
        auth.users.insert("u".into(), User { roles: ["r".to_owned()].into(), ..User::default() });
        auth.users
            .insert("root".into(), User { roles: [ROOT.to_owned()].into(), ..User::default() });
        auth
    }

    fn caller(name: &str) -> Caller {
        Caller::User { name: name.into(), revision: None }
    }

    #[test]
    fn read_requires_permissions_covering_the_whole_key_range() {
        let check = |permissions: &[(Type, &'static str, &'static str)],
                     key: &'static str,
                     end: &'static str,
                     allowed: bool| {
            let result = auth(permissions).authorize_read(&caller("u"), &key.into(), &end.into());
            assert_eq!(result.is_ok(), allowed, "{permissions:?} for {key}..{end}");
        };
        check(&[(Type::Read, "a", "")], "a", "", true);
        check(&[(Type::Read, "a", "")], "aa", "", false);
        check(&[(Type::Write, "a", "")], "a", "", false);
        check(&[(Type::Readwrite, "a", "c")], "b", "", true);
        check(&[(Type::Read, "a", "c")], "a", "c", true);
        check(&[(Type::Read, "a", "c")], "a", "d", false);
        check(&[(Type::Read, "a", "b"), (Type::Read, "b", "d")], "a", "d", true);
        check(&[(Type::Read, "a", "b"), (Type::Read, "c", "d")], "a", "d", false);
        check(&[(Type::Read, "a", "\0")], "b", "\0", true);
        check(&[(Type::Read, "a", "z")], "b", "\0", false);
        check(&[], "a", "", false);
    }

    #[test]
    fn identity_checks_are_independent_of_key_permission_checks() {
        let auth = auth(&[]);
        let read = |caller: &Caller| auth.authorize_read(caller, &"k".into(), &"".into());
        let old = Caller::User { name: ROOT.into(), revision: Some(0) };
        assert_eq!(
            (read(&old), auth.check_admin(&old.without_revision())),
            (Err(Error::AuthOldRevision), Ok(()))
        );
        let unknown_user = caller("nobody");
        assert_eq!(
            (read(&unknown_user), auth.check_admin(&unknown_user)),
            (Err(Error::PermissionDenied), Err(Error::UserNotFound))
        );
        assert_eq!(
            (auth.check_authenticated(&old), auth.check_authenticated(&Caller::Anonymous)),
            (Ok(()), Err(Error::UserEmpty))
        );
    }

    #[test]
    fn transaction_requires_permissions_for_both_branches() {
        let auth = auth(&[(Type::Read, "a", ""), (Type::Write, "b", "")]);
        let operation = |request| pb::RequestOp { request: Some(request) };
        let put = |key: &'static str, prev_kv| {
            operation(Request::RequestPut(pb::PutRequest {
                key: key.into(),
                prev_kv,
                ..Default::default()
            }))
        };
        let check = |failure: pb::RequestOp, allowed: bool| {
            let request = pb::TxnRequest { failure: vec![failure], ..Default::default() };
            assert_eq!(auth.authorize_txn(&caller("u"), &request).is_ok(), allowed, "{request:?}");
            assert!(auth.authorize_txn(&caller("root"), &request).is_ok());
        };
        check(put("b", false), true);
        check(put("b", true), false);
        check(put("a", false), false);
        check(
            operation(Request::RequestRange(pb::RangeRequest {
                key: "a".into(),
                ..Default::default()
            })),
            true,
        );
        check(
            operation(Request::RequestRange(pb::RangeRequest {
                key: "b".into(),
                ..Default::default()
            })),
            false,
        );
    }

    #[test]
    fn unknown_permission_type_grants_no_access() {
        let mut auth = auth(&[]);
        auth.roles.insert(
            "r".into(),
            vec![authpb::Permission { perm_type: 3, key: "a".into(), range_end: "".into() }],
        );
        assert_eq!(
            auth.authorize_read(&caller("u"), &"a".into(), &"".into()),
            Err(Error::PermissionDenied)
        );
        assert_eq!(auth.authorize_write(&caller("u"), &"a".into()), Err(Error::PermissionDenied));
    }
}

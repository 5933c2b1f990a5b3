//! The store's errors.
//!
//! Clients distinguish errors by gRPC code and message, so both match etcd's exactly.

use tonic::{Code, Status};

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The key of a request is empty.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// `ignore_value` or `ignore_lease` on a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// `ignore_value` together with a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// `ignore_lease` together with a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// More operations than a transaction may hold.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// One transaction writes a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// An unknown sort order or target.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// The revision is older than the compact revision.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// No such lease.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// A lease with this identifier exists.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The TTL exceeds etcd's maximum.
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// The request exceeds the size that fits into one proposal.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// Too many proposals are waiting.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// No leader is known.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// This member is not the leader.
    #[error("etcdserver: not leader")]
    NotLeader,
    /// The leader changed while the request waited; whether it took effect is unknown.
    #[error("etcdserver: leader changed")]
    LeaderChanged,
    /// The request took too long; whether it took effect is unknown.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// The leader failed while the request was in flight; whether it took effect is unknown.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    TimeoutLeaderFailure,
    /// The connection to the leader was lost while the request was in flight; whether it took
    /// effect is unknown.
    #[error("etcdserver: request timed out, possibly due to connection lost")]
    TimeoutConnectionLost,
    /// This member could not catch up in time.
    #[error("etcdserver: request timed out, waiting for the applied index took too long")]
    TimeoutWaitAppliedIndex,
    /// The member is shutting down.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// Stored data fails its checks.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// No such member.
    #[error("etcdserver: member not found")]
    MemberNotFound,
    /// Another member has one of these peer URLs.
    #[error("etcdserver: Peer URLs already exists")]
    PeerUrlExists,
    /// The peer URLs are malformed.
    #[error("etcdserver: given member URLs are invalid")]
    MemberBadUrls,
    /// The membership change would leave too few started members.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    MemberNotEnoughStarted,
    /// The member to promote is already a voter.
    #[error("etcdserver: can only promote a learner member")]
    MemberNotLearner,
    /// The learner to promote is too far behind the leader.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The cluster already has the maximum number of learners.
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// The membership change is unsafe while members are unreachable.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    /// Leadership can be transferred only to a voter.
    #[error("etcdserver: bad leader transferee")]
    BadLeaderTransferee,
    /// Learners do not serve this RPC.
    #[error("etcdserver: rpc not supported for learner")]
    NotSupportedForLearner,
    /// This member is no longer part of the cluster.
    #[error("the member has been permanently removed from the cluster")]
    MemberRemoved,
    /// The storage quota is exhausted.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// The downgrade target is not of the form MAJOR.MINOR.
    #[error("etcdserver: wrong downgrade target version format")]
    WrongDowngradeVersionFormat,
    /// The cluster cannot be downgraded to the target version.
    #[error("etcdserver: invalid downgrade target version")]
    InvalidDowngradeTargetVersion,
    /// There is no downgrade to cancel.
    #[error("etcdserver: no inflight downgrade job")]
    NoInflightDowngrade,
    /// The request requires authentication to be enabled.
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    /// Enabling authentication requires a user `root`.
    #[error("etcdserver: root user does not exist")]
    RootUserNotExist,
    /// Enabling authentication requires the user `root` to have the role `root`.
    #[error("etcdserver: root user does not have root role")]
    RootRoleNotExist,
    /// A user of this name exists.
    #[error("etcdserver: user name already exists")]
    UserAlreadyExist,
    /// The user name is empty, or the request has no credentials.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// No such user.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A role of this name exists.
    #[error("etcdserver: role name already exists")]
    RoleAlreadyExist,
    /// No such role.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The request has an empty role name.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// A wrong name or password.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    /// The user can authenticate only by certificate.
    #[error("auth: authentication failed, password was given for no password user")]
    NoPasswordUser,
    /// A permission is missing from the request.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The user lacks the required permission.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The user does not have this role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have this permission.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// The token is unknown or has expired.
    #[error("etcdserver: invalid auth token")]
    InvalidAuthToken,
    /// The change would remove the `root` user or role while authentication is enabled, or grants
    /// an invalid key range.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthManagement,
    /// Permissions have changed since the token was issued.
    #[error("etcdserver: revision of auth store is old")]
    AuthOldRevision,
    /// An internal failure; the text is intended for the log.
    #[error("{0}")]
    Internal(String),
}

impl Error {
    /// The gRPC code that etcd sends with this error.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOps
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::RequestTooLarge
            | Self::MemberBadUrls
            | Self::WrongDowngradeVersionFormat
            | Self::InvalidDowngradeTargetVersion
            | Self::UserEmpty
            | Self::RoleEmpty
            | Self::AuthFailed
            | Self::PermissionNotGiven
            | Self::InvalidAuthManagement
            | Self::AuthOldRevision => Code::InvalidArgument,
            Self::PermissionDenied => Code::PermissionDenied,
            Self::InvalidAuthToken => Code::Unauthenticated,
            Self::Compacted | Self::FutureRevision | Self::LeaseTtlTooLarge => Code::OutOfRange,
            Self::LeaseNotFound | Self::MemberNotFound => Code::NotFound,
            Self::LeaseExists
            | Self::NotLeader
            | Self::AuthNotEnabled
            | Self::PeerUrlExists
            | Self::MemberNotEnoughStarted
            | Self::MemberNotLearner
            | Self::LearnerNotReady
            | Self::TooManyLearners
            | Self::BadLeaderTransferee
            | Self::NotSupportedForLearner
            | Self::MemberRemoved
            | Self::NoInflightDowngrade
            | Self::RootUserNotExist
            | Self::RootRoleNotExist
            | Self::UserAlreadyExist
            | Self::UserNotFound
            | Self::RoleAlreadyExist
            | Self::RoleNotFound
            | Self::RoleNotGranted
            | Self::PermissionNotGranted => Code::FailedPrecondition,
            Self::TooManyRequests | Self::NoSpace => Code::ResourceExhausted,
            Self::NoLeader
            | Self::LeaderChanged
            | Self::Timeout
            | Self::TimeoutLeaderFailure
            | Self::TimeoutConnectionLost
            | Self::TimeoutWaitAppliedIndex
            | Self::Unhealthy
            | Self::Stopped => Code::Unavailable,
            Self::Corrupt => Code::DataLoss,
            Self::NoPasswordUser => Code::Unknown,
            Self::Internal(_) => Code::Internal,
        }
    }

    /// Whether the request definitely had no effect and is safe to retry.
    #[must_use]
    pub fn certainly_not_applied(&self) -> bool {
        !matches!(
            self,
            Self::LeaderChanged
                | Self::Timeout
                | Self::TimeoutLeaderFailure
                | Self::TimeoutConnectionLost
                | Self::Stopped
                | Self::Internal(_)
        )
    }

    /// Whether the request's outcome is indeterminate and a retry may resolve it.
    #[must_use]
    pub fn is_indeterminate(&self) -> bool {
        matches!(
            self,
            Self::LeaderChanged
                | Self::Timeout
                | Self::TimeoutLeaderFailure
                | Self::TimeoutConnectionLost
        )
    }

    /// All errors without a payload, for looking up an error by its message.
    pub(crate) const UNIT_VARIANTS: [Self; 56] = [
        Self::EmptyKey,
        Self::KeyNotFound,
        Self::ValueProvided,
        Self::LeaseProvided,
        Self::TooManyOps,
        Self::DuplicateKey,
        Self::InvalidSortOption,
        Self::Compacted,
        Self::FutureRevision,
        Self::LeaseNotFound,
        Self::LeaseExists,
        Self::LeaseTtlTooLarge,
        Self::RequestTooLarge,
        Self::TooManyRequests,
        Self::NoLeader,
        Self::NotLeader,
        Self::LeaderChanged,
        Self::Timeout,
        Self::TimeoutLeaderFailure,
        Self::TimeoutConnectionLost,
        Self::TimeoutWaitAppliedIndex,
        Self::Stopped,
        Self::Corrupt,
        Self::MemberNotFound,
        Self::PeerUrlExists,
        Self::MemberBadUrls,
        Self::MemberNotEnoughStarted,
        Self::MemberNotLearner,
        Self::LearnerNotReady,
        Self::TooManyLearners,
        Self::Unhealthy,
        Self::BadLeaderTransferee,
        Self::NotSupportedForLearner,
        Self::MemberRemoved,
        Self::NoSpace,
        Self::WrongDowngradeVersionFormat,
        Self::InvalidDowngradeTargetVersion,
        Self::NoInflightDowngrade,
        Self::AuthNotEnabled,
        Self::RootUserNotExist,
        Self::RootRoleNotExist,
        Self::UserAlreadyExist,
        Self::UserEmpty,
        Self::UserNotFound,
        Self::RoleAlreadyExist,
        Self::RoleNotFound,
        Self::RoleEmpty,
        Self::AuthFailed,
        Self::NoPasswordUser,
        Self::PermissionNotGiven,
        Self::PermissionDenied,
        Self::RoleNotGranted,
        Self::PermissionNotGranted,
        Self::InvalidAuthToken,
        Self::InvalidAuthManagement,
        Self::AuthOldRevision,
    ];

    /// Reconstructs an error from the message that another member sent.
    pub(crate) fn from_message(message: &str) -> Self {
        Self::UNIT_VARIANTS
            .iter()
            .find(|variant| variant.to_string() == message)
            .cloned()
            .unwrap_or_else(|| Self::Internal(message.to_owned()))
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_round_trip_through_their_messages() {
        for error in Error::UNIT_VARIANTS {
            assert_eq!(Error::from_message(&error.to_string()), error);
        }
        assert_eq!(Error::from_message("else"), Error::Internal("else".to_owned()));
    }

    /// The codes and messages that etcd clients match on, in the order of [`Error::UNIT_VARIANTS`].
    const ETCD_STATUSES: [(Code, &str); 55] = [
        (Code::InvalidArgument, "etcdserver: key is not provided"),
        (Code::InvalidArgument, "etcdserver: key not found"),
        (Code::InvalidArgument, "etcdserver: value is provided"),
        (Code::InvalidArgument, "etcdserver: lease is provided"),
        (Code::InvalidArgument, "etcdserver: too many operations in txn request"),
        (Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        (Code::InvalidArgument, "etcdserver: invalid sort option"),
        (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
        (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
        (Code::NotFound, "etcdserver: requested lease not found"),
        (Code::FailedPrecondition, "etcdserver: lease already exists"),
        (Code::OutOfRange, "etcdserver: too large lease TTL"),
        (Code::InvalidArgument, "etcdserver: request is too large"),
        (Code::ResourceExhausted, "etcdserver: too many requests"),
        (Code::Unavailable, "etcdserver: no leader"),
        (Code::FailedPrecondition, "etcdserver: not leader"),
        (Code::Unavailable, "etcdserver: leader changed"),
        (Code::Unavailable, "etcdserver: request timed out"),
        (
            Code::Unavailable,
            "etcdserver: request timed out, possibly due to previous leader failure",
        ),
        (Code::Unavailable, "etcdserver: request timed out, possibly due to connection lost"),
        (
            Code::Unavailable,
            "etcdserver: request timed out, waiting for the applied index took too long",
        ),
        (Code::Unavailable, "etcdserver: server stopped"),
        (Code::DataLoss, "etcdserver: corrupt cluster"),
        (Code::NotFound, "etcdserver: member not found"),
        (Code::FailedPrecondition, "etcdserver: Peer URLs already exists"),
        (Code::InvalidArgument, "etcdserver: given member URLs are invalid"),
        (
            Code::FailedPrecondition,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        (Code::FailedPrecondition, "etcdserver: can only promote a learner member"),
        (
            Code::FailedPrecondition,
            "etcdserver: can only promote a learner member which is in sync with leader",
        ),
        (Code::FailedPrecondition, "etcdserver: too many learner members in cluster"),
        (Code::Unavailable, "etcdserver: unhealthy cluster"),
        (Code::FailedPrecondition, "etcdserver: bad leader transferee"),
        (Code::FailedPrecondition, "etcdserver: rpc not supported for learner"),
        (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        (Code::InvalidArgument, "etcdserver: wrong downgrade target version format"),
        (Code::InvalidArgument, "etcdserver: invalid downgrade target version"),
        (Code::FailedPrecondition, "etcdserver: no inflight downgrade job"),
        (Code::FailedPrecondition, "etcdserver: authentication is not enabled"),
        (Code::FailedPrecondition, "etcdserver: root user does not exist"),
        (Code::FailedPrecondition, "etcdserver: root user does not have root role"),
        (Code::FailedPrecondition, "etcdserver: user name already exists"),
        (Code::InvalidArgument, "etcdserver: user name is empty"),
        (Code::FailedPrecondition, "etcdserver: user name not found"),
        (Code::FailedPrecondition, "etcdserver: role name already exists"),
        (Code::FailedPrecondition, "etcdserver: role name not found"),
        (Code::InvalidArgument, "etcdserver: role name is empty"),
        (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password"),
        (Code::Unknown, "auth: authentication failed, password was given for no password user"),
        (Code::InvalidArgument, "etcdserver: permission not given"),
        (Code::PermissionDenied, "etcdserver: permission denied"),
        (Code::FailedPrecondition, "etcdserver: role is not granted to the user"),
        (Code::FailedPrecondition, "etcdserver: permission is not granted to the role"),
        (Code::Unauthenticated, "etcdserver: invalid auth token"),
        (Code::InvalidArgument, "etcdserver: invalid auth management"),
        (Code::InvalidArgument, "etcdserver: revision of auth store is old"),
    ];

    #[test]
    fn codes_and_messages_match_etcd() {
        // `MemberRemoved` is sent only between members.
        let statuses: Vec<Status> = Error::UNIT_VARIANTS
            .into_iter()
            .filter(|error| *error != Error::MemberRemoved)
            .map(Status::from)
            .collect();
        assert_eq!(statuses.len(), ETCD_STATUSES.len());
        for (status, expected) in statuses.iter().zip(ETCD_STATUSES) {
            assert_eq!((status.code(), status.message()), expected);
        }
    }
}

//! etcd's users, roles and permissions, as a value that changes only through the Raft log.
//!
//! Takes changes and requests together with the calling user, and returns the next value or etcd's
//! error. Passwords are hashed before they reach the log.
//! Invariant: while authentication is enabled, a user `root` exists with the role `root`, which
//! permits everything.

mod change;
pub mod permissions;
pub mod tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kontiki_proto::authpb;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use prost::Message;

use crate::error::Error;

// Alias for backward compatibility.
#[doc(hidden)]
pub use self::permissions as permit;

/// Name of the superuser and of the role with all permissions.
pub const ROOT: &str = "root";

/// The identity behind a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// An in-process caller, exempt from authorization.
    #[default]
    Trusted,
    /// A client without credentials.
    Anonymous,
    /// An authenticated user.
    User {
        /// The user name.
        name: Arc<str>,
        /// The auth revision at which the user's JWT was issued; `None` for a client certificate or
        /// a simple token.
        revision: Option<u64>,
    },
}

impl Caller {
    /// The caller without its token's auth revision. The revision is checked only for key access;
    /// otherwise user and lease management would be rejected after every auth change.
    #[must_use]
    pub fn without_revision(&self) -> Self {
        match self {
            Self::User { name, .. } => Self::User { name: name.clone(), revision: None },
            other => other.clone(),
        }
    }
}

/// A user's credentials and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The bcrypt hash; empty for a user who authenticates only by certificate.
    pub password: String,
    /// Whether password authentication is disabled for the user.
    pub no_password: bool,
    /// Names of the granted roles.
    pub roles: BTreeSet<String>,
}

/// The complete auth state after applying a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    /// Whether authentication and authorization are enforced.
    pub enabled: bool,
    /// The auth revision, incremented when users, roles or permissions change.
    pub revision: u64,
    /// Users by name.
    pub users: BTreeMap<String, User>,
    /// Permissions by role name, sorted by key.
    pub roles: BTreeMap<String, Vec<authpb::Permission>>,
}

impl Default for Auth {
    fn default() -> Self {
        Self { enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

impl Auth {
    /// Serializes the state for storage.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.to_message().encode_to_vec()
    }

    /// Deserializes the output of `encode`.
    pub fn decode(stored: &[u8]) -> Result<Self, prost::DecodeError> {
        wire_pb::Auth::decode(stored).map(Self::from_message)
    }

    /// Converts the state to protobuf, using etcd's user and role messages.
    #[must_use]
    pub fn to_message(&self) -> wire_pb::Auth {
        let user = |(name, user): (&String, &User)| authpb::User {
            name: name.clone().into(),
            password: user.password.clone().into(),
            roles: user.roles.iter().cloned().collect(),
            options: Some(authpb::UserAddOptions { no_password: user.no_password }),
        };
        let role = |(name, permissions): (&String, &Vec<authpb::Permission>)| authpb::Role {
            name: name.clone().into(),
            key_permission: permissions.clone(),
        };
        wire_pb::Auth {
            enabled: self.enabled,
            revision: self.revision,
            users: self.users.iter().map(user).collect(),
            roles: self.roles.iter().map(role).collect(),
        }
    }

    /// The inverse of `to_message`.
    #[must_use]
    pub fn from_message(stored: wire_pb::Auth) -> Self {
        let text = |bytes: &bytes::Bytes| String::from_utf8_lossy(bytes).into_owned();
        let user = |user: authpb::User| {
            let no_password = user.options.is_some_and(|options| options.no_password);
            let roles = user.roles.into_iter().collect();
            (text(&user.name), User { password: text(&user.password), no_password, roles })
        };
        Self {
            enabled: stored.enabled,
            revision: stored.revision,
            users: stored.users.into_iter().map(user).collect(),
            roles: stored
                .roles
                .into_iter()
                .map(|role| (text(&role.name), role.key_permission))
                .collect(),
        }
    }

    /// Checks that the caller may perform administrative operations.
    pub fn check_admin(&self, caller: &Caller) -> Result<(), Error> {
        match self.user(caller) {
            Ok(None) => Ok(()),
            Ok(Some(user)) if user.roles.contains(ROOT) => Ok(()),
            Ok(Some(_)) => Err(Error::PermissionDenied),
            // There is no such user.
            Err(Error::PermissionDenied) => Err(Error::UserNotFound),
            Err(error) => Err(error),
        }
    }

    /// Rejects anonymous callers if auth is enabled.
    pub fn check_authenticated(&self, caller: &Caller) -> Result<(), Error> {
        if self.enabled && *caller == Caller::Anonymous { Err(Error::UserEmpty) } else { Ok(()) }
    }

    /// Looks up the caller's user; `None` if auth is disabled or the caller is trusted.
    pub fn user(&self, caller: &Caller) -> Result<Option<&User>, Error> {
        if !self.enabled {
            return Ok(None);
        }
        match caller {
            Caller::Trusted => Ok(None),
            Caller::Anonymous => Err(Error::UserEmpty),
            Caller::User { name, revision } => {
                if revision.is_some_and(|revision| revision < self.revision) {
                    return Err(Error::AuthOldRevision);
                }
                self.users.get(name.as_ref()).map(Some).ok_or(Error::PermissionDenied)
            }
        }
    }

    /// The hash to verify a user's password against.
    pub fn password_hash(&self, name: &str) -> Result<&str, Error> {
        if !self.enabled {
            return Err(Error::AuthNotEnabled);
        }
        match self.users.get(name) {
            Some(user) if user.no_password => Err(Error::NoPasswordUser),
            Some(user) if !user.password.is_empty() => Ok(user.password.as_str()),
            _ => Err(Error::AuthFailed),
        }
    }
}

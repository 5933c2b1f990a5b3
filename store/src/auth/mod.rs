//! etcd's users, roles and permissions, as a value that changes only through the Raft log.
//!
//! Takes changes and requests together with the calling user, and returns the next value or etcd's error. Passwords are hashed
//! before they reach the log.
//! Invariant: while authentication is enabled, a user `root` exists with the role `root`, which permits everything.

mod change;
pub mod permissions;
pub mod tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kontiki_proto::authpb;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use prost::Message;

use crate::error::Error;

// Alias that keeps the earlier public path working.
#[doc(hidden)]
pub use self::permissions as permit;

/// The user, and the role, that may do everything.
pub const ROOT: &str = "root";

/// Who asks for something.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// This process itself: nobody is asked for permission.
    #[default]
    Trusted,
    /// A client that did not say who it is.
    Anonymous,
    /// A user, known by a token that was made at a revision of the permissions.
    User {
        /// The name.
        name: Arc<str>,
        /// The revision; `None` where a certificate names the user.
        revision: Option<u64>,
    },
}

impl Caller {
    /// The same without the revision of its token. That counts for keys alone: whoever changes users or leases would be refused
    /// after each change otherwise.
    #[must_use]
    pub fn by_name(&self) -> Self {
        match self {
            Self::User { name, .. } => Self::User { name: name.clone(), revision: None },
            other => other.clone(),
        }
    }
}

/// A user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// bcrypt's hash; empty for a user who is known by a certificate alone.
    pub password: String,
    /// No password is accepted.
    pub no_password: bool,
    /// Roles by name.
    pub roles: BTreeSet<String>,
}

/// Everything, as it is after an entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    /// Whether anybody is asked for permission.
    pub enabled: bool,
    /// Counts changes.
    pub revision: u64,
    /// By name.
    pub users: BTreeMap<String, User>,
    /// By name; permissions in the order of their keys.
    pub roles: BTreeMap<String, Vec<authpb::Permission>>,
}

impl Default for Auth {
    fn default() -> Self {
        Self { enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

impl Auth {
    /// For the disk.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.to_message().encode_to_vec()
    }

    /// From the disk.
    pub fn decode(stored: &[u8]) -> Result<Self, prost::DecodeError> {
        wire_pb::Auth::decode(stored).map(Self::of_message)
    }

    /// As etcd describes users and roles.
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

    /// From etcd's descriptions.
    #[must_use]
    pub fn of_message(stored: wire_pb::Auth) -> Self {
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
            roles: stored.roles.into_iter().map(|role| (text(&role.name), role.key_permission)).collect(),
        }
    }

    /// Whether a caller may do what only administrators may.
    pub fn admin(&self, caller: &Caller) -> Result<(), Error> {
        match self.user(caller) {
            Ok(None) => Ok(()),
            Ok(Some(user)) if user.roles.contains(ROOT) => Ok(()),
            Ok(Some(_)) => Err(Error::PermissionDenied),
            // There is no such user.
            Err(Error::PermissionDenied) => Err(Error::UserNotFound),
            Err(error) => Err(error),
        }
    }

    /// Whether a caller says who it is, where anybody is asked.
    pub fn is_known(&self, caller: &Caller) -> Result<(), Error> {
        if self.enabled && *caller == Caller::Anonymous { Err(Error::UserEmpty) } else { Ok(()) }
    }

    /// The user behind a caller; `None` where nobody is asked.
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

    /// The hash to which a password must be held.
    pub fn password_of(&self, name: &str) -> Result<&str, Error> {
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

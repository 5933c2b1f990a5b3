//! Revocation of client certificates by subject and time of issue.
//!
//! A revoked user has a cutoff, in whole seconds. A certificate with that common name is revoked
//! unless its `notBefore` is after the cutoff, so an issuer must not backdate a new certificate
//! beyond [`Revocation::earliest_not_before`].

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// The route that returns the [`Revocations`]. If `?known=` has their digest, it returns `null`
/// after a change or a timeout.
pub const PATH: &str = "/kontiki/v1/revocations";
/// Annotation on a Node whose kubelet enforces revocations.
pub const NODE_ANNOTATION: &str = "kontiki.io/enforces-revocations";
/// Name of the file in which a server or a kubelet keeps the last known [`Revocations`].
pub const FILE: &str = "revocations.json";
/// Namespace of the Secrets that each hold one [`Revocation`].
pub const NAMESPACE: &str = crate::records::NAMESPACE;
/// Such a Secret's name is this prefix and the user's [`key`].
pub const SECRET_PREFIX: &str = "kontiki-revocation-";
pub const SECRET_TYPE: &str = "kontiki.io/revocation";

/// Maps a user name, which may contain any character, to a part of an object name.
#[must_use]
pub fn key(user: &str) -> String {
    hex::encode(&Sha256::digest(user.as_bytes())[..16])
}

fn next_second(time: Timestamp) -> Timestamp {
    time.checked_add(SignedDuration::from_secs(1)).unwrap_or(time)
}

/// The latest revocation of one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    pub user: String,
    pub cutoff: Timestamp,
}

impl Revocation {
    /// Covers all certificates issued until `now`, including those issued after `previous` if the
    /// clock was set back since.
    #[must_use]
    pub fn new(user: &str, previous: Option<&Self>, now: Timestamp) -> Self {
        let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
        Self {
            user: user.to_owned(),
            cutoff: previous.map_or(now, |previous| previous.earliest_not_before().max(now)),
        }
    }

    /// Returns `None` if the Secret is damaged.
    #[must_use]
    pub fn from_secret(secret: &Value) -> Option<Self> {
        crate::records::decode("revocation", secret)
    }

    /// The earliest `notBefore` of a certificate that is not revoked.
    #[must_use]
    pub fn earliest_not_before(&self) -> Timestamp {
        next_second(self.cutoff)
    }
}

/// The cutoff of each revoked user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations(BTreeMap<String, Timestamp>);

impl Revocations {
    /// Adds a revocation. A user's cutoff never moves back.
    pub fn insert(&mut self, revocation: Revocation) {
        let cutoff = self.0.entry(revocation.user).or_insert(revocation.cutoff);
        *cutoff = revocation.cutoff.max(*cutoff);
    }

    #[must_use]
    pub fn is_revoked(&self, user: &str, not_before: Timestamp) -> bool {
        self.0.get(user).is_some_and(|cutoff| not_before <= *cutoff)
    }

    /// See [`Revocation::earliest_not_before`]. `None` if the user was never revoked.
    #[must_use]
    pub fn earliest_not_before(&self, user: &str) -> Option<Timestamp> {
        self.0.get(user).copied().map(next_second)
    }

    /// A hash that identifies the list's contents.
    #[must_use]
    pub fn digest(&self) -> String {
        key(&serde_json::to_string(self).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millisecond: i64) -> Timestamp {
        Timestamp::from_millisecond(1_800_000_000_000 + millisecond).unwrap()
    }

    #[test]
    fn revocation_covers_only_the_users_earlier_certificates() {
        let mut list = Revocations::default();
        list.insert(Revocation::new("carol", None, at(700)));
        list.insert(Revocation::new("carol", None, at(-9000)));
        assert!(list.is_revoked("carol", at(-300_000)) && list.is_revoked("carol", at(0)));
        assert_eq!(list.earliest_not_before("carol"), Some(at(1000)));
        assert!(!list.is_revoked("carol", at(1000)) && !list.is_revoked("dave", at(0)));
        assert_ne!(list.digest(), Revocations::default().digest());
    }

    #[test]
    fn second_revocation_covers_certificates_issued_after_the_first() {
        let first = Revocation::new("carol", None, at(0));
        for (now, cutoff) in [(-60_000, 1000), (500, 1000), (5500, 5000)] {
            assert_eq!(Revocation::new("carol", Some(&first), at(now)).cutoff, at(cutoff));
        }
    }
}

//! Rotation of the CAs, the ServiceAccount key and the backup secret.
//!
//! The store holds the rotation's `record`. At each [`Stage`], the machines change their `files`
//! and acknowledge the step, and the leader advances once all have done so. Components reload these
//! files, so nothing restarts. The new private keys pass through the store in an `envelope` for
//! each server.
//!
//! Invariant: every machine trusts every key with which another one signs. A stage only adds to a
//! machine's own CA bundles, until [`Stage::Dropping`]. A rotation can therefore start over with
//! fresh keys from any mixture of adjacent stages, which is how it handles a change of members, a
//! reset and a restore.

pub(crate) mod agent;
mod envelope;
pub(crate) mod files;
mod record;
pub(crate) mod requests;
pub(crate) mod server;
pub(crate) mod storage;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use self::files::{is_same_cluster, repair_agent_trust};

/// The refusal of an operation that has to wait for the end of a rotation.
pub(crate) const IN_PROGRESS: &str =
    "a rotation of the CAs is in progress; finish it with `kontiki cert rotate-ca`";

/// The stages of a [`CaRotation`], in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// Each server generates the key to which the new keys are sealed.
    Preparing,
    /// All machines trust the new CAs in addition to the old ones.
    Trusting,
    /// The servers sign with the new keys. Only the API's certificate keeps its CA, for clients
    /// that trust no other.
    Switching,
    /// The agents renew their certificates.
    Renewing,
    /// Old and new credentials work until the operator confirms.
    Confirming,
    /// The API presents a certificate from the new CA.
    Serving,
    /// All machines stop trusting the old CAs.
    Dropping,
    /// The servers rotate the key that encrypts Secrets.
    Rekeying,
    /// No machine trusts an old key.
    Done,
}

impl Stage {
    fn needs_servers(self) -> bool {
        matches!(
            self,
            Self::Preparing | Self::Trusting | Self::Switching | Self::Serving | Self::Dropping
        )
    }

    fn needs_agents(self) -> bool {
        matches!(self, Self::Trusting | Self::Renewing | Self::Dropping)
    }

    fn next(self) -> Self {
        match self {
            Self::Preparing => Self::Trusting,
            Self::Trusting => Self::Switching,
            Self::Switching => Self::Renewing,
            Self::Renewing => Self::Confirming,
            Self::Confirming => Self::Serving,
            Self::Serving => Self::Dropping,
            Self::Dropping => Self::Rekeying,
            Self::Rekeying | Self::Done => Self::Done,
        }
    }
}

/// The progress of the latest rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRotation {
    /// Changes when the rotation starts over.
    pub id: String,
    pub stage: Stage,
    /// The new cluster CA's certificate, PEM; empty in [`Stage::Preparing`].
    pub ca: String,
    /// Credentials that were issued after this time are signed with the new keys.
    pub switched: Option<Timestamp>,
    /// Names of the machines that have not completed the stage.
    pub waiting_for: Vec<String>,
    /// The operator-supplied keys, which are not replaced, as `FLAG of SERVER`.
    #[serde(rename = "kept")]
    pub operator_keys: Vec<String>,
}

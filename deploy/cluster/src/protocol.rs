//! The paths and JSON messages below `/kontiki/v1/` on a server's API port.
//!
//! [`INFO`], [`JOIN`] and [`RENEW`] need no Kubernetes identity. They take their request from the
//! [`REQUEST_HEADER`], because a server reads no body from a client that is not authorized. The
//! other paths are authorized as non-resource URLs.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{backup, settings::Settings};

/// `GET`: [`ClusterInfo`].
pub const INFO: &str = "/kontiki/v1/info";
/// `POST`: takes a [`JoinRequest`] and returns a [`JoinResponse`].
pub const JOIN: &str = "/kontiki/v1/join";
/// `POST`: takes a [`NodeIdentity`] and returns an [`IssuedCertificate`].
pub const RENEW: &str = "/kontiki/v1/renew";
/// `GET`: lists the [`Member`]s. `POST`: takes an [`AddMemberRequest`] and returns
/// [`AddMemberResponse`]. `DELETE` with `/NAME` or `/ID` appended: removes that member and its
/// Node, and can be repeated.
pub const MEMBERS: &str = "/kontiki/v1/members";
/// `POST` with `?member=ID`: makes that quarantined member set its data aside and join again, and
/// returns the [`Member`].
pub const RESYNC: &str = "/kontiki/v1/resync";
/// `GET`: returns the latest [`KeyRotation`]. `POST`: starts a rotation unless one is in progress,
/// and returns the current rotation.
pub const KEY_ROTATION: &str = "/kontiki/v1/key-rotation";
/// `GET`: returns the latest [`crate::ca_rotation::CaRotation`]. `POST`: first starts one unless
/// one is in progress or, with `?confirm=ID`, confirms that one.
pub const CA_ROTATION: &str = "/kontiki/v1/ca-rotation";
/// `POST`, for any authenticated node: acknowledges the step in `?done=`, and returns the agent's
/// next step or `null`.
pub const CA_ROTATION_AGENT: &str = "/kontiki/v1/ca-rotation/agent";
/// `GET`: returns a [`backup::Listing`] for each server, or only for the responding server with
/// `?local=true`. `POST`: requests a backup on the responding server, or on `?server=NAME`, and
/// returns a [`backup::Ticket`].
pub const BACKUPS: &str = "/kontiki/v1/backups";
/// `GET`: [`ServerStatus`].
pub const STATUS: &str = "/kontiki/v1/status";
/// `GET`: returns each server's view of the others, or only the responding server's with
/// `?local=true`.
pub const REACHABILITY: &str = "/kontiki/v1/reachability";
/// Carries a request as base64-encoded JSON.
pub const REQUEST_HEADER: &str = "kontiki-request";

/// The URL of a server's API.
#[must_use]
pub fn url(address: IpAddr, port: u16) -> String {
    format!("https://{}", SocketAddr::new(address, port))
}

/// The result of an operation in another process, which sends a failure as its message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome<T> {
    #[serde(rename = "Ok")]
    Succeeded(T),
    #[serde(rename = "Err")]
    Failed(String),
}

impl<T> Outcome<T> {
    pub fn into_result(self) -> anyhow::Result<T> {
        match self {
            Self::Succeeded(value) => Ok(value),
            Self::Failed(message) => Err(anyhow::Error::msg(message)),
        }
    }
}

impl<T> From<anyhow::Result<T>> for Outcome<T> {
    fn from(result: anyhow::Result<T>) -> Self {
        result.map_or_else(|error| Self::Failed(format!("{error:#}")), Self::Succeeded)
    }
}

/// A machine's role in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A worker node.
    Agent,
    /// A control-plane node.
    Server,
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(if *self == Self::Agent { "agent" } else { "server" })
    }
}

/// The text is not a [`Role`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected agent or server")]
pub struct ParseRoleError;

impl FromStr for Role {
    type Err = ParseRoleError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Agent, Self::Server]
            .into_iter()
            .find(|role| role.to_string() == text)
            .ok_or(ParseRoleError)
    }
}

/// Public cluster information from one server's local state. Available without a quorum.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The CA certificate, PEM.
    pub ca: String,
    /// The server's clock.
    pub time: Timestamp,
    /// Increases with each reset and restore. A server with a lower epoch is not part of the
    /// current cluster.
    pub epoch: u64,
    /// Addresses of the voting members.
    pub servers: Vec<IpAddr>,
    /// ID of the latest certificate rotation request; absent until the server has read it.
    pub rotation: Option<String>,
    /// Identifies the stage of a rotation of the CAs, while one is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_step: Option<String>,
    /// Changes with every field except `ca` and `time`. A node that sends it as `known=` makes a
    /// long poll, whose response is `null`. Empty from a server that does not support that.
    #[serde(default)]
    pub digest: String,
}

/// A node's claim to a name.
#[derive(Clone, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// Name of the node.
    pub name: String,
    /// A random value that the node stores. It proves ownership of the name, even after the
    /// certificate has expired.
    pub secret: String,
    /// The node's addresses, the primary one first.
    pub addresses: Vec<IpAddr>,
    /// The key to certify, PEM; empty for a server.
    pub public_key: String,
}

/// A request to join.
#[derive(Clone, Serialize, Deserialize)]
pub struct JoinRequest {
    /// ID of the token.
    pub token_id: String,
    /// Proves knowledge of the token's secret.
    pub proof: String,
    /// The role to join in.
    pub role: Role,
    /// The joining node.
    pub node: NodeIdentity,
    /// Cluster-wide settings that the node's flags specify; they must match the cluster's.
    pub settings: super::settings::RequestedSettings,
}

/// An accepted [`JoinRequest`].
#[derive(Clone, Serialize, Deserialize)]
pub struct JoinResponse {
    /// The cluster-wide settings.
    pub settings: Settings,
    /// For an agent: its node certificate.
    pub issued: Option<IssuedCertificate>,
    /// For a server: the cluster's keys, sealed with the token.
    pub sealed_keys: Option<String>,
}

/// A node certificate.
#[derive(Clone, Serialize, Deserialize)]
pub struct IssuedCertificate {
    /// The PEM-encoded certificate.
    pub certificate: String,
    /// ID of the rotation request ([`ClusterInfo::rotation`]) that the certificate satisfies.
    pub rotation: String,
}

/// The steps of a [`KeyRotation`], in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RotationStep {
    /// The servers load the new key, and still encrypt with the old one.
    Adding,
    /// The servers begin to encrypt with the new key.
    Switching,
    /// The leader re-encrypts the Secrets.
    Rewriting,
    /// The servers delete the old key.
    Removing,
    /// No server has the old key.
    Done,
}

/// A rotation of the encryption key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRotation {
    /// Name of the new key.
    pub key: String,
    /// The step in progress.
    pub step: RotationStep,
    /// When the rotation was requested.
    pub started: Timestamp,
    /// Whether the request that returned this value started the rotation.
    pub is_new: bool,
    /// Names of the servers that have not completed the step.
    pub waiting_for: Vec<String>,
    /// During a long rewrite: the processed and the total number of Secrets.
    pub progress: Option<(u64, u64)>,
    /// An error that blocks the rewrite until the operator resolves it.
    #[serde(rename = "obstacle")]
    pub blocking_error: Option<String>,
}

/// A request to add a server to the store as a learner.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AddMemberRequest {
    /// Name of the server.
    pub name: String,
    /// Peer address of the server's store member.
    pub peer: SocketAddr,
}

/// The identity of an added member.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AddMemberResponse {
    /// The store's cluster ID.
    pub cluster_id: u64,
    /// The new member's ID.
    pub member_id: u64,
}

/// A member of the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Raft ID.
    pub id: u64,
    /// Name of the server; empty until the member has started.
    pub name: String,
    /// The member's Raft peer address.
    pub peer: SocketAddr,
    /// URL of the server's API.
    pub url: String,
    /// Whether the member is a Raft learner, which does not vote.
    pub is_learner: bool,
    /// Absent if the server did not respond or was not queried.
    pub status: Option<ServerStatus>,
}

impl Member {
    /// Whether `name_or_id` is the member's name or its hexadecimal ID.
    #[must_use]
    pub fn matches(&self, name_or_id: &str) -> bool {
        !name_or_id.is_empty()
            && (self.name == name_or_id || format!("{:x}", self.id) == name_or_id)
    }
}

/// The beginning of the entry in [`ServerStatus::problems`] about the store's quota.
pub(crate) const STORE_FULL: &str = "the store is out of space";
/// The same for Secrets that cannot be decrypted.
pub(crate) const CANNOT_DECRYPT: &str = "cannot decrypt";
/// The same for other stored objects that cannot be read.
pub(crate) const CANNOT_READ: &str = "cannot read a stored object";

/// A server's self-reported status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// Member ID of the Raft leader, if known.
    pub leader: Option<u64>,
    /// The server's Raft term. Older servers do not report it.
    pub term: Option<u64>,
    /// The store revision that the server has applied.
    pub revision: i64,
    pub backups: Option<backup::Status>,
    /// A warning, if the server's disk is nearly full.
    #[serde(rename = "full_disk")]
    pub disk_warning: Option<String>,
    /// Why the data disk of the server's agent accepts no synced writes.
    pub disk_failure: Option<String>,
    /// False for a version that accepts revoked certificates.
    #[serde(default)]
    pub enforces_revocations: bool,
    /// IDs of the members whose data differs from the majority's.
    #[serde(default)]
    pub diverged: BTreeSet<u64>,
    /// IDs of the members whose data differs from this server's, while no majority agrees.
    #[serde(default)]
    pub disputed: BTreeSet<u64>,
    /// Failures of the server's background tasks, such as a manifest that cannot be applied.
    pub problems: Vec<String>,
    /// The server's clock. Older servers report neither this nor the following fields.
    pub time: Option<Timestamp>,
    /// False with `--disable-scheduler`.
    pub has_scheduler: Option<bool>,
    /// False with `--disable-controllers`.
    pub has_controllers: Option<bool>,
    /// False with `--disable-load-balancer`.
    pub has_load_balancer: Option<bool>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn outcome_is_encoded_like_a_result() {
        let succeeded = Outcome::from(Ok(1));
        let failed = Outcome::from(Err::<i32, _>(anyhow::anyhow!("cause").context("step")));
        assert_eq!(json!([succeeded, failed]), json!([{ "Ok": 1 }, { "Err": "step: cause" }]));
    }
}

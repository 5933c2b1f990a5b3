//! Log versions, which define the operations that the log may contain and how they are applied. No
//! I/O.
//!
//! They are internal to this store; clients see etcd's version ([`crate::ETCD_VERSION`]). A cluster
//! starts at the first version and moves to a later one through a log entry, once all members
//! support it. Any change that would make two builds apply an entry differently needs a new version
//! here, which the apply code checks. Invariant: a cluster's version never decreases, and no member
//! applies an entry of a version that it does not support.

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::upgrade_target as next;

/// A version of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogVersion(u32);

impl LogVersion {
    /// The initial version, also assumed for builds that do not report a version.
    pub const FIRST: Self = Self(1);
    /// From this version on, a lease checkpoint applies only to the grant that it names, not to a
    /// later lease with the same ID. All members must switch together: if a member kept a
    /// checkpoint that the leader had dropped, no renewal would clear the checkpoint, and that
    /// member would expire the lease early.
    pub const BOUND_CHECKPOINTS: Self = Self(2);
    /// The newest version that this build supports.
    pub const NEWEST: Self = Self::BOUND_CHECKPOINTS;

    /// Converts from the wire format, in which an omitted value means the first version.
    pub(crate) fn from_wire(number: u32) -> Self {
        Self(number).max(Self::FIRST)
    }

    /// The version number in the wire format.
    #[must_use]
    pub fn number(self) -> u32 {
        self.0
    }
}

/// The member's build is too old for its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TooOld {
    /// The cluster uses an unsupported log version.
    #[error(
        "this member is too old for its cluster, which uses log version {cluster}; this build \
         supports up to {own}: start it with a newer build"
    )]
    Version {
        /// The cluster's log version.
        cluster: u32,
        /// The newest version that the member supports.
        own: u32,
    },
    /// The entry at this index contains an unsupported operation.
    #[error(
        "this member is too old for entry {0} of its cluster's log, whose operation it does not \
         support: start it with a newer build"
    )]
    Operation(u64),
}

/// The log versions of a cluster and of a compatible member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The version that governs how entries are applied.
    pub cluster: LogVersion,
    /// The newest version that the member supports.
    pub own: LogVersion,
}

impl Default for Versions {
    fn default() -> Self {
        Self { cluster: LogVersion::FIRST, own: LogVersion::NEWEST }
    }
}

impl Versions {
    /// Fails if the member does not support the cluster's version.
    pub fn new(cluster: LogVersion, supported: LogVersion) -> Result<Self, TooOld> {
        if cluster > supported {
            Err(TooOld::Version { cluster: cluster.0, own: supported.0 })
        } else {
            Ok(Self { cluster, own: supported })
        }
    }
}

/// The version that a cluster can upgrade to, given each member's newest supported version. A
/// member that has not reported a version is assumed to support only `LogVersion::FIRST`.
#[must_use]
pub fn upgrade_target(cluster: LogVersion, members: &[Option<LogVersion>]) -> Option<LogVersion> {
    members
        .iter()
        .map(|version| version.unwrap_or(LogVersion::FIRST))
        .min()
        .filter(|lowest| *lowest > cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_upgrades_to_lowest_member_version_and_never_downgrades() {
        let cases = [
            (1, vec![Some(2)], Some(2)),
            (1, vec![Some(2), Some(2), Some(2)], Some(2)),
            (1, vec![Some(3), Some(2), Some(4)], Some(2)),
            (1, vec![Some(3), Some(3)], Some(3)),
            (1, vec![Some(2), Some(1), Some(2)], None),
            (1, vec![Some(2), Some(0)], None),
            (1, vec![Some(2), Some(2), None], None),
            (2, vec![Some(2), Some(3)], None),
            (3, vec![Some(2), Some(2)], None),
            (1, vec![], None),
        ];
        for (cluster, members, wanted) in cases {
            let versions: Vec<_> =
                members.iter().map(|versions| versions.map(LogVersion::from_wire)).collect();
            assert_eq!(
                upgrade_target(LogVersion(cluster), &versions),
                wanted.map(LogVersion),
                "{cluster} with {members:?}"
            );
        }
    }

    #[test]
    fn member_supports_its_own_and_earlier_versions() {
        for (cluster, own, follows) in
            [(0, 0, true), (1, 0, true), (1, 2, true), (2, 2, true), (2, 0, false), (3, 2, false)]
        {
            assert_eq!(
                Versions::new(LogVersion::from_wire(cluster), LogVersion::from_wire(own)).is_ok(),
                follows,
                "{cluster} with {own}"
            );
        }
    }
}

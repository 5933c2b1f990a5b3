//! Log versions, which define the operations that the log may contain and how they are applied. No I/O.
//!
//! They are internal to this store; clients see etcd's version ([`crate::ETCD_VERSION`]). A cluster starts at the first version
//! and moves to a later one through a log entry, once all members support it. Any change that would make two builds apply an
//! entry differently needs a new version here, which the apply code checks.
//! Invariant: a cluster's version never decreases, and no member applies an entry of a version that it does not support.

/// A version of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogVersion(u32);

impl LogVersion {
    /// That of builds which name none.
    pub const FIRST: Self = Self(1);
    /// A note of what a lease had left counts for the grant that it names, and not for whoever was given the identifier since. Were
    /// some members to keep a note that the leader has dropped, no renewal would clear it, and they would end the lease early.
    pub const BOUND_CHECKPOINTS: Self = Self(2);
    /// The newest that this build knows.
    pub const NEWEST: Self = Self::BOUND_CHECKPOINTS;

    /// From the wire, where the first may be left out.
    pub(crate) fn of(number: u32) -> Self {
        Self(number).max(Self::FIRST)
    }

    /// To the wire.
    #[must_use]
    pub fn number(self) -> u32 {
        self.0
    }
}

/// Why a member cannot go on in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TooOld {
    /// The cluster has a version that it does not know.
    #[error(
        "this member is too old for its cluster, which uses log version {cluster}; this build supports up to {own}: \
         start it with a newer build"
    )]
    Version {
        /// The cluster's.
        cluster: u32,
        /// The newest that the member knows.
        own: u32,
    },
    /// The entry at this index has an operation that it does not know.
    #[error(
        "this member is too old for entry {0} of its cluster's log, whose operation it does not support: \
         start it with a newer build"
    )]
    Operation(u64),
}

/// A cluster's version, and a member that can follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// By which entries are applied.
    pub cluster: LogVersion,
    /// The newest that the member knows.
    pub own: LogVersion,
}

impl Default for Versions {
    fn default() -> Self {
        Self { cluster: LogVersion::FIRST, own: LogVersion::NEWEST }
    }
}

impl Versions {
    /// If the member knows the cluster's.
    pub fn new(cluster: LogVersion, own: LogVersion) -> Result<Self, TooOld> {
        if cluster > own { Err(TooOld::Version { cluster: cluster.0, own: own.0 }) } else { Ok(Self { cluster, own }) }
    }
}

/// The version that a cluster may go on to, by what each of its members knows. One that has said nothing may be of any build.
#[must_use]
pub fn next(cluster: LogVersion, members: &[Option<LogVersion>]) -> Option<LogVersion> {
    members.iter().map(|known| known.unwrap_or(LogVersion::FIRST)).min().filter(|lowest| *lowest > cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_goes_on_to_the_lowest_version_of_its_members_and_never_back() {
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
            let known: Vec<_> = members.iter().map(|known| known.map(LogVersion::of)).collect();
            assert_eq!(next(LogVersion(cluster), &known), wanted.map(LogVersion), "{cluster} with {members:?}");
        }
    }

    #[test]
    fn a_member_follows_its_own_version_and_earlier_ones() {
        for (cluster, own, follows) in [(0, 0, true), (1, 0, true), (1, 2, true), (2, 2, true), (2, 0, false), (3, 2, false)] {
            assert_eq!(Versions::new(LogVersion::of(cluster), LogVersion::of(own)).is_ok(), follows, "{cluster} with {own}");
        }
    }
}

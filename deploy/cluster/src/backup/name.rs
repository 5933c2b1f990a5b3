//! The file name of a backup: `kontiki-CLUSTER-SERVER-TIME-KIND.backup`. Listing and retention use
//! only file names, so they do not need the backup secret. They ignore files whose names do not
//! match this format.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Number of hexadecimal digits in [`Name::cluster`].
pub(super) const CLUSTER_DIGITS: usize = 8;

/// The trigger of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Taken on schedule; subject to retention.
    Scheduled,
    /// Taken by `kontiki backup create`; never deleted automatically.
    Manual,
}

impl Kind {
    fn as_str(self) -> &'static str {
        if self == Self::Scheduled { "scheduled" } else { "manual" }
    }
}

/// A backup's name. Names are ordered by time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    /// When the backup began, in whole seconds.
    pub time: Timestamp,
    /// Identifies the cluster. It changes on a reset or restore, so that a restored cluster never
    /// deletes the original cluster's backups.
    pub cluster: String,
    /// Name of the server that took the backup.
    pub server: String,
    pub kind: Kind,
}

impl Name {
    /// Accepts only the exact `Display` format.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (cluster, rest) =
            text.strip_prefix("kontiki-")?.strip_suffix(".backup")?.split_once('-')?;
        let (rest, kind) = rest.rsplit_once('-')?;
        let (server, time) = rest.rsplit_once('-')?;
        let kind = [Kind::Scheduled, Kind::Manual]
            .into_iter()
            .find(|candidate| candidate.as_str() == kind)?;
        let name = Self {
            time: time.parse().ok()?,
            cluster: cluster.to_owned(),
            server: server.to_owned(),
            kind,
        };
        (cluster.len() == CLUSTER_DIGITS
            && hex::decode(cluster).is_ok()
            && name.to_string() == text)
            .then_some(name)
    }

    /// Whether both backups were taken by the same server of the same cluster.
    pub(crate) fn has_same_server(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.server == other.server
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = self.time.strftime("%Y%m%dT%H%M%SZ");
        write!(
            formatter,
            "kontiki-{}-{}-{time}-{}.backup",
            self.cluster,
            self.server,
            self.kind.as_str()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_accepts_only_the_exact_backup_name_format() {
        let text = "kontiki-99bfb3b8-cp-1.example.com-20261227T101500Z-scheduled.backup";
        let name = Name::parse(text).unwrap();
        assert_eq!(
            (name.server.as_str(), name.time.to_string().as_str()),
            ("cp-1.example.com", "2026-12-27T10:15:00Z")
        );
        for (from, to) in [
            (".backup", ".backup.old"),
            ("kontiki", "copy of kontiki"),
            ("scheduled", "keep"),
            ("00Z", "Z"),
            ("99b", "xyz"),
        ] {
            assert_eq!(Name::parse(&text.replace(from, to)), None, "{to}");
        }
    }
}

//! `/health`, `/livez` and `/readyz`, with etcd's checks and messages.

use std::collections::BTreeSet;

use kontiki_proto::etcdserverpb as pb;

use crate::error::Error;
use crate::kv::Kv;
use crate::service::Handle;

/// The health checks, named as in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    const LIVE: [Self; 1] = [Self::SerializableRead];
    const READY: [Self; 4] =
        [Self::DataCorruption, Self::SerializableRead, Self::LinearizableRead, Self::NonLearner];

    /// The checks that a path selects: the full set for `/livez` or `/readyz`, or a single check
    /// for a path such as `/readyz/NAME`.
    pub(super) fn for_path(path: &str) -> Option<Vec<Self>> {
        let mut parts = path.trim_start_matches('/').splitn(2, '/');
        let checks: &[Self] = match parts.next()? {
            "livez" => &Self::LIVE,
            "readyz" => &Self::READY,
            _ => return None,
        };
        match parts.next() {
            None | Some("") => Some(checks.to_vec()),
            Some(name) => {
                checks.iter().find(|check| check.name() == name).map(|check| vec![*check])
            }
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    pub(super) async fn run(self, handle: &Handle) -> anyhow::Result<()> {
        match self {
            Self::DataCorruption if handle.core.state.has_alarm(pb::AlarmType::Corrupt) => {
                Err(anyhow::anyhow!("alarm activated: CORRUPT"))
            }
            Self::SerializableRead => Ok(read(handle, true).await?),
            Self::LinearizableRead => Ok(read(handle, false).await?),
            Self::NonLearner if handle.is_learner() => {
                Err(anyhow::anyhow!("not supported for learner"))
            }
            Self::DataCorruption | Self::NonLearner => Ok(()),
        }
    }
}

/// Reads a key that need not exist. Takes the read index directly, so that an up-to-date learner
/// passes even though it rejects linearizable reads from clients.
async fn read(handle: &Handle, serializable: bool) -> Result<(), Error> {
    if !serializable {
        handle.read_index().await?;
    }
    // Corruption does not fail the read check; the alarm is reported separately.
    if handle.core.state.has_alarm(pb::AlarmType::Corrupt) {
        return Ok(());
    }
    let request = pb::RangeRequest {
        key: "health".into(),
        limit: 1,
        serializable: true,
        keys_only: true,
        ..Default::default()
    };
    handle.range(request).await.map(drop)
}

/// Returns whether all checks passed, and a report in etcd's format.
pub(super) fn report(results: &[(Check, anyhow::Result<()>)]) -> (bool, String) {
    let line = |(check, result): &(Check, anyhow::Result<()>)| match result {
        Ok(()) => format!("[+]{} ok\n", check.name()),
        Err(reason) => format!("[-]{} failed: {reason}\n", check.name()),
    };
    (results.iter().all(|(_, result)| result.is_ok()), results.iter().map(line).collect())
}

/// The reason why `/health` fails, if any.
pub(super) async fn failure_reason(
    handle: &Handle,
    excluded: &BTreeSet<String>,
    serializable: bool,
) -> Option<String> {
    let name =
        |kind: i32| pb::AlarmType::try_from(kind).map_or("UNKNOWN", |kind| kind.as_str_name());
    let alarms = handle.core.state.alarms();
    if let Some(alarm) =
        alarms.iter().map(|(kind, _)| name(*kind)).find(|alarm| !excluded.contains(*alarm))
    {
        return Some(format!("ALARM {alarm}"));
    }
    if !serializable && handle.core.leader().is_none() {
        return Some("RAFT NO LEADER".to_owned());
    }
    read(handle, serializable).await.err().map(|error| format!("RANGE ERROR:{error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_select_their_checks() {
        assert_eq!(Check::for_path("/livez"), Some(vec![Check::SerializableRead]));
        assert_eq!(Check::for_path("/readyz").map(|checks| checks.len()), Some(4));
        assert_eq!(Check::for_path("/readyz/non_learner"), Some(vec![Check::NonLearner]));
        assert_eq!(Check::for_path("/livez/non_learner"), None);
        assert_eq!(Check::for_path("/other"), None);
    }

    #[test]
    fn report_uses_etcd_format() {
        let (healthy, text) = report(&[
            (Check::SerializableRead, Ok(())),
            (Check::DataCorruption, Err(anyhow::anyhow!("x"))),
        ]);
        assert!(!healthy);
        assert_eq!(text, "[+]serializable_read ok\n[-]data_corruption failed: x\n");
    }
}

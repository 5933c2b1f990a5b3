//! The log lines that a member writes at startup: its settings, and warnings about deprecated
//! flags.

use kontiki_store::Options;

use crate::flags::Settings;

/// Flags that etcd has deprecated, with their warnings.
const DEPRECATED_FLAGS: [(&str, &str); 2] = [
    ("max-snapshots", "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
    (
        "v2-deprecation",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is \
         enforced, ignoring user input.",
    ),
];

/// Logs the deprecation warnings and the member's settings.
pub fn log(settings: &Settings, options: &Options) {
    for warning in deprecation_warnings(settings) {
        tracing::warn!("{warning}");
    }
    let text = |flag: &str| settings.text(flag);
    tracing::info!(
        etcd_version = kontiki_store::ETCD_VERSION,
        name = options.name,
        data_dir = %options.data_dir.display(),
        wal_dir = text("wal-dir"),
        force_new_cluster = options.force_new_cluster,
        heartbeat_interval = format!("{}ms", text("heartbeat-interval")),
        election_timeout = format!("{}ms", text("election-timeout")),
        snapshot_count = settings.integer("snapshot-count"),
        snapshot_catchup_entries = settings.integer("snapshot-catchup-entries"),
        initial_advertise_peer_urls = text("initial-advertise-peer-urls"),
        listen_peer_urls = text("listen-peer-urls"),
        advertise_client_urls = text("advertise-client-urls"),
        listen_client_urls = text("listen-client-urls"),
        listen_metrics_urls = text("listen-metrics-urls"),
        initial_cluster = text("initial-cluster"),
        initial_cluster_state = text("initial-cluster-state"),
        initial_cluster_token = text("initial-cluster-token"),
        quota_backend_bytes = options.quota_bytes,
        max_request_bytes = settings.integer("max-request-bytes"),
        pre_vote = settings.is_enabled("pre-vote"),
        initial_corrupt_check = options.initial_corrupt_check,
        corrupt_check_time_interval = text("corrupt-check-time"),
        auto_compaction_mode = text("auto-compaction-mode"),
        auto_compaction_retention = text("auto-compaction-retention"),
        max_learners = settings.integer("max-learners"),
        // The default is enforced regardless of the flag; see `DEPRECATED_FLAGS`.
        v2_deprecation = settings.default_value("v2-deprecation"),
        "starting an etcd server"
    );
}

fn deprecation_warnings(settings: &Settings) -> Vec<&'static str> {
    DEPRECATED_FLAGS
        .iter()
        .filter(|(flag, _)| settings.is_set(flag))
        .map(|(_, text)| *text)
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn deprecation_warnings_cover_only_flags_that_are_set() {
        let warnings_for = |arguments: &[&str]| {
            let arguments: Vec<String> =
                arguments.iter().map(|argument| (*argument).to_owned()).collect();
            deprecation_warnings(
                &Settings::new(&super::super::flags::TABLE, &arguments, &Default::default())
                    .unwrap(),
            )
        };
        assert!(warnings_for(&["--max-wals=3"]).is_empty());
        let warnings = warnings_for(&["--max-snapshots=10"]);
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].starts_with("--max-snapshots is deprecated"), "{warnings:?}");
    }
}

//! Numeric options: limits, compaction and election timing.

use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_store::{AutoCompaction, Options};

use crate::flags::Settings;

/// etcd's default quota.
pub const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
/// Snapshot request counts below this threshold are assumed to be meant to force snapshot
/// transfers, as in tests.
const SMALL_SNAPSHOT_COUNT: u64 = 1000;

pub(super) fn auto_compaction(settings: &Settings) -> Result<Option<AutoCompaction>> {
    let retention = settings.text("auto-compaction-retention");
    let mode = match settings.text("auto-compaction-mode") {
        "periodic" => match retention.parse::<u64>() {
            // A bare number means hours.
            Ok(hours) if hours <= u64::MAX / 3600 => {
                AutoCompaction::Periodic(Duration::from_secs(hours * 3600))
            }
            _ => match kontiki_store::duration::parse(retention) {
                Some(period) => AutoCompaction::Periodic(period),
                None => {
                    bail!("error parsing auto-compaction-retention {retention:?}");
                }
            },
        },
        "revision" => match retention.parse::<i64>() {
            Ok(revisions @ 0..) => AutoCompaction::Revision(revisions),
            _ => bail!("error parsing auto-compaction-retention {retention:?}"),
        },
        other => bail!("unknown auto-compaction-mode {other:?}"),
    };
    let is_disabled =
        matches!(mode, AutoCompaction::Periodic(Duration::ZERO) | AutoCompaction::Revision(0));
    Ok(Some(mode).filter(|_| !is_disabled))
}

pub(super) fn apply_tuning(settings: &Settings, options: &mut Options, errors: &mut Vec<String>) {
    let non_negative = |flag: &str, errors: &mut Vec<String>| -> u64 {
        let number = settings.integer(flag);
        u64::try_from(number).unwrap_or_else(|_| {
            errors.push(format!("invalid value {number} for --{flag}: it must not be negative"));
            0
        })
    };
    // For some flags, etcd treats 0 as the default value.
    let non_zero_or_default = |flag: &str, errors: &mut Vec<String>| -> u64 {
        match non_negative(flag, errors) {
            0 => settings.default_value(flag).parse().unwrap_or(0),
            number => number,
        }
    };
    let to_usize = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
    // The flags count requests, but one log entry can batch several. Halve small counts, so that a
    // member that lags by the configured number of requests still needs a snapshot.
    let to_entries = |requests: u64| {
        if requests < SMALL_SNAPSHOT_COUNT { requests.div_ceil(2) } else { requests }
    };
    options.flush_entries = to_entries(non_zero_or_default("snapshot-count", errors));
    options.keep_entries = to_entries(non_zero_or_default("snapshot-catchup-entries", errors));
    options.txn_operations_max = to_usize(non_negative("max-txn-ops", errors));
    options.request_bytes_max = to_usize(non_negative("max-request-bytes", errors));
    options.concurrent_streams_max =
        u32::try_from(non_zero_or_default("max-concurrent-streams", errors)).unwrap_or(u32::MAX);
    options.learners_max = to_usize(non_negative("max-learners", errors));
    options.bcrypt_cost = u32::try_from(non_negative("bcrypt-cost", errors))
        .ok()
        .filter(|cost| (4..=31).contains(cost))
        .unwrap_or(10);
    options.auth_token = settings.text("auth-token").to_owned();
    options.auth_token_ttl = Duration::from_secs(non_zero_or_default("auth-token-ttl", errors));
    options.quota_bytes = match settings.integer("quota-backend-bytes") {
        0 => DEFAULT_QUOTA_BYTES,
        // As in etcd, a negative value disables the quota.
        bytes => u64::try_from(bytes).unwrap_or(0),
    };
    let keepalive_interval = settings.duration("grpc-keepalive-interval");
    let timeout = settings.duration("grpc-keepalive-timeout");
    // A zero timeout disables pings.
    options.client_keep_alive =
        (if timeout.is_zero() { Duration::ZERO } else { keepalive_interval }, timeout);
    options.watch_progress_interval = settings.duration("watch-progress-notify-interval");
    options.corrupt_check_interval = settings.duration("corrupt-check-time");
    let has_sleep_interval = settings.is_set("compaction-sleep-interval");
    if has_sleep_interval || settings.is_set("compaction-batch-limit") {
        options.compaction_steps.0 =
            to_usize(non_zero_or_default("compaction-batch-limit", errors));
    }
    // Compaction does not block writes, so it sleeps only if the flag is set explicitly.
    if has_sleep_interval {
        options.compaction_steps.1 = settings.duration("compaction-sleep-interval");
    }
    options.slow_request = settings.duration("warning-unary-request-duration");
    options.gateway = settings.is_enabled("enable-grpc-gateway");
    options.origins = Some(settings.list("cors"));
    options.strict_reconfig_check = settings.is_enabled("strict-reconfig-check");
    options.pre_vote = settings.is_enabled("pre-vote");
}

pub(super) fn apply_election_timing(
    settings: &Settings,
    options: &mut Options,
    errors: &mut Vec<String>,
) {
    let milliseconds =
        |flag: &str| Duration::from_millis(u64::try_from(settings.integer(flag)).unwrap_or(0));
    match ElectionTiming::new(milliseconds("heartbeat-interval"), milliseconds("election-timeout"))
    {
        Ok(timing)
            if settings.is_set("heartbeat-interval") || settings.is_set("election-timeout") =>
        {
            timing.apply(options);
        }
        // Neither flag is set: keep the store's defaults, which are shorter than etcd's.
        Ok(_) => {}
        Err(timing_errors) => errors.extend(timing_errors),
    }
}

/// Valid values of `--heartbeat-interval` and `--election-timeout`.
pub struct ElectionTiming {
    heartbeat: Duration,
    election: Duration,
}

impl ElectionTiming {
    pub fn new(heartbeat: Duration, election: Duration) -> Result<Self, Vec<String>> {
        let mut errors = Vec::new();
        if heartbeat.is_zero() || election.is_zero() {
            errors.push("--heartbeat-interval and --election-timeout must be >0".to_owned());
        }
        if election < heartbeat * 5 {
            let election = election.as_millis();
            let heartbeat = heartbeat.as_millis();
            errors.push(format!(
                "--election-timeout[{election}ms] should be at least as 5 times as \
                 --heartbeat-interval[{heartbeat}ms]"
            ));
        }
        if election > Duration::from_secs(50) {
            errors.push(
                "--election-timeout is too long, and should be set less than 50000ms".to_owned(),
            );
        }
        if errors.is_empty() { Ok(Self { heartbeat, election }) } else { Err(errors) }
    }

    /// etcd's timeout T becomes the range T/3 to T/2, because an election also waits for the
    /// leader's lease to expire.
    pub fn apply(&self, options: &mut Options) {
        options.election = (self.election / 3, self.election / 2);
        // Several heartbeats must fit into the shortest election timeout.
        options.heartbeat = self.heartbeat.min(self.election / 9);
    }
}

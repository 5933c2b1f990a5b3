//! The cluster autoscaler's flags of `kontiki server`.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use kontiki_cluster::autoscaler::{
    CommandConfig, GroupSettings, GrpcConfig, Options, ProviderConfig, Settings,
};

use crate::{commands::cluster::parse_duration, config_file::FlagValues};

const OTHER_PROVIDER_FLAGS: [&str; 2] = ["autoscaler_cloud_config", "autoscaler_socket"];
/// Longer durations are rejected as configuration errors.
const DURATION_MAX: Duration = Duration::from_hours(365 * 24);

#[derive(clap::Args)]
#[group(skip)]
pub struct AutoscalerFlags {
    /// Run the cluster autoscaler with these node groups, whose machines your own programs create
    /// and delete
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = OTHER_PROVIDER_FLAGS,
        env = "KONTIKI_NODE_GROUPS"
    )]
    node_groups: Option<PathBuf>,
    /// Run the cluster autoscaler with an external gRPC provider: path to its cloud configuration
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "autoscaler_socket",
        env = "KONTIKI_AUTOSCALER_CLOUD_CONFIG"
    )]
    autoscaler_cloud_config: Option<PathBuf>,
    /// Unix socket of a local cluster's supervisor; `kontiki up --max-agents` sets it
    #[arg(long, value_name = "FILE", env = "KONTIKI_AUTOSCALER_SOCKET")]
    autoscaler_socket: Option<PathBuf>,
    /// Time between two searches for unneeded nodes, and between two polls of the provider
    /// [default: 10s]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_positive_duration,
        env = "KONTIKI_SCAN_INTERVAL"
    )]
    scan_interval: Option<Duration>,
    /// Requested fraction of a node's CPU and memory below which it may be removed; 0 keeps all
    /// Ready nodes [default: 0.5]
    #[arg(
        long,
        value_name = "FRACTION",
        value_parser = parse_fraction,
        env = "KONTIKI_SCALE_DOWN_UTILIZATION_THRESHOLD"
    )]
    scale_down_utilization_threshold: Option<f64>,
    /// How long a node must be unneeded before it is removed [default: 10m; 30s in a local cluster]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_bounded_duration,
        env = "KONTIKI_SCALE_DOWN_UNNEEDED_TIME"
    )]
    scale_down_unneeded_time: Option<Duration>,
    /// The same for a node that is not Ready [default: 20m]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_bounded_duration,
        env = "KONTIKI_SCALE_DOWN_UNREADY_TIME"
    )]
    scale_down_unready_time: Option<Duration>,
    /// How long after a group's scale-up none of its nodes is removed [default: 10m; 30s in a local
    /// cluster]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_bounded_duration,
        env = "KONTIKI_SCALE_DOWN_DELAY_AFTER_ADD"
    )]
    scale_down_delay_after_add: Option<Duration>,
    /// How long a drain may take before the node is uncordoned and kept [default: 10m]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_positive_duration,
        env = "KONTIKI_SCALE_DOWN_DRAIN_TIMEOUT"
    )]
    scale_down_drain_timeout: Option<Duration>,
    /// How long a new machine may take to become Ready before it is deleted [default: 15m; 3m in a
    /// local cluster]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_positive_duration,
        env = "KONTIKI_MAX_NODE_PROVISION_TIME"
    )]
    max_node_provision_time: Option<Duration>,
    /// Backoff after a provider's first failure; it doubles with each further one [default: 5m; 30s
    /// in a local cluster]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_positive_duration,
        env = "KONTIKI_INITIAL_NODE_GROUP_BACKOFF_DURATION"
    )]
    initial_node_group_backoff_duration: Option<Duration>,
    /// The longest backoff [default: 30m]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_positive_duration,
        env = "KONTIKI_MAX_NODE_GROUP_BACKOFF_DURATION"
    )]
    max_node_group_backoff_duration: Option<Duration>,
}

fn parse_bounded_duration(text: &str) -> Result<Duration> {
    Some(parse_duration(text)?)
        .filter(|duration| *duration <= DURATION_MAX)
        .context("expected at most 365d")
}

fn parse_positive_duration(text: &str) -> Result<Duration> {
    Some(parse_bounded_duration(text)?)
        .filter(|duration| !duration.is_zero())
        .context("expected more than 0")
}

fn parse_fraction(text: &str) -> Result<f64> {
    text.parse()
        .ok()
        .filter(|fraction| (0.0..=1.0).contains(fraction))
        .context("expected a number from 0 to 1")
}

impl AutoscalerFlags {
    /// Reads the provider's file. Returns `None` if there is no provider.
    pub fn options(&self, flags: &FlagValues) -> Result<Option<Options>> {
        let (provider, defaults) = if let Some(path) = &self.node_groups {
            (
                ProviderConfig::Command(CommandConfig::read(path).context("--node-groups")?),
                Settings::default(),
            )
        } else if let Some(path) = &self.autoscaler_cloud_config {
            (
                ProviderConfig::Grpc(GrpcConfig::read(path).context("--autoscaler-cloud-config")?),
                Settings::default(),
            )
        } else if let Some(socket) = &self.autoscaler_socket {
            (ProviderConfig::Local(socket.clone()), Settings::local())
        } else {
            return flags
                .reject_group::<Self>("requires --node-groups or --autoscaler-cloud-config")
                .map(|()| None);
        };
        let threshold =
            self.scale_down_utilization_threshold.unwrap_or(defaults.group.utilization_threshold);
        let max_backoff = self.max_node_group_backoff_duration.unwrap_or(defaults.max_backoff);
        ensure!(
            self.initial_node_group_backoff_duration.is_none_or(|initial| initial <= max_backoff),
            "--initial-node-group-backoff-duration is longer than --max-node-group-backoff-duration"
        );
        let settings = Settings {
            scan_interval: self.scan_interval.unwrap_or(defaults.scan_interval),
            delay_after_add: self.scale_down_delay_after_add.unwrap_or(defaults.delay_after_add),
            drain_timeout: self.scale_down_drain_timeout.unwrap_or(defaults.drain_timeout),
            initial_backoff: self
                .initial_node_group_backoff_duration
                .unwrap_or(defaults.initial_backoff),
            max_backoff,
            group: GroupSettings {
                utilization_threshold: threshold,
                gpu_utilization_threshold: threshold,
                unneeded_time: self
                    .scale_down_unneeded_time
                    .unwrap_or(defaults.group.unneeded_time),
                unready_time: self.scale_down_unready_time.unwrap_or(defaults.group.unready_time),
                provision_time: self
                    .max_node_provision_time
                    .unwrap_or(defaults.group.provision_time),
                ..defaults.group
            },
        };
        Ok(Some(Options { provider, settings }))
    }
}

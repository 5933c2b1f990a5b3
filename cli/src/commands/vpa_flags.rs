//! The Vertical Pod Autoscaler's flags. Recommender and updater flags use the upstream names with a
//! `vpa-` prefix.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_apiserver::admission::VERTICAL_AUTOSCALER;
use kontiki_controllers::vertical_autoscaler::{ResourceSettings, Settings};

use super::cluster::parse_duration;

#[derive(clap::Args)]
#[group(skip)]
pub struct VpaFlags {
    /// Turn off the built-in Vertical Pod Autoscaler: its CRDs, admission plugin and controllers.
    /// Set it on every server
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_VERTICAL_AUTOSCALER"
    )]
    disable_vertical_autoscaler: bool,
    #[command(flatten)]
    controllers: VpaControllerFlags,
}

#[derive(clap::Args)]
#[group(skip)]
pub struct VpaControllerFlags {
    /// Time between two usage samples
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1m",
        value_parser = parse_interval,
        env = "KONTIKI_VPA_RECOMMENDER_INTERVAL"
    )]
    vpa_recommender_interval: Duration,
    /// Fraction of the usage that is added as a safety margin
    #[arg(
        long,
        value_name = "FRACTION",
        default_value = "0.15",
        value_parser = parse_non_negative,
        env = "KONTIKI_VPA_RECOMMENDATION_MARGIN_FRACTION"
    )]
    vpa_recommendation_margin_fraction: f64,
    /// Minimum CPU recommendation for a pod
    #[arg(
        long,
        value_name = "NUMBER",
        default_value = "25",
        env = "KONTIKI_VPA_POD_RECOMMENDATION_MIN_CPU_MILLICORES"
    )]
    vpa_pod_recommendation_min_cpu_millicores: u32,
    /// Minimum memory recommendation for a pod, in MiB
    #[arg(
        long,
        value_name = "NUMBER",
        default_value = "250",
        env = "KONTIKI_VPA_POD_RECOMMENDATION_MIN_MEMORY_MB"
    )]
    vpa_pod_recommendation_min_memory_mb: u32,
    /// Percentile of CPU usage for the target
    #[arg(
        long,
        value_name = "FRACTION",
        default_value = "0.9",
        value_parser = parse_fraction,
        env = "KONTIKI_VPA_TARGET_CPU_PERCENTILE"
    )]
    vpa_target_cpu_percentile: f64,
    /// Percentile of memory peaks for the target
    #[arg(
        long,
        value_name = "FRACTION",
        default_value = "0.9",
        value_parser = parse_fraction,
        env = "KONTIKI_VPA_TARGET_MEMORY_PERCENTILE"
    )]
    vpa_target_memory_percentile: f64,
    /// Percentile of CPU usage for the lower bound
    #[arg(
        long,
        value_name = "FRACTION",
        default_value = "0.5",
        value_parser = parse_fraction,
        env = "KONTIKI_VPA_RECOMMENDATION_LOWER_BOUND_CPU_PERCENTILE"
    )]
    vpa_recommendation_lower_bound_cpu_percentile: f64,
    /// Percentile of memory peaks for the lower bound
    #[arg(
        long,
        value_name = "FRACTION",
        default_value = "0.5",
        value_parser = parse_fraction,
        env = "KONTIKI_VPA_RECOMMENDATION_LOWER_BOUND_MEMORY_PERCENTILE"
    )]
    vpa_recommendation_lower_bound_memory_percentile: f64,
    /// Percentile of CPU usage for the upper bound
    #[arg(
        long,
        value_name = "FRACTION",
        default_value = "0.95",
        value_parser = parse_fraction,
        env = "KONTIKI_VPA_RECOMMENDATION_UPPER_BOUND_CPU_PERCENTILE"
    )]
    vpa_recommendation_upper_bound_cpu_percentile: f64,
    /// Percentile of memory peaks for the upper bound
    #[arg(
        long,
        value_name = "FRACTION",
        default_value = "0.95",
        value_parser = parse_fraction,
        env = "KONTIKI_VPA_RECOMMENDATION_UPPER_BOUND_MEMORY_PERCENTILE"
    )]
    vpa_recommendation_upper_bound_memory_percentile: f64,
    /// Length of history at which the upper CPU bound has narrowed to twice its percentile
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "24h",
        value_parser = parse_interval,
        env = "KONTIKI_VPA_CONFIDENCE_INTERVAL_CPU"
    )]
    vpa_confidence_interval_cpu: Duration,
    /// Length of history at which the upper memory bound has narrowed to twice its percentile
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "24h",
        value_parser = parse_interval,
        env = "KONTIKI_VPA_CONFIDENCE_INTERVAL_MEMORY"
    )]
    vpa_confidence_interval_memory: Duration,
    /// Time in which a CPU sample loses half of its weight
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "24h",
        value_parser = parse_interval,
        env = "KONTIKI_VPA_CPU_HISTOGRAM_DECAY_HALF_LIFE"
    )]
    vpa_cpu_histogram_decay_half_life: Duration,
    /// Time in which a memory peak loses half of its weight
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "24h",
        value_parser = parse_interval,
        env = "KONTIKI_VPA_MEMORY_HISTOGRAM_DECAY_HALF_LIFE"
    )]
    vpa_memory_histogram_decay_half_life: Duration,
    /// Length of the intervals for which a container's memory peak is recorded
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "24h",
        value_parser = parse_interval,
        env = "KONTIKI_VPA_MEMORY_AGGREGATION_INTERVAL"
    )]
    vpa_memory_aggregation_interval: Duration,
    /// Number of those intervals for which the history of a container that no pod has is kept
    #[arg(
        long,
        value_name = "NUMBER",
        default_value = "8",
        value_parser = clap::value_parser!(u32).range(1..),
        env = "KONTIKI_VPA_MEMORY_AGGREGATION_INTERVAL_COUNT"
    )]
    vpa_memory_aggregation_interval_count: u32,
    /// Factor by which memory grows after an OOM kill
    #[arg(
        long,
        value_name = "FACTOR",
        default_value = "1.2",
        value_parser = parse_factor,
        env = "KONTIKI_VPA_OOM_BUMP_UP_RATIO"
    )]
    vpa_oom_bump_up_ratio: f64,
    /// Minimum increase of memory after an OOM kill
    #[arg(
        long,
        value_name = "BYTES",
        default_value = "104857600",
        value_parser = clap::value_parser!(i64).range(0..),
        env = "KONTIKI_VPA_OOM_MIN_BUMP_UP_BYTES"
    )]
    vpa_oom_min_bump_up_bytes: i64,
    /// Time between two rounds of resizes and evictions
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1m",
        value_parser = parse_interval,
        env = "KONTIKI_VPA_UPDATER_INTERVAL"
    )]
    vpa_updater_interval: Duration,
    /// Number of live replicas below which no running pod is evicted
    #[arg(
        long,
        value_name = "NUMBER",
        default_value = "2",
        value_parser = clap::value_parser!(u32).range(1..),
        env = "KONTIKI_VPA_MIN_REPLICAS"
    )]
    vpa_min_replicas: u32,
    /// Fraction of a workload's replicas that updates may disrupt at once
    #[arg(
        long,
        value_name = "FRACTION",
        default_value = "0.5",
        value_parser = parse_fraction,
        env = "KONTIKI_VPA_EVICTION_TOLERANCE"
    )]
    vpa_eviction_tolerance: f64,
    /// Age from which a pod is updated although its requests are within the bounds
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "12h",
        value_parser = parse_duration,
        env = "KONTIKI_VPA_IN_RECOMMENDATION_BOUNDS_EVICTION_LIFETIME_THRESHOLD"
    )]
    vpa_in_recommendation_bounds_eviction_lifetime_threshold: Duration,
    /// Minimum relative change for the update of a pod whose requests are within the bounds
    #[arg(
        long,
        value_name = "FRACTION",
        default_value = "0.1",
        value_parser = parse_non_negative,
        env = "KONTIKI_VPA_POD_UPDATE_THRESHOLD"
    )]
    vpa_pod_update_threshold: f64,
    /// An OOM kill this soon after a container's start triggers an update
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "10m",
        value_parser = parse_duration,
        env = "KONTIKI_VPA_EVICT_AFTER_OOM_THRESHOLD"
    )]
    vpa_evict_after_oom_threshold: Duration,
}

impl VpaFlags {
    /// The settings of the controllers; `None` if the autoscaler is disabled.
    pub fn settings(&self) -> Result<Option<Settings>> {
        let settings = self.controllers.settings();
        for (name, resource) in [("cpu", &settings.cpu), ("memory", &settings.memory)] {
            ensure!(
                (resource.lower_bound_percentile..=resource.upper_bound_percentile)
                    .contains(&resource.target_percentile),
                "--vpa-target-{name}-percentile must be between \
                 --vpa-recommendation-lower-bound-{name}-percentile and \
                 --vpa-recommendation-upper-bound-{name}-percentile"
            );
        }
        Ok((!self.disable_vertical_autoscaler).then_some(settings))
    }

    /// Enables the admission plugin, and with it the CRDs, unless the autoscaler is disabled.
    pub fn apply(&self, settings: &mut kontiki_apiserver::Settings) -> Result<()> {
        let is_listed = |plugins: &[String]| plugins.iter().any(|name| name == VERTICAL_AUTOSCALER);
        if self.disable_vertical_autoscaler {
            ensure!(
                !is_listed(&settings.enabled_plugins),
                "--disable-vertical-autoscaler conflicts with enabling {VERTICAL_AUTOSCALER}"
            );
        } else {
            ensure!(
                !is_listed(&settings.disabled_plugins),
                "to disable {VERTICAL_AUTOSCALER}, use --disable-vertical-autoscaler"
            );
            settings.enabled_plugins.push(VERTICAL_AUTOSCALER.to_owned());
        }
        Ok(())
    }
}

impl VpaControllerFlags {
    fn settings(&self) -> Settings {
        Settings {
            recommender_interval: self.vpa_recommender_interval,
            cpu: ResourceSettings {
                target_percentile: self.vpa_target_cpu_percentile,
                lower_bound_percentile: self.vpa_recommendation_lower_bound_cpu_percentile,
                upper_bound_percentile: self.vpa_recommendation_upper_bound_cpu_percentile,
                pod_minimum: self.vpa_pod_recommendation_min_cpu_millicores.into(),
                half_life: self.vpa_cpu_histogram_decay_half_life,
                confidence_interval: self.vpa_confidence_interval_cpu,
            },
            memory: ResourceSettings {
                target_percentile: self.vpa_target_memory_percentile,
                lower_bound_percentile: self.vpa_recommendation_lower_bound_memory_percentile,
                upper_bound_percentile: self.vpa_recommendation_upper_bound_memory_percentile,
                pod_minimum: i64::from(self.vpa_pod_recommendation_min_memory_mb) << 20,
                half_life: self.vpa_memory_histogram_decay_half_life,
                confidence_interval: self.vpa_confidence_interval_memory,
            },
            margin_fraction: self.vpa_recommendation_margin_fraction,
            memory_aggregation_interval: self.vpa_memory_aggregation_interval,
            memory_aggregation_interval_count: self.vpa_memory_aggregation_interval_count,
            oom_bump_up_ratio: self.vpa_oom_bump_up_ratio,
            oom_min_bump_up_bytes: self.vpa_oom_min_bump_up_bytes,
            updater_interval: self.vpa_updater_interval,
            min_replicas: self.vpa_min_replicas.into(),
            eviction_tolerance: self.vpa_eviction_tolerance,
            pod_lifetime_threshold: self.vpa_in_recommendation_bounds_eviction_lifetime_threshold,
            pod_update_threshold: self.vpa_pod_update_threshold,
            evict_after_oom_threshold: self.vpa_evict_after_oom_threshold,
        }
    }
}

fn parse_interval(text: &str) -> Result<Duration> {
    Some(parse_duration(text)?)
        .filter(|interval| *interval >= Duration::from_secs(1))
        .context("expected at least 1s")
}

fn parse_fraction(text: &str) -> Result<f64> {
    text.parse()
        .ok()
        .filter(|number| (0.0..=1.0).contains(number))
        .context("expected a number from 0 to 1")
}

fn parse_non_negative(text: &str) -> Result<f64> {
    text.parse()
        .ok()
        .filter(|number| (0.0..f64::INFINITY).contains(number))
        .context("expected a number of at least 0")
}

fn parse_factor(text: &str) -> Result<f64> {
    text.parse()
        .ok()
        .filter(|number| (1.0..f64::INFINITY).contains(number))
        .context("expected a number of at least 1")
}

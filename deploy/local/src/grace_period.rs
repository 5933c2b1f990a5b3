//! The time that a node may take to shut down, derived from its kubelet's shutdown grace period.

use std::{fs, time::Duration};

use kontiki_kubelet::{configuration::Configuration, shutdown};

use crate::paths::Paths;

/// Extra time for the kubelet to report the final status of its pods and its node.
const MARGIN: Duration = Duration::from_secs(8);

/// Total shutdown time for a node's pods and kubelet. Zero if the kubelet configuration is invalid,
/// because the kubelet cannot start with it.
pub fn shutdown_grace(paths: &Paths, node: &str) -> Duration {
    let text = fs::read_to_string(paths.kubelet_config(node)).unwrap_or_default();
    shutdown_grace_from_config(&text)
}

/// The limits that the user has set on the pods' grace periods in a shutdown.
pub fn configured_periods(paths: &Paths, node: &str) -> Vec<shutdown::PriorityGracePeriod> {
    parse_periods(&fs::read_to_string(paths.kubelet_config(node)).unwrap_or_default())
}

fn parse_periods(text: &str) -> Vec<shutdown::PriorityGracePeriod> {
    // Releases before 0.4.0 wrote these values for every node, so they are not the user's choice.
    let generated = shutdown::periods(Duration::from_secs(20), Duration::from_secs(5));
    let periods = Configuration::parse(text).map(|configuration| configuration.shutdown_periods);
    periods.ok().filter(|periods| *periods != generated).unwrap_or_default()
}

fn shutdown_grace_from_config(text: &str) -> Duration {
    let Ok(Configuration { shutdown_periods: periods, .. }) = Configuration::parse(text) else {
        return Duration::ZERO;
    };
    shutdown::total_grace_period(&periods)
        + shutdown::WITHDRAWAL_MAX * periods.len().max(1) as u32
        + MARGIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_periods_that_the_user_has_set_limit_a_stop() {
        for text in ["", "[", "shutdownGracePeriod: 20s\nshutdownGracePeriodCriticalPods: 5s"] {
            assert_eq!(parse_periods(text), [], "{text}");
        }
        assert_eq!(
            shutdown::total_grace_period(&parse_periods("shutdownGracePeriod: 20s")),
            Duration::from_secs(20)
        );
    }

    #[test]
    fn shutdown_grace_includes_endpoint_withdrawal_and_pod_termination() {
        assert_eq!(shutdown_grace_from_config(""), shutdown::WITHDRAWAL_MAX + MARGIN);
        assert_eq!(shutdown_grace_from_config("shutdownGracePeriod: some"), Duration::ZERO);
        assert_eq!(
            shutdown_grace_from_config("shutdownGracePeriod: 20s"),
            Duration::from_secs(20) + 2 * shutdown::WITHDRAWAL_MAX + MARGIN
        );
    }
}

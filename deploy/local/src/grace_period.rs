//! The time that a node may take to shut down, derived from its kubelet's shutdown grace period.

use std::{fs, time::Duration};

use kontiki_kubelet::{configuration::Configuration, shutdown};

use crate::paths::Paths;

/// Extra time for the kubelet to report the final status of its pods and its node.
const MARGIN: Duration = Duration::from_secs(8);

/// Total shutdown time for a node's pods and kubelet. Zero if the kubelet configuration is invalid, because the kubelet cannot
/// start with it.
pub fn shutdown_grace(paths: &Paths, node: &str) -> Duration {
    let text = fs::read_to_string(paths.kubelet_config(node)).unwrap_or_default();
    from_settings(&text)
}

fn from_settings(text: &str) -> Duration {
    let Ok(Configuration { shutdown: periods, .. }) = Configuration::parse(text) else { return Duration::ZERO };
    shutdown::total(&periods) + shutdown::WITHDRAWAL_MAX * periods.len().max(1) as u32 + MARGIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shutdown_grace_includes_endpoint_withdrawal_and_pod_termination() {
        assert_eq!(from_settings(""), shutdown::WITHDRAWAL_MAX + MARGIN);
        assert_eq!(from_settings("shutdownGracePeriod: some"), Duration::ZERO);
        assert_eq!(from_settings("shutdownGracePeriod: 20s"), Duration::from_secs(20) + 2 * shutdown::WITHDRAWAL_MAX + MARGIN);
    }
}

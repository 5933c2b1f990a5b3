//! The settings of the controllers, which `kontiki server` and `kontiki controllers` share.

use std::time::Duration;

use anyhow::Result;
use kontiki_controllers::{failover::Delay, node_ipam, node_lifecycle::EvictionRates};
use kontiki_node::{files::CertKeyPaths, server::ControllerOptions};

use super::vpa_flags::VpaFlags;

#[derive(clap::Args)]
#[group(skip)]
pub struct ControllerFlags {
    /// Prefix length of each node's IPv4 pod CIDR
    #[arg(
        long,
        visible_alias = "node-cidr-mask-size-ipv4",
        default_value_t = 24,
        env = "KONTIKI_NODE_CIDR_MASK_SIZE"
    )]
    node_cidr_mask_size: u8,
    /// Prefix length of each node's IPv6 pod CIDR
    #[arg(long, default_value_t = 64, env = "KONTIKI_NODE_CIDR_MASK_SIZE_IPV6")]
    node_cidr_mask_size_ipv6: u8,
    /// Seconds without a heartbeat after which a node is marked not ready
    #[arg(long, default_value_t = 50, env = "KONTIKI_NODE_MONITOR_GRACE_PERIOD_SECONDS")]
    node_monitor_grace_period_seconds: u64,
    /// Replace the pods of a node that has been unreachable or had a failed disk this long, such
    /// as 5s; `never` waits for their tolerations
    #[arg(long, value_name = "DURATION", default_value = "never", env = "KONTIKI_FAILOVER_AFTER")]
    failover_after: Delay,
    /// Failed nodes per second and zone whose pods are evicted; 0 disables eviction
    #[arg(long, default_value_t = 0.1, env = "KONTIKI_NODE_EVICTION_RATE")]
    node_eviction_rate: f64,
    /// Replaces --node-eviction-rate in a large, unhealthy zone
    #[arg(long, default_value_t = 0.01, env = "KONTIKI_SECONDARY_NODE_EVICTION_RATE")]
    secondary_node_eviction_rate: f64,
    /// Fraction of not-ready nodes at which a zone is unhealthy, from 0 to 1
    #[arg(long, default_value_t = 0.55, env = "KONTIKI_UNHEALTHY_ZONE_THRESHOLD")]
    unhealthy_zone_threshold: f64,
    /// Number of nodes above which a zone is large; eviction stops in an unhealthy zone that is not
    /// large
    #[arg(long, default_value_t = 50, env = "KONTIKI_LARGE_CLUSTER_SIZE_THRESHOLD")]
    large_cluster_size_threshold: usize,
    /// Hours that an auto-generated legacy ServiceAccount token Secret may stay unused before it is
    /// cleaned up
    #[arg(
        long,
        default_value_t = 8760,
        env = "KONTIKI_LEGACY_SERVICE_ACCOUNT_TOKEN_CLEAN_UP_PERIOD_HOURS"
    )]
    legacy_service_account_token_clean_up_period_hours: u64,
    /// Turn off the built-in Ingress and Gateway controller, and withdraw its routes. Set it on
    /// every server
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_INGRESS"
    )]
    disable_ingress: bool,
}

impl ControllerFlags {
    /// Validates the flags against the cluster's pod CIDRs.
    pub fn options(
        &self,
        cluster_cidr: &str,
        signing_ca: Option<CertKeyPaths>,
        vpa: &VpaFlags,
    ) -> Result<ControllerOptions> {
        anyhow::ensure!(
            self.failover_after.0.is_none() || self.node_eviction_rate > 0.0,
            "--failover-after has no effect with --node-eviction-rate 0"
        );
        let masks = node_ipam::NodeMaskSizes {
            v4: self.node_cidr_mask_size,
            v6: self.node_cidr_mask_size_ipv6,
        };
        Ok(ControllerOptions {
            signing_ca,
            kubelet_serving_ca: None,
            pod_networks: node_ipam::parse_cluster_cidrs(cluster_cidr, masks)?,
            legacy_token_clean_up_period: Duration::from_secs(
                self.legacy_service_account_token_clean_up_period_hours * 3600,
            ),
            vertical_autoscaler: vpa.settings()?,
            node_monitor_grace_period: Duration::from_secs(self.node_monitor_grace_period_seconds),
            failover_after: self.failover_after,
            ingress: !self.disable_ingress,
            eviction_rates: EvictionRates {
                node_eviction_rate: self.node_eviction_rate,
                secondary_node_eviction_rate: self.secondary_node_eviction_rate,
                unhealthy_zone_threshold: self.unhealthy_zone_threshold,
                large_cluster_size_threshold: self.large_cluster_size_threshold,
            },
        })
    }
}

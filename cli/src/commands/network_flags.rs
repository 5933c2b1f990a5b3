//! The flags that replace parts of a node's built-in network: CNI plugins, and switches for the
//! proxy, policies and DNS.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use kontiki_kubelet::network::cni;
use kontiki_node::agent;

use crate::path_flags::PublicPath;

#[derive(clap::Args)]
#[group(skip)]
pub struct NetworkFlags {
    /// Connect pods with CNI plugins, configured in this directory, such as /etc/cni/net.d
    /// [default: the built-in pod network]
    #[arg(long, value_name = "DIRECTORY", env = "KONTIKI_CNI_CONF_DIR")]
    cni_conf_dir: Option<PathBuf>,
    /// Directories of the CNI plugins, comma-separated [default: /opt/cni/bin]
    #[arg(long, value_name = "DIRECTORIES", value_delimiter = ',', env = "KONTIKI_CNI_BIN_DIR")]
    cni_bin_dir: Vec<PublicPath>,
    /// Time after which a CNI plugin is killed [default: 1m]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = crate::api_flags::general::parse_duration,
        env = "KONTIKI_CNI_TIMEOUT"
    )]
    cni_timeout: Option<Duration>,
    /// Do not publish the built-in pod network in /etc/cni/net.d, and call no plugins that are
    /// appended to it
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_CNI_CHAINING"
    )]
    disable_cni_chaining: bool,
    /// Leave Services to kube-proxy or to the CNI network
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_SERVICE_PROXY"
    )]
    disable_service_proxy: bool,
    /// Do not enforce NetworkPolicies
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_NETWORK_POLICY"
    )]
    disable_network_policy: bool,
    /// Run no DNS server, so that the endpoints of the Service kube-system/kube-dns receive the
    /// pods' queries
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_CLUSTER_DNS"
    )]
    disable_cluster_dns: bool,
    /// Keep sending traffic to an unreachable node until it is NotReady, and report no node for
    /// failover
    #[arg(
        long,
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        env = "KONTIKI_DISABLE_FAILURE_DETECTION"
    )]
    disable_failure_detection: bool,
    /// Reset TCP connections to the pods of a dead node, so that their clients reconnect [default:
    /// true]
    #[arg(
        long,
        num_args = 0..=1,
        default_missing_value = "true",
        env = "KONTIKI_RESET_CONNECTIONS"
    )]
    reset_connections: Option<bool>,
}

impl NetworkFlags {
    pub fn disabled(&self) -> Result<agent::Disabled> {
        let can_reset = !self.disable_failure_detection && !self.disable_service_proxy;
        ensure!(
            can_reset || self.reset_connections != Some(true),
            "--reset-connections has no effect with --disable-failure-detection or \
             --disable-service-proxy"
        );
        Ok(agent::Disabled {
            service_proxy: self.disable_service_proxy,
            network_policy: self.disable_network_policy,
            cluster_dns: self.disable_cluster_dns,
            failure_detection: self.disable_failure_detection,
            connection_resets: !self.reset_connections.unwrap_or(can_reset),
        })
    }

    /// `None` if the node calls no plugins. The directories need not exist yet.
    pub fn cni(&self) -> Result<Option<cni::Options>> {
        if self.disable_cni_chaining && self.cni_conf_dir.is_none() {
            let is_unset = self.cni_bin_dir.is_empty() && self.cni_timeout.is_none();
            ensure!(
                is_unset,
                "with --disable-cni-chaining, --cni-bin-dir and --cni-timeout require \
                 --cni-conf-dir"
            );
            return Ok(None);
        }
        let directory = |flag: &str, path: &PathBuf| {
            ensure!(path.is_dir() || !path.exists(), "{flag} {}: not a directory", path.display());
            std::path::absolute(path).context(flag.to_owned())
        };
        let mut bin_dirs = self
            .cni_bin_dir
            .iter()
            .map(|path| directory("--cni-bin-dir", &path.0))
            .collect::<Result<Vec<_>>>()?;
        if bin_dirs.is_empty() {
            bin_dirs = cni::Options::default().bin_dirs;
        }
        ensure!(
            std::env::join_paths(&bin_dirs).is_ok(),
            "--cni-bin-dir: a path cannot contain ':'; separate directories with commas"
        );
        let timeout = self.cni_timeout.unwrap_or(cni::DEFAULT_TIMEOUT);
        ensure!(!timeout.is_zero(), "--cni-timeout must be more than 0s");
        let Some(conf_dir) = &self.cni_conf_dir else {
            return Ok(Some(cni::Options { bin_dirs, timeout, ..cni::Options::default() }));
        };
        let filter_bridged_traffic = !self.disable_service_proxy || !self.disable_network_policy;
        Ok(Some(cni::Options {
            is_chained: false,
            conf_dir: directory("--cni-conf-dir", conf_dir)?,
            bin_dirs,
            timeout,
            filters_bridges: filter_bridged_traffic,
        }))
    }
}

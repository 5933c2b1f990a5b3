//! Pod networking through CNI plugins, for the embedded runtime.
//!
//! The [`Watcher`] reads the network configuration and reports whether the network is ready. The
//! [`Manager`] runs the plugins for each sandbox. <https://www.cni.dev/docs/spec/> Invariant: an
//! attachment is persisted before its ADD starts, and is kept until every plugin's DEL has
//! succeeded or has been retried for 24 hours. DEL therefore still runs after a failure, a timeout,
//! a crash, a reboot or a configuration change.

mod attachment;
mod built_in;
mod config;
mod manager;
mod netns;
mod plugin;
mod result;
mod runtime_config;
mod watcher;

use std::{path::PathBuf, time::Duration};

pub use self::{
    built_in::withdraw,
    manager::{AddResult, Manager},
    watcher::Watcher,
};

/// Start of the node's `NetworkReady` message until a usable configuration is installed. containerd
/// uses the same text.
pub const NOT_INITIALIZED: &str = "cni plugin not initialized";
/// The directory in which the built-in pod network is published.
pub const CONF_DIR: &str = "/etc/cni/net.d";
/// How long a plugin may run by default.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// CNI settings of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Whether the plugins run after the built-in pod network instead of replacing it.
    pub is_chained: bool,
    /// Directory of the network configuration. It need not exist at startup.
    pub conf_dir: PathBuf,
    /// Absolute paths of the directories that are searched for plugins, in order.
    pub bin_dirs: Vec<PathBuf>,
    /// Time after which a plugin is killed.
    pub timeout: Duration,
    /// Whether bridged packets must traverse nftables, as the service proxy and NetworkPolicies
    /// require.
    pub filters_bridges: bool,
}

impl Default for Options {
    fn default() -> Self {
        let bin_dirs = vec!["/opt/cni/bin".into()];
        Self {
            is_chained: true,
            conf_dir: CONF_DIR.into(),
            bin_dirs,
            timeout: DEFAULT_TIMEOUT,
            filters_bridges: false,
        }
    }
}

//! The flags that select the cluster, the user and the namespace.

use std::{path::PathBuf, time::Duration};

use anyhow::Result;
use kontiki_client::grpc::{Config, Impersonation};

use crate::{completion, duration};

/// The heading under which `--help` lists the flags of [`Connection`].
pub const CONNECTION_HEADING: &str = "Connection options";

/// The flags that all client commands share.
#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
#[command(about = None, long_about = None)]
pub struct Connection {
    /// Namespace of the objects [default: the context's]
    #[arg(
        short,
        long,
        global = true,
        help_heading = CONNECTION_HEADING,
        add = completion::names("namespaces")
    )]
    pub namespace: Option<String>,
    /// Path of the kubeconfig [default: $KUBECONFIG, ~/.kube/config or
    /// /etc/kontiki/admin.kubeconfig]
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Name of the kubeconfig's context [default: the current one]
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, value_name = "NAME")]
    pub context: Option<String>,
    /// Deadline of each request; 0 means none [default: 60s, and none for a watch]
    #[arg(
        long,
        global = true,
        help_heading = CONNECTION_HEADING,
        value_name = "DURATION",
        value_parser = parse_timeout
    )]
    pub request_timeout: Option<Duration>,
    /// User to impersonate
    #[arg(long = "as", global = true, help_heading = CONNECTION_HEADING, value_name = "USER")]
    pub as_user: Option<String>,
    /// Group to impersonate, together with --as; can be repeated
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, value_name = "GROUP")]
    pub as_group: Vec<String>,
}

/// As in kubectl, a number without a unit is in seconds.
fn parse_timeout(text: &str) -> Result<Duration> {
    text.parse::<u32>()
        .map(|seconds| Duration::from_secs(seconds.into()))
        .or_else(|_| duration::parse(text))
}

impl Connection {
    /// Whether any of the flags was given.
    #[must_use]
    pub fn is_set(&self) -> bool {
        *self != Self::default()
    }

    /// Reads the kubeconfig and applies the flags.
    pub(crate) fn config(&self) -> Result<Config> {
        let user = self.as_user.clone().unwrap_or_default();
        anyhow::ensure!(self.as_group.is_empty() || !user.is_empty(), "--as-group requires --as");
        let mut config = Config::load(self.kubeconfig.as_deref(), self.context.as_deref())?;
        if let Some(timeout) = self.request_timeout {
            config.timeout = if timeout.is_zero() { Duration::MAX } else { timeout };
        }
        if !user.is_empty() {
            config.impersonation =
                Impersonation { user, groups: self.as_group.clone(), ..Impersonation::default() };
        }
        Ok(config)
    }
}

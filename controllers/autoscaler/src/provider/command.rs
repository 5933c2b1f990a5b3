//! The provider that runs the operator's own program: `PROGRAM [ARGUMENTS] create|delete NAME`.
//!
//! No shell is involved. The join token is only in the program's environment, and is removed from
//! its error output.

mod config;

use super::JoinCredentials;
use std::{process::Stdio, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use kontiki_api::names;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use parking_lot::Mutex;
use tokio::{io::AsyncReadExt, process::Command};

pub use self::config::Config;
use self::config::GroupConfig;
use super::{Enrollment, GROUP_LABEL, Group, Node, Provider, Removal, random_names};
use crate::GroupSettings;

/// Bytes of error output that are kept.
const OUTPUT_MAX: usize = 8192;
/// Number of trailing characters of that output to include in an error.
const EXCERPT_MAX: usize = 400;
/// How long error output is awaited after the exit. A process that the program left running may
/// keep the pipe open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);

/// Runs the programs of a [`Config`].
pub struct CommandProvider {
    config: Config,
    enrollment: Arc<dyn Enrollment>,
}

impl CommandProvider {
    /// A provider of the configured groups.
    pub fn new(config: Config, enrollment: Arc<dyn Enrollment>) -> Self {
        Self { config, enrollment }
    }

    fn command(&self, group: &Group, verb: &str, node: &str) -> Result<(Command, &GroupConfig)> {
        let config = self
            .config
            .groups
            .iter()
            .find(|config| config.name == group.name)
            .context("unknown node group")?;
        // The name may come from the stored state, and must not look like an option or a path.
        ensure!(names::dns_subdomain(node).is_empty(), "invalid node name {node:?}");
        let mut command = kontiki_host::environment::async_command(&config.program);
        command.args(&config.arguments).args([verb, node]);
        command.env("KONTIKI_NODE_GROUP", &group.name).env("KONTIKI_NODE_NAME", node);
        Ok((command, config))
    }
}

#[async_trait]
impl Provider for CommandProvider {
    async fn groups(&self, nodes: &[Arc<Node>], defaults: &GroupSettings) -> Result<Vec<Group>> {
        let group = |config: &GroupConfig| {
            let members = nodes
                .iter()
                .filter(|node| node.metadata.labels.get(GROUP_LABEL) == Some(&config.name));
            Group {
                nodes: members.map(|node| node.metadata.name.clone()).collect(),
                new_names: random_names(&config.name),
                template: Some(config.template.clone()),
                labels: config.labels.clone(),
                ..Group::new(&config.name, config.min_size, config.max_size, *defaults)
            }
        };
        Ok(self.config.groups.iter().map(group).collect())
    }

    async fn create(&self, group: &Group, ids: &[String]) -> Result<()> {
        for name in ids {
            let (mut command, config) = self.command(group, "create", name)?;
            let JoinCredentials { server_url, token } = self
                .enrollment
                .issue_token(name, group.settings.provision_time)
                .await
                .context("create a join token")?;
            command.env("KONTIKI_JOIN", server_url).env("KONTIKI_TOKEN", &token);
            command
                .env("KONTIKI_NODE_LABELS", config.kubelet_labels())
                .env("KONTIKI_REGISTER_WITH_TAINTS", config.kubelet_taints());
            let secret = token.rsplit('.').next();
            run(command, secret)
                .await
                .with_context(|| format!("{} create {name}", config.program.display()))?;
        }
        Ok(())
    }

    async fn delete(&self, group: &Group, removal: &Removal) -> Result<()> {
        let name = &removal.id;
        let (command, config) = self.command(group, "delete", name)?;
        run(command, None)
            .await
            .with_context(|| format!("{} delete {name}", config.program.display()))?;
        self.enrollment.release(name).await
    }
}

/// Kills a process group when it is dropped, which happens at the deadline of a call.
struct KillOnDrop(Option<Pid>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Fails if the group's processes have all exited.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Runs a program until it exits. Processes that it leaves behind keep running.
async fn run(mut command: Command, secret: Option<&str>) -> Result<()> {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()?;
    let mut guard = KillOnDrop(child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw));
    let mut stderr = child.stderr.take().context("no error output")?;
    let output = Arc::new(Mutex::new(Vec::new()));
    let tail = Arc::clone(&output);
    let reader = tokio::spawn(async move {
        let mut chunk = vec![0; OUTPUT_MAX];
        while let Ok(length @ 1..) = stderr.read(&mut chunk).await {
            let mut tail = tail.lock();
            tail.extend_from_slice(&chunk[..length]);
            let excess = tail.len().saturating_sub(OUTPUT_MAX);
            tail.drain(..excess);
        }
    });
    let status = child.wait().await?;
    guard.0.take();
    if !status.success() {
        drop(tokio::time::timeout(OUTPUT_TIMEOUT, reader).await);
    }
    ensure!(status.success(), "{status}: {}", excerpt(&output.lock(), secret));
    Ok(())
}

/// The end of a program's output, on one line and without `secret`.
fn excerpt(output: &[u8], secret: Option<&str>) -> String {
    let mut text = String::from_utf8_lossy(output).trim().replace(char::is_control, " ");
    if let Some(secret) = secret {
        text = text.replace(secret, "[redacted]");
    }
    text.chars().skip(text.chars().count().saturating_sub(EXCERPT_MAX)).collect()
}

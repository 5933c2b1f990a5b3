//! The dashboard's mutating actions. Each runs a `kontiki` client command, reusing its validation
//! and messages.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, BufReader},
    process::Command,
};

use crate::socket::Output;

/// A DNS subdomain name, which a command cannot misparse as a flag or as `TYPE/NAME`.
#[derive(Deserialize)]
#[serde(try_from = "String")]
pub struct Name(String);

impl TryFrom<String> for Name {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        let is_alphanumeric =
            |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
        let is_valid = text.starts_with(is_alphanumeric)
            && text.chars().all(|character| is_alphanumeric(character) || "-.".contains(character));
        ensure!(is_valid, "{text:?} is not a valid name");
        Ok(Self(text))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Resource {
    Deployments,
    StatefulSets,
    DaemonSets,
}

#[derive(Deserialize)]
pub struct Workload {
    resource: Resource,
    namespace: Name,
    name: Name,
}

#[derive(Deserialize)]
#[serde(
    tag = "verb",
    rename_all = "camelCase",
    rename_all_fields = "camelCase",
    deny_unknown_fields
)]
pub enum Action {
    Scale { workload: Workload, replicas: u32 },
    Restart { workload: Workload },
    Undo { workload: Workload, revision: u32 },
    DeletePod { namespace: Name, name: Name },
    Cordon { node: Name },
    Uncordon { node: Name },
    Drain { node: Name, force: bool, delete_empty_dir_data: bool },
}

impl Workload {
    fn arguments(&self) -> String {
        let resource = match self.resource {
            Resource::Deployments => "deployments",
            Resource::StatefulSets => "statefulsets",
            Resource::DaemonSets => "daemonsets",
        };
        format!("{resource}.apps/{} --namespace={}", self.name.0, self.namespace.0)
    }
}

impl Action {
    /// The space-separated command arguments. Splitting on spaces is safe because a [`Name`]
    /// contains none.
    fn arguments(&self) -> String {
        match self {
            Self::Scale { workload, replicas } => {
                format!("scale {} --replicas={replicas}", workload.arguments())
            }
            Self::Restart { workload } => format!("rollout restart {}", workload.arguments()),
            Self::Undo { workload, revision } => {
                format!("rollout undo {} --to-revision={revision}", workload.arguments())
            }
            Self::DeletePod { namespace, name } => {
                format!("delete pods/{} --namespace={} --wait=false", name.0, namespace.0)
            }
            Self::Cordon { node } => format!("cordon {}", node.0),
            Self::Uncordon { node } => format!("uncordon {}", node.0),
            Self::Drain { node, force, delete_empty_dir_data } => {
                let force = if *force { " --force" } else { "" };
                let empty_dirs =
                    if *delete_empty_dir_data { " --delete-emptydir-data" } else { "" };
                format!("drain {} --ignore-daemonsets --timeout=10m{force}{empty_dirs}", node.0)
            }
        }
    }

    /// Appends the action's arguments to `command` and streams its output. Cancelling the future
    /// kills the command.
    pub async fn run(&self, mut command: Command, output: &Output) -> Result<()> {
        let arguments = self.arguments();
        command
            .args(arguments.split(' '))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().context("start kontiki")?;
        tokio::try_join!(
            forward(child.stdout.take(), output),
            forward(child.stderr.take(), output)
        )?;
        ensure!(child.wait().await?.success(), "`kontiki {arguments}` failed");
        Ok(())
    }
}

/// Forwards a pipe line by line, so that standard output and standard error never interleave within
/// a line.
async fn forward(pipe: Option<impl AsyncRead + Unpin>, output: &Output) -> Result<()> {
    let mut lines = BufReader::new(pipe.context("no pipe")?).lines();
    while let Some(line) = lines.next_line().await? {
        output.write(format!("{line}\n").as_bytes()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_that_could_inject_arguments_are_rejected() {
        let cordon = |node: &str| {
            Action::deserialize(json!({ "verb": "cordon", "node": node }))
                .map(|action| action.arguments())
        };
        assert_eq!(cordon("agent-1.example").unwrap(), "cordon agent-1.example");
        for name in ["", "--selector=a", "a b", "pods/a", "a,b", "a\n"] {
            assert!(cordon(name).is_err(), "{name:?}");
        }
    }
}

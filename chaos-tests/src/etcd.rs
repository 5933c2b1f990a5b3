//! Runs etcdctl against the store members, in the network namespace that connects the cluster's
//! nodes.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::{
    cluster::{Cluster, checked_stdout},
    process::ChildGuard,
};

/// Addresses of the three servers of a cluster.
const MEMBERS: [&str; 3] = ["10.89.0.11", "10.89.0.12", "10.89.0.13"];

/// etcdctl, configured with the store's client certificate.
pub struct Etcdctl {
    program: PathBuf,
    namespace: String,
    pki: PathBuf,
}

impl Etcdctl {
    /// Targets a running cluster. `files` is the test files directory.
    #[must_use]
    pub fn new(files: &Path, cluster: &Cluster) -> Self {
        let pki = cluster.state().join(&cluster.name).join("pki");
        Self {
            program: files.join("tools/usr/bin/etcdctl"),
            namespace: format!("kontiki-{}", cluster.name),
            pki,
        }
    }

    fn command(&self, members: &[&str], arguments: &[&str]) -> Command {
        let endpoints: Vec<_> =
            members.iter().map(|member| format!("https://{member}:2379")).collect();
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace]).arg(&self.program).env("ETCDCTL_API", "3");
        command.arg(format!("--endpoints={}", endpoints.join(",")));
        for (flag, file) in
            [("cacert", "store-ca.crt"), ("cert", "store-client.crt"), ("key", "store-client.key")]
        {
            command.arg(format!("--{flag}={}", self.pki.join(file).display()));
        }
        command.args(arguments);
        command
    }

    /// Runs etcdctl against the member with this zero-based index.
    pub fn run(&self, member: usize, arguments: &[&str]) -> Result<String> {
        checked_stdout(
            &self.command(&[MEMBERS[member]], arguments).output().context("run etcdctl")?,
        )
    }

    /// Returns the leader's index.
    pub fn leader(&self) -> Result<usize> {
        let output = checked_stdout(
            &self
                .command(&MEMBERS, &["endpoint", "status", "-w", "json"])
                .output()
                .context("run etcdctl")?,
        )?;
        let statuses: Value = serde_json::from_str(&output).context("parse etcdctl's answer")?;
        let is_leader =
            |status: &&Value| status["Status"]["leader"] == status["Status"]["header"]["member_id"];
        let leader =
            statuses.as_array().into_iter().flatten().find(is_leader).context("no member leads")?;
        let endpoint = leader["Endpoint"].as_str().unwrap_or_default();
        MEMBERS
            .iter()
            .position(|member| endpoint.contains(&format!("//{member}:")))
            .context("an unknown member leads")
    }

    /// Watches a prefix from the first revision; each response is a line of JSON in `log`.
    pub fn watch(&self, prefix: &str, log: &Path) -> Result<Watcher> {
        let output = File::create(log)?;
        let mut command =
            self.command(&MEMBERS, &["watch", "--prefix", "--rev=1", "-w", "json", prefix]);
        Ok(Watcher { _process: ChildGuard::start(command.stdout(output))?, log: log.to_owned() })
    }
}

/// A running `etcdctl watch`.
pub struct Watcher {
    _process: ChildGuard,
    log: PathBuf,
}

impl Watcher {
    /// Returns the key and revision of each event received so far, in order.
    pub fn events(&self) -> Result<Vec<(String, i64)>> {
        use base64::{Engine, engine::general_purpose::STANDARD};
        let log = std::fs::read_to_string(&self.log)?;
        let mut events = Vec::new();
        for line in log.lines() {
            // The last line may be incomplete.
            let Ok(response) = serde_json::from_str::<Value>(line) else { continue };
            for event in response["Events"].as_array().into_iter().flatten() {
                let key = event["kv"]["key"]
                    .as_str()
                    .and_then(|key| STANDARD.decode(key).ok())
                    .unwrap_or_default();
                events.push((
                    String::from_utf8_lossy(&key).into_owned(),
                    event["kv"]["mod_revision"].as_i64().unwrap_or(0),
                ));
            }
        }
        Ok(events)
    }
}

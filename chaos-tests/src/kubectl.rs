//! Runs kubectl.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::cluster::checked_stdout;

/// A kubectl binary bound to a kubeconfig.
#[derive(Clone, Debug)]
pub struct Kubectl {
    /// Path of the binary.
    pub program: PathBuf,
    kubeconfig: PathBuf,
}

/// The kubectl on the `PATH`.
pub fn program() -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|directory| directory.join("kubectl"))
        .find(|file| file.is_file())
        .context("no kubectl")
}

/// The kubectl binaries for compatibility tests: [`program`] and the colon-separated paths in
/// `KONTIKI_TEST_KUBECTLS`.
pub fn versions() -> Result<Vec<PathBuf>> {
    let others = std::env::var_os("KONTIKI_TEST_KUBECTLS");
    Ok(others.iter().flat_map(std::env::split_paths).chain([program()?]).collect())
}

impl Kubectl {
    #[must_use]
    pub fn new(program: &Path, kubeconfig: &Path) -> Self {
        Self { program: program.to_owned(), kubeconfig: kubeconfig.to_owned() }
    }

    /// Builds a kubectl command with a three-minute timeout.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        // A per-cluster directory keeps tests from sharing kubectl's discovery cache.
        let cache = format!("--cache-dir={}", self.kubeconfig.with_extension("cache").display());
        command
            .arg("180")
            .arg(&self.program)
            .arg(cache)
            .args(arguments)
            .env("KUBECONFIG", &self.kubeconfig);
        command
    }

    /// Runs kubectl and returns its standard output. On failure, the error holds all its output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        checked_stdout(&self.command(arguments).output().context("run kubectl")?)
    }

    /// Runs `kubectl get -o json` and parses the output.
    pub fn get(&self, arguments: &[&str]) -> Result<Value> {
        serde_json::from_str(&self.run(&[&["get", "-o", "json"], arguments].concat())?)
            .context("parse what kubectl printed")
    }

    /// Runs kubectl with a manifest on its standard input.
    pub fn run_with(&self, arguments: &[&str], input: &str) -> Result<String> {
        use std::io::Write;
        let mut child = self
            .command(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("run kubectl")?;
        let mut stdin = child.stdin.take().context("kubectl's standard input")?;
        // If kubectl exits early, report its error instead of the resulting write error.
        let written = stdin.write_all(input.as_bytes()).context("write to kubectl");
        drop(stdin);
        checked_stdout(&child.wait_with_output().context("wait for kubectl")?)
            .and_then(|output| written.map(|()| output))
    }
}

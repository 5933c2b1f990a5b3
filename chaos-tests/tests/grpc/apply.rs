//! The commands that read manifests or change objects.

mod imperative;
mod kubectl;
mod workloads;

use std::process::Command;

use anyhow::{Result, ensure};
use kontiki_chaos_tests::host::Host;

use super::get::split_arguments;
use crate::Test;

pub const TESTS: &[(&str, Test)] = &[
    ("commands_have_the_output_and_effect_of_kubectl", kubectl::commands_match),
    ("imperative_commands_behave_as_kubectl", imperative::commands_match),
    ("config_changes_contexts_as_kubectl", imperative::contexts),
    ("wait_explains_and_atomic_restores", workloads::wait_and_atomic),
];

/// The result of a command.
#[derive(Debug)]
struct Run {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Run {
    fn capture(command: &mut Command) -> Result<Self> {
        let output = command.output()?;
        Ok(Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout)?,
            stderr: String::from_utf8(output.stderr)?,
        })
    }

    /// Fails unless the command exited with `code` and printed each of `texts`.
    fn expect(self, code: i32, texts: &[&str]) -> Result<Self> {
        let missing: Vec<_> = texts
            .iter()
            .filter(|text| !self.stdout.contains(*text) && !self.stderr.contains(*text))
            .collect();
        ensure!(
            self.code == Some(code) && missing.is_empty(),
            "expected exit code {code} and {missing:?}, got {:?}:\n{}{}",
            self.code,
            self.stdout,
            self.stderr
        );
        Ok(self)
    }
}

fn kontiki(host: &Host, line: &str) -> Result<Run> {
    Run::capture(&mut host.command(&split_arguments(line)))
}

fn kubectl(host: &Host, line: &str) -> Result<Run> {
    Run::capture(host.kubectl()?.command(&split_arguments(line)).current_dir(host.directory()))
}

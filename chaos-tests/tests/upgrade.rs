//! Upgrades from the last release, whose binary `KONTIKI_RELEASED_BINARY` names. `make test-upgrade` builds it and runs these.

#[path = "common/explicit.rs"]
mod explicit;
#[path = "upgrade/local.rs"]
mod local;
#[path = "upgrade/rolling.rs"]
mod rolling;

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Context, Result};
use kontiki_chaos_tests::{cluster::eventually, host::DEADLINE, suites};

fn main() -> ExitCode {
    suites::run(&[("rolling", rolling::TESTS), ("local", local::TESTS)])
}

fn released_binary() -> Result<PathBuf> {
    Ok(std::env::var_os("KONTIKI_RELEASED_BINARY").context("KONTIKI_RELEASED_BINARY is not set; run `make test-upgrade`")?.into())
}

/// Waits until `check` succeeds.
fn wait<T>(what: &str, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    eventually(DEADLINE, what, || check().map(Some))
}

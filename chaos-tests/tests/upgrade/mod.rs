//! Upgrades from each release. Variables such as `KONTIKI_RELEASED_0_1_0` point to the binaries,
//! which `make test-upgrade` builds.

mod joined;
mod local;
mod rolling;

use std::path::PathBuf;

use anyhow::{Context, Result};
use kontiki_chaos_tests::suites::{self, Case};

pub fn cases() -> Vec<Case> {
    let missing = released_binary("0.1.0")
        .is_err()
        .then_some("needs the released binary, which `make test-upgrade` builds");
    let cases = suites::from_modules(&[
        ("rolling", rolling::TESTS),
        ("joined", joined::TESTS),
        ("local", local::TESTS),
    ]);
    cases.into_iter().map(|case| case.skip_if(missing)).collect()
}

fn released_binary(version: &str) -> Result<PathBuf> {
    let variable = format!("KONTIKI_RELEASED_{}", version.replace('.', "_"));
    Ok(std::env::var_os(&variable)
        .with_context(|| format!("{variable} is not set; run `make test-upgrade`"))?
        .into())
}

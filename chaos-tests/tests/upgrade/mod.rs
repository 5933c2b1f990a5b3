//! Upgrades from the last release, whose binary `KONTIKI_RELEASED_BINARY` names. `make test-upgrade` builds it and runs these.

mod local;
mod rolling;

use std::path::PathBuf;

use anyhow::{Context, Result};
use kontiki_chaos_tests::suites::{self, Case};

pub fn cases() -> Vec<Case> {
    let missing = released_binary().is_err().then_some("needs the released binary, which `make test-upgrade` builds");
    let cases = suites::from_modules(&[("rolling", rolling::TESTS), ("local", local::TESTS)]);
    cases.into_iter().map(|case| case.skip_if(missing)).collect()
}

fn released_binary() -> Result<PathBuf> {
    Ok(std::env::var_os("KONTIKI_RELEASED_BINARY").context("KONTIKI_RELEASED_BINARY is not set; run `make test-upgrade`")?.into())
}

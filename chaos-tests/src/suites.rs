//! The `main` of a test program in which each test has a machine ([`Host`]) of its own.

use std::process::ExitCode;

use anyhow::Result;
use libtest_mimic::{Arguments, Failed, Trial};

use crate::{cluster::binary, host::Host, kubectl::programs, registry::test_files};

/// A test, which receives a new machine.
pub type Test = fn(&Host) -> Result<()>;

/// Runs the named tests of the named suites. Without root, kubectl or the binary they are skipped, which fails in CI.
#[must_use]
pub fn run(suites: &[(&str, &[(&str, Test)])]) -> ExitCode {
    let can_run = binary().is_some() && test_files().is_some() && nix::unistd::geteuid().is_root() && !programs().is_empty();
    if !can_run {
        eprintln!("skipped: these tests need root and kubectl, and are run by `make end-to-end`");
        if std::env::var_os("CI").is_some() {
            eprintln!("in CI a skip is a failure");
            return ExitCode::FAILURE;
        }
    }
    let trial = |suite: &str, &(name, test): &(&str, Test)| {
        let run = move || Host::isolated(test).map_err(|error| Failed::from(format!("{error:#}")));
        Trial::test(format!("{suite}::{name}"), run).with_ignored_flag(!can_run)
    };
    let trials = suites.iter().flat_map(|(suite, tests)| tests.iter().map(move |test| trial(suite, test)));
    libtest_mimic::run(&Arguments::from_args(), trials.collect()).exit_code()
}

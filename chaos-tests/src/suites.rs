//! The `main` of the cluster tests: gives each test a machine ([`Host`]) of its own, or skips it
//! with a reason.

use std::process::ExitCode;

use anyhow::Result;
use libtest_mimic::{Arguments, Completion, Trial};
use nix::sched::{CloneFlags, unshare};

use crate::{cluster::binary, host::Host, kubectl, registry::test_files};

/// A test function. Each test gets a fresh isolated host.
pub type Test = fn(&Host) -> Result<()>;
type Body = Box<dyn FnOnce(&Host) -> Result<()> + Send>;

/// A named test.
pub struct Case {
    name: String,
    skip_reason: Option<&'static str>,
    body: Body,
}

impl Case {
    /// Creates a test with no additional requirements.
    pub fn new(
        name: impl Into<String>,
        body: impl FnOnce(&Host) -> Result<()> + Send + 'static,
    ) -> Self {
        Self { name: name.into(), skip_reason: None, body: Box::new(body) }
    }

    /// Skips the test if `skip_reason` is `Some`.
    #[must_use]
    pub fn skip_if(self, skip_reason: Option<&'static str>) -> Self {
        Self { skip_reason, ..self }
    }
}

/// The tests of several modules, named `module::test`.
#[must_use]
pub fn from_modules(modules: &[(&str, &[(&str, Test)])]) -> Vec<Case> {
    let case =
        |module: &str, &(name, test): &(&str, Test)| Case::new(format!("{module}::{name}"), test);
    modules
        .iter()
        .flat_map(|(module, tests)| tests.iter().map(move |test| case(module, test)))
        .collect()
}

/// Returns a skip reason if this machine cannot run cluster tests.
fn missing_requirement() -> Option<&'static str> {
    // Probe on a separate thread, so that the caller's namespaces are unaffected.
    let probe = std::thread::spawn(|| unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS));
    if !nix::unistd::geteuid().is_root() || !matches!(probe.join(), Ok(Ok(()))) {
        Some("needs root with permission to create namespaces")
    } else if binary().is_none() || kubectl::program().is_err() {
        Some("needs the binary and kubectl, which `make end-to-end` provides")
    } else {
        test_files()
            .is_none()
            .then_some("needs the test files, which `make end-to-end` fetches on Debian and Ubuntu")
    }
}

/// Runs the tests that the command line selects from the named suites.
pub fn run(suites: impl IntoIterator<Item = (&'static str, Vec<Case>)>) -> ExitCode {
    let arguments = Arguments::from_args();
    let missing = missing_requirement();
    // nextest determines skipped tests from the `--list` output, and would count a skip at run time
    // as a pass.
    let must_run = arguments.list || arguments.ignored || std::env::var_os("NEXTEST").is_some();
    let trial = |suite: &str, case: Case| {
        let name = format!("{suite}::{}", case.name);
        match missing.or(case.skip_reason) {
            None => Trial::test(name, || {
                Host::isolated(case.body).map_err(|error| format!("{error:#}").into())
            }),
            Some(reason) if must_run => Trial::test(name, move || Err(reason.into()))
                .with_ignored_flag(arguments.list || arguments.ignored),
            Some(reason) => {
                Trial::ignorable_test(name, move || Ok(Completion::ignored_with(reason)))
            }
        }
    };
    let trials = suites
        .into_iter()
        .flat_map(|(suite, cases)| cases.into_iter().map(move |case| trial(suite, case)));
    libtest_mimic::run(&arguments, trials.collect()).exit_code()
}

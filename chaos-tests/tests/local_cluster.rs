//! Local clusters as users meet them. Each test has its own machine ([`Host`]) and its own cluster.

#[path = "local_cluster/cluster_dns.rs"]
mod cluster_dns;
#[path = "local_cluster/configuration.rs"]
mod configuration;
#[path = "local_cluster/egress.rs"]
mod egress;
#[path = "local_cluster/images.rs"]
mod images;
#[path = "local_cluster/lifecycle.rs"]
mod lifecycle;
#[path = "local_cluster/node_root.rs"]
mod node_root;
#[path = "local_cluster/registries.rs"]
mod registries;
#[path = "local_cluster/workloads.rs"]
mod workloads;

use std::process::ExitCode;

use anyhow::Result;
use kontiki_chaos_tests::{cluster::binary, host::Host, kubectl::programs, registry::test_files};
use libtest_mimic::{Arguments, Failed, Trial};

type Test = fn(&Host) -> Result<()>;

const SUITES: [(&str, &[(&str, Test)]); 8] = [
    ("cluster_dns", cluster_dns::TESTS),
    ("configuration", configuration::TESTS),
    ("egress", egress::TESTS),
    ("images", images::TESTS),
    ("lifecycle", lifecycle::TESTS),
    ("node_root", node_root::TESTS),
    ("registries", registries::TESTS),
    ("workloads", workloads::TESTS),
];

fn main() -> ExitCode {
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
    let trials = SUITES.iter().flat_map(|(suite, tests)| tests.iter().map(move |test| trial(suite, test)));
    libtest_mimic::run(&Arguments::from_args(), trials.collect()).exit_code()
}

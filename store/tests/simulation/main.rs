//! Deterministic simulation: runs whole clusters of the production code under faults, with time,
//! network and disk from one seed.
//!
//! - `simulation --seeds N` runs seeds 1 to N, each in its own process, and the first twenty twice.
//! - `simulation --seed K` runs one seed; `--trace` prints all of its events.
//! - `simulation --leases` tests leases under long stalls, wall-clock jumps and a leader change.
//! - `simulation --members` tests members that purge during a stall, are paused, are partitioned or
//!   have many writers.
//! - `simulation --known` reproduces the situations in which openraft and etcd had bugs.
//! - `simulation --mutations` injects bugs, each of which must be detected.

mod checker_tests;
mod clock;
mod cluster;
mod disk;
mod entropy;
mod faults;
mod forgery;
mod historical_reads;
mod known;
mod lease_trials;
mod leases;
mod member;
mod member_trials;
mod mutations;
mod network;
mod reconfiguration;
mod runner;
mod trial;
mod workload;
mod world;

use std::process::ExitCode;

use kontiki_judge::{check, history, trace};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |name: &str| -> Option<u64> {
        let index = arguments.iter().position(|argument| argument == name)?;
        arguments.get(index + 1)?.parse().ok()
    };
    let has = |name: &str| arguments.iter().any(|argument| argument == name);
    let mutation = arguments
        .iter()
        .position(|argument| argument == "--mutation")
        .and_then(|index| arguments.get(index + 1));
    match number("--seed") {
        Some(seed) => runner::run_seed(
            seed,
            mutation.and_then(|name| mutations::by_name(name)),
            has("--trace"),
        ),
        None if has("--leases") => lease_trials::run_all(),
        None if has("--members") => member_trials::run_all(),
        None if has("--known") => known::run_all(),
        None if has("--mutations") => runner::mutations(),
        None => runner::run_seeds(number("--seeds").unwrap_or(200)),
    }
}

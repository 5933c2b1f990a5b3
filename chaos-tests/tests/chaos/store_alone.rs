//! Three store processes under faults, validated by the checkers of the store's simulation.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kontiki_chaos_tests::{
    cluster::binary,
    store::{
        faults::{Fault, Step, schedule},
        run::{Outcome, run},
    },
};

/// Rounds in the long run, which takes about four minutes.
pub const ROUNDS: usize = 12;

/// Runs the steps and checks the outcome with `check`. Keeps the trace and logs on failure.
fn expect(steps: &[Step], seed: u64, check: impl FnOnce(Outcome) -> Result<()>) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let outcome = run(&binary().context("no binary")?, directory.path(), steps, seed);
    let outcome = outcome.inspect(|outcome| println!("SEED={seed}: {}", outcome.summary));
    outcome.and_then(check).with_context(|| {
        format!("SEED={seed}; the trace and the logs are in {}", directory.keep().display())
    })
}

/// No acknowledged write is lost and every response is consistent. Each round kills, powers off,
/// pauses and partitions members, while clients of all three read, write, watch, hold leases and
/// compact.
pub fn store_stays_durable_and_consistent_under_faults(rounds: usize, seed: u64) -> Result<()> {
    expect(&schedule(rounds, seed), seed, |outcome| match outcome.finding {
        Some(finding) => bail!(finding),
        None => Ok(()),
    })
}

/// Verifies the checkers: they must detect disks that lose acknowledged writes on power failure.
pub fn disks_that_ignore_fsync_are_detected(seed: u64) -> Result<()> {
    let step = Step {
        fault: Fault::PowerCutWithIgnoredFsync,
        leader_offset: 0,
        extra_hold: Duration::ZERO,
        seed,
    };
    expect(&[step], seed, |outcome| {
        let finding = outcome.finding.context("writes were lost, and no check has noticed")?;
        // Any of these checkers may be the first to detect the reused revisions.
        ensure!(
            ["watch:", "past:", "linearizability:"].iter().any(|check| finding.starts_with(check)),
            "{finding}"
        );
        Ok(())
    })
}

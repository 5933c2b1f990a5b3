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

/// Of the long form: some four minutes.
pub const ROUNDS: usize = 12;

/// Runs steps; where the outcome is not as wanted, what happened is kept.
fn expect(steps: &[Step], seed: u64, wanted: impl FnOnce(Outcome) -> Result<()>) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let outcome = run(&binary().context("no binary")?, folder.path(), steps, seed);
    let outcome = outcome.inspect(|outcome| println!("SEED={seed}: {}", outcome.summary));
    outcome.and_then(wanted).with_context(|| format!("SEED={seed}; the trace and the logs are in {}", folder.keep().display()))
}

/// Aim: nothing acknowledged is lost and nothing is told that was not true. Method: in each round members are killed, lose their
/// power, stand still and are cut off, while clients of all three read, write, watch, hold leases and compact.
pub fn no_fault_makes_the_store_lose_or_lie(rounds: usize, seed: u64) -> Result<()> {
    expect(&schedule(rounds, seed), seed, |outcome| match outcome.finding {
        Some(finding) => bail!(finding),
        None => Ok(()),
    })
}

/// Aim: the test above can fail. Method: the same, with disks that forget acknowledged writes when the power fails.
pub fn disks_that_lie_about_fsync_are_found(seed: u64) -> Result<()> {
    let step = Step { fault: Fault::PowerCutOfLyingDisks, after_leader: 0, longer: Duration::ZERO, seed };
    expect(&[step], seed, |outcome| {
        let finding = outcome.finding.context("writes were lost, and no check has noticed")?;
        // Whichever looks first at the revisions that were given out twice.
        ensure!(["watch:", "past:", "linearizability:"].iter().any(|check| finding.starts_with(check)), "{finding}");
        Ok(())
    })
}

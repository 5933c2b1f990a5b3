//! A scale test with simulated nodes, for any Kubernetes cluster: `scale_load --help` and
//! docs/scaling.md.
//!
//! `node` and `pods` send a kubelet's and a service proxy's requests. `workload` runs the phases of
//! the test, and `observer` determines from watches whether they have converged. Progress goes to
//! standard error, the report to standard output.

mod client;
mod identity;
mod manifests;
mod node;
mod observer;
mod options;
mod pods;
mod polls;
mod processes;
mod report;
mod stats;
mod watch;
mod workload;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    options::Options, processes::Processes, report::Phase, stats::SharedStats, workload::Workload,
};

/// File descriptors needed in addition to one connection per node.
const SPARE_FILE_DESCRIPTORS: u64 = 128;
/// Seconds between progress lines. Processes are sampled every second.
const PROGRESS_SECONDS: u32 = 5;

#[tokio::main]
async fn main() -> Result<()> {
    let options = Options::parse();
    options.validate()?;
    raise_file_limit(u64::from(options.nodes) + SPARE_FILE_DESCRIPTORS)?;
    let processes = Processes::new(&options.processes)?;
    let workload = Workload::connect(&options).await?;
    tokio::spawn(measure_scheduling_delay(Arc::clone(&workload.stats)));

    let mut phases = Vec::new();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let outcome = tokio::select! {
        outcome = run(&workload, &processes, &mut phases) => outcome,
        _ = interrupt.recv() => Err(anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow!("terminated")),
    };
    if outcome.is_err() {
        eprintln!("stopped at: {}", workload.progress());
    }
    print!("{}", report::render(&options, &workload.summary(), &phases));
    let outcome = outcome.and_then(|()| workload.verify());
    if options.no_cleanup {
        return outcome;
    }
    eprintln!("removing the test's objects");
    let removed = tokio::select! {
        removed = workload.clean_up() => removed,
        _ = interrupt.recv() => Err(anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow!("terminated")),
    };
    if let (Err(_), Err(error)) = (&outcome, &removed) {
        eprintln!("{error:#}");
    }
    outcome.and(removed)
}

/// Runs the phases in order and prints progress lines. Appends each phase's result to `phases`,
/// even if the phase fails.
async fn run(
    workload: &Workload<'_>,
    processes: &Processes,
    phases: &mut Vec<Phase>,
) -> Result<()> {
    for step in workload.steps() {
        let started_at = Instant::now();
        let before = processes.start_phase();
        let mut running = Box::pin(workload.run(step));
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        let mut seconds = 0_u32;
        let outcome = loop {
            tokio::select! {
                outcome = &mut running => break outcome,
                _ = ticks.tick() => {
                    processes.sample();
                    if seconds.is_multiple_of(PROGRESS_SECONDS) {
                        eprintln!("{} {seconds} s: {}", step.name(), workload.progress());
                    }
                    seconds += 1;
                }
            }
        };
        let stats = std::mem::take(&mut *workload.stats.lock());
        phases.push(Phase {
            name: step.name(),
            elapsed: started_at.elapsed(),
            stats,
            usage: processes.usage_since(&before),
        });
        outcome.with_context(|| format!("phase {}", step.name()))?;
    }
    Ok(())
}

/// Measures how late the generator's timers fire. Must be spawned as a task, so that it waits in
/// the same run queues as the simulated nodes.
async fn measure_scheduling_delay(stats: SharedStats) {
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    loop {
        let delay = ticks.tick().await.elapsed();
        stats.lock().scheduling_delay.record(delay);
    }
}

fn raise_file_limit(needed: u64) -> Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).context("read the limit on open files")?;
    ensure!(
        hard >= needed,
        "the test needs {needed} open files, but the hard limit (ulimit -Hn) is {hard}"
    );
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).context("raise the limit on open files")
}

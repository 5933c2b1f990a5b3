//! Runs one seed in this process, or many seeds in one process each. Process-wide counters and
//! threads would otherwise leak state from one run into the next.

use std::path::PathBuf;
use std::process::{Command, ExitCode, Output};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::mutations::{MUTATIONS, Mutation};
use crate::{checker_tests, entropy, world};

/// Number of seeds that are run twice to check determinism.
const DETERMINISM_SEEDS: u64 = 20;
/// Number of seeds within which an injected bug must be detected.
const MUTATION_SEEDS: u64 = 200;
/// Wall-clock timeout of one run.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);

static PANICKED: AtomicBool = AtomicBool::new(false);

/// Runs one seed in this process.
pub fn run_seed(seed: u64, mutation: Option<&Mutation>, with_trace: bool) -> ExitCode {
    entropy::set_seed(seed);
    let report_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICKED.store(true, Ordering::SeqCst);
        report_panic(panic);
    }));
    std::thread::spawn(|| {
        std::thread::sleep(RUN_TIMEOUT);
        eprintln!("stuck for {RUN_TIMEOUT:?}");
        std::process::exit(2);
    });
    let root = scratch_directory();
    let report = world::run(seed, mutation.map(|mutation| mutation.injection), &root);
    drop(std::fs::remove_dir_all(&root));
    if with_trace {
        print!("{}", report.trace);
    }
    let panicked = PANICKED.load(Ordering::SeqCst).then(|| "panic: a member panicked".to_owned());
    let error = match report.error {
        // A panicked member stops making progress, so report the panic rather than the failure to
        // converge.
        Some(timeout) if timeout.starts_with("agreement") => panicked.or(Some(timeout)),
        error => error.or(panicked),
    };
    match error {
        None => {
            println!("seed {seed}: {}", report.summary);
            ExitCode::SUCCESS
        }
        Some(error) => {
            println!("seed {seed} fails: {error}\n{}", report.summary);
            ExitCode::FAILURE
        }
    }
}

/// A directory for RocksDB's files, on tmpfs if available.
pub fn scratch_directory() -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    let base = if memory.is_dir() { memory } else { std::env::temp_dir() };
    base.join(format!("kontiki-simulation-{}", std::process::id()))
}

/// Runs seeds 1 to `seeds`.
pub fn run_seeds(seeds: u64) -> ExitCode {
    let started_at = Instant::now();
    let failed: Mutex<Vec<u64>> = Mutex::default();
    run_parallel(seeds, |seed| {
        if let Err(message) = run(seed) {
            println!("{message}\nto replay with a trace: make simulate SEED={seed}\n");
            failed.lock().push(seed);
        }
    });
    let failed = failed.into_inner();
    println!(
        "simulation: {seeds} seeds in {:.0} s, {} failed {failed:?}",
        started_at.elapsed().as_secs_f64(),
        failed.len()
    );
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Injects each bug into successive seeds until an expected check detects it.
pub fn mutations() -> ExitCode {
    checker_tests::run_all();
    let missed: Mutex<Vec<&str>> = Mutex::default();
    run_parallel(u64::try_from(MUTATIONS.len()).unwrap_or(0), |number| {
        let Some(mutation) =
            usize::try_from(number - 1).ok().and_then(|index| MUTATIONS.get(index))
        else {
            return;
        };
        match find(mutation) {
            Some((seed, check)) => {
                println!("mutation {}: found by {check} in seed {seed}", mutation.name);
            }
            None => {
                println!(
                    "mutation {}: not found by {:?} in {MUTATION_SEEDS} seeds",
                    mutation.name, mutation.detected_by
                );
                missed.lock().push(mutation.name);
            }
        }
    });
    if missed.into_inner().is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn find(mutation: &Mutation) -> Option<(u64, &'static str)> {
    (mutation.seed..=MUTATION_SEEDS).chain(1..mutation.seed).find_map(|seed| {
        let output = child(seed, &["--mutation", mutation.name]).ok()?;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let is_reported = |check: &&&str| {
            printed.lines().any(|line| line.starts_with(&format!("seed {seed} fails: {check}:")))
        };
        mutation.detected_by.iter().find(is_reported).map(|check| (seed, *check))
    })
}

/// Runs `work` for `1..=upto`, with one thread per CPU.
fn run_parallel(last: u64, work: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(1);
    let worker = || {
        loop {
            let number = next.fetch_add(1, Ordering::SeqCst);
            if number > last {
                return;
            }
            work(number);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(worker);
        }
    });
}

fn run(seed: u64) -> Result<(), String> {
    let first = child(seed, &["--trace"])?;
    let tail = |output: &Output| {
        String::from_utf8_lossy(&output.stdout).lines().rev().take(8).collect::<Vec<_>>().join("\n")
    };
    if !first.status.success() {
        return Err(format!("{}\n{}", tail(&first), String::from_utf8_lossy(&first.stderr)));
    }
    if seed <= DETERMINISM_SEEDS && child(seed, &["--trace"])?.stdout != first.stdout {
        return Err(format!(
            "seed {seed} fails: determinism: its second run differs from its first"
        ));
    }
    Ok(())
}

fn child(seed: u64, extra_args: &[&str]) -> Result<Output, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let run = Command::new(program).args(["--seed", &seed.to_string()]).args(extra_args).output();
    run.map_err(|error| error.to_string())
}

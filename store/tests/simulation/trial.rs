//! Trials: each sets up one specific situation, whereas seeded runs generate theirs at random.

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;

use parking_lot::Mutex;

use crate::{entropy, runner};

/// Of all trials.
pub const SEED: u64 = 1;

/// It gets a folder, and says what does not hold.
pub type Trial<E = String> = fn(&Path) -> Result<(), E>;

/// What was said by tasks that panicked. A trial takes out what it expects.
pub static PANICS: Mutex<Vec<String>> = Mutex::new(vec![]);

/// Runs the trials of a subject.
pub fn run<E: Display>(subject: &str, trials: &[(&str, Trial<E>)]) -> ExitCode {
    entropy::begin(SEED);
    std::panic::set_hook(Box::new(|panic| PANICS.lock().push(panic.to_string())));
    let mut code = ExitCode::SUCCESS;
    for (name, trial) in trials {
        let root = runner::folder();
        let outcome = std::panic::catch_unwind(|| trial(&root));
        let errors = outcome.ok().and_then(Result::err).map(|error| format!("{error:#}"));
        let errors: Vec<String> = std::mem::take(&mut *PANICS.lock()).into_iter().chain(errors).collect();
        if errors.is_empty() {
            println!("{subject}, {name}: holds");
        } else {
            println!("{subject}, {name}: fails: {}", errors.join("; "));
            code = ExitCode::FAILURE;
        }
        drop(std::fs::remove_dir_all(&root));
    }
    code
}

/// Fails with these words unless it holds.
pub fn demand(holds: bool, otherwise: impl Display) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_string()) }
}

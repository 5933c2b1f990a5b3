//! Runs trials. A trial is a scripted scenario, whereas a seeded run generates its faults at
//! random.

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;

use parking_lot::Mutex;

use crate::{entropy, runner};

/// The seed shared by all trials.
pub const SEED: u64 = 1;

/// A trial takes a working directory and returns an error that describes the failed check.
pub type Trial<E = String> = fn(&Path) -> Result<(), E>;

/// Panic messages from tasks. A trial removes the ones that it expects.
pub static PANICS: Mutex<Vec<String>> = Mutex::new(vec![]);

/// Runs the trials and prints each result, prefixed with `subject`.
pub fn run<E: Display>(subject: &str, trials: &[(&str, Trial<E>)]) -> ExitCode {
    entropy::set_seed(SEED);
    std::panic::set_hook(Box::new(|panic| PANICS.lock().push(panic.to_string())));
    let mut code = ExitCode::SUCCESS;
    for (name, trial) in trials {
        let root = runner::scratch_directory();
        let outcome = std::panic::catch_unwind(|| trial(&root));
        let errors = outcome.ok().and_then(Result::err).map(|error| format!("{error:#}"));
        let errors: Vec<String> =
            std::mem::take(&mut *PANICS.lock()).into_iter().chain(errors).collect();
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

/// Returns `message` as an error unless `condition` is true.
pub fn require(condition: bool, message: impl Display) -> Result<(), String> {
    if condition { Ok(()) } else { Err(message.to_string()) }
}

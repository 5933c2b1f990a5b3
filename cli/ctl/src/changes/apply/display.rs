//! Shows the state of each workload on standard error: in place on a terminal, and otherwise as one
//! line per change.

use std::{io::IsTerminal, time::Duration};

use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};

use crate::output;

const SPINNER_INTERVAL: Duration = Duration::from_millis(120);
/// Maximum number of workloads shown in place. More rows may not fit the terminal, so plain lines
/// are printed instead.
const ROWS_MAX: usize = 20;

/// One row per workload.
pub struct ProgressDisplay {
    rows: Vec<Row>,
}

struct Row {
    name: String,
    text: String,
    bar: Option<ProgressBar>,
}

impl ProgressDisplay {
    /// Starts with an empty row for each name.
    pub fn new(names: Vec<String>) -> Self {
        let is_dumb_terminal = std::env::var_os("TERM").is_none_or(|terminal| terminal == "dumb");
        let bars =
            (std::io::stderr().is_terminal() && !is_dumb_terminal && names.len() <= ROWS_MAX)
                .then(MultiProgress::new);
        let width = names.iter().map(String::len).max().unwrap_or(0);
        let row = |name: String| {
            let bar = bars.as_ref().map(|bars| {
                let bar = bars.add(ProgressBar::new_spinner().with_finish(ProgressFinish::Abandon));
                bar.set_prefix(format!("{:width$}", output::escape_cell(&name)));
                bar.enable_steady_tick(SPINNER_INTERVAL);
                bar
            });
            Row { name, text: String::new(), bar }
        };
        Self { rows: names.into_iter().map(row).collect() }
    }

    /// Sets the text of a row. `symbol` replaces the spinner of a workload that is not in progress.
    pub fn set(&mut self, index: usize, symbol: Option<&str>, text: String) {
        let row = &mut self.rows[index];
        if row.text == text {
            return;
        }
        let escaped = output::escape_cell(&text).into_owned();
        match &row.bar {
            Some(bar) => {
                let style = ProgressStyle::with_template(&format!(
                    "{} {{prefix}}  {{msg}}",
                    symbol.unwrap_or("{spinner}")
                ));
                bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
                bar.set_message(escaped);
            }
            None => output::stderr_line(format_args!("{}: {escaped}", row.name)),
        }
        row.text = text;
    }
}

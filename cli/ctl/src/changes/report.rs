//! Prints a command's result for each object.
//!
//! Invariant: an error writing to standard output never stops a command between two changes; it is
//! reported at the end.

use std::process::ExitCode;

use anyhow::{Error, Result};
use serde_json::Value;

use crate::{
    dry_run::DryRun,
    error,
    object::Object,
    output,
    printers::{OutputFlags, Printer},
};

/// Prints lines such as `deployment.apps/web created`, or the objects in the format of `--output`.
pub struct Reporter {
    printer: Option<Printer>,
    dry_run: DryRun,
    /// Objects buffered for printing as one List at the end; `None` if each is printed immediately.
    list: Option<Vec<Value>>,
    output_error: Option<Error>,
}

impl Reporter {
    /// Validates `--output`.
    pub fn new(flags: &OutputFlags, dry_run: DryRun) -> Result<Self> {
        Ok(Self { printer: flags.printer()?, dry_run, list: None, output_error: None })
    }

    /// Prints multiple objects as a single List in formats such as YAML and JSON.
    pub fn into_list(self) -> Self {
        Self { list: self.prints_objects().then(Vec::new), ..self }
    }

    /// Whether the output format prints object contents rather than only names.
    pub fn prints_objects(&self) -> bool {
        self.printer.as_ref().is_some_and(|printer| !printer.is_name())
    }

    /// Reports an operation, such as `created`.
    pub fn report(&mut self, object: &Object, operation: &str) {
        self.report_line(object, &format!("{} {operation}", object.reference()));
    }

    /// Reports an object with a custom line.
    pub fn report_line(&mut self, object: &Object, line: &str) {
        let printed = match (&self.printer, &mut self.list) {
            (_, Some(list)) => return list.push(object.value.clone()),
            (Some(printer), None) => printer.print(&object.value),
            (None, None) => output::line(format_args!("{line}{}", self.dry_run.suffix())),
        };
        self.output_error = self.output_error.take().or(printed.err());
    }

    /// Prints the List and the errors, and returns the exit code.
    pub fn finish(self, mut errors: Vec<Error>) -> ExitCode {
        let list = self.list.filter(|list| !list.is_empty());
        let printed =
            self.printer.zip(list).and_then(|(printer, list)| printer.print_all(list).err());
        errors.extend(
            self.output_error.or(printed).filter(|output_error| !output::is_closed(output_error)),
        );
        error::report_all(&errors)
    }
}

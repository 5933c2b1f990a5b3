//! `kontiki apply`: writes manifests, and optionally waits for their workloads and undoes a failed
//! apply.
//!
//! The result is that of kubectl's client-side apply, so the two commands can alternate on the same
//! objects.

mod atomic;
pub mod configuration;
pub mod diagnosis;
mod display;
pub mod interrupt;
mod migration;
pub mod progress;
pub mod writer;

use std::{collections::HashSet, process::ExitCode, time::Duration};

use anyhow::{Error, Result, anyhow, ensure};
use clap::ArgGroup;

use self::{
    atomic::Journal,
    interrupt::Interrupts,
    writer::{Entry, Method, Options, Writer},
};
use super::{
    flags::Input,
    kinds, readiness,
    report::Reporter,
    stages::{self, InOrder},
};
use crate::{
    dry_run::{DryRun, DryRunFlag},
    duration,
    manifest::Manifest,
    object::Object,
    output,
    printers::OutputFlags,
    session::Session,
};

/// The end of the help text.
pub const EXAMPLES: &str = "Examples:
  kontiki apply -f app.yaml
  kontiki apply -R -f manifests/ --wait
  kontiki apply -f app.yaml --atomic --timeout 2m";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// The conventional exit code after Ctrl-C: 128 + SIGINT.
const INTERRUPTED: u8 = 130;

/// The flags of `apply`.
#[derive(clap::Args, Debug)]
#[command(group = ArgGroup::new("waiting").args(["wait", "atomic"]).multiple(true))]
pub struct Arguments {
    #[command(flatten)]
    input: Input,
    /// Show the progress of the workloads until all are ready; fail if one is not
    #[arg(long)]
    wait: bool,
    /// Like --wait, and restore all objects if one fails to apply or to become ready, or on Ctrl-C
    #[arg(long)]
    atomic: bool,
    /// How long to wait for the workloads; 0 means without limit [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "waiting")]
    timeout: Option<Duration>,
    #[command(flatten)]
    dry_run: DryRunFlag,
    #[command(flatten)]
    method: Method,
    #[command(flatten)]
    output: OutputFlags,
}

/// The accumulated results of an apply's writes.
#[derive(Default)]
struct Applied {
    workloads: Vec<Object>,
    has_changed: bool,
    errors: Vec<Error>,
}

impl Applied {
    fn add(&mut self, entry: Entry, reporter: &mut Reporter) {
        match entry {
            Entry::Done(done) => {
                reporter.report(&done.after, done.operation);
                self.has_changed |= done.is_changed();
                if readiness::is_workload(&done.after.resource) {
                    let mut workload = done.after;
                    readiness::keep_replaced_containers(
                        &mut workload.value,
                        done.before.as_ref().map(|before| &before.value),
                    );
                    self.workloads.push(workload);
                }
            }
            Entry::Failed { error, .. } => self.errors.push(error),
        }
    }
}

impl Arguments {
    /// Applies the manifests. Without `--atomic` it continues after an object that fails.
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        let dry_run = self.dry_run.mode;
        let waits = self.atomic || self.wait;
        ensure!(
            !waits || dry_run == DryRun::None,
            "--wait and --atomic cannot be used with --dry-run"
        );
        let mut reporter = Reporter::new(&self.output, dry_run)?.into_list();
        let options = Options {
            dry_run,
            validation: self.input.validate,
            annotates: true,
            is_conditional: self.atomic,
            needs_states: waits || reporter.prints_objects(),
        };
        let mut writer = Writer::new(session, &self.method, options)?;
        let manifests = self.input.read()?;
        ensure!(!manifests.is_empty(), "no objects passed to apply");
        session.discovery().await?;
        let mut journal = None;
        if self.atomic {
            check_all(session, &manifests).await?;
            journal = Some(Journal::begin(session, &manifests, writer.manager()).await);
        }

        let mut interrupts = if self.atomic { Interrupts::catch()? } else { Interrupts::default() };
        let mut applied = Applied::default();
        let mut entries = InOrder::default();
        for stage in stages::plan(&manifests, &session.namespace) {
            let batch: Vec<&Manifest> = stage.iter().map(|index| &manifests[*index]).collect();
            let Some(written) = interrupts.defer(Box::pin(writer.apply(&batch))).await else {
                output::note("error: interrupted again; the objects were not restored");
                return Ok(INTERRUPTED.into());
            };
            let has_failed = written.iter().any(|entry| matches!(entry, Entry::Failed { .. }));
            if let Some(journal) = &mut journal {
                written.iter().for_each(|entry| journal.record(entry));
            }
            entries
                .push(stage.into_iter().zip(written))
                .into_iter()
                .for_each(|entry| applied.add(entry, &mut reporter));
            if self.atomic && (has_failed || interrupts.has_occurred()) {
                break;
            }
        }
        entries.into_rest().into_iter().for_each(|entry| applied.add(entry, &mut reporter));

        let Applied { workloads, has_changed, mut errors } = applied;
        if waits && errors.is_empty() && !interrupts.has_occurred() {
            let timeout =
                Some(self.timeout.unwrap_or(DEFAULT_TIMEOUT)).filter(|timeout| !timeout.is_zero());
            tokio::select! {
                failures = progress::wait(session, workloads, has_changed, timeout) => errors = failures,
                () = interrupts.next() => {}
            }
        }
        let is_interrupted = interrupts.has_occurred();
        errors.extend(is_interrupted.then(|| anyhow!("interrupted")));
        let journal = journal.filter(|_| !errors.is_empty());
        let code = reporter.finish(errors);
        if let Some(journal) = journal {
            journal.restore(session, &mut interrupts).await;
        }
        Ok(if is_interrupted { INTERRUPTED.into() } else { code })
    }
}

/// Runs the checks that need no write, so that an atomic apply fails before it changes anything.
async fn check_all(session: &Session, manifests: &[Manifest]) -> Result<()> {
    let mut defined = HashSet::new();
    for manifest in manifests {
        if !defined.contains(&kinds::TypeMeta::from(manifest)) {
            manifest.target(session).await?;
        }
        defined.extend(kinds::defined_by(&manifest.value));
    }
    Ok(())
}

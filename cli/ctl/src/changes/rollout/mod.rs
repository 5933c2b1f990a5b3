//! `kontiki rollout`: the status, history, undo and restart of Deployments, StatefulSets and
//! DaemonSets.

mod history;
mod status;

use std::{process::ExitCode, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::ArgAction;
use jiff::Zoned;
use kontiki_api::object::text;
use kontiki_proto::api::PatchType;
use serde_json::{Value, json};

use super::{
    flags::{Scope, Selection},
    report::Reporter,
    requests,
    three_way::Patch,
};
use crate::{
    describe,
    dry_run::{DryRun, DryRunFlag},
    duration,
    object::Object,
    output,
    printers::OutputFlags,
    session::Session,
};

const FIELD_MANAGER: &str = "kubectl-rollout";
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// A subcommand of `rollout`.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Wait until the rollout is complete; fail if it exceeds its deadline or is rolled back
    Status {
        #[command(flatten)]
        selection: Selection,
        /// Wait for the end of the rollout instead of printing its current state
        #[arg(
            short,
            long,
            value_name = "BOOL",
            action = ArgAction::Set,
            num_args = 0..=1,
            require_equals = true
        )]
        #[arg(default_value = "true", default_missing_value = "true", hide_possible_values = true)]
        watch: bool,
        /// Fail if the Deployment has another revision; 0 follows the latest
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        revision: u32,
        /// How long to wait for each workload; 0 means without limit
        #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "0")]
        timeout: Duration,
    },
    /// List the revisions
    History {
        #[command(flatten)]
        selection: Selection,
        /// Show the pod template of this revision
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        revision: u32,
        #[command(flatten)]
        output: OutputFlags,
    },
    /// Return to the pod template of an earlier revision
    Undo {
        #[command(flatten)]
        selection: Selection,
        /// The revision to return to; 0 means the previous one
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        to_revision: u32,
        #[command(flatten)]
        dry_run: DryRunFlag,
        #[command(flatten)]
        output: OutputFlags,
    },
    /// Replace all pods by a rollout
    Restart {
        #[command(flatten)]
        selection: Selection,
        /// Name of the manager that owns the written field
        #[arg(long, value_name = "NAME", default_value = FIELD_MANAGER)]
        field_manager: String,
        #[command(flatten)]
        output: OutputFlags,
    },
}

impl Command {
    /// Runs the subcommand for each workload, continuing past failures.
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        let (selection, flags, dry_run) = match &self {
            Self::Status { selection, .. } => (selection, &OutputFlags::default(), DryRun::None),
            Self::History { selection, output, .. } | Self::Restart { selection, output, .. } => {
                (selection, output, DryRun::None)
            }
            Self::Undo { selection, output, dry_run, .. } => (selection, output, dry_run.mode),
        };
        let mut reporter = Reporter::new(flags, dry_run)?;
        let (objects, mut errors) =
            selection.objects(session, &Scope { all: true, ..Scope::default() }).await?;
        if objects.is_empty() && errors.is_empty() {
            output::stderr_line(format_args!(
                "No resources found in {} namespace.",
                session.namespace
            ));
        }
        for object in &objects {
            errors.extend(self.run_for_workload(session, object, &mut reporter).await.err());
        }
        Ok(reporter.finish(errors))
    }

    async fn run_for_workload(
        &self,
        session: &Session,
        object: &Object,
        reporter: &mut Reporter,
    ) -> Result<()> {
        let has_rollouts = ["Deployment", "StatefulSet", "DaemonSet"]
            .iter()
            .any(|kind| object.resource.is("apps", kind));
        ensure!(
            has_rollouts,
            "{} has no rollouts: only Deployments, StatefulSets and DaemonSets do",
            object.reference()
        );
        match self {
            Self::Status { watch, revision, timeout, .. } => {
                let timeout = if timeout.is_zero() { Duration::MAX } else { *timeout };
                let result = tokio::time::timeout(
                    timeout,
                    watch_status(session, object, *watch, (*revision).into()),
                )
                .await;
                result.ok().context("timed out waiting for the condition")?
            }
            Self::History { revision, output, .. } => {
                let mut revisions = history::list_revisions(session, object).await?;
                if *revision > 0 {
                    revisions.retain(|number, _| *number == i64::from(*revision));
                    ensure!(!revisions.is_empty(), "unable to find the specified revision");
                }
                match revisions.values().next().filter(|_| *revision > 0) {
                    _ if output.output.is_some() => revisions
                        .values()
                        .for_each(|revision_object| reporter.report(revision_object, "")),
                    Some(revision_object) => {
                        let template =
                            describe::pod_template(&history::annotated_template(revision_object));
                        reporter.report(object, &format!("with revision #{revision}\n{template}"));
                    }
                    None => reporter.report(object, &format!("\n{}", history::table(&revisions))),
                }
                Ok(())
            }
            Self::Undo { to_revision, dry_run, .. } => {
                undo(session, object, (*to_revision).into(), dry_run.mode, reporter).await
            }
            Self::Restart { field_manager, .. } => {
                reporter.report(&restart(session, object, field_manager).await?, "restarted");
                Ok(())
            }
        }
    }
}

async fn watch_status(
    session: &Session,
    workload: &Object,
    watch: bool,
    revision: i64,
) -> Result<()> {
    let mut previous = String::new();
    let check = |live: Option<Value>| {
        let status::RolloutStatus { message, is_complete } =
            status::describe(&live.context("object has been deleted")?, revision)?;
        if message != previous {
            // A closed output pipe must not turn a failed rollout into a success.
            output::line(&message).or_else(|failure| {
                if output::is_closed(&failure) { Ok(()) } else { Err(failure) }
            })?;
            previous = message;
        }
        Ok((is_complete || !watch).then_some(()))
    };
    super::wait_progress::with_progress(
        session,
        workload,
        Box::pin(requests::watch_until(session, workload, check)),
    )
    .await
}

async fn undo(
    session: &Session,
    workload: &Object,
    to_revision: i64,
    dry_run: DryRun,
    reporter: &mut Reporter,
) -> Result<()> {
    let revisions = history::list_revisions(session, workload).await?;
    let target = history::find_revision(&revisions, to_revision, workload)?;
    if dry_run == DryRun::Client {
        reporter.report(
            workload,
            &format!("will roll back to {}", describe::pod_template(&history::template(target))),
        );
        return Ok(());
    }
    ensure!(
        workload.value["spec"]["paused"] != true,
        "you cannot rollback a paused deployment; resume it first and try again"
    );
    match history::rollback_patch(&workload.value, target) {
        Some(patch) => {
            let response =
                requests::patch(session, workload, "", &patch, dry_run.options(FIELD_MANAGER))
                    .await;
            reporter.report(&requests::decode(workload, &response?)?, "rolled back");
        }
        None => reporter.report(
            workload,
            &format!("skipped rollback (current template already matches revision {to_revision})"),
        ),
    }
    Ok(())
}

async fn restart(session: &Session, workload: &Object, field_manager: &str) -> Result<Object> {
    ensure!(
        workload.value["spec"]["paused"] != true,
        "can't restart paused {}; resume it first",
        workload.reference()
    );
    let now = Zoned::now();
    let previous =
        text(&workload.value["spec"]["template"]["metadata"]["annotations"][RESTARTED_AT], "");
    // Use sub-second precision if the last restart was in the same second, so that the annotation
    // still changes.
    let is_recent = previous
        .parse::<jiff::Timestamp>()
        .is_ok_and(|previous| previous.as_second() == now.timestamp().as_second());
    let time = if is_recent {
        now.timestamp().to_string()
    } else {
        now.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
    };
    let body = json!({"spec": {"template": {"metadata": {"annotations": {RESTARTED_AT: time}}}}});
    let patch = Patch { type_: PatchType::MergePatch, body };
    requests::decode(
        workload,
        &requests::patch(session, workload, "", &patch, DryRun::None.options(field_manager))
            .await?,
    )
}

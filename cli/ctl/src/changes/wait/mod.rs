//! `kontiki wait`: watches objects until they meet conditions, exist or are gone.

mod condition;

use std::{process::ExitCode, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt, stream};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use self::condition::Condition;
use super::{
    flags::{Scope, Selection},
    report::Reporter,
    requests::{self, CONCURRENCY},
};
use crate::{
    dry_run::DryRun, duration, error, object::Object, printers::OutputFlags, session::Session,
    targets::Target,
};

/// The end of the help text.
pub const EXAMPLES: &str = "Examples:
  kontiki wait --for=condition=Ready pod -l app=web
  kontiki wait --for=jsonpath='{.status.phase}'=Running pod/web-0
  kontiki wait --for=delete pod/web-0 --timeout=1m";
const TIMEOUT_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const CREATE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The flags of `wait`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    scope: Scope,
    /// create, delete, condition=TYPE[=STATUS] or jsonpath={PATH}[=VALUE]; if repeated, one after
    /// the other
    #[arg(long = "for", value_name = "CONDITION", required = true)]
    conditions: Vec<String>,
    /// How long to wait for all objects; 0 checks once, and a negative duration means a week
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_timeout,
        default_value = "30s",
        allow_hyphen_values = true
    )]
    timeout: Duration,
    #[command(flatten)]
    output: OutputFlags,
}

fn parse_timeout(text: &str) -> Result<Duration> {
    text.strip_prefix('-').map_or_else(
        || duration::parse(text),
        |positive| duration::parse(positive).map(|_| TIMEOUT_MAX),
    )
}

impl Arguments {
    /// Waits for all objects at once, and reports them in order.
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        let conditions = self
            .conditions
            .iter()
            .map(|text| Condition::parse(text))
            .collect::<Result<Vec<_>>>()?;
        let mut reporter = Reporter::new(&self.output, DryRun::None)?;
        let deadline = Instant::now() + self.timeout;
        let (targets, mut errors) = self.selection.targets(session, &self.scope).await?;
        if conditions.iter().any(|condition| matches!(condition, Condition::Create)) {
            for target in &targets {
                wait_for_creation(session, target, deadline).await?;
            }
        }
        let (objects, failures) = session.fetch_all(&targets).await;
        errors.extend(failures);
        if conditions.iter().any(|condition| matches!(condition, Condition::Delete)) {
            errors.retain(|error| !error::is_not_found(error));
        } else {
            ensure!(!objects.is_empty() || !errors.is_empty(), "no matching resources found");
        }
        let waits = objects.into_iter().map(|object| wait(session, object, &conditions, deadline));
        let mut waits = stream::iter(waits).buffered(CONCURRENCY);
        while let Some(result) = waits.next().await {
            match result {
                Ok(object) => reporter.report(&object, "condition met"),
                Err(error) => errors.push(error),
            }
        }
        Ok(reporter.finish(errors))
    }
}

async fn wait_for_creation(session: &Session, target: &Target, deadline: Instant) -> Result<()> {
    loop {
        match session.fetch(target).await {
            Ok(objects) if !objects.is_empty() => return Ok(()),
            Err(error) if !error::is_not_found(&error) => return Err(error),
            _ if Instant::now() >= deadline => bail!("timed out waiting for the condition"),
            _ => {
                tokio::time::sleep_until(deadline.min(Instant::now() + CREATE_POLL_INTERVAL)).await;
            }
        }
    }
}

/// Returns the object in the state that met the last condition.
async fn wait(
    session: &Session,
    mut object: Object,
    conditions: &[Condition],
    deadline: Instant,
) -> Result<Object> {
    for condition in conditions {
        if condition.is_met(&object.value)? {
            continue;
        }
        let watch = async {
            if matches!(condition, Condition::Delete) {
                return requests::wait_until_deleted(session, &object)
                    .await
                    .map(|()| object.value.clone());
            }
            // Keep waiting after a deletion: the object may be recreated, like a StatefulSet's pod.
            let check = |live: Option<Value>| match live {
                Some(live) => Ok(condition.is_met(&live)?.then_some(live)),
                None => Ok(None),
            };
            super::wait_progress::with_progress(
                session,
                &object,
                Box::pin(requests::watch_until(session, &object, check)),
            )
            .await
        };
        let met = timeout_at(deadline, watch)
            .await
            .ok()
            .with_context(|| requests::timeout_error(&object))??;
        object.value = met;
    }
    Ok(object)
}

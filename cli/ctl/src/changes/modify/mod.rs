//! The commands that change parts of existing objects: `label`, `annotate`, `taint`, `set`, `patch`
//! and `edit`.

pub mod edit;
pub mod metadata;
pub mod patch;
pub mod set;
pub mod taint;

use std::process::ExitCode;

use anyhow::{Error, Result, ensure};
use serde_json::Value;

use super::{flags::WriteFlags, requests, three_way};
use crate::{dry_run::DryRun, error, object::Object, output, session::Session};

/// Maximum number of retries after conflicts with other writers.
const RETRIES_MAX: u32 = 10;

/// A read-modify-write of objects. After a conflict it starts again, so it never undoes another
/// client's write.
struct Update<'a> {
    flags: &'a WriteFlags,
    manager: &'a str,
    /// Changes an object, and returns the operation to report.
    change: &'a dyn Fn(&mut Value) -> Result<&'static str>,
    /// What to report if the change has no effect.
    unchanged: Option<&'static str>,
}

impl Update<'_> {
    /// Updates the selected objects, continuing past failures.
    async fn run(
        &self,
        session: &Session,
        (objects, mut errors): (Vec<Object>, Vec<Error>),
    ) -> Result<ExitCode> {
        let mut reporter = self.flags.reporter(session)?;
        if objects.is_empty() && errors.is_empty() {
            output::print_no_resources("");
        }
        for object in objects {
            match Box::pin(self.update(session, object)).await {
                Ok((_, None)) if !reporter.prints_objects() => {}
                Ok((object, operation)) => reporter.report(&object, operation.unwrap_or_default()),
                Err(error) => errors.push(error),
            }
        }
        Ok(reporter.finish(errors))
    }

    async fn update(
        &self,
        session: &Session,
        mut live: Object,
    ) -> Result<(Object, Option<&'static str>)> {
        let mut retries = 0;
        loop {
            let mut changed = live.clone();
            let operation = Some((self.change)(&mut changed.value)?);
            let mut patch = three_way::merge_patch(&live.value, &changed.value);
            if patch.is_empty() {
                return Ok((live, self.unchanged));
            }
            if self.flags.dry_run.mode == DryRun::Client {
                return Ok((changed, operation));
            }
            patch.body["metadata"]["resourceVersion"] = live.resource_version().into();
            match requests::patch(session, &live, "", &patch, self.flags.options(self.manager))
                .await
            {
                Err(error)
                    if retries < RETRIES_MAX
                        && error::status(&error).is_some_and(|status| status.code == 409) => {}
                response => return Ok((requests::decode(&live, &response?)?, operation)),
            }
            requests::back_off(&mut retries).await;
            live = session.get(&live.resource, live.namespace(), live.name()).await?;
            ensure!(
                live.uid() == changed.uid(),
                "{} was replaced by another object",
                live.reference()
            );
        }
    }
}

/// Whether an argument is `KEY=VALUE` or `KEY-` rather than an object.
fn is_assignment(argument: &str) -> bool {
    argument.contains('=') || argument.ends_with('-')
}

/// Parses `KEY=VALUE`, and `KEY-` as a key without a value.
fn parse_assignments(arguments: &[String]) -> Result<Vec<(&str, Option<&str>)>> {
    let mut parsed: Vec<(&str, Option<&str>)> = Vec::new();
    for argument in arguments {
        let removal = (argument.strip_suffix('-').unwrap_or_default(), None);
        let (key, value) =
            argument.split_once('=').map_or(removal, |(key, value)| (key, Some(value)));
        ensure!(!key.is_empty(), "expected KEY=VALUE or KEY-, found {argument:?}");
        let is_contradicted = parsed.iter().any(|(earlier_key, earlier_value)| {
            *earlier_key == key && earlier_value.is_some() != value.is_some()
        });
        ensure!(!is_contradicted, "can not both modify and remove {key:?} in the same command");
        parsed.push((key, value));
    }
    Ok(parsed)
}

/// Fails if a validator of [`kontiki_api::names`] rejects `text`.
fn validate(text: &str, validator: fn(&str) -> Vec<String>) -> Result<()> {
    let problems = validator(text);
    ensure!(problems.is_empty(), "{text:?} is invalid: {}", problems.join("; "));
    Ok(())
}

//! `kontiki scale`: writes the `scale` subresource.

use std::{process::ExitCode, time::Duration};

use anyhow::{Context, Result, ensure};
use kontiki_api::object::meta;
use kontiki_proto::api::{self, PatchType};
use serde_json::{Value, json};

use super::{
    flags::{Scope, Selection},
    readiness::count,
    report::Reporter,
    requests,
    three_way::Patch,
};
use crate::{
    dry_run::{DryRun, DryRunFlag},
    duration, error,
    object::{self, Object},
    printers::OutputFlags,
    session::Session,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of attempts. With `--current-replicas`, the controller's status updates can cause
/// conflicts.
const ATTEMPTS_MAX: usize = 10;

/// The flags of `scale`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// The new number of replicas
    #[arg(
        long,
        value_name = "COUNT",
        allow_negative_numbers = true,
        value_parser = clap::value_parser!(i32).range(0..)
    )]
    replicas: i32,
    /// All objects of the given types
    #[arg(long, conflicts_with_all = ["selector", "filename"])]
    all: bool,
    /// Scale only if the object has this number of replicas
    #[arg(long, value_name = "COUNT")]
    current_replicas: Option<u32>,
    /// Scale only if the object has this resource version
    #[arg(long, value_name = "VERSION")]
    resource_version: Option<String>,
    /// How long to wait until that many replicas exist; 0 does not wait
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "0")]
    timeout: Duration,
    #[command(flatten)]
    dry_run: DryRunFlag,
    #[command(flatten)]
    output: OutputFlags,
}

impl Arguments {
    /// Scales the objects, continuing past failures.
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        let mut reporter = Reporter::new(&self.output, self.dry_run.mode)?;
        let (objects, mut errors) =
            self.selection.objects(session, &Scope { all: self.all, ..Scope::default() }).await?;
        ensure!(!objects.is_empty() || !errors.is_empty(), "no objects passed to scale");
        ensure!(
            self.resource_version.is_none() || objects.len() <= 1,
            "cannot use --resource-version with multiple resources"
        );
        for mut object in objects {
            if let Err(error) = self.scale(session, &object).await {
                errors.push(error);
                continue;
            }
            if let Some(replicas) = object.value.pointer_mut("/spec/replicas") {
                *replicas = self.replicas.into();
            }
            reporter.report(&object, "scaled");
        }
        Ok(reporter.finish(errors))
    }

    async fn scale(&self, session: &Session, object: &Object) -> Result<()> {
        let is_scalable =
            object.resource.subresources.iter().any(|subresource| subresource == "scale");
        ensure!(
            is_scalable,
            "{} cannot be scaled: it has no scale subresource",
            object.reference()
        );
        for attempt in 1..=ATTEMPTS_MAX {
            let patch = self.patch(session, object).await?;
            if self.dry_run.mode == DryRun::Client {
                break;
            }
            match requests::patch(
                session,
                object,
                "scale",
                &patch,
                self.dry_run.mode.options("kubectl"),
            )
            .await
            {
                Ok(_) => break,
                Err(error)
                    if attempt < ATTEMPTS_MAX
                        && error::status(&error).is_some_and(|status| status.code == 409) => {}
                Err(error) => return Err(error),
            }
        }
        if self.timeout.is_zero() || self.dry_run.mode != DryRun::None {
            return Ok(());
        }
        let wait = async {
            while count(&read_scale(session, object).await?, "status.replicas")
                != i64::from(self.replicas)
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let result = tokio::time::timeout(self.timeout, wait).await;
        result
            .ok()
            .with_context(|| format!("timed out waiting for {:?} to be synced", object.name()))?
    }

    /// Checks the preconditions, if any, and builds a patch that is conditional on the resource
    /// version that was checked.
    async fn patch(&self, session: &Session, object: &Object) -> Result<Patch> {
        let mut body = json!({"spec": {"replicas": self.replicas}});
        if self.current_replicas.is_some() || self.resource_version.is_some() {
            let scale = read_scale(session, object).await?;
            let replicas = count(&scale, "spec.replicas");
            let version = meta::resource_version(&scale);
            let expected = self.current_replicas.map_or(replicas, i64::from);
            ensure!(expected == replicas, "Expected replicas to be {expected}, was {replicas}");
            let expected = self.resource_version.as_deref().unwrap_or(version);
            ensure!(
                expected == version,
                "Expected resource version to be {expected}, was {version}"
            );
            body["metadata"] = json!({"resourceVersion": version});
        }
        Ok(Patch { type_: PatchType::MergePatch, body })
    }
}

async fn read_scale(session: &Session, object: &Object) -> Result<Value> {
    let resource = object.resource.subresource_ref(object.namespace(), "scale");
    let scale = session
        .client
        .get(api::GetRequest { resource, name: object.name().to_owned(), ..Default::default() })
        .await?;
    object::decode(Some(&scale))
}

//! `kontiki create -f`.

use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, stream};
use kontiki_proto::api;

use super::{
    apply::configuration,
    flags::Input,
    kinds::Kinds,
    report::Reporter,
    requests::{self, CONCURRENCY},
    stages::{self, InOrder},
};
use crate::{
    dry_run::{DryRun, DryRunFlag},
    manifest::Manifest,
    object::Object,
    printers::OutputFlags,
    session::Session,
};

/// The flags of `create`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    input: Input,
    #[command(flatten)]
    dry_run: DryRunFlag,
    /// Record each manifest in its object, so that a later apply removes the fields that its manifest lacks
    #[arg(long)]
    save_config: bool,
    /// Name of the manager that owns the written fields
    #[arg(long, value_name = "NAME", default_value = "kubectl-create")]
    field_manager: String,
    #[command(flatten)]
    output: OutputFlags,
}

impl Arguments {
    /// Creates the objects, continuing past failures.
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        let mut reporter = Reporter::new(&self.output, self.dry_run.mode)?;
        let manifests = self.input.read()?;
        ensure!(!manifests.is_empty(), "no objects passed to create");
        session.discovery().await?;
        let (mut kinds, mut results, mut errors) = (Kinds::default(), InOrder::default(), Vec::new());
        for stage in stages::plan(&manifests, &session.namespace) {
            let mut creations = Vec::new();
            for &index in &stage {
                creations.push(self.create(session, &manifests[index], kinds.object(session, &manifests[index]).await));
            }
            let created: Vec<_> = stream::iter(creations).buffered(CONCURRENCY).collect().await;
            if self.dry_run.mode == DryRun::None {
                created.iter().flatten().for_each(|object| kinds.stored(&object.value));
            }
            for result in results.push(stage.into_iter().zip(created)) {
                match result {
                    Ok(object) => reporter.report(&object, "created"),
                    Err(error) => errors.push(error),
                }
            }
        }
        Ok(reporter.finish(errors))
    }

    async fn create(&self, session: &Session, manifest: &Manifest, object: Result<Object>) -> Result<Object> {
        let mut object = object?;
        if self.save_config {
            object.value = configuration::annotate(&object.value);
        }
        if self.dry_run.mode == DryRun::Client {
            return Ok(object);
        }
        let field_validation = self.input.validate.directive().to_owned();
        let options = api::WriteOptions { field_validation, ..self.dry_run.mode.options(&self.field_manager) };
        let response = requests::create(session, &object, options).await;
        requests::decode(&object, &response.with_context(|| format!("error when creating {}", manifest.source))?)
    }
}

//! `kontiki patch`.

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_api::patch::{self as local, apply_untyped, strategic_merge};
use kontiki_proto::api::{Outcome, PatchType};
use serde_json::Value;

use crate::{
    changes::{
        flags::{Scope, Selection, WriteFlags},
        requests,
        three_way::{self, Patch},
    },
    dry_run::DryRun,
    manifest::read_file,
    object::Object,
    session::Session,
};

/// The flags of `patch`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// The patch, in JSON or YAML
    #[arg(short, long, required_unless_present = "patch_file", allow_hyphen_values = true)]
    patch: Option<String>,
    /// A file with the patch
    #[arg(long, value_name = "FILE", conflicts_with = "patch")]
    patch_file: Option<PathBuf>,
    /// Format of the patch; custom resources need merge or json
    #[arg(
        long = "type",
        value_name = "TYPE",
        value_parser = ["strategic", "merge", "json"],
        default_value = "strategic"
    )]
    type_: String,
    /// Patch a subresource, such as status, scale or resize
    #[arg(long, value_name = "NAME")]
    subresource: Option<String>,
    #[command(flatten)]
    flags: WriteFlags,
}

/// An object after a patch.
struct Patched {
    object: Object,
    has_changed: bool,
}

impl Arguments {
    /// Patches the objects, continuing past failures.
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        let mut reporter = self.flags.reporter(session)?;
        let patch = self.read()?;
        let (objects, mut errors) = self.selection.objects(session, &Scope::default()).await?;
        ensure!(!objects.is_empty() || !errors.is_empty(), "no objects passed to patch");
        for object in &objects {
            match self.send(session, object, &patch).await {
                Ok(Patched { object, has_changed }) => {
                    let operation = if has_changed { "patched" } else { "patched (no change)" };
                    reporter.report(&object, operation);
                }
                Err(error) => errors.push(error),
            }
        }
        Ok(reporter.finish(errors))
    }

    fn read(&self) -> Result<Patch> {
        let bytes = match &self.patch_file {
            Some(path) => read_file(path)?,
            None => self.patch.clone().unwrap_or_default().into_bytes(),
        };
        let body = kontiki_yaml::decode(&bytes)
            .map_err(|error| anyhow!("unable to parse the patch: {error}"))?
            .value;
        let (type_, is_valid) = match self.type_.as_str() {
            "json" => (PatchType::JsonPatch, body.is_array()),
            "merge" => (PatchType::MergePatch, body.is_object()),
            _ => (PatchType::StrategicMergePatch, body.is_object()),
        };
        ensure!(is_valid, "the patch must be a list with --type=json, and otherwise a map");
        Ok(Patch { type_, body })
    }

    async fn send(&self, session: &Session, object: &Object, patch: &Patch) -> Result<Patched> {
        if self.flags.dry_run.mode == DryRun::Client {
            ensure!(self.subresource.is_none(), "use --dry-run=server with --subresource");
            let value = apply(&object.value, patch)?;
            let has_changed = value != object.value;
            return Ok(Patched { object: Object::new(&object.resource, value), has_changed });
        }
        let subresource = self.subresource.as_deref().unwrap_or_default();
        let response = requests::patch(
            session,
            object,
            subresource,
            patch,
            self.flags.options("kubectl-patch"),
        )
        .await?;
        Ok(Patched {
            object: requests::decode(object, &response)?,
            has_changed: response.outcome() != Outcome::Unchanged,
        })
    }
}

fn apply(object: &Value, patch: &Patch) -> Result<Value> {
    let result = match patch.type_ {
        PatchType::JsonPatch => {
            apply_untyped(local::PatchType::Json, object, patch.body.to_string().as_bytes())
        }
        PatchType::MergePatch => {
            apply_untyped(local::PatchType::Merge, object, patch.body.to_string().as_bytes())
        }
        PatchType::StrategicMergePatch => {
            let schema = three_way::schema_of(object)
                .context("a custom resource needs --type=merge or --type=json")?;
            strategic_merge(object.clone(), patch.body.clone(), schema)
        }
    };
    result.map_err(|status| anyhow!("cannot apply the patch: {}", status.message))
}

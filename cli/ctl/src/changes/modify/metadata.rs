//! `kontiki label` and `annotate`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use kontiki_api::{names, object::meta};
use serde_json::Value;

use super::{Update, is_assignment, parse_assignments, validate};
use crate::{
    changes::flags::{Scope, Selection, WriteFlags},
    error,
    object::{Object, text},
    output,
    session::Session,
};

/// What distinguishes the two commands.
pub struct MetadataField {
    name: &'static str,
    manager: &'static str,
    check_key: fn(&str) -> Vec<String>,
    check_value: fn(&str) -> Vec<String>,
    set_message: &'static str,
    removed_message: &'static str,
    unchanged_message: &'static str,
}

pub const LABELS: MetadataField = MetadataField {
    name: "labels",
    manager: "kubectl-label",
    check_key: names::qualified_name,
    check_value: names::label_value,
    set_message: "labeled",
    removed_message: "unlabeled",
    unchanged_message: "not labeled",
};
pub const ANNOTATIONS: MetadataField = MetadataField {
    name: "annotations",
    manager: "kubectl-annotate",
    check_key: |key| names::qualified_name(&key.to_lowercase()),
    check_value: |_| Vec::new(),
    set_message: "annotated",
    removed_message: "annotated",
    unchanged_message: "annotated",
};

/// The flags of `label` and `annotate`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    scope: Scope,
    /// Replace existing values
    #[arg(long)]
    overwrite: bool,
    /// Print the keys and values instead of changing them
    #[arg(long, conflicts_with = "output")]
    list: bool,
    /// Change the object only if it has this resource version
    #[arg(long, value_name = "VERSION")]
    resource_version: Option<String>,
    #[command(flatten)]
    flags: WriteFlags,
}

impl Arguments {
    pub async fn run(mut self, session: &Session, field: &MetadataField) -> Result<ExitCode> {
        let arguments = self.selection.take_changes(is_assignment)?;
        let changes = parse_assignments(&arguments)?;
        ensure!(
            changes.is_empty() == self.list,
            "expected either --list, or at least one KEY=VALUE or KEY-"
        );
        for (key, value) in &changes {
            validate(key, field.check_key)?;
            validate(value.unwrap_or_default(), field.check_value)?;
        }
        let (objects, errors) = self.selection.objects(session, &self.scope).await?;
        if self.list {
            return list(&objects, field).map(|()| error::report_all(&errors));
        }
        ensure!(
            self.resource_version.is_none() || objects.len() <= 1,
            "--resource-version may only be used with a single resource"
        );
        let change = |object: &mut Value| self.change(object, field, &changes);
        let update = Update {
            flags: &self.flags,
            manager: field.manager,
            change: &change,
            unchanged: Some(field.unchanged_message),
        };
        update.run(session, (objects, errors)).await
    }

    fn change(
        &self,
        object: &mut Value,
        field: &MetadataField,
        changes: &[(&str, Option<&str>)],
    ) -> Result<&'static str> {
        let version = meta::resource_version(object);
        let expected = self.resource_version.as_deref().unwrap_or(version);
        ensure!(expected == version, "Expected resource version to be {expected}, was {version}");
        for &(key, value) in changes {
            if let Some(value) = value {
                let entry = &mut object["metadata"][field.name][key];
                let old = entry.as_str().unwrap_or(value);
                ensure!(
                    self.overwrite || old == value,
                    "'{key}' already has a value ({old}), and --overwrite is false"
                );
                *entry = value.into();
            } else if let Some(Value::Object(entries)) = object["metadata"].get_mut(field.name) {
                entries.remove(key);
            }
        }
        Ok(if changes.iter().any(|(_, value)| value.is_some()) {
            field.set_message
        } else {
            field.removed_message
        })
    }
}

fn list(objects: &[Object], field: &MetadataField) -> Result<()> {
    let indent = if objects.len() > 1 { " " } else { "" };
    for object in objects {
        if objects.len() > 1 {
            let kind = &object.resource.kind;
            let group = &object.resource.group;
            output::line(format_args!(
                "Listing {} for {kind}.{group}/{}:",
                field.name,
                object.name()
            ))?;
        }
        for (key, value) in object.value["metadata"][field.name].as_object().into_iter().flatten() {
            output::line(format_args!("{indent}{key}={}", text(value)))?;
        }
    }
    Ok(())
}

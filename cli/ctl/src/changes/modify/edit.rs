//! `kontiki edit`: sends what the user changes in an editor as a patch, so concurrent changes of
//! other fields stay.
//!
//! Invariant: changes that were not stored remain in a file.

use std::{fs, path::Path, process::ExitCode};

use anyhow::{Context, Result, ensure};
use kontiki_api::object::meta;
use kontiki_client::grpc;
use kontiki_proto::api;
use serde_json::{Value, json};

use crate::{
    changes::{
        flags::{Scope, Selection},
        requests, three_way,
    },
    dry_run::DryRun,
    error, manifest,
    object::Object,
    output,
    printers::{self, yaml},
    session::Session,
};

const HEADER: &str = "Edit the objects below. An empty file cancels the edit. After an error, the \
                      file is opened again.";

/// The flags of `edit`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    selection: Selection,
    /// Format of the file
    #[arg(
        short,
        long,
        value_name = "FORMAT",
        value_parser = ["yaml", "json"],
        default_value = "yaml"
    )]
    output: String,
    /// Name of the manager that owns the written fields
    #[arg(long, value_name = "NAME", default_value = "kubectl-edit")]
    field_manager: String,
}

impl Arguments {
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        ensure!(!session.blank_namespace, "--namespace is blank");
        let (mut objects, errors) =
            self.selection.objects(session, &Scope { all: true, ..Scope::default() }).await?;
        if !errors.is_empty() {
            return Ok(error::report_all(&errors));
        }
        ensure!(!objects.is_empty(), "edit cancelled, no objects found");
        for object in &mut objects {
            meta::remove(&mut object.value, "managedFields");
        }
        let document = match &objects.iter().map(|object| &object.value).collect::<Vec<_>>()[..] {
            [object] => json!(object),
            items => json!({"apiVersion": "v1", "kind": "List", "items": items}),
        };
        let text = match self.output.as_str() {
            "json" => printers::json::to_string(&document),
            _ => comment(HEADER) + &yaml::to_string(&document),
        };
        let suffix = format!(".{}", self.output);
        let path = tempfile::Builder::new()
            .prefix("kontiki-edit-")
            .suffix(&suffix)
            .tempfile()?
            .into_temp_path();
        let result = self.edit(session, &mut objects, &path, text.clone()).await;
        if result.is_err() && fs::read(&path).is_ok_and(|edited| edited != text.as_bytes()) {
            output::stderr_line(format_args!(
                "A copy of your changes has been stored to {:?}",
                path.keep()?
            ));
        }
        result.map(|()| ExitCode::SUCCESS)
    }

    /// Opens the editor until the server accepts the changes or the user makes none.
    async fn edit(
        &self,
        session: &Session,
        objects: &mut [Object],
        path: &Path,
        mut text: String,
    ) -> Result<()> {
        let mut has_failed = false;
        loop {
            fs::write(path, &text)?;
            run_editor(path).await?;
            let edited = fs::read_to_string(path)?;
            let body = without_header(&edited);
            if body.trim().is_empty() || body == without_header(&text) {
                ensure!(!has_failed, "Edit cancelled, no valid changes were saved.");
                output::stderr_line("Edit cancelled, no changes made.");
                return Ok(());
            }
            let Err(failure) = self.save(session, objects, body).await else { return Ok(()) };
            let is_invalid = |response: &grpc::Error| {
                response.status().is_some_and(|status| matches!(status.code, 400 | 422))
            };
            if !failure.downcast_ref().is_none_or(is_invalid) {
                return Err(failure);
            }
            error::report(&failure);
            text = comment(&format!("{HEADER}\n\n{}", error::message(&failure))) + body;
            has_failed = true;
        }
    }

    /// Patches the changed objects. Each stored version becomes the base of the next attempt.
    async fn save(&self, session: &Session, objects: &mut [Object], text: &str) -> Result<()> {
        let mut edits = Vec::new();
        for edited in manifest::parse("the edited file", text.as_bytes())? {
            let index = objects
                .iter()
                .position(|object| identity(&object.value) == identity(&edited.value));
            edits.push((
                index.context("apiVersion, kind, namespace and name cannot be changed")?,
                edited.value,
            ));
        }
        for (index, edited) in edits {
            let object = &mut objects[index];
            let has_changed = edited != object.value;
            if has_changed {
                let mut patch = three_way::patch(&object.value, &edited, &object.value);
                // The server rejects another UID, so an object that has replaced this one is not
                // changed.
                patch.body["metadata"]["uid"] = object.uid().into();
                let options = api::WriteOptions {
                    field_validation: "Strict".into(),
                    ..DryRun::None.options(&self.field_manager)
                };
                requests::patch(session, object, "", &patch, options).await?;
                object.value = edited;
            }
            // A closed pipe must not keep the other objects from being stored.
            drop(output::line(format_args!(
                "{} {}",
                object.reference(),
                if has_changed { "edited" } else { "skipped" }
            )));
        }
        Ok(())
    }
}

fn identity(object: &Value) -> [&Value; 4] {
    [
        &object["apiVersion"],
        &object["kind"],
        &object["metadata"]["namespace"],
        &object["metadata"]["name"],
    ]
}

fn comment(text: &str) -> String {
    text.lines().flat_map(|line| ["# ", line, "\n"]).collect()
}

fn without_header(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}');
    &text[text
        .split_inclusive('\n')
        .take_while(|line| line.starts_with('#'))
        .map(str::len)
        .sum::<usize>()..]
}

async fn run_editor(path: &Path) -> Result<()> {
    let configured = ["KUBE_EDITOR", "EDITOR"]
        .into_iter()
        .flat_map(std::env::var)
        .find(|editor| !editor.trim().is_empty());
    let editor = configured.as_deref().unwrap_or("vi");
    let status = tokio::process::Command::new("sh")
        .args(["-c", &format!("{editor} \"$1\""), "sh"])
        .arg(path)
        .status()
        .await?;
    ensure!(
        status.success(),
        "the editor {editor:?} failed ({status}); KUBE_EDITOR or EDITOR selects another"
    );
    Ok(())
}

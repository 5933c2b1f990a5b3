//! The formats of `--output` that print whole objects: YAML, JSON, names, JSONPath and custom
//! columns.

mod columns;
pub mod json;
pub mod yaml;

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicBool, Ordering},
};

use anyhow::{Context, Result, bail, ensure};
use clap::ArgAction;
use clap_complete::{ArgValueCandidates, CompletionCandidate};
use serde_json::{Value, json};

use self::columns::CustomColumns;
use crate::{
    jsonpath::Template,
    object::{items, text},
    output, unsupported,
};

const FORMATS: &str =
    "custom-columns,custom-columns-file,json,jsonpath,jsonpath-as-json,jsonpath-file,name,yaml";

/// The flags that select a [`Printer`].
#[derive(clap::Args, Clone, Debug, Default)]
#[command(about = None, long_about = None)]
pub struct OutputFlags {
    /// Output format: yaml, json, name, jsonpath=TEMPLATE or custom-columns=HEADER:PATH,...
    #[arg(
        short,
        long,
        global = true,
        value_name = "FORMAT",
        add = ArgValueCandidates::new(formats)
    )]
    pub output: Option<String>,
    /// Keep metadata.managedFields in YAML and JSON
    #[arg(long, global = true)]
    pub show_managed_fields: bool,
    /// Print nothing for a field that a JSONPath template does not find, instead of failing
    #[arg(
        long,
        global = true,
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true
    )]
    #[arg(default_value = "true", default_missing_value = "true")]
    pub allow_missing_template_keys: bool,
}

fn formats() -> Vec<CompletionCandidate> {
    ["json", "name", "yaml"].map(CompletionCandidate::new).into()
}

impl OutputFlags {
    /// Validates the flags. Returns `None` if the command is to print its default output.
    pub fn printer(&self) -> Result<Option<Printer>> {
        let Some(output) = self.output.as_deref().filter(|output| !output.is_empty()) else {
            return Ok(None);
        };
        let (name, argument) = output.split_once('=').unwrap_or((output, ""));
        let file = || {
            std::fs::read_to_string(argument)
                .with_context(|| format!("read the template {argument:?}"))
        };
        let jsonpath = |source: &str, as_json| {
            ensure!(!source.is_empty(), "template format specified but no template given");
            Ok(Format::JsonPath {
                template: Template::parse(source)?,
                allow_missing: self.allow_missing_template_keys,
                as_json,
            })
        };
        let format = match (name.to_ascii_lowercase().as_str(), argument) {
            ("yaml", "") => Format::Yaml { has_printed: AtomicBool::new(false) },
            ("json", "") => Format::Json,
            ("name", "") => Format::Name,
            ("jsonpath", _) => jsonpath(argument, false)?,
            ("jsonpath-as-json", _) => jsonpath(argument, true)?,
            ("jsonpath-file", _) => jsonpath(&file()?, false)?,
            ("custom-columns", _) => {
                Format::Columns(Mutex::new(CustomColumns::from_spec(argument)?))
            }
            ("custom-columns-file", _) => {
                Format::Columns(Mutex::new(CustomColumns::from_file(&file()?)?))
            }
            ("go-template" | "go-template-file" | "template" | "templatefile" | "kyaml", _) => {
                return Err(unsupported::kubectl_hint_error(&format!("-o {name}")));
            }
            _ => bail!(
                "unable to match a printer suitable for the output format {output:?}, allowed \
                 formats are: {FORMATS}"
            ),
        };
        let hides_managed_fields =
            !self.show_managed_fields && matches!(format, Format::Yaml { .. } | Format::Json);
        Ok(Some(Printer { format, hides_managed_fields }))
    }
}

/// Writes objects to standard output.
pub struct Printer {
    format: Format,
    hides_managed_fields: bool,
}

enum Format {
    Yaml { has_printed: AtomicBool },
    Json,
    Name,
    JsonPath { template: Template, allow_missing: bool, as_json: bool },
    Columns(Mutex<CustomColumns>),
}

impl Printer {
    /// Whether the format is `name`.
    #[must_use]
    pub fn is_name(&self) -> bool {
        matches!(self.format, Format::Name)
    }

    /// Applies `--no-headers`.
    pub fn omit_headers(&mut self) {
        if let Format::Columns(columns) = &mut self.format {
            columns.get_mut().unwrap_or_else(PoisonError::into_inner).omit_headers();
        }
    }

    /// Prints one object. YAML documents after the first are separated by `---`.
    pub fn print(&self, object: &Value) -> Result<()> {
        self.print_owned(object.clone(), false)
    }

    /// Prints a single object as itself, and any other number of objects as a `List`.
    pub fn print_all(&self, mut objects: Vec<Value>) -> Result<()> {
        if objects.len() == 1 {
            self.print_owned(objects.remove(0), false)
        } else {
            self.print_list(objects)
        }
    }

    /// Prints objects as a `List`.
    pub fn print_list(&self, objects: Vec<Value>) -> Result<()> {
        self.print_items(
            json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": ""}}),
            objects,
        )
    }

    /// Prints the map `list` with `objects` as its `items`.
    pub fn print_items(&self, mut list: Value, objects: Vec<Value>) -> Result<()> {
        list["items"] = Value::Array(objects);
        self.print_owned(list, true)
    }

    fn print_owned(&self, mut value: Value, is_list: bool) -> Result<()> {
        if self.hides_managed_fields {
            match value.get_mut("items").filter(|_| is_list) {
                Some(Value::Array(objects)) => objects.iter_mut().for_each(remove_managed_fields),
                _ => remove_managed_fields(&mut value),
            }
        }
        let objects = if is_list { items(&value["items"]) } else { std::slice::from_ref(&value) };
        match &self.format {
            Format::Yaml { has_printed } => {
                let separator =
                    if has_printed.swap(true, Ordering::Relaxed) { "---\n" } else { "" };
                output::write(&(separator.to_owned() + &yaml::to_string(&value)))
            }
            Format::Json => output::write(&json::to_string(&value)),
            Format::Name => output::write(&objects.iter().map(name_line).collect::<String>()),
            Format::JsonPath { template, allow_missing, as_json: false } => {
                output::write_chunk(template.render(&value, *allow_missing)?.as_bytes())
            }
            Format::JsonPath { template, allow_missing, as_json: true } => {
                output::write(&template.render_json(&value, *allow_missing)?)
            }
            Format::Columns(columns) => {
                columns.lock().unwrap_or_else(PoisonError::into_inner).print(objects)
            }
        }
    }
}

fn remove_managed_fields(object: &mut Value) {
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.remove("managedFields");
    }
}

fn name_line(object: &Value) -> String {
    let kind = text(&object["kind"]).to_lowercase();
    let name = output::escape_cell(text(&object["metadata"]["name"]));
    match text(&object["apiVersion"]).split_once('/') {
        Some((group, _)) => format!("{kind}.{group}/{name}\n"),
        None => format!("{kind}/{name}\n"),
    }
}

//! `kontiki config`: shows and changes the contexts of the kubeconfig, without a server.

mod files;

use anyhow::{Context, Result, ensure};
use clap::builder::NonEmptyStringValueParser;
use serde_json::{Value, json};

use self::files::{CURRENT_CONTEXT, Kubeconfigs, find, update_contexts};
use crate::{
    Connection,
    object::{items, text},
    output,
    printers::{OutputFlags, yaml},
    table::Table,
};

/// A subcommand of `config`.
#[derive(clap::Subcommand)]
pub enum Command {
    /// Print the name of the current context
    CurrentContext,
    /// List the contexts
    GetContexts(GetContexts),
    /// Make a context the current one
    #[command(alias = "use")]
    UseContext {
        /// Name of the context
        name: String,
    },
    /// Create a context, or set its cluster, user or namespace
    SetContext(SetContext),
    /// Rename a context
    RenameContext {
        /// The present name
        old: String,
        /// The new name
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        new: String,
    },
    /// Delete a context, and keep its cluster and user
    DeleteContext {
        /// Name of the context
        name: String,
    },
    /// Print the merged kubeconfig
    View(View),
}

impl Command {
    pub fn run(self, connection: &Connection) -> Result<()> {
        let files = Kubeconfigs::read(connection.kubeconfig.as_deref())?;
        let require_context = |name: &str| {
            files
                .file_with_context(name)
                .with_context(|| format!("no context exists with the name: {name:?}"))
        };
        match self {
            Self::CurrentContext => {
                output::line(files.current().context("current-context is not set")?)
            }
            Self::GetContexts(arguments) => arguments.run(&files.merged()),
            Self::SetContext(arguments) => arguments.run(&files, connection),
            Self::View(arguments) => arguments.run(&files, connection),
            Self::UseContext { name } => {
                require_context(&name)?;
                update_contexts(files.first(), |_, current| current.clone_from(&name))?;
                output::line(format_args!("Switched to context {name:?}."))
            }
            Self::RenameContext { old, new } => {
                ensure!(
                    files.file_with_context(&new).is_none(),
                    "cannot rename the context {old:?}, the context {new:?} already exists"
                );
                update_contexts(require_context(&old)?, |contexts, current| {
                    contexts
                        .iter_mut()
                        .filter(|entry| entry["name"] == old)
                        .for_each(|entry| entry["name"] = json!(new));
                    if *current == old {
                        current.clone_from(&new);
                    }
                })?;
                if files.current() == Some(old.as_str()) {
                    update_contexts(files.first(), |_, current| current.clone_from(&new))?;
                }
                output::line(format_args!("Context {old:?} renamed to {new:?}."))
            }
            Self::DeleteContext { name } => {
                let path = require_context(&name)?;
                update_contexts(path, |contexts, _| {
                    contexts.retain(|entry| entry["name"] != name);
                })?;
                if files.current() == Some(name.as_str()) {
                    output::stderr_line(
                        "warning: this removed your active context; select another with `kontiki \
                         config use-context`",
                    );
                }
                output::line(format_args!("deleted context {name} from {}", path.display()))
            }
        }
    }
}

/// The flags of `config get-contexts`.
#[derive(clap::Args)]
pub struct GetContexts {
    /// Only these contexts
    names: Vec<String>,
    /// Print only the names
    #[arg(short, long, value_name = "FORMAT", value_parser = ["name"])]
    output: Option<String>,
    /// Omit the header
    #[arg(long)]
    no_headers: bool,
}

impl GetContexts {
    fn run(self, merged: &Value) -> Result<()> {
        for name in &self.names {
            ensure!(find(&merged["contexts"], name).is_some(), "context {name} not found");
        }
        let mut table = Table::default();
        if !self.no_headers && self.output.is_none() {
            table.row(["CURRENT", "NAME", "CLUSTER", "AUTHINFO", "NAMESPACE"]);
        }
        let is_selected = |entry: &&Value| {
            self.names.is_empty() || self.names.iter().any(|name| entry["name"] == *name)
        };
        for entry in items(&merged["contexts"]).iter().filter(is_selected) {
            let name = text(&entry["name"]);
            let [cluster, user, namespace] =
                ["cluster", "user", "namespace"].map(|field| text(&entry["context"][field]));
            match self.output {
                Some(_) => table.row([name]),
                None => table.row([
                    if merged[CURRENT_CONTEXT] == name { "*" } else { "" },
                    name,
                    cluster,
                    user,
                    namespace,
                ]),
            }
        }
        table.print()
    }
}

/// The flags of `config set-context`. Its `--namespace` is that of [`Connection`].
#[derive(clap::Args)]
pub struct SetContext {
    /// Name of the context
    #[arg(required_unless_present = "current", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Change the current context
    #[arg(long, conflicts_with = "name")]
    current: bool,
    /// The context's cluster
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// The context's user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
}

impl SetContext {
    fn run(self, files: &Kubeconfigs, connection: &Connection) -> Result<()> {
        let name = if self.current { files.current() } else { self.name.as_deref() }
            .context("no current context is set")?;
        let path = files.file_with_context(name);
        update_contexts(path.unwrap_or(files.first()), |contexts, _| {
            let index =
                contexts.iter().position(|entry| entry["name"] == name).unwrap_or(contexts.len());
            if index == contexts.len() {
                contexts.push(json!({"name": name, "context": {"cluster": "", "user": ""}}));
            }
            for (field, value) in [
                ("cluster", &self.cluster),
                ("user", &self.user),
                ("namespace", &connection.namespace),
            ] {
                if let Some(value) = value {
                    contexts[index]["context"][field] = json!(value);
                }
            }
        })?;
        output::line(format_args!(
            "Context {name:?} {}.",
            if path.is_some() { "modified" } else { "created" }
        ))
    }
}

/// The flags of `config view`.
#[derive(clap::Args)]
pub struct View {
    /// Only the selected context with its cluster and user
    #[arg(long)]
    minify: bool,
    /// Include certificates, keys, tokens and passwords
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    output: OutputFlags,
}

impl View {
    fn run(self, files: &Kubeconfigs, connection: &Connection) -> Result<()> {
        let mut merged = files.merged();
        if self.minify {
            let name = connection
                .context
                .as_deref()
                .or(files.current())
                .context("current-context is not set")?;
            let context = find(&merged["contexts"], name)
                .with_context(|| format!("cannot locate context {name}"))?["context"]
                .clone();
            for (list, name) in [
                ("contexts", name),
                ("clusters", text(&context["cluster"])),
                ("users", text(&context["user"])),
            ] {
                merged[list] = find(&merged[list], name).into_iter().cloned().collect();
            }
            merged[CURRENT_CONTEXT] = name.into();
        }
        if !self.raw {
            redact(&mut merged);
        }
        match self.output.printer()? {
            Some(printer) => printer.print(&merged),
            None => output::write(&yaml::to_string(&merged)),
        }
    }
}

fn redact(value: &mut Value) {
    value.as_array_mut().into_iter().flatten().for_each(redact);
    for (name, field) in value.as_object_mut().into_iter().flatten() {
        match name.rsplit('-').next() {
            Some("data") => *field = "DATA+OMITTED".into(),
            Some("token" | "password" | "secret") => *field = "REDACTED".into(),
            _ => redact(field),
        }
    }
}

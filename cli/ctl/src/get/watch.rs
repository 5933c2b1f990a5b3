//! `get --watch`: prints the current objects, then each change. The client resumes the watch if its
//! server fails.

use anyhow::{Result, bail};
use futures::TryStreamExt;
use serde_json::{Value, json};

use super::Get;
use crate::{
    object, output,
    printers::{self, Printer},
    targets::Target,
};

impl Get<'_> {
    pub(super) async fn watch(&self, targets: &[Target], printer: Option<Printer>) -> Result<()> {
        let [target] = targets else {
            bail!("you may only watch a single resource type or a single object")
        };
        if self.sort_by.is_some() {
            output::stderr_line(
                "warning: --watch requested, --sort-by will be ignored for watch events received",
            );
        }
        let result = match printer {
            Some(printer) => self.watch_objects(target, &printer).await,
            None => self.watch_table(target).await,
        };
        result.or_else(|error| if self.ignores(&error) { Ok(()) } else { Err(error) })
    }

    async fn watch_table(&self, target: &Target) -> Result<()> {
        let mut printer = self.row_printer(target, false, target.resource.namespaced);
        let mut print = |table, event: &str| {
            printer.print(table, self.arguments.output_watch_events.then_some(event))
        };
        let mut table = self.fetch_table(target).await?;
        let start = WatchStart::new(target, table.resource_version.clone());
        if !self.arguments.watch_only {
            if let Some(sort_by) = &self.sort_by {
                sort_by.sort_rows(&mut table.rows)?;
            }
            print(table, "ADDED")?;
        }
        let mut events =
            self.session.client.watch_table(target.watch_request(start.version())).await?;
        while let Some(event) = events.try_next().await? {
            let table = event.table.unwrap_or_default();
            // Drop only the rows of a duplicate event: it may be the only event that carries the
            // column definitions.
            let rows =
                if start.is_duplicate(&table.resource_version) { Vec::new() } else { table.rows };
            print(kontiki_proto::api::Table { rows, ..table }, &event.r#type)?;
        }
        Ok(())
    }

    async fn watch_objects(&self, target: &Target, printer: &Printer) -> Result<()> {
        let (objects, resource_version) = match &target.name {
            Some(name) => {
                let object = self.session.get(&target.resource, &target.namespace, name).await?;
                let resource_version = object.resource_version().to_owned();
                (vec![object], resource_version)
            }
            None => {
                self.session.list(target).await.map(|list| (list.items, list.resource_version))?
            }
        };
        if !self.arguments.watch_only {
            let mut objects = objects.into_iter().map(|object| object.value).collect();
            if let Some(sort_by) = &self.sort_by {
                sort_by.sort_objects(&mut objects)?;
            }
            objects
                .into_iter()
                .try_for_each(|object| self.print_event(printer, "ADDED", object))?;
        }
        let start = WatchStart::new(target, resource_version);
        let mut events = self.session.client.watch(target.watch_request(start.version())).await?;
        while let Some(event) = events.try_next().await? {
            if !start.is_duplicate(&event.resource_version) {
                self.print_event(printer, &event.r#type, object::decode(event.object.as_ref())?)?;
            }
        }
        Ok(())
    }

    fn print_event(&self, printer: &Printer, event: &str, object: Value) -> Result<()> {
        if !self.arguments.output_watch_events || printer.is_name() {
            return printer.print(&object);
        }
        if self.arguments.format.output.as_deref() == Some("json") {
            // As in kubectl: one event per line, with its type first.
            return output::line(format_args!(
                r#"{{"type":"{event}","object":{}}}"#,
                printers::json::to_compact_string(&object)
            ));
        }
        printer.print(&json!({"type": event, "object": object}))
    }
}

/// The starting point of the watch that follows the initial read.
struct WatchStart {
    resource_version: String,
    is_object: bool,
}

impl WatchStart {
    fn new(target: &Target, resource_version: String) -> Self {
        Self { resource_version, is_object: target.name.is_some() }
    }

    /// A single object's version may have been compacted long ago, so its watch starts with the
    /// current state.
    fn version(&self) -> &str {
        if self.is_object { "" } else { &self.resource_version }
    }

    /// Whether an event repeats the initial read.
    fn is_duplicate(&self, resource_version: &str) -> bool {
        self.is_object && resource_version == self.resource_version
    }
}

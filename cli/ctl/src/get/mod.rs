//! `kontiki get`: prints objects as the server's tables or in one of the object formats.

mod rows;
mod sort;
mod watch;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use futures::{StreamExt, stream};
use kontiki_proto::api;

use self::{
    rows::{Layout, RowPrinter},
    sort::SortBy,
};
use crate::{
    completion, error,
    manifest::Files,
    output,
    printers::{OutputFlags, Printer},
    session::{CONCURRENT_READS, Session},
    targets::{Query, Target},
};

#[derive(clap::Args)]
#[command(mut_arg(
    "output",
    |flag| {
        flag.help(
            "Output format: wide, yaml, json, name, jsonpath=TEMPLATE or \
             custom-columns=HEADER:PATH,..."
        )
    },
))]
pub struct Arguments {
    /// TYPE[,TYPE...] [NAME...] or TYPE/NAME...; a type is a resource, its short name, or a
    /// category such as `all`
    #[arg(value_name = "OBJECT", add = completion::objects())]
    objects: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// List the objects of all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Label selector, such as app=web,tier!=cache
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Field selector, such as status.phase=Running
    #[arg(long, value_name = "SELECTOR")]
    field_selector: Option<String>,
    #[command(flatten)]
    format: OutputFlags,
    #[command(flatten)]
    layout: Layout,
    /// Sort by a JSONPath expression, such as .metadata.creationTimestamp
    #[arg(long, value_name = "PATH")]
    sort_by: Option<String>,
    /// Succeed silently if a named object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// After printing the objects, print each change
    #[arg(short, long)]
    watch: bool,
    /// Print each change, without printing the objects first
    #[arg(long)]
    watch_only: bool,
    /// With --watch, also print whether each object was added, modified or deleted
    #[arg(long)]
    output_watch_events: bool,
}

/// A validated invocation.
struct Get<'a> {
    arguments: &'a Arguments,
    session: &'a Session,
    sort_by: Option<SortBy>,
}

pub async fn run(arguments: &Arguments, session: &Session) -> Result<ExitCode> {
    let is_watch = arguments.watch || arguments.watch_only;
    ensure!(
        is_watch || !arguments.output_watch_events,
        "--output-watch-events option can only be used with --watch or --watch-only"
    );
    let printer = arguments.printer()?;
    let sort_by = arguments
        .sort_by
        .as_deref()
        .filter(|path| !path.is_empty())
        .map(SortBy::parse)
        .transpose()?;
    let get = Get { arguments, session, sort_by };
    let targets = get.targets().await?;
    if is_watch {
        return session
            .until_request_timeout(get.watch(&targets, printer))
            .await
            .map(|()| ExitCode::SUCCESS);
    }
    let mut errors = match printer {
        Some(printer) => get.print_objects(&targets, &printer).await?,
        None => get.print_tables(&targets).await?,
    };
    errors.retain(|error| !get.ignores(error));
    // If the server is unreachable, every target fails with the same error.
    errors.dedup_by_key(|error| error.to_string());
    Ok(error::report_all(&errors))
}

impl Arguments {
    fn is_wide(&self) -> bool {
        self.format.output.as_deref() == Some("wide")
    }

    /// The printer for `--output`, or `None` to print server-side tables.
    fn printer(&self) -> Result<Option<Printer>> {
        let Some(mut printer) = (if self.is_wide() { None } else { self.format.printer()? }) else {
            return Ok(None);
        };
        let format = self.format.output.as_deref().unwrap_or_default();
        ensure!(
            !self.layout.show_labels,
            "--show-labels option cannot be used with {format} printer"
        );
        ensure!(
            self.layout.label_columns.is_empty(),
            "--label-columns option cannot be used with {format} printer"
        );
        if self.layout.no_headers {
            printer.omit_headers();
        }
        Ok(Some(printer))
    }
}

impl Get<'_> {
    async fn targets(&self) -> Result<Vec<Target>> {
        let arguments = self.arguments;
        if !arguments.files.is_empty() {
            let has_selector = arguments.selector.is_some() || arguments.field_selector.is_some();
            ensure!(
                arguments.objects.is_empty() && !has_selector,
                "--filename cannot be used with object arguments or selectors"
            );
            return arguments.files.targets(self.session).await;
        }
        ensure!(
            !arguments.objects.is_empty(),
            "You must specify the type of resource to get. Use \"kontiki api-resources\" for a \
             complete list of supported resources."
        );
        let query = Query {
            arguments: arguments.objects.clone(),
            label_selector: arguments.selector.clone().unwrap_or_default(),
            field_selector: arguments.field_selector.clone().unwrap_or_default(),
            all: true,
            all_namespaces: arguments.all_namespaces,
        };
        self.session.targets(&query).await
    }

    fn ignores(&self, error: &anyhow::Error) -> bool {
        self.arguments.ignore_not_found && error::is_not_found(error)
    }

    /// Returns the errors of the targets that could not be read.
    async fn print_objects(
        &self,
        targets: &[Target],
        printer: &Printer,
    ) -> Result<Vec<anyhow::Error>> {
        let (objects, errors) = self.session.fetch_all(targets).await;
        let mut objects: Vec<_> = objects.into_iter().map(|object| object.value).collect();
        if let Some(sort_by) = &self.sort_by {
            sort_by.sort_objects(&mut objects)?;
        }
        let is_single = matches!(targets, [Target { name: Some(_), .. }])
            && !self.arguments.files.filename.iter().any(|path| path.is_dir());
        if !objects.is_empty() || !(is_single || self.arguments.ignore_not_found) {
            if is_single { printer.print_all(objects)? } else { printer.print_list(objects)? }
        }
        Ok(errors)
    }

    /// Prints tables, merging consecutive targets of the same resource. Returns the errors of the
    /// targets that could not be read.
    async fn print_tables(&self, targets: &[Target]) -> Result<Vec<anyhow::Error>> {
        let mut tables = Vec::<(&Target, api::Table)>::new();
        let mut errors = Vec::new();
        let mut results = stream::iter(targets)
            .map(async |target| (target, self.fetch_table(target).await))
            .buffered(CONCURRENT_READS);
        while let Some((target, result)) = results.next().await {
            match (result, tables.last_mut()) {
                (Ok(table), Some((previous, merged))) if previous.resource == target.resource => {
                    merged.rows.extend(table.rows);
                }
                (Ok(table), _) => tables.push((target, table)),
                (Err(error), _) => errors.push(error),
            }
        }
        let show_kind = tables.len() > 1;
        let mut has_printed = false;
        let mut is_namespaced = false;
        for (target, mut table) in tables {
            // As in kubectl, a cluster-scoped resource that follows a namespaced one gets an empty
            // namespace column.
            is_namespaced |= target.resource.namespaced;
            if table.rows.is_empty() {
                continue;
            }
            if let Some(sort_by) = &self.sort_by {
                sort_by.sort_rows(&mut table.rows)?;
            }
            if std::mem::replace(&mut has_printed, true) && !self.arguments.layout.no_headers {
                output::line("")?;
            }
            self.row_printer(target, show_kind, is_namespaced).print(table, None)?;
        }
        if !has_printed && errors.is_empty() && !self.arguments.ignore_not_found {
            if !self.arguments.all_namespaces
                && targets.iter().all(|target| target.resource.namespaced)
            {
                output::stderr_line(format_args!(
                    "No resources found in {} namespace.",
                    self.session.namespace
                ));
            } else {
                output::stderr_line("No resources found");
            }
        }
        Ok(errors)
    }

    fn row_printer(&self, target: &Target, show_kind: bool, is_namespaced: bool) -> RowPrinter<'_> {
        let Arguments { layout, all_namespaces, .. } = self.arguments;
        let kind = (show_kind || layout.show_kind).then(|| target.resource.qualified_kind());
        RowPrinter::new(layout, self.arguments.is_wide(), *all_namespaces && is_namespaced, kind)
    }

    /// Reads all pages of a table, requesting objects or their metadata only if the output needs
    /// them.
    async fn fetch_table(&self, target: &Target) -> Result<api::Table> {
        let include_object = match self.sort_by {
            Some(_) => "Object",
            None if self.arguments.all_namespaces || self.arguments.layout.needs_labels() => {
                "Metadata"
            }
            None => "None",
        };
        let mut token = String::new();
        let mut rows = Vec::new();
        loop {
            let request = api::TableRequest {
                list: Some(api::ListRequest { r#continue: token, ..target.list_request() }),
                name: target.name.clone().unwrap_or_default(),
                include_object: include_object.to_owned(),
            };
            let mut page = self.session.client.get_table(request).await?;
            rows.append(&mut page.rows);
            if page.r#continue.is_empty() {
                return Ok(api::Table { rows, ..page });
            }
            token = page.r#continue;
        }
    }
}

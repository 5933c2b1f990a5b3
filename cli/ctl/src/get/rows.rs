//! Prints the server's tables, with the columns that flags add: event type, namespace and labels.

use anyhow::Result;
use kontiki_proto::api;
use serde_json::Value;

use crate::{
    object::{self, text},
    table::Table,
};

#[derive(clap::Args, Default)]
pub struct Layout {
    /// Omit the line of column headers
    #[arg(long)]
    pub no_headers: bool,
    /// Add a column with all labels
    #[arg(long)]
    pub show_labels: bool,
    /// Add a column for each of these labels
    #[arg(short = 'L', long, value_name = "LABELS", value_delimiter = ',')]
    pub label_columns: Vec<String>,
    /// Prefix each name with its kind
    #[arg(long)]
    pub show_kind: bool,
}

impl Layout {
    pub fn needs_labels(&self) -> bool {
        self.show_labels || !self.label_columns.is_empty()
    }
}

/// Prints the tables of one resource under one line of headers.
pub struct RowPrinter<'a> {
    layout: &'a Layout,
    wide: bool,
    with_namespace: bool,
    /// If set, names are printed as `KIND/NAME`.
    kind: Option<String>,
    /// The latest column definitions; most watch events omit them.
    columns: Vec<api::TableColumn>,
    needs_headers: bool,
    table: Table,
}

impl<'a> RowPrinter<'a> {
    pub fn new(layout: &'a Layout, wide: bool, with_namespace: bool, kind: Option<String>) -> Self {
        Self {
            layout,
            wide,
            with_namespace,
            kind,
            columns: Vec::new(),
            needs_headers: true,
            table: Table::default(),
        }
    }

    /// Prints the rows. If `event` is set, prepends a column with that watch event type.
    pub fn print(&mut self, table: api::Table, event: Option<&str>) -> Result<()> {
        self.add(table, event)?;
        self.table.print()
    }

    fn add(&mut self, table: api::Table, event: Option<&str>) -> Result<()> {
        if !table.columns.is_empty() && table.columns != self.columns {
            self.columns = table.columns;
            self.needs_headers = true;
        }
        if !table.rows.is_empty()
            && std::mem::take(&mut self.needs_headers)
            && !self.layout.no_headers
        {
            self.table.row(self.headers(event.is_some()));
        }
        for row in &table.rows {
            self.table.row(self.cells(row, event)?);
        }
        Ok(())
    }

    fn is_shown(&self, column: &api::TableColumn) -> bool {
        self.wide || column.priority == 0
    }

    fn headers(&self, with_event: bool) -> Vec<String> {
        let mut headers: Vec<&str> = Vec::new();
        headers.extend(with_event.then_some("Event"));
        headers.extend(self.with_namespace.then_some("Namespace"));
        headers.extend(
            self.columns
                .iter()
                .filter(|column| self.is_shown(column))
                .map(|column| column.name.as_str()),
        );
        headers
            .extend(self.layout.label_columns.iter().filter_map(|label| label.rsplit('/').next()));
        headers.extend(self.layout.show_labels.then_some("Labels"));
        headers.into_iter().map(str::to_uppercase).collect()
    }

    fn cells(&self, row: &api::TableRow, event: Option<&str>) -> Result<Vec<String>> {
        let needs_metadata = self.with_namespace || self.layout.needs_labels();
        let object =
            if needs_metadata { object::decode(row.object.as_ref())? } else { Value::Null };
        let labels = &object["metadata"]["labels"];
        // Pad to the longest event type, so that later rows stay aligned.
        let mut cells: Vec<String> = event.iter().map(|event| format!("{event:8}")).collect();
        cells
            .extend(self.with_namespace.then(|| text(&object["metadata"]["namespace"]).to_owned()));
        let mut kind = self.kind.as_ref();
        for (index, column) in
            self.columns.iter().enumerate().filter(|(_, column)| self.is_shown(column))
        {
            let cell = first_line(row.cells.get(index).map_or("", String::as_str));
            cells.push(match kind.take_if(|_| column.format == "name") {
                Some(kind) => format!("{kind}/{cell}"),
                None => cell,
            });
        }
        cells.extend(self.layout.label_columns.iter().map(|label| text(&labels[label]).to_owned()));
        if self.layout.show_labels {
            let pairs: Vec<_> = labels
                .as_object()
                .into_iter()
                .flatten()
                .map(|(key, value)| format!("{key}={}", text(value)))
                .collect();
            cells.push(if pairs.is_empty() { "<none>".to_owned() } else { pairs.join(",") });
        }
        Ok(cells)
    }
}

fn first_line(cell: &str) -> String {
    cell.split_once(['\n', '\r', '\x0c'])
        .map_or_else(|| cell.to_owned(), |(first, _)| format!("{first}..."))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn flags_add_columns_and_headers_are_printed_once() {
        let column = |name: &str, priority| api::TableColumn {
            name: name.into(),
            format: name.into(),
            priority,
            ..Default::default()
        };
        let object = object::encode(
            &json!({"metadata": {"namespace": "ns", "labels": {"x.io/app": "web"}}}),
        );
        let rows = vec![api::TableRow {
            cells: ["a", "wide", "one\ntwo"].map(str::to_owned).into(),
            object,
        }];
        let table = api::Table {
            columns: vec![column("name", 0), column("ip", 1), column("note", 0)],
            rows,
            ..Default::default()
        };
        let layout = Layout {
            show_labels: true,
            label_columns: vec!["x.io/app".into()],
            ..Layout::default()
        };
        let mut printer = RowPrinter::new(&layout, false, true, Some("pod".into()));
        printer.add(table.clone(), None).unwrap();
        printer.add(table, None).unwrap();
        let row = "ns          pod/a   one...   web   x.io/app=web\n";
        assert_eq!(
            printer.table.render(),
            format!("NAMESPACE   NAME    NOTE     APP   LABELS\n{row}{row}")
        );
    }
}

//! `-o custom-columns`: a table whose cells are JSONPath expressions.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::json;
use crate::{jsonpath::Template, table::Table};

pub struct CustomColumns {
    /// Empty once printed.
    headers: Vec<String>,
    paths: Vec<Template>,
    table: Table,
}

impl CustomColumns {
    /// Parses `HEADER:PATH,...`.
    pub fn from_spec(spec: &str) -> Result<Self> {
        ensure!(!spec.is_empty(), "custom-columns format specified but no custom columns given");
        let columns = spec.split(',').map(|column| {
            column.split_once(':').with_context(|| {
                format!(
                    "unexpected custom-columns spec: {column}, expected <header>:<json-path-expr>"
                )
            })
        });
        Self::new(&columns.collect::<Result<Vec<_>>>()?)
    }

    /// Parses a line of headers and a line of paths.
    pub fn from_file(text: &str) -> Result<Self> {
        let mut lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let (headers, paths) = lines
            .next()
            .zip(lines.next())
            .context("expected a line of headers and a line of field specifications")?;

        ensure!(
            headers.len() == paths.len(),
            "number of headers ({}) and field specifications ({}) don't match",
            headers.len(),
            paths.len()
        );
        Self::new(&headers.into_iter().zip(paths).collect::<Vec<_>>())
    }

    fn new(columns: &[(&str, &str)]) -> Result<Self> {
        Ok(Self {
            headers: columns.iter().map(|(header, _)| (*header).to_owned()).collect(),
            paths: columns
                .iter()
                .map(|(_, path)| Template::parse_relaxed(path))
                .collect::<Result<_>>()?,
            table: Table::default(),
        })
    }

    pub fn omit_headers(&mut self) {
        self.headers.clear();
    }

    pub fn print(&mut self, objects: &[Value]) -> Result<()> {
        if !self.headers.is_empty() {
            self.table.row(self.headers.drain(..));
        }
        for object in objects {
            let cell = |path: &Template| {
                let values: Vec<String> = path.find(object)?.iter().map(display).collect();
                Ok(if values.is_empty() { "<none>".to_owned() } else { values.join(",") })
            };
            self.table.row(self.paths.iter().map(cell).collect::<Result<Vec<_>>>()?);
        }
        self.table.print()
    }
}

/// A value as Go prints it with `%v`.
fn display(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::Bool(flag) => flag.to_string(),
        Value::Number(number) => json::display_number(number),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(display).collect::<Vec<_>>().join(" "))
        }
        Value::Object(fields) => {
            let fields: Vec<_> =
                fields.iter().map(|(key, value)| format!("{key}:{}", display(value))).collect();
            format!("map[{}]", fields.join(" "))
        }
    }
}

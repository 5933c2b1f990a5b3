//! Renders JSONPath templates as kubectl does.

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_api::jsonpath::{self, Chunk};
use serde_json::Value;

use crate::printers::json;

/// A parsed template.
#[derive(Clone, Debug)]
pub struct Template {
    source: String,
    parsed: jsonpath::Template,
}

impl Template {
    /// Parses a template such as `{.metadata.name}{"\n"}`.
    pub fn parse(source: &str) -> Result<Self> {
        let parsed = jsonpath::Template::parse(source)
            .map_err(|error| anyhow!("error parsing jsonpath {source}, {error}"))?;
        Ok(Self { source: source.to_owned(), parsed })
    }

    /// Parses one expression, whose braces and leading dot are optional.
    pub fn parse_relaxed(source: &str) -> Result<Self> {
        let path =
            source.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(source);
        ensure!(
            !path.is_empty() && !path.contains(['{', '}']),
            "unexpected path string, expected a 'name1.name2' or '.name1.name2' or \
             '{{name1.name2}}' or '{{.name1.name2}}'"
        );
        Self::parse(&format!("{{.{}}}", path.strip_prefix('.').unwrap_or(path)))
    }

    /// Returns the values of all expressions, skipping missing fields.
    pub fn find(&self, root: &Value) -> Result<Vec<Value>> {
        let values = self.evaluate(root, true)?.into_iter().flat_map(|chunk| match chunk {
            Chunk::Text(_) => Vec::new(),
            Chunk::Values(values) => values,
        });
        Ok(values.cloned().collect())
    }

    /// The text of the template. Several values of one expression are separated by spaces.
    pub fn render(&self, root: &Value, allow_missing: bool) -> Result<String> {
        let render = |chunk| match chunk {
            Chunk::Text(text) => text.to_owned(),
            Chunk::Values(values) => values.into_iter().map(display).collect::<Vec<_>>().join(" "),
        };
        Ok(self.evaluate(root, allow_missing)?.into_iter().map(render).collect())
    }

    /// One JSON array for each part of the template.
    pub fn render_json(&self, root: &Value, allow_missing: bool) -> Result<String> {
        let render = |chunk| match chunk {
            Chunk::Text(text) => json::to_string(&vec![text].into()),
            Chunk::Values(values) => json::to_string(&values.into_iter().cloned().collect()),
        };
        Ok(self.evaluate(root, allow_missing)?.into_iter().map(render).collect())
    }

    fn evaluate<'a>(&'a self, root: &'a Value, allow_missing: bool) -> Result<Vec<Chunk<'a>>> {
        let result = self.parsed.evaluate(root, allow_missing).map_err(anyhow::Error::msg);
        result.with_context(|| format!("error executing jsonpath {:?}", self.source))
    }
}

/// A string without quotes, and any other value as JSON.
#[must_use]
pub fn display(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => json::display_number(number),
        other => json::to_compact_string(other),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render(template: &str) -> Result<String> {
        let list = json!({"items": [
            {"name": "a", "labels": {"x.io/y": "1"}, "ports": [80, 443], "ready": true},
            {"name": "b", "ports": []},
        ]});
        Template::parse(template)?.render(&list, true)
    }

    #[test]
    fn template_output_matches_kubectl() {
        for (template, expected) in [
            ("names: {.items[*].name}", "names: a b"),
            (
                r#"{range .items[*]}{.name}{"\t"}{range .ports[*]}{@},{end}{'\n'}{end}."#,
                "a\t80,443,\nb\t\n.",
            ),
            (r"{.items[0].labels.x\.io/y}{$.items[0].labels['x\.io/y']}", "11"),
            (
                "{.items[-1].name} {.items[0].ports[1:]} {.items[::2].name} {.items[1,0].name}",
                "b 443 a b a",
            ),
            ("{.items[0]['name', 'ports']} {..name} {.items[0].labels.*}", "a [80,443] a b 1"),
            (
                r#"{.items[?(@.name=="b")].name}{.items[?(@.ready)].name}{.items[0].ports[?(@ > 80)]}"#,
                "ba443",
            ),
            ("{.missing.field}", ""),
        ] {
            assert_eq!(render(template).unwrap(), expected, "{template}");
        }
    }

    #[test]
    fn invalid_templates_are_errors() {
        let nested = "{range .items}".repeat(100);
        for template in [
            "{.a",
            "{.a[}",
            "{.a[?(@.b}",
            "{end}",
            "{name}",
            "{'a}",
            r"{'\xé'}",
            "{.items[2]}",
            "{.items[::0]}",
            &nested,
        ] {
            assert!(render(template).is_err(), "{template}");
        }
        assert!(Template::parse("{.a}").unwrap().render(&json!({}), false).is_err());
    }
}

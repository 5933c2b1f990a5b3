//! kubectl's JSONPath templates: text, `{expressions}` and `{range}...{end}`.
//!
//! <https://kubernetes.io/docs/reference/kubectl/jsonpath/>

mod parser;

use std::cmp::Ordering;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::Value;

use self::parser::{Node, Operator, Step};
use crate::printers::json;

/// A parsed template.
#[derive(Clone, Debug)]
pub struct Template {
    source: String,
    nodes: Vec<Node>,
}

/// The output of one node of a template.
enum Chunk<'a> {
    Text(&'a str),
    Values(Vec<&'a Value>),
}

impl Template {
    /// Parses a template such as `{.metadata.name}{"\n"}`.
    pub fn parse(source: &str) -> Result<Self> {
        let nodes = parser::parse(source).map_err(|error| anyhow!("error parsing jsonpath {source}, {error}"))?;
        Ok(Self { source: source.to_owned(), nodes })
    }

    /// Parses one expression, whose braces and leading dot are optional.
    pub fn parse_relaxed(source: &str) -> Result<Self> {
        let path = source.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(source);
        ensure!(
            !path.is_empty() && !path.contains(['{', '}']),
            "unexpected path string, expected a 'name1.name2' or '.name1.name2' or '{{name1.name2}}' or '{{.name1.name2}}'"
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
        let mut chunks = Vec::new();
        let result = Evaluator { allow_missing }.nodes(&self.nodes, root, &mut chunks);
        result.with_context(|| format!("error executing jsonpath {:?}", self.source)).map(|()| chunks)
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

#[derive(Clone, Copy)]
struct Evaluator {
    allow_missing: bool,
}

impl Evaluator {
    fn nodes<'a>(self, nodes: &'a [Node], current: &'a Value, chunks: &mut Vec<Chunk<'a>>) -> Result<()> {
        for node in nodes {
            match node {
                Node::Text(text) => chunks.push(Chunk::Text(text)),
                Node::Expression(path) => chunks.push(Chunk::Values(self.path(path, vec![current])?)),
                Node::Range(path, body) => {
                    for item in self.path(path, vec![current])? {
                        self.nodes(body, item, chunks)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn path<'a>(self, path: &'a [Step], values: Vec<&'a Value>) -> Result<Vec<&'a Value>> {
        path.iter().try_fold(values, |values, step| self.step(step, &values))
    }

    fn step<'a>(self, step: &'a Step, values: &[&'a Value]) -> Result<Vec<&'a Value>> {
        let mut found = Vec::new();
        let present = values.iter().copied().filter(|value| !value.is_null());
        match step {
            Step::Field(name) => {
                found.extend(present.filter_map(|value| value.get(name)));
                ensure!(self.allow_missing || values.is_empty() || !found.is_empty(), "{name} is not found");
            }
            Step::Wildcard => found.extend(present.flat_map(children)),
            Step::Descendants => present.for_each(|value| descendants(value, &mut found)),
            Step::Literal(literal) => found.extend(values.iter().map(|_| literal)),
            Step::Union(paths) => {
                for path in paths {
                    found.extend(self.path(path, values.to_vec())?);
                }
            }
            Step::Index(index) => {
                for value in present {
                    let items = array(value)?;
                    let item = position(*index, items.len()).and_then(|position| items.get(position));
                    found
                        .push(item.with_context(|| format!("array index out of bounds: index {index}, length {}", items.len()))?);
                }
            }
            Step::Slice { start, end, step } => {
                for value in present {
                    found.extend(slice(array(value)?, *start, *end)?.iter().step_by(*step));
                }
            }
            Step::Filter(left, comparison) => {
                for value in present {
                    for item in array(value)? {
                        if self.accepts(item, left, comparison.as_ref())? {
                            found.push(item);
                        }
                    }
                }
            }
        }
        Ok(found)
    }

    fn accepts(self, item: &Value, left: &[Step], comparison: Option<&(Operator, Vec<Step>)>) -> Result<bool> {
        let left = self.path(left, vec![item]);
        let Some((operator, right)) = comparison else { return Ok(left.is_ok_and(|values| !values.is_empty())) };
        let order = match (&left?[..], &self.path(right, vec![item])?[..]) {
            ([], _) | (_, []) => return Ok(false),
            ([left], [right]) => compare(left, right).context("incompatible types for comparison")?,
            _ => bail!("can only compare one element at a time"),
        };
        Ok(match operator {
            Operator::Equal => order.is_eq(),
            Operator::NotEqual => order.is_ne(),
            Operator::LessOrEqual => order.is_le(),
            Operator::GreaterOrEqual => order.is_ge(),
            Operator::Less => order.is_lt(),
            Operator::Greater => order.is_gt(),
        })
    }
}

/// The order of two scalars of the same type.
#[must_use]
pub fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        _ => match left.as_i64().zip(right.as_i64()) {
            Some((left, right)) => Some(left.cmp(&right)),
            None => left.as_f64()?.partial_cmp(&right.as_f64()?),
        },
    }
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten().chain(value.as_object().into_iter().flat_map(|fields| fields.values()))
}

fn descendants<'a>(value: &'a Value, found: &mut Vec<&'a Value>) {
    if children(value).next().is_some() {
        found.push(value);
        children(value).for_each(|child| descendants(child, found));
    }
}

fn array(value: &Value) -> Result<&[Value]> {
    value.as_array().map(Vec::as_slice).context("the value is not an array")
}

/// A negative index counts from the end.
fn position(index: i64, length: usize) -> Option<usize> {
    let distance = usize::try_from(index.unsigned_abs()).ok()?;
    if index < 0 { length.checked_sub(distance) } else { Some(distance) }
}

fn slice(items: &[Value], start: Option<i64>, end: Option<i64>) -> Result<&[Value]> {
    let length = items.len();
    let bounds = position(start.unwrap_or(0), length).zip(end.map_or(Some(length), |end| position(end, length)));
    let slice = bounds.and_then(|(start, end)| if start == end { Some(&items[..0]) } else { items.get(start..end) });
    slice.with_context(|| format!("array index out of bounds: length {length}"))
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
            (r#"{range .items[*]}{.name}{"\t"}{range .ports[*]}{@},{end}{'\n'}{end}."#, "a\t80,443,\nb\t\n."),
            (r"{.items[0].labels.x\.io/y}{$.items[0].labels['x\.io/y']}", "11"),
            ("{.items[-1].name} {.items[0].ports[1:]} {.items[::2].name} {.items[1,0].name}", "b 443 a b a"),
            ("{.items[0]['name', 'ports']} {..name} {.items[0].labels.*}", "a [80,443] a b 1"),
            (r#"{.items[?(@.name=="b")].name}{.items[?(@.ready)].name}{.items[0].ports[?(@ > 80)]}"#, "ba443"),
            ("{.missing.field}", ""),
        ] {
            assert_eq!(render(template).unwrap(), expected, "{template}");
        }
    }

    #[test]
    fn invalid_templates_are_errors() {
        let nested = "{range .items}".repeat(100);
        for template in
            ["{.a", "{.a[}", "{.a[?(@.b}", "{end}", "{name}", "{'a}", r"{'\xé'}", "{.items[2]}", "{.items[::0]}", &nested]
        {
            assert!(render(template).is_err(), "{template}");
        }
        assert!(Template::parse("{.a}").unwrap().render(&json!({}), false).is_err());
    }
}

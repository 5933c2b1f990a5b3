//! JSONPath: kubectl's templates ([`Template`]) and the paths in CRDs ([`JsonPath`]).
//!
//! <https://kubernetes.io/docs/reference/kubectl/jsonpath/>

mod error;
mod parser;

use std::cmp::Ordering;

use serde_json::Value;

use self::parser::{Node, Operator, Step};

pub use error::Error;

type Result<T, E = Error> = std::result::Result<T, E>;

/// Limit on the values that one step of a CRD's path yields.
const VALUES_MAX: usize = 10_000;

/// The path of a CRD's printer column or selectable field, such as
/// `.status.conditions[?(@.type=="Ready")].status`.
///
/// Unlike in a template, a quoted key is one field name, `[*]` also matches the fields of an
/// object, slices are clamped, and a step skips the values that it does not apply to.
#[derive(Clone, Debug)]
pub struct JsonPath(Vec<Step>);

impl JsonPath {
    /// Parses a path, with or without enclosing braces.
    pub fn parse(source: &str) -> Result<Self> {
        parser::crd_path(source).map(Self)
    }

    /// The values that match the path, in order.
    #[must_use]
    pub fn find<'a>(&'a self, root: &'a Value) -> Vec<&'a Value> {
        Evaluator { allow_missing: true, is_crd: true }
            .path(&self.0, vec![root])
            .unwrap_or_default()
    }
}

/// A sequence of text, `{expressions}` and `{range}...{end}`.
#[derive(Clone, Debug)]
pub struct Template(Vec<Node>);

/// The output of one node of a template.
pub enum Chunk<'a> {
    Text(&'a str),
    Values(Vec<&'a Value>),
}

impl Template {
    /// Parses a template such as `{.metadata.name}{"\n"}`.
    pub fn parse(source: &str) -> Result<Self> {
        parser::template(source).map(Self)
    }

    /// Returns the output in order. A missing field is an error unless `allow_missing` is set.
    pub fn evaluate<'a>(&'a self, root: &'a Value, allow_missing: bool) -> Result<Vec<Chunk<'a>>> {
        let mut chunks = Vec::new();
        Evaluator { allow_missing, is_crd: false }.nodes(&self.0, root, &mut chunks)?;
        Ok(chunks)
    }
}

fn ensure(condition: bool, error: Error) -> Result<()> {
    if condition { Ok(()) } else { Err(error) }
}

#[derive(Clone, Copy)]
struct Evaluator {
    allow_missing: bool,
    /// Selects the dialect of [`JsonPath`].
    is_crd: bool,
}

impl Evaluator {
    fn nodes<'a>(
        self,
        nodes: &'a [Node],
        current: &'a Value,
        chunks: &mut Vec<Chunk<'a>>,
    ) -> Result<()> {
        for node in nodes {
            match node {
                Node::Text(text) => chunks.push(Chunk::Text(text)),
                Node::Expression(path) => {
                    chunks.push(Chunk::Values(self.path(path, vec![current])?));
                }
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
        path.iter().try_fold(values, |values, step| {
            if !self.is_crd {
                return self.step(step, &values);
            }
            let mut matches = Vec::new();
            for value in values {
                matches.extend(self.step(step, &[value]).unwrap_or_default());
                if matches.len() > VALUES_MAX {
                    break;
                }
            }
            Ok(matches)
        })
    }

    fn step<'a>(self, step: &'a Step, values: &[&'a Value]) -> Result<Vec<&'a Value>> {
        let mut matches = Vec::new();
        let non_null = values.iter().copied().filter(|value| !value.is_null());
        match step {
            Step::Field(name) => {
                matches.extend(non_null.filter_map(|value| value.get(name)));
                if !self.allow_missing && !values.is_empty() && matches.is_empty() {
                    return Err(Error::FieldNotFound(name.clone()));
                }
            }
            Step::Wildcard => matches.extend(non_null.flat_map(children)),
            Step::Descendants => non_null.for_each(|value| self.descendants(value, &mut matches)),
            Step::Literal(literal) => matches.extend(values.iter().map(|_| literal)),
            Step::Union(paths) => {
                for path in paths {
                    matches.extend(self.path(path, values.to_vec())?);
                    if self.is_crd && matches.len() > VALUES_MAX {
                        break;
                    }
                }
            }
            Step::Index(index) => {
                for value in non_null {
                    let items = array(value)?;
                    let item =
                        position(*index, items.len()).and_then(|position| items.get(position));
                    matches.push(
                        item.ok_or(Error::IndexOutOfBounds { index: *index, length: items.len() })?,
                    );
                }
            }
            Step::Slice { start, end, step } => {
                for value in non_null {
                    matches.extend(self.slice(array(value)?, *start, *end)?.iter().step_by(*step));
                }
            }
            Step::Filter(left, comparison) => {
                for value in non_null {
                    for item in array(value)? {
                        if self.accepts(item, left, comparison.as_ref())? {
                            matches.push(item);
                        }
                    }
                }
            }
        }
        Ok(matches)
    }

    fn descendants<'a>(self, value: &'a Value, matches: &mut Vec<&'a Value>) {
        let is_included = if self.is_crd {
            matches.len() <= VALUES_MAX
        } else {
            children(value).next().is_some()
        };
        if is_included {
            matches.push(value);
            children(value).for_each(|child| self.descendants(child, matches));
        }
    }

    fn slice(self, items: &[Value], start: Option<i64>, end: Option<i64>) -> Result<&[Value]> {
        let length = items.len();
        if self.is_crd {
            let clamp = |bound| position(bound, length).unwrap_or(0).min(length);
            return Ok(items
                .get(start.map_or(0, clamp)..end.map_or(length, clamp))
                .unwrap_or_default());
        }
        let bounds = position(start.unwrap_or(0), length)
            .zip(end.map_or(Some(length), |end| position(end, length)));
        let slice =
            bounds.and_then(
                |(start, end)| if start == end { Some(&items[..0]) } else { items.get(start..end) },
            );
        slice.ok_or(Error::SliceOutOfBounds { length })
    }

    fn accepts(
        self,
        item: &Value,
        left: &[Step],
        comparison: Option<&(Operator, Vec<Step>)>,
    ) -> Result<bool> {
        let left = self.path(left, vec![item]);
        let Some((operator, right)) = comparison else {
            return Ok(left.is_ok_and(|values| !values.is_empty()));
        };
        let order = match (&left?[..], &self.path(right, vec![item])?[..]) {
            ([], _) | (_, []) => return Ok(false),
            ([left, ..], [right, ..]) if self.is_crd => match compare(left, right) {
                Some(order) => order,
                None => return Ok(*operator == Operator::NotEqual),
            },
            ([left], [right]) => compare(left, right).ok_or(Error::IncomparableTypes)?,
            _ => return Err(Error::MultipleOperands),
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
fn compare(left: &Value, right: &Value) -> Option<Ordering> {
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
    value
        .as_array()
        .into_iter()
        .flatten()
        .chain(value.as_object().into_iter().flat_map(|fields| fields.values()))
}

fn array(value: &Value) -> Result<&[Value]> {
    value.as_array().map(Vec::as_slice).ok_or(Error::NotAnArray)
}

/// A negative index counts from the end.
fn position(index: i64, length: usize) -> Option<usize> {
    let distance = usize::try_from(index.unsigned_abs()).ok()?;
    if index < 0 { length.checked_sub(distance) } else { Some(distance) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn crd_paths_select_matching_values() {
        let object = json!({
            "spec": {
                "replicas": 3,
                "ports": [{"port": 80, "name": "a"}, {"port": 81, "name": "b"}],
            },
            "metadata": {"annotations": {"a.b/c": "x"}},
            "status": {
                "conditions": [
                    {"type": "Synced", "status": "False"},
                    {"type": "Ready", "status": "True"},
                ],
            },
        });
        for (path, expected) in [
            (".spec.replicas", json!([3])),
            ("{.spec.replicas}", json!([3])),
            (".spec.absent", json!([])),
            (".spec.ports[*].port", json!([80, 81])),
            (".spec.ports[0].name", json!(["a"])),
            (".spec.ports[-1:].name", json!(["b"])),
            (".spec.ports[0,1].port", json!([80, 81])),
            (".status.conditions[?(@.type==\"Ready\")].status", json!(["True"])),
            (".status.conditions[?(@.type=='Ready')].status", json!(["True"])),
            (".spec.ports[?(@.port>80)].name", json!(["b"])),
            (".metadata.annotations.a\\.b/c", json!(["x"])),
            (".metadata.annotations['a\\.b/c']", json!(["x"])),
            (".metadata.annotations['a.b/c']", json!(["x"])),
            (".metadata.annotations[*]", json!(["x"])),
            (".spec.ports[5,0].port", json!([80])),
            (".spec.ports[-9:9].port", json!([80, 81])),
            (".spec.ports[?(@.name != null)].port", json!([80, 81])),
            (".status.conditions[?(@.type=='Ready' && @.status=='True')]", json!([])),
            (".spec..name", json!(["a", "b"])),
        ] {
            let matches: Vec<Value> =
                JsonPath::parse(path).unwrap().find(&object).into_iter().cloned().collect();
            assert_eq!(Value::Array(matches), expected, "{path}");
        }
        assert!(
            JsonPath::parse(".a[").is_err()
                && JsonPath::parse(".a[x]").is_err()
                && JsonPath::parse(". b").is_err()
        );
        assert!(
            JsonPath::parse(&[".a", &"[?(@".repeat(100_000), &")]".repeat(100_000)].concat())
                .is_err()
        );
    }

    #[test]
    fn union_in_a_crd_path_yields_a_bounded_number_of_values() {
        let list = Value::from(vec![0; 1000]);
        let count = |copies: usize| {
            JsonPath::parse(&format!("[{}]", vec!["*"; copies].join(",")))
                .unwrap()
                .find(&list)
                .len()
        };
        assert_eq!((count(2), count(1000)), (2000, VALUES_MAX + 1000));
    }
}

//! Static estimate of the worst-case cost of an evaluation.
//!
//! Takes a checked expression and the maximum size of the value that it reads. Returns the cost in
//! the units of cel-go's estimator, which Kubernetes uses to limit the validation rules of custom
//! resources. The inaccuracies of cel-go's estimator are reproduced, so that a rule is accepted
//! whenever Kubernetes accepts it.
//!
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#resource-use-by-validation-functions>

mod calls;

use std::collections::{BTreeMap, HashMap};

use crate::{
    ast::{Expr, Kind, Loop, LoopKind},
    parser::qualified_name,
    signatures,
    types::{Type, is_name},
    value::Value,
};
use calls::{bare, lists, member, sorting};
pub use calls::{pattern, read};

/// Base cost of constructing a list, a map and an object.
const CONSTRUCTION_COSTS: [u64; 3] = [10, 30, 40];

/// Size bounds of a value and its children.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    /// Maximum number of characters, list items or map entries; 0 for types without a size.
    pub size: u64,
    /// Fields of an object, under the names that expressions use.
    pub fields: BTreeMap<String, Extent>,
    /// Size bounds of a list's items or a map's values.
    pub items: Option<Box<Extent>>,
    /// Whether `items` also applies to map values that are accessed by field selection (`map.key`).
    pub has_named_items: bool,
}

/// Size bounds of an expression's variables.
#[derive(Clone, Copy, Debug)]
pub enum Sizes<'a> {
    /// One bound for all variables. It also applies to children of computed values, which
    /// reproduces a Kubernetes quirk.
    Same(&'a Extent),
    /// Each variable is bounded by the field of the same name.
    Named(&'a Extent),
}

/// Map keys have an estimated size of zero.
static KEY: Extent =
    Extent { size: 0, fields: BTreeMap::new(), items: None, has_named_items: false };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Size {
    least: u64,
    most: u64,
}

const UNKNOWN: Size = Size { least: 0, most: u64::MAX };
const ONE: Size = Size { least: 1, most: 1 };

impl Size {
    fn exactly(size: usize) -> Self {
        let size = u64::try_from(size).unwrap_or(u64::MAX);
        Self { least: size, most: size }
    }

    fn count(size: u64) -> Self {
        Self { least: size, most: size }
    }

    fn or(self, other: Self) -> Self {
        Self { least: self.least.min(other.least), most: self.most.max(other.most) }
    }

    fn squared(self) -> Self {
        Self {
            least: self.least.saturating_mul(self.least),
            most: self.most.saturating_mul(self.most),
        }
    }

    fn and(self, other: Self) -> Self {
        Self {
            least: self.least.saturating_add(other.least),
            most: self.most.saturating_add(other.most),
        }
    }
}

/// Key and value sizes of a list or map that the expression constructs.
#[derive(Clone, Copy, Debug)]
struct Entries {
    is_list: bool,
    key: Size,
    value: Size,
}

impl Entries {
    fn or(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        let one = one?;
        let other = other?;
        Some(Self {
            is_list: one.is_list,
            key: one.key.or(other.key),
            value: one.value.or(other.value),
        })
    }
}

/// The position that the estimator assigns to a value in the tree of declared sizes.
#[derive(Clone, Copy, Debug)]
enum Place<'a> {
    /// The value is computed.
    Nowhere,
    /// The path has no declared size.
    Undeclared,
    At(&'a Extent),
}

/// The estimate for a subexpression.
#[derive(Clone, Copy, Debug)]
struct NodeEstimate<'a> {
    cost: u64,
    size: Option<Size>,
    entries: Option<Entries>,
    place: Place<'a>,
}

impl NodeEstimate<'_> {
    fn computed(cost: u64, size: Option<Size>) -> Self {
        Self { cost, size, entries: None, place: Place::Nowhere }
    }

    fn size(&self) -> Size {
        self.size.unwrap_or(UNKNOWN)
    }
}

/// Estimates the worst-case cost of an expression. `types` holds the types of its subexpressions,
/// by node address.
pub fn estimate(expression: &Expr, types: &HashMap<usize, Type>, sizes: Sizes<'_>) -> u64 {
    Estimate { types, sizes, scope: Vec::new() }.of(expression).cost
}

struct Estimate<'a> {
    types: &'a HashMap<usize, Type>,
    sizes: Sizes<'a>,
    scope: Vec<(String, NodeEstimate<'a>)>,
}

impl<'a> Estimate<'a> {
    fn type_of(&self, expression: &Expr) -> &'a Type {
        self.types.get(&std::ptr::from_ref(expression).addr()).unwrap_or(&Type::Dyn)
    }

    /// Descends to a child of a value. For a computed value, the lookup restarts at the variables.
    fn step(&self, place: Place<'a>, part: impl Fn(&'a Extent) -> Option<&'a Extent>) -> Place<'a> {
        let extent = match (place, self.sizes) {
            (Place::Undeclared, _) => return Place::Undeclared,
            (Place::Nowhere, Sizes::Same(extent)) => return Place::At(extent),
            (Place::Nowhere, Sizes::Named(variables)) => variables,
            (Place::At(extent), _) => extent,
        };
        part(extent).map_or(Place::Undeclared, Place::At)
    }

    /// Estimates a free variable.
    fn variable(&self, expression: &Expr, name: &str) -> NodeEstimate<'a> {
        self.at(expression, 1, self.step(Place::Nowhere, |variables| variables.fields.get(name)))
    }

    /// Estimates the value at `place`, using its declared size or else the fixed size of its type.
    fn at(&self, expression: &Expr, cost: u64, place: Place<'a>) -> NodeEstimate<'a> {
        let found = NodeEstimate { cost, size: None, entries: None, place };
        NodeEstimate { size: size_of(self.type_of(expression), &found), ..found }
    }

    /// Estimates a computed value of which only the type is known.
    fn made(&self, expression: &Expr, cost: u64) -> NodeEstimate<'a> {
        NodeEstimate::computed(cost, scalar(self.type_of(expression)))
    }

    fn of(&mut self, expression: &Expr) -> NodeEstimate<'a> {
        match &expression.kind {
            Kind::Literal(value) => NodeEstimate::computed(0, literal(value)),
            Kind::Ident(name) => match self.scope.iter().rev().find(|(known, _)| known == name) {
                Some((_, found)) => NodeEstimate {
                    cost: 1,
                    size: size_of(self.type_of(expression), found),
                    ..*found
                },
                None => self.variable(expression, name),
            },
            Kind::Select { .. }
                if qualified_name(expression).is_some_and(|name| is_name(&name)) =>
            {
                self.variable(expression, "")
            }
            Kind::Select { operand, field, test, optional } => {
                let whole = self.of(operand);
                if *test {
                    return self.made(expression, whole.cost);
                }
                let has_fields =
                    *optional || matches!(self.type_of(operand), Type::Map(..) | Type::Object(_));
                let cost = whole.cost.saturating_add(has_fields.into());
                if *optional {
                    return self.made(expression, cost);
                }
                let named = |extent: &'a Extent| {
                    let item = extent.items.as_deref().filter(|_| extent.has_named_items);
                    extent.fields.get(field).or(item)
                };
                self.at(expression, cost, self.step(whole.place, named))
            }
            Kind::Index { operand, index, optional } => {
                let whole = self.of(operand);
                let index = self.of(index);
                let cost = whole.cost.saturating_add(index.cost).saturating_add(1);
                if *optional || matches!(self.type_of(operand), Type::Optional(_)) {
                    return self.made(expression, cost);
                }
                let found = self.at(
                    expression,
                    cost,
                    self.step(whole.place, |extent| extent.items.as_deref()),
                );
                NodeEstimate {
                    size: whole.entries.map(|entries| entries.value).or(found.size),
                    ..found
                }
            }
            Kind::Call { target, function, arguments } => {
                self.call(expression, target.as_deref(), function, arguments)
            }
            Kind::List(items) => {
                let found: Vec<NodeEstimate<'a>> =
                    items.iter().map(|(item, _)| self.of(item)).collect();
                let entries = Entries { is_list: true, key: ONE, value: all(&found) };
                let cost = sum(CONSTRUCTION_COSTS[0], &found);
                NodeEstimate {
                    entries: Some(entries),
                    ..NodeEstimate::computed(cost, Some(Size::exactly(items.len())))
                }
            }
            Kind::Map(entries) => {
                let keys: Vec<NodeEstimate<'a>> =
                    entries.iter().map(|(key, ..)| self.of(key)).collect();
                let values: Vec<NodeEstimate<'a>> =
                    entries.iter().map(|(_, value, _)| self.of(value)).collect();
                let cost = sum(sum(CONSTRUCTION_COSTS[1], &keys), &values);
                let made = Entries { is_list: false, key: all(&keys), value: all(&values) };
                NodeEstimate {
                    entries: Some(made),
                    ..NodeEstimate::computed(cost, Some(Size::exactly(entries.len())))
                }
            }
            Kind::Object { fields, .. } => {
                let found: Vec<NodeEstimate<'a>> =
                    fields.iter().map(|(_, value, _)| self.of(value)).collect();
                NodeEstimate::computed(sum(CONSTRUCTION_COSTS[2], &found), None)
            }
            Kind::Loop(one) => self.loop_(one),
            Kind::Bind { name, value, body } => {
                let value = self.of(value);
                let body = self.scoped(vec![(name.clone(), value)], body);
                NodeEstimate {
                    cost: sum(CONSTRUCTION_COSTS[0], &[value, body]),
                    place: Place::Nowhere,
                    ..body
                }
            }
            Kind::OptionalMap { operand, name, body, flat } => {
                // The macro expands to `hasValue()`, `value()` and, unless flat, `optional.of()`.
                let operand = self.of(operand);
                let body = self.scoped(vec![(name.clone(), NodeEstimate::computed(1, None))], body);
                let cost = sum(
                    CONSTRUCTION_COSTS[0] + if *flat { 2 } else { 3 },
                    &[operand, operand, body],
                );
                self.made(expression, cost)
            }
        }
    }

    fn scoped(
        &mut self,
        variables: Vec<(String, NodeEstimate<'a>)>,
        body: &Expr,
    ) -> NodeEstimate<'a> {
        let length = self.scope.len();
        self.scope.extend(variables);
        let found = self.of(body);
        self.scope.truncate(length);
        found
    }

    fn loop_(&mut self, one: &Loop) -> NodeEstimate<'a> {
        let range = self.of(&one.range);
        let is_list = range.entries.map_or_else(
            || matches!(self.type_of(&one.range), Type::List(..)),
            |entries| entries.is_list,
        );
        let variable = |of_key: bool| {
            let part = |extent: &'a Extent| match (&extent.items, of_key) {
                (Some(items), false) => Some(items.as_ref()),
                // A list index has no declared size.
                (Some(_), true) if !is_list => Some(&KEY),
                _ => None,
            };
            let size =
                range.entries.map(|entries| if of_key { entries.key } else { entries.value });
            NodeEstimate { cost: 1, size, entries: None, place: self.step(range.place, part) }
        };
        let variables = match &one.second {
            Some(second) => {
                vec![(one.first.clone(), variable(true)), (second.clone(), variable(false))]
            }
            None => vec![(one.first.clone(), variable(!is_list))],
        };
        let filter =
            one.filter.as_ref().map_or(0, |filter| self.scoped(variables.clone(), filter).cost);
        let item = variables[0].1;
        let body = self.scoped(variables, &one.body);
        // Fixed cost and per-iteration overhead, taken from cel-go's macro expansions.
        let (around, step) = match one.kind {
            LoopKind::All => (1, 3),
            LoopKind::Exists => (1, 4),
            LoopKind::ExistsOne => (2, 2),
            LoopKind::Filter => (CONSTRUCTION_COSTS[0] + 1, CONSTRUCTION_COSTS[0] + 3),
            LoopKind::Map | LoopKind::SortBy => {
                (CONSTRUCTION_COSTS[0] + 1, CONSTRUCTION_COSTS[0] + 2)
            }
            LoopKind::TransformMap => (CONSTRUCTION_COSTS[1] + 1, 3),
            LoopKind::TransformMapEntry => (CONSTRUCTION_COSTS[1] + 1, 2),
        };
        let steps =
            range.size().most.saturating_mul(body.cost.saturating_add(filter).saturating_add(step));
        let cost = range.cost.saturating_add(around).saturating_add(steps);
        let made = |value: Size| {
            Some(Entries { is_list: true, key: ONE, value: Size { least: 0, ..value } })
        };
        let all = NodeEstimate::computed(cost, Some(range.size()));
        match one.kind {
            LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne => {
                NodeEstimate::computed(cost, Some(ONE))
            }
            LoopKind::Filter => {
                let type_ = match self.type_of(&one.range) {
                    Type::List(item, _) => item,
                    Type::Map(key, _) => key,
                    other => other,
                };
                NodeEstimate { entries: made(size_of(type_, &item).unwrap_or(UNKNOWN)), ..all }
            }
            LoopKind::Map => NodeEstimate { entries: made(body.size()), ..all },
            LoopKind::TransformMap | LoopKind::TransformMapEntry => all,
            // The macro binds the list to a variable and sorts it by the computed keys.
            LoopKind::SortBy => {
                let (sorting, size) = sorting(range.size(), self.type_of(&one.body));
                NodeEstimate::computed(
                    cost.saturating_add(sorting).saturating_add(CONSTRUCTION_COSTS[0] + 2),
                    Some(size),
                )
            }
        }
    }

    fn call(
        &mut self,
        expression: &Expr,
        target: Option<&Expr>,
        function: &str,
        arguments: &[Expr],
    ) -> NodeEstimate<'a> {
        if let Some(target) = target
            && let Some(qualified) =
                qualified_name(target).map(|prefix| format!("{prefix}.{function}"))
            && signatures::is_global(&qualified)
        {
            return self.call(expression, None, &qualified, arguments);
        }
        // The receiver counts as the first argument.
        let parts: Vec<&Expr> = target.into_iter().chain(arguments).collect();
        let found: Vec<NodeEstimate<'a>> = parts.iter().map(|part| self.of(part)).collect();
        let types: Vec<&Type> = parts.iter().map(|part| self.type_of(part)).collect();
        match (function, found.as_slice()) {
            ("_?_:_", [condition, yes, no]) => {
                let cost = condition.cost.saturating_add(yes.cost.max(no.cost));
                let size = yes.size().or(no.size());
                return NodeEstimate {
                    entries: Entries::or(yes.entries, no.entries),
                    ..NodeEstimate::computed(cost, Some(size))
                };
            }
            ("_+_", [left, right]) if matches!(types[0], Type::List(..)) => {
                let cost = sum(1, &found);
                let size = left.size().and(right.size());
                return NodeEstimate {
                    entries: Entries::or(left.entries, right.entries),
                    ..NodeEstimate::computed(cost, Some(size))
                };
            }
            ("dyn", [value]) => {
                return NodeEstimate { cost: sum(1, &found), place: Place::Nowhere, ..*value };
            }
            _ => {}
        }
        let numbers: Vec<Option<i64>> = arguments.iter().map(number).collect();
        let listed = lists(function, types.first().copied(), &found, &numbers);
        let (own, size) = match (listed, target) {
            (Some(listed), _) => listed,
            (None, Some(_)) => member(function, &types, &found, &numbers),
            (None, None) => bare(function, &types, &found),
        };
        let size = size.or_else(|| scalar(self.type_of(expression)));
        NodeEstimate::computed(sum(own, &found), size)
    }
}

fn sum(own: u64, parts: &[NodeEstimate<'_>]) -> u64 {
    parts.iter().fold(own, |sum, part| sum.saturating_add(part.cost))
}

/// Returns the value of an integer literal.
fn number(argument: &Expr) -> Option<i64> {
    if let Kind::Literal(Value::Int(number)) = argument.kind { Some(number) } else { None }
}

/// Returns the declared size, or else the fixed size of the type, or else the computed size.
fn size_of(type_: &Type, found: &NodeEstimate<'_>) -> Option<Size> {
    match found.place {
        Place::At(extent) => Some(Size { least: 0, most: extent.size }),
        _ => scalar(type_).or(found.size),
    }
}

/// Returns the union of the size ranges.
fn all(parts: &[NodeEstimate<'_>]) -> Size {
    parts.iter().map(NodeEstimate::size).reduce(Size::or).unwrap_or(Size { least: 0, most: 0 })
}

fn literal(value: &Value) -> Option<Size> {
    match value {
        Value::String(text) => Some(Size::exactly(text.chars().count())),
        Value::Bytes(bytes) => Some(Size::exactly(bytes.len())),
        _ => Some(ONE),
    }
}

/// Returns the size of a fixed-size type.
fn scalar(type_: &Type) -> Option<Size> {
    match type_ {
        Type::Bool | Type::Double | Type::Duration | Type::Int | Type::Timestamp | Type::Uint => {
            Some(ONE)
        }
        Type::Optional(inner) => scalar(inner),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use super::*;
    use crate::{Environment, Program, TypeTable};

    #[test]
    fn cost_estimates_match_kubernetes() {
        let text = Extent { size: 3_145_726, ..Extent::default() };
        let list = Extent { size: 10, items: Some(Box::new(text.clone())), ..Extent::default() };
        let fields = [
            ("s", text, Type::String),
            ("n", Extent::default(), Type::Int),
            ("l", list, Type::list(Type::String)),
        ];
        let mut types = TypeTable::default();
        types.insert(
            "self",
            fields.iter().map(|(name, _, type_)| ((*name).to_owned(), type_.clone())).collect(),
        );
        let root = Extent {
            fields: fields.map(|(name, extent, _)| (name.to_owned(), extent)).into(),
            ..Extent::default()
        };
        let environment = Environment::new(Arc::new(types)).with("self", Type::object("self"));
        for (source, cost) in [
            ("self.n == self.n", 4),
            ("type(self.n) == int", 4),
            ("self.s.startsWith('Rook')", 3),
            ("self.s.matches('^[^0-9]*$')", 943_721),
            ("self.s.replace(' ', 'x') == 'a'", 629_149),
            ("self.s.lowerAscii() == self.s.lowerAscii()", 943_723),
            ("self.l.all(x, true)", 33),
            ("self.l.map(x, x).map(x, x).size() == 1", 286),
            ("'a' in ['a', 'b']", 12),
            ("optional.of('a').optMap(v, v == 'value').hasValue()", 18),
            ("{'a': 1, 'b': 2}.transformMapEntry(k, v, {k: v + 1}).size() == 2", 133),
            ("quantity('200M') == quantity('0.2G')", 3),
        ] {
            let program = Program::compile(source, &environment).unwrap();
            assert_eq!(program.cost(&environment, Sizes::Same(&root)), cost, "{source}");
        }
        // Only the type of a computed value is known, so its size is unbounded.
        let program =
            Program::compile("optional.of('a') != optional.of('b')", &environment).unwrap();
        assert!(program.cost(&environment, Sizes::Same(&root)) > 1 << 60);
    }
}

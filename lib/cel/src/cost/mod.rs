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
    ast::{Comprehension, ComprehensionKind, Expr, Kind},
    parser::qualified_name,
    signatures,
    types::{Type, is_name},
    value::Value,
};
use calls::{global_call, list_extension_call, member_call, sort_estimate};
pub use calls::{pattern_cost, traversal_cost};

/// Base cost of constructing a list, a map and an object.
const LIST_CREATE_COST: u64 = 10;
const MAP_CREATE_COST: u64 = 30;
const OBJECT_CREATE_COST: u64 = 40;

/// Size bounds of a value and its children.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredSize {
    /// Maximum number of characters, list items or map entries; 0 for types without a size.
    pub size: u64,
    /// Fields of an object, under the names that expressions use.
    pub fields: BTreeMap<String, DeclaredSize>,
    /// Size bounds of a list's items or a map's values.
    pub items: Option<Box<DeclaredSize>>,
    /// Whether `items` also applies to map values that are accessed by field selection (`map.key`).
    pub has_named_items: bool,
}

/// Size bounds of an expression's variables.
#[derive(Clone, Copy, Debug)]
pub enum VariableSizes<'a> {
    /// One bound for all variables. It also applies to children of computed values, which
    /// reproduces a Kubernetes quirk.
    Uniform(&'a DeclaredSize),
    /// Each variable is bounded by the field of the same name.
    PerVariable(&'a DeclaredSize),
}

/// Map keys have an estimated size of zero.
static KEY_BOUNDS: DeclaredSize =
    DeclaredSize { size: 0, fields: BTreeMap::new(), items: None, has_named_items: false };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Size {
    min: u64,
    max: u64,
}

const UNKNOWN: Size = Size { min: 0, max: u64::MAX };
const ONE: Size = Size { min: 1, max: 1 };

impl Size {
    fn from_len(size: usize) -> Self {
        let size = u64::try_from(size).unwrap_or(u64::MAX);
        Self { min: size, max: size }
    }

    fn fixed(size: u64) -> Self {
        Self { min: size, max: size }
    }

    fn union(self, other: Self) -> Self {
        Self { min: self.min.min(other.min), max: self.max.max(other.max) }
    }

    fn squared(self) -> Self {
        Self { min: self.min.saturating_mul(self.min), max: self.max.saturating_mul(self.max) }
    }

    fn saturating_add(self, other: Self) -> Self {
        Self { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }
}

/// Key and value sizes of a list or map that the expression constructs.
#[derive(Clone, Copy, Debug)]
struct EntrySizes {
    is_list: bool,
    key: Size,
    value: Size,
}

impl EntrySizes {
    fn union(left: Option<Self>, other: Option<Self>) -> Option<Self> {
        let left = left?;
        let other = other?;
        Some(Self {
            is_list: left.is_list,
            key: left.key.union(other.key),
            value: left.value.union(other.value),
        })
    }
}

/// The position that the estimator assigns to a value in the tree of declared sizes.
#[derive(Clone, Copy, Debug)]
enum SizePath<'a> {
    /// The value is computed.
    Computed,
    /// The path has no declared size.
    Undeclared,
    Declared(&'a DeclaredSize),
}

/// The estimate for a subexpression.
#[derive(Clone, Copy, Debug)]
struct NodeEstimate<'a> {
    cost: u64,
    size: Option<Size>,
    entries: Option<EntrySizes>,
    path: SizePath<'a>,
}

impl NodeEstimate<'_> {
    fn computed(cost: u64, size: Option<Size>) -> Self {
        Self { cost, size, entries: None, path: SizePath::Computed }
    }

    fn size(&self) -> Size {
        self.size.unwrap_or(UNKNOWN)
    }
}

/// Estimates the worst-case cost of an expression. `types` holds the types of its subexpressions,
/// by node address.
pub fn estimate(expression: &Expr, types: &HashMap<usize, Type>, sizes: VariableSizes<'_>) -> u64 {
    Estimator { types, sizes, scope: Vec::new() }.estimate(expression).cost
}

struct Estimator<'a> {
    types: &'a HashMap<usize, Type>,
    sizes: VariableSizes<'a>,
    scope: Vec<(String, NodeEstimate<'a>)>,
}

impl<'a> Estimator<'a> {
    fn type_of(&self, expression: &Expr) -> &'a Type {
        self.types.get(&std::ptr::from_ref(expression).addr()).unwrap_or(&Type::Dyn)
    }

    /// Descends to a child of a value. For a computed value, the lookup restarts at the variables.
    fn descend(
        &self,
        path: SizePath<'a>,
        child: impl Fn(&'a DeclaredSize) -> Option<&'a DeclaredSize>,
    ) -> SizePath<'a> {
        let bounds = match (path, self.sizes) {
            (SizePath::Undeclared, _) => return SizePath::Undeclared,
            (SizePath::Computed, VariableSizes::Uniform(bounds)) => {
                return SizePath::Declared(bounds);
            }
            (SizePath::Computed, VariableSizes::PerVariable(variables)) => variables,
            (SizePath::Declared(bounds), _) => bounds,
        };
        child(bounds).map_or(SizePath::Undeclared, SizePath::Declared)
    }

    /// Estimates a free variable.
    fn variable(&self, expression: &Expr, name: &str) -> NodeEstimate<'a> {
        self.declared(
            expression,
            1,
            self.descend(SizePath::Computed, |variables| variables.fields.get(name)),
        )
    }

    /// Estimates the value at `path`, using its declared size or else the fixed size of its type.
    fn declared(&self, expression: &Expr, cost: u64, path: SizePath<'a>) -> NodeEstimate<'a> {
        let estimated = NodeEstimate { cost, size: None, entries: None, path };
        NodeEstimate { size: size_of(self.type_of(expression), &estimated), ..estimated }
    }

    /// Estimates a computed value of which only the type is known.
    fn computed(&self, expression: &Expr, cost: u64) -> NodeEstimate<'a> {
        NodeEstimate::computed(cost, scalar_size(self.type_of(expression)))
    }

    fn estimate(&mut self, expression: &Expr) -> NodeEstimate<'a> {
        match &expression.kind {
            Kind::Literal(value) => NodeEstimate::computed(0, literal_size(value)),
            Kind::Ident(name) => {
                match self.scope.iter().rev().find(|(candidate, _)| candidate == name) {
                    Some((_, estimated)) => NodeEstimate {
                        cost: 1,
                        size: size_of(self.type_of(expression), estimated),
                        ..*estimated
                    },
                    None => self.variable(expression, name),
                }
            }
            Kind::Select { .. }
                if qualified_name(expression).is_some_and(|name| is_name(&name)) =>
            {
                self.variable(expression, "")
            }
            Kind::Select { operand, field, test, optional } => {
                let parent = self.estimate(operand);
                if *test {
                    return self.computed(expression, parent.cost);
                }
                let has_fields =
                    *optional || matches!(self.type_of(operand), Type::Map(..) | Type::Object(_));
                let cost = parent.cost.saturating_add(has_fields.into());
                if *optional {
                    return self.computed(expression, cost);
                }
                let named = |bounds: &'a DeclaredSize| {
                    let item = bounds.items.as_deref().filter(|_| bounds.has_named_items);
                    bounds.fields.get(field).or(item)
                };
                self.declared(expression, cost, self.descend(parent.path, named))
            }
            Kind::Index { operand, index, optional } => {
                let parent = self.estimate(operand);
                let index = self.estimate(index);
                let cost = parent.cost.saturating_add(index.cost).saturating_add(1);
                if *optional || matches!(self.type_of(operand), Type::Optional(_)) {
                    return self.computed(expression, cost);
                }
                let estimated = self.declared(
                    expression,
                    cost,
                    self.descend(parent.path, |bounds| bounds.items.as_deref()),
                );
                NodeEstimate {
                    size: parent.entries.map(|entries| entries.value).or(estimated.size),
                    ..estimated
                }
            }
            Kind::Call { target, function, arguments } => {
                self.call(expression, target.as_deref(), function, arguments)
            }
            Kind::List(items) => {
                let estimated: Vec<NodeEstimate<'a>> =
                    items.iter().map(|item| self.estimate(&item.value)).collect();
                let entries =
                    EntrySizes { is_list: true, key: ONE, value: union_of_sizes(&estimated) };
                let cost = total_cost(LIST_CREATE_COST, &estimated);
                NodeEstimate {
                    entries: Some(entries),
                    ..NodeEstimate::computed(cost, Some(Size::from_len(items.len())))
                }
            }
            Kind::Map(entries) => {
                let keys: Vec<NodeEstimate<'a>> =
                    entries.iter().map(|entry| self.estimate(&entry.key)).collect();
                let values: Vec<NodeEstimate<'a>> =
                    entries.iter().map(|entry| self.estimate(&entry.value)).collect();
                let cost = total_cost(total_cost(MAP_CREATE_COST, &keys), &values);
                let entry_sizes = EntrySizes {
                    is_list: false,
                    key: union_of_sizes(&keys),
                    value: union_of_sizes(&values),
                };
                NodeEstimate {
                    entries: Some(entry_sizes),
                    ..NodeEstimate::computed(cost, Some(Size::from_len(entries.len())))
                }
            }
            Kind::Object { fields, .. } => {
                let estimated: Vec<NodeEstimate<'a>> =
                    fields.iter().map(|field| self.estimate(&field.value)).collect();
                NodeEstimate::computed(total_cost(OBJECT_CREATE_COST, &estimated), None)
            }
            Kind::Comprehension(comprehension) => self.comprehension(comprehension),
            Kind::Bind { name, value, body } => {
                let value = self.estimate(value);
                let body = self.scoped(vec![(name.clone(), value)], body);
                NodeEstimate {
                    cost: total_cost(LIST_CREATE_COST, &[value, body]),
                    path: SizePath::Computed,
                    ..body
                }
            }
            Kind::OptionalMap { operand, name, body, flat } => {
                // The macro expands to `hasValue()`, `value()` and, unless flat, `optional.of()`.
                let operand = self.estimate(operand);
                let body = self.scoped(vec![(name.clone(), NodeEstimate::computed(1, None))], body);
                let cost = total_cost(
                    LIST_CREATE_COST + if *flat { 2 } else { 3 },
                    &[operand, operand, body],
                );
                self.computed(expression, cost)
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
        let estimated = self.estimate(body);
        self.scope.truncate(length);
        estimated
    }

    fn comprehension(&mut self, comprehension: &Comprehension) -> NodeEstimate<'a> {
        let range = self.estimate(&comprehension.range);
        let is_list = range.entries.map_or_else(
            || matches!(self.type_of(&comprehension.range), Type::List(..)),
            |entries| entries.is_list,
        );
        let variable = |is_key: bool| {
            let child = |bounds: &'a DeclaredSize| match (&bounds.items, is_key) {
                (Some(items), false) => Some(items.as_ref()),
                // A list index has no declared size.
                (Some(_), true) if !is_list => Some(&KEY_BOUNDS),
                _ => None,
            };
            let size =
                range.entries.map(|entries| if is_key { entries.key } else { entries.value });
            NodeEstimate { cost: 1, size, entries: None, path: self.descend(range.path, child) }
        };
        let variables = match &comprehension.second {
            Some(second) => {
                vec![
                    (comprehension.first.clone(), variable(true)),
                    (second.clone(), variable(false)),
                ]
            }
            None => vec![(comprehension.first.clone(), variable(!is_list))],
        };
        let filter = comprehension
            .filter
            .as_ref()
            .map_or(0, |filter| self.scoped(variables.clone(), filter).cost);
        let item = variables[0].1;
        let body = self.scoped(variables, &comprehension.body);
        // Fixed cost and per-iteration overhead, taken from cel-go's macro expansions.
        let (fixed_cost, iteration_cost) = match comprehension.kind {
            ComprehensionKind::All => (1, 3),
            ComprehensionKind::Exists => (1, 4),
            ComprehensionKind::ExistsOne => (2, 2),
            ComprehensionKind::Filter => (LIST_CREATE_COST + 1, LIST_CREATE_COST + 3),
            ComprehensionKind::Map | ComprehensionKind::SortBy => {
                (LIST_CREATE_COST + 1, LIST_CREATE_COST + 2)
            }
            ComprehensionKind::TransformMap => (MAP_CREATE_COST + 1, 3),
            ComprehensionKind::TransformMapEntry => (MAP_CREATE_COST + 1, 2),
        };
        let iterations_cost = range
            .size()
            .max
            .saturating_mul(body.cost.saturating_add(filter).saturating_add(iteration_cost));
        let cost = range.cost.saturating_add(fixed_cost).saturating_add(iterations_cost);
        let list_entries = |value: Size| {
            Some(EntrySizes { is_list: true, key: ONE, value: Size { min: 0, ..value } })
        };
        let same_size = NodeEstimate::computed(cost, Some(range.size()));
        match comprehension.kind {
            ComprehensionKind::All | ComprehensionKind::Exists | ComprehensionKind::ExistsOne => {
                NodeEstimate::computed(cost, Some(ONE))
            }
            ComprehensionKind::Filter => {
                let type_ = match self.type_of(&comprehension.range) {
                    Type::List(item, _) => item,
                    Type::Map(key, _) => key,
                    other => other,
                };
                NodeEstimate {
                    entries: list_entries(size_of(type_, &item).unwrap_or(UNKNOWN)),
                    ..same_size
                }
            }
            ComprehensionKind::Map => {
                NodeEstimate { entries: list_entries(body.size()), ..same_size }
            }
            ComprehensionKind::TransformMap | ComprehensionKind::TransformMapEntry => same_size,
            // The macro binds the list to a variable and sorts it by the computed keys.
            ComprehensionKind::SortBy => {
                let (sort_cost, size) =
                    sort_estimate(range.size(), self.type_of(&comprehension.body));
                NodeEstimate::computed(
                    cost.saturating_add(sort_cost).saturating_add(LIST_CREATE_COST + 2),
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
        let children: Vec<&Expr> = target.into_iter().chain(arguments).collect();
        let estimated: Vec<NodeEstimate<'a>> =
            children.iter().map(|child| self.estimate(child)).collect();
        let types: Vec<&Type> = children.iter().map(|child| self.type_of(child)).collect();
        match (function, estimated.as_slice()) {
            ("_?_:_", [condition, if_true, if_false]) => {
                let cost = condition.cost.saturating_add(if_true.cost.max(if_false.cost));
                let size = if_true.size().union(if_false.size());
                return NodeEstimate {
                    entries: EntrySizes::union(if_true.entries, if_false.entries),
                    ..NodeEstimate::computed(cost, Some(size))
                };
            }
            ("_+_", [left, right]) if matches!(types[0], Type::List(..)) => {
                let cost = total_cost(1, &estimated);
                let size = left.size().saturating_add(right.size());
                return NodeEstimate {
                    entries: EntrySizes::union(left.entries, right.entries),
                    ..NodeEstimate::computed(cost, Some(size))
                };
            }
            ("dyn", [value]) => {
                return NodeEstimate {
                    cost: total_cost(1, &estimated),
                    path: SizePath::Computed,
                    ..*value
                };
            }
            _ => {}
        }
        let int_arguments: Vec<Option<i64>> = arguments.iter().map(int_literal).collect();
        let list_estimate =
            list_extension_call(function, types.first().copied(), &estimated, &int_arguments);
        let (base_cost, size) = match (list_estimate, target) {
            (Some(list_estimate), _) => list_estimate,
            (None, Some(_)) => member_call(function, &types, &estimated, &int_arguments),
            (None, None) => global_call(function, &types, &estimated),
        };
        let size = size.or_else(|| scalar_size(self.type_of(expression)));
        NodeEstimate::computed(total_cost(base_cost, &estimated), size)
    }
}

fn total_cost(base_cost: u64, children: &[NodeEstimate<'_>]) -> u64 {
    children.iter().fold(base_cost, |sum, child| sum.saturating_add(child.cost))
}

/// Returns the value of an integer literal.
fn int_literal(argument: &Expr) -> Option<i64> {
    if let Kind::Literal(Value::Int(number)) = argument.kind { Some(number) } else { None }
}

/// Returns the declared size, or else the fixed size of the type, or else the computed size.
fn size_of(type_: &Type, estimated: &NodeEstimate<'_>) -> Option<Size> {
    match estimated.path {
        SizePath::Declared(bounds) => Some(Size { min: 0, max: bounds.size }),
        _ => scalar_size(type_).or(estimated.size),
    }
}

/// Returns the union of the size ranges.
fn union_of_sizes(children: &[NodeEstimate<'_>]) -> Size {
    children.iter().map(NodeEstimate::size).reduce(Size::union).unwrap_or(Size { min: 0, max: 0 })
}

fn literal_size(value: &Value) -> Option<Size> {
    match value {
        Value::String(text) => Some(Size::from_len(text.chars().count())),
        Value::Bytes(bytes) => Some(Size::from_len(bytes.len())),
        _ => Some(ONE),
    }
}

/// Returns the size of a fixed-size type.
fn scalar_size(type_: &Type) -> Option<Size> {
    match type_ {
        Type::Bool | Type::Double | Type::Duration | Type::Int | Type::Timestamp | Type::Uint => {
            Some(ONE)
        }
        Type::Optional(inner) => scalar_size(inner),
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
        let text = DeclaredSize { size: 3_145_726, ..DeclaredSize::default() };
        let list = DeclaredSize {
            size: 10,
            items: Some(Box::new(text.clone())),
            ..DeclaredSize::default()
        };
        let fields = [
            ("s", text, Type::String),
            ("n", DeclaredSize::default(), Type::Int),
            ("l", list, Type::list(Type::String)),
        ];
        let mut types = TypeTable::default();
        types.insert(
            "self",
            fields.iter().map(|(name, _, type_)| ((*name).to_owned(), type_.clone())).collect(),
        );
        let root = DeclaredSize {
            fields: fields.map(|(name, bounds, _)| (name.to_owned(), bounds)).into(),
            ..DeclaredSize::default()
        };
        let environment =
            Environment::new(Arc::new(types)).with_variable("self", Type::object("self"));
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
            assert_eq!(program.cost(&environment, VariableSizes::Uniform(&root)), cost, "{source}");
        }
        // Only the type of a computed value is known, so its size is unbounded.
        let program =
            Program::compile("optional.of('a') != optional.of('b')", &environment).unwrap();
        assert!(program.cost(&environment, VariableSizes::Uniform(&root)) > 1 << 60);
    }
}

//! The syntax tree of an expression, with macros already expanded.

use crate::{error::Issue, value::Value};

/// Maximum nesting depth, as in cel-go. It bounds the recursion of tree walks. Each link in a chain
/// of operators or field selections adds one level.
const DEPTH_MAX: usize = 250;

/// An expression and its source position.
#[derive(Clone, Debug)]
pub struct Expr {
    /// Byte offset in the source.
    pub offset: usize,
    pub kind: Kind,
    /// Height of the subtree; 0 for a leaf.
    depth: usize,
}

#[derive(Clone, Debug)]
pub enum Kind {
    Literal(Value),
    /// A variable, or the first part of a qualified name.
    Ident(String),
    /// `operand.field`; `has(operand.field)` if `test`; `operand.?field` if `optional`.
    Select {
        operand: Box<Expr>,
        field: String,
        test: bool,
        optional: bool,
    },
    /// `operand[index]`, `operand[?index]`.
    Index {
        operand: Box<Expr>,
        index: Box<Expr>,
        optional: bool,
    },
    /// `function(arguments)` and `target.function(arguments)`; operators too, under names such as
    /// `_+_`.
    Call {
        target: Option<Box<Expr>>,
        function: String,
        arguments: Vec<Expr>,
    },
    /// `[a, ?b]`.
    List(Vec<ListElement>),
    /// `{k: v, ?k: v}`.
    Map(Vec<MapEntry>),
    /// `Name{field: value}`.
    Object {
        name: String,
        fields: Vec<ObjectField>,
    },
    /// A loop over a list or map.
    Comprehension(Box<Comprehension>),
    /// `cel.bind(name, value, body)`.
    Bind {
        name: String,
        value: Box<Expr>,
        body: Box<Expr>,
    },
    /// `optional.optMap(name, body)`, or `optFlatMap` if `flat`.
    OptionalMap {
        operand: Box<Expr>,
        name: String,
        body: Box<Expr>,
        flat: bool,
    },
}

/// An element of a list literal.
#[derive(Clone, Debug)]
pub struct ListElement {
    pub value: Expr,
    /// `?value`: the element is omitted if the optional is empty.
    pub optional: bool,
}

/// An entry of a map literal.
#[derive(Clone, Debug)]
pub struct MapEntry {
    pub key: Expr,
    pub value: Expr,
    /// `?key: value`: the entry is omitted if the optional is empty.
    pub optional: bool,
}

/// A field of an object literal.
#[derive(Clone, Debug)]
pub struct ObjectField {
    pub name: String,
    pub value: Expr,
    /// `?name: value`: the field is omitted if the optional is empty.
    pub optional: bool,
}

/// The macro that a comprehension was expanded from, which determines its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ComprehensionKind {
    /// Whether the body is true for every item.
    All,
    /// Whether the body is true for at least one item.
    Exists,
    /// Whether the body is true for exactly one item.
    ExistsOne,
    /// The items for which the body is true.
    Filter,
    /// A list of the body's values.
    Map,
    /// A map of the body's values under the same keys.
    TransformMap,
    /// A map of the entries that the body returns.
    TransformMapEntry,
    /// The items in the order of the body's values.
    SortBy,
}

/// A comprehension.
#[derive(Clone, Debug)]
pub struct Comprehension {
    pub kind: ComprehensionKind,
    /// The list or map to iterate over.
    pub range: Expr,
    /// First loop variable. On its own, it is the list item or map key. If there is a second
    /// variable, it is the list index or map key.
    pub first: String,
    /// Second variable: the item or value.
    pub second: Option<String>,
    /// Items for which this is false are skipped.
    pub filter: Option<Expr>,
    /// Evaluated for each item.
    pub body: Expr,
}

impl Expr {
    /// Creates a node and computes its depth.
    pub fn new(offset: usize, kind: Kind) -> Result<Self, Issue> {
        let mut depth = 0;
        kind.any_child(&mut |child| {
            depth = depth.max(child.depth + 1);
            false
        });
        if depth > DEPTH_MAX {
            return Err(Issue {
                offset,
                message: format!("expression recursion limit exceeded: {DEPTH_MAX}"),
            });
        }
        Ok(Self { offset, kind, depth })
    }

    /// Whether the expression refers to a variable, by its full name or its first part.
    pub fn uses(&self, name: &str) -> bool {
        matches!(&self.kind, Kind::Ident(ident) if ident == name)
            || self.kind.any_child(&mut |child| child.uses(name))
    }
}

impl Kind {
    /// Whether `predicate` is true for any direct subexpression.
    pub fn any_child(&self, predicate: &mut dyn FnMut(&Expr) -> bool) -> bool {
        match self {
            Self::Literal(_) | Self::Ident(_) => false,
            Self::Select { operand, .. } => predicate(operand),
            Self::Index { operand, index, .. } => predicate(operand) || predicate(index),
            Self::Call { target, arguments, .. } => {
                target.iter().any(|target| predicate(target)) || arguments.iter().any(predicate)
            }
            Self::List(items) => items.iter().any(|item| predicate(&item.value)),
            Self::Map(entries) => {
                entries.iter().any(|entry| predicate(&entry.key) || predicate(&entry.value))
            }
            Self::Object { fields, .. } => fields.iter().any(|field| predicate(&field.value)),
            Self::Comprehension(comprehension) => {
                predicate(&comprehension.range)
                    || predicate(&comprehension.body)
                    || comprehension.filter.iter().any(predicate)
            }
            Self::Bind { value, body, .. } => predicate(value) || predicate(body),
            Self::OptionalMap { operand, body, .. } => predicate(operand) || predicate(body),
        }
    }
}

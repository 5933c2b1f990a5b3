//! The syntax tree of an expression, with macros already expanded.

use crate::{error::Issue, value::Value};

/// How deep expressions may lie in one another, as in cel-go: a chain of operators or fields is as deep as it is long, and
/// whoever walks through a tree does so by recursion.
const DEPTH_MAX: usize = 250;

/// An expression and where it begins.
#[derive(Clone, Debug)]
pub struct Expr {
    /// Byte offset in the source.
    pub at: usize,
    /// What it is.
    pub kind: Kind,
    /// How many expressions lie in one another below this one.
    depth: usize,
}

/// Kinds of expressions.
#[derive(Clone, Debug)]
pub enum Kind {
    /// A value.
    Literal(Value),
    /// A variable, or the first part of a qualified name.
    Ident(String),
    /// `operand.field`; `has(operand.field)` where `test`; `operand.?field` where `optional`.
    Select { operand: Box<Expr>, field: String, test: bool, optional: bool },
    /// `operand[index]`, `operand[?index]`.
    Index { operand: Box<Expr>, index: Box<Expr>, optional: bool },
    /// `function(arguments)` and `target.function(arguments)`; operators too, under names such as `_+_`.
    Call { target: Option<Box<Expr>>, function: String, arguments: Vec<Expr> },
    /// `[a, ?b]`.
    List(Vec<(Expr, bool)>),
    /// `{k: v, ?k: v}`.
    Map(Vec<(Expr, Expr, bool)>),
    /// `Name{field: value}`.
    Object { name: String, fields: Vec<(String, Expr, bool)> },
    /// A loop over a list or map.
    Loop(Box<Loop>),
    /// `cel.bind(name, value, body)`.
    Bind { name: String, value: Box<Expr>, body: Box<Expr> },
    /// `optional.optMap(name, body)`; the body makes an optional itself where `flat`.
    OptionalMap { operand: Box<Expr>, name: String, body: Box<Expr>, flat: bool },
}

/// What a loop makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoopKind {
    /// Whether the body holds for all.
    All,
    /// Whether it holds for one at least.
    Exists,
    /// Whether it holds for exactly one.
    ExistsOne,
    /// The items for which it holds.
    Filter,
    /// A list of the body's values.
    Map,
    /// A map of the body's values under the same keys.
    TransformMap,
    /// A map of the entries that the body makes.
    TransformMapEntry,
    /// The items in the order of the body's values.
    SortBy,
}

/// A loop.
#[derive(Clone, Debug)]
pub struct Loop {
    /// What it makes.
    pub kind: LoopKind,
    /// What it goes over.
    pub range: Expr,
    /// Variable: the item or key; with a second variable the index or key.
    pub first: String,
    /// Second variable: the item or value.
    pub second: Option<String>,
    /// Only where this holds.
    pub filter: Option<Expr>,
    /// What is computed for each.
    pub body: Expr,
}

impl Expr {
    /// An expression.
    ///
    /// # Errors
    /// It nests too deep.
    pub fn new(at: usize, kind: Kind) -> Result<Self, Issue> {
        let mut depth = 0;
        kind.any_part(&mut |part| {
            depth = depth.max(part.depth + 1);
            false
        });
        if depth > DEPTH_MAX {
            return Err(Issue { at, message: format!("expression recursion limit exceeded: {DEPTH_MAX}") });
        }
        Ok(Self { at, kind, depth })
    }

    /// Whether the expression refers to a variable, by its full name or its first part.
    pub fn uses(&self, name: &str) -> bool {
        matches!(&self.kind, Kind::Ident(known) if known == name) || self.kind.any_part(&mut |part| part.uses(name))
    }
}

impl Kind {
    /// Whether something holds for one of the expressions that this one is made of.
    pub fn any_part(&self, holds: &mut dyn FnMut(&Expr) -> bool) -> bool {
        match self {
            Self::Literal(_) | Self::Ident(_) => false,
            Self::Select { operand, .. } => holds(operand),
            Self::Index { operand, index, .. } => holds(operand) || holds(index),
            Self::Call { target, arguments, .. } => target.iter().any(|target| holds(target)) || arguments.iter().any(holds),
            Self::List(items) => items.iter().any(|(item, _)| holds(item)),
            Self::Map(entries) => entries.iter().any(|(key, value, _)| holds(key) || holds(value)),
            Self::Object { fields, .. } => fields.iter().any(|(_, value, _)| holds(value)),
            Self::Loop(one) => holds(&one.range) || holds(&one.body) || one.filter.iter().any(holds),
            Self::Bind { value, body, .. } => holds(value) || holds(body),
            Self::OptionalMap { operand, body, .. } => holds(operand) || holds(body),
        }
    }
}

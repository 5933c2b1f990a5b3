//! The type checker.
//!
//! Takes an expression and the types of its variables and object fields. Returns its type, or
//! errors with the messages of cel-go's checker. Values of type `dyn` are checked during
//! evaluation.

mod assignability;
mod literals;

use std::collections::HashMap;

use jiff::SignedDuration;

use crate::{
    ast::{Expr, Kind, Loop, LoopKind},
    error::Issue,
    parser::qualified_name,
    signatures,
    types::{self, Type, Types},
    value::Value,
};
use assignability::{OPEN, closed, general, is_assignable, result_type};

/// The typed zero that each `sum()` call returns for an empty list, by node address. An empty list
/// has no item type at run time.
pub type Zeros = HashMap<usize, Value>;

/// Types of subexpressions, by node address.
pub type Parts = HashMap<usize, Type>;

/// The result of a successful type check.
pub struct Checked {
    /// Result type of the expression.
    pub type_: Type,
    pub zeros: Zeros,
    parts: Parts,
}

impl Checked {
    /// Returns the types of all subexpressions, with unbound types replaced by `dyn`.
    pub fn into_parts(self) -> Parts {
        self.parts.into_iter().map(|(address, type_)| (address, closed(&type_))).collect()
    }
}

pub fn check(
    expression: &Expr,
    variables: &[(String, Type)],
    types: &dyn Types,
) -> Result<Checked, Vec<Issue>> {
    let mut checker = Checker {
        scope: variables.to_vec(),
        parts: Parts::new(),
        zeros: Zeros::new(),
        types,
        issues: Vec::new(),
    };
    let type_ = closed(&checker.type_of(expression));
    let mut issues = checker.issues;
    // Literals are checked only if there are no type errors.
    if issues.is_empty() {
        literals::check(expression, &checker.parts, &mut issues);
    }
    if issues.is_empty() {
        Ok(Checked { type_, zeros: checker.zeros, parts: checker.parts })
    } else {
        Err(issues)
    }
}

/// Returns a node's memory address, which identifies it for the lifetime of the tree.
pub fn address(expression: &Expr) -> usize {
    std::ptr::from_ref(expression).addr()
}

struct Checker<'a> {
    scope: Vec<(String, Type)>,
    parts: Parts,
    zeros: Zeros,
    types: &'a dyn Types,
    issues: Vec<Issue>,
}

fn join(before: Option<Type>, type_: Type) -> Type {
    match before {
        None => type_,
        Some(before) if is_assignable(&before, &type_) => general(&before, &type_),
        Some(_) => Type::Dyn,
    }
}

fn listed(types: &[Type]) -> String {
    types.iter().map(|type_| closed(type_).to_string()).collect::<Vec<_>>().join(", ")
}

impl Checker<'_> {
    /// Rejects a type that is too large to traverse: each `.map(a, {a: a})` doubles its size.
    fn bounded(&mut self, at: usize, type_: Type) -> Type {
        /// Allows the deepest list literal that the parser accepts.
        const NODES_MAX: usize = 300;
        fn nodes(type_: &Type) -> usize {
            match type_ {
                Type::List(item, _) | Type::Optional(item) => 1 + nodes(item),
                Type::Map(key, value) => 1 + nodes(key) + nodes(value),
                _ => 1,
            }
        }
        if nodes(&type_) <= NODES_MAX {
            type_
        } else {
            self.issue(at, "the expression's type is too complex".to_owned())
        }
    }

    fn issue(&mut self, at: usize, message: String) -> Type {
        self.issues.push(Issue { at, message });
        Type::Dyn
    }

    fn mismatch(&mut self, at: usize, wanted: &Type, found: &Type) -> Type {
        self.issue(at, format!("expected type '{}' but found '{}'", closed(wanted), closed(found)))
    }

    fn variable(&self, name: &str) -> Option<Type> {
        let declared = self
            .scope
            .iter()
            .rev()
            .find(|(known, _)| known == name)
            .map(|(_, type_)| type_.clone());
        declared.or_else(|| types::is_name(name).then_some(Type::Type))
    }

    fn type_of(&mut self, expression: &Expr) -> Type {
        let type_ = self.infer(expression);
        let type_ = self.bounded(expression.at, type_);
        self.parts.insert(address(expression), type_.clone());
        if matches!(&expression.kind, Kind::Call { function, .. } if function == "sum") {
            let zero = match type_ {
                Type::Uint => Some(Value::Uint(0)),
                Type::Double => Some(Value::Double(0.0)),
                Type::Duration => Some(Value::Duration(SignedDuration::ZERO)),
                _ => None,
            };
            self.zeros.extend(zero.map(|zero| (address(expression), zero)));
        }
        type_
    }

    fn infer(&mut self, expression: &Expr) -> Type {
        match &expression.kind {
            Kind::Literal(value) => literal(value),
            Kind::Ident(name) => match self.variable(name) {
                Some(type_) => type_,
                None => self.issue(
                    expression.at,
                    format!("undeclared reference to '{name}' (in container '')"),
                ),
            },
            Kind::Select { operand, field, test, optional } => {
                self.select(expression, operand, field, *test, *optional)
            }
            Kind::Index { operand, index, optional } => {
                let found = [self.type_of(operand), self.type_of(index)];
                self.value_of(expression.at, if *optional { "_[?_]" } else { "_[_]" }, None, &found)
            }
            Kind::Call { target, function, arguments } => {
                self.call(expression.at, target.as_deref(), function, arguments)
            }
            Kind::List(items) => {
                let mut all = None;
                for (item, optional) in items {
                    all = Some(join(all, self.element(item, *optional)));
                }
                Type::list(all.unwrap_or(OPEN))
            }
            Kind::Map(entries) => {
                let mut keys = None;
                let mut values = None;
                for (key, value, optional) in entries {
                    keys = Some(join(keys, self.type_of(key)));
                    values = Some(join(values, self.element(value, *optional)));
                }
                Type::Map(keys.unwrap_or(OPEN).into(), values.unwrap_or(OPEN).into())
            }
            Kind::Object { name, fields } => self.object(expression.at, name, fields),
            Kind::Loop(one) => self.loop_(expression.at, one),
            Kind::Bind { name, value, body } => {
                let type_ = self.type_of(value);
                self.scoped(vec![(name.clone(), type_)], body)
            }
            Kind::OptionalMap { operand, name, body, flat } => {
                let operand = self.type_of(operand);
                let inner = self.value_of(expression.at, "value", Some(&operand), &[]);
                let body = self.scoped(vec![(name.clone(), inner)], body);
                let made = if *flat { body } else { Type::Optional(body.into()) };
                self.value_of(
                    expression.at,
                    "_?_:_",
                    None,
                    &[Type::Bool, made, Type::Optional(OPEN.into())],
                )
            }
        }
    }

    fn scoped(&mut self, variables: Vec<(String, Type)>, body: &Expr) -> Type {
        let length = self.scope.len();
        self.scope.extend(variables);
        let type_ = self.type_of(body);
        self.scope.truncate(length);
        type_
    }

    /// Returns the type of an element of a list, map or object literal, unwrapping an optional
    /// (`?x`) element.
    fn element(&mut self, expression: &Expr, optional: bool) -> Type {
        match (self.type_of(expression), optional) {
            (Type::Optional(inner), true) => inner.as_ref().clone(),
            (Type::Dyn, true) => Type::Dyn,
            (found, true) => {
                self.mismatch(expression.at, &Type::Optional(found.clone().into()), &found);
                found
            }
            (found, false) => found,
        }
    }

    fn select(
        &mut self,
        expression: &Expr,
        operand: &Expr,
        field: &str,
        test: bool,
        optional: bool,
    ) -> Type {
        // A variable may itself have a qualified name.
        if let Some(type_) = qualified_name(expression).and_then(|name| self.variable(&name)) {
            return type_;
        }
        let (operand, optional) = match self.type_of(operand) {
            Type::Optional(inner) => (inner.as_ref().clone(), true),
            other => (other, optional),
        };
        let found = match &operand {
            Type::Dyn | Type::Parameter(_) => Type::Dyn,
            Type::Map(_, value) => value.as_ref().clone(),
            Type::Object(name) => match self.types.field(name, field) {
                Some(type_) => type_,
                None => self.issue(expression.at, format!("undefined field '{field}'")),
            },
            other => self.issue(
                expression.at,
                format!("type '{}' does not support field selection", closed(other)),
            ),
        };
        match (test, optional) {
            (true, _) => Type::Bool,
            (false, true) => Type::Optional(found.into()),
            (false, false) => found,
        }
    }

    fn object(&mut self, at: usize, name: &str, fields: &[(String, Expr, bool)]) -> Type {
        let is_known = self.types.contains(name);
        if !is_known {
            self.issue(at, format!("undeclared reference to '{name}' (in container '')"));
        }
        for (field, value, optional) in fields {
            let found = self.element(value, *optional);
            match self.types.field(name, field) {
                None if is_known => {
                    self.issue(value.at, format!("undefined field '{field}'"));
                }
                Some(wanted) if !is_assignable(&wanted, &found) => {
                    let found = closed(&found);
                    self.issue(
                        value.at,
                        format!(
                            "expected type of field '{field}' is '{wanted}' but provided type is \
                             '{found}'"
                        ),
                    );
                }
                _ => {}
            }
        }
        Type::object(name)
    }

    fn loop_(&mut self, at: usize, one: &Loop) -> Type {
        let range = self.type_of(&one.range);
        let (key, item) = match &range {
            Type::Dyn | Type::Parameter(_) => (Type::Dyn, Type::Dyn),
            Type::List(item, _) => (Type::Int, item.as_ref().clone()),
            Type::Map(key, value) => (key.as_ref().clone(), value.as_ref().clone()),
            other => {
                let message = format!(
                    "expression of type '{}' cannot be range of a comprehension (must be list, \
                     map, or dynamic)",
                    closed(other)
                );
                return self.issue(one.range.at, message);
            }
        };
        let variables = match &one.second {
            Some(second) => vec![(one.first.clone(), key.clone()), (second.clone(), item)],
            None => vec![(
                one.first.clone(),
                if matches!(range, Type::Map(..)) { key.clone() } else { item },
            )],
        };
        let single = variables[0].1.clone();
        let filter = one.filter.as_ref().map(|filter| self.scoped(variables.clone(), filter));
        let body = self.scoped(variables, &one.body);
        let made = match one.kind {
            LoopKind::All | LoopKind::Exists => {
                if !is_assignable(&Type::Bool, &body) {
                    self.mismatch(one.body.at, &Type::Bool, &body);
                }
                return Type::Bool;
            }
            LoopKind::ExistsOne => {
                self.value_of(at, "_?_:_", None, &[body, Type::Int, Type::Int]);
                return Type::Bool;
            }
            LoopKind::Filter => {
                let found = Type::list(single);
                return self.value_of(at, "_?_:_", None, &[body, found.clone(), found]);
            }
            LoopKind::SortBy if assignability::is_sortable(&body) => return range,
            LoopKind::SortBy => {
                return self.no_overload(
                    at,
                    "@sortByAssociatedKeys",
                    Some(&range),
                    &[Type::list(body)],
                );
            }
            LoopKind::Map => Type::list(body),
            LoopKind::TransformMap => Type::Map(key.into(), body.into()),
            LoopKind::TransformMapEntry
                if is_assignable(&Type::Map(OPEN.into(), OPEN.into()), &body) =>
            {
                body
            }
            LoopKind::TransformMapEntry => {
                return self.no_overload(
                    at,
                    "cel.@mapInsert",
                    None,
                    &[Type::Map(OPEN.into(), OPEN.into()), body],
                );
            }
        };
        match filter {
            Some(filter) => self.value_of(at, "_?_:_", None, &[filter, made.clone(), made]),
            None => made,
        }
    }

    fn call(
        &mut self,
        at: usize,
        target: Option<&Expr>,
        function: &str,
        arguments: &[Expr],
    ) -> Type {
        if let Some(target) = target
            && let Some(qualified) =
                qualified_name(target).map(|prefix| format!("{prefix}.{function}"))
            && signatures::is_global(&qualified)
        {
            return self.call(at, None, &qualified, arguments);
        }
        let found: Vec<Type> = arguments.iter().map(|argument| self.type_of(argument)).collect();
        let receiver = target.map(|target| self.type_of(target));
        if matches!(function, "_&&_" | "_||_") {
            for (argument, found) in
                arguments.iter().zip(&found).filter(|(_, found)| !is_assignable(&Type::Bool, found))
            {
                self.mismatch(argument.at, &Type::Bool, found);
            }
            return Type::Bool;
        }
        self.value_of(at, function, receiver.as_ref(), &found)
    }

    /// Returns the result type of a call. Records an issue if no function or overload matches.
    fn value_of(
        &mut self,
        at: usize,
        function: &str,
        receiver: Option<&Type>,
        found: &[Type],
    ) -> Type {
        match result_type(function, receiver, found) {
            Some(type_) => type_,
            None if assignability::is_known(function) => {
                self.no_overload(at, function, receiver, found)
            }
            None => {
                self.issue(at, format!("undeclared reference to '{function}' (in container '')"))
            }
        }
    }

    fn no_overload(
        &mut self,
        at: usize,
        function: &str,
        receiver: Option<&Type>,
        found: &[Type],
    ) -> Type {
        let arguments = match receiver {
            Some(receiver) => format!("{}.({})", closed(receiver), listed(found)),
            None => format!("({})", listed(found)),
        };
        self.issue(
            at,
            format!("found no matching overload for '{function}' applied to '{arguments}'"),
        )
    }
}

fn literal(value: &Value) -> Type {
    match value {
        Value::Null => Type::Null,
        Value::Bool(_) => Type::Bool,
        Value::Int(_) => Type::Int,
        Value::Uint(_) => Type::Uint,
        Value::Double(_) => Type::Double,
        Value::String(_) => Type::String,
        Value::Bytes(_) => Type::Bytes,
        _ => Type::Dyn,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use crate::{Environment, Program, Type, TypeTable};

    fn compile(source: &str) -> Result<Type, String> {
        let mut types = TypeTable::default();
        types.insert("o", [("a".to_owned(), Type::Int)].into());
        let environment =
            Environment::new(Arc::new(types)).with("o", Type::object("o")).with("d", Type::Dyn);
        Program::compile(source, &environment)
            .map(|program| program.type_().clone())
            .map_err(|issues| issues.to_string())
    }

    #[test]
    fn error_positions_and_messages_match_cel_go() {
        for (source, at, message) in [
            (
                "'a'.startsWith(1)",
                15,
                "found no matching overload for 'startsWith' applied to 'string.(int)'",
            ),
            ("size(1)", 5, "found no matching overload for 'size' applied to '(int)'"),
            ("nothing(1)", 8, "undeclared reference to 'nothing' (in container '')"),
            ("has(o.b)", 4, "undefined field 'b'"),
            ("true && 1", 9, "expected type 'bool' but found 'int'"),
            ("1 == 1.0", 3, "found no matching overload for '_==_' applied to '(int, double)'"),
            (
                "o.all(x, true)",
                1,
                "expression of type 'o' cannot be range of a comprehension (must be list, map, or \
                 dynamic)",
            ),
            (
                "[1].filter(x, x)",
                11,
                "found no matching overload for '_?_:_' applied to '(int, list(int), list(int))'",
            ),
            ("o['a']", 2, "found no matching overload for '_[_]' applied to '(o, string)'"),
            (
                "['a'].sum()",
                10,
                "found no matching overload for 'sum' applied to 'list(string).()'",
            ),
            ("[1, 'a', 2.0]", 5, "expected type 'int' but found 'string'"),
            ("[1, d]", 5, "expected type 'int' but found 'dyn'"),
            ("{'a': 1, 'b': 'c'}", 15, "expected type 'int' but found 'string'"),
            ("timestamp('today')", 11, "invalid timestamp argument"),
            ("timestamp('2026-01-02 03:04:05Z')", 11, "invalid timestamp argument"),
            ("'a'.matches('(')", 13, "invalid matches argument"),
            (
                "'%d'.format(['a'])",
                14,
                "error during formatting: decimal clause can only be used on integers, was given \
                 string",
            ),
            (
                "'%s'.format(['a', 1])",
                12,
                "too many arguments supplied to string.format (expected 1, got 2)",
            ),
            ("'%s%s'.format(['a'])", 14, "index 1 out of range"),
            (
                "'%y'.format(['a'])",
                12,
                "could not parse formatting clause: unrecognized formatting clause \"y\"",
            ),
        ] {
            let error_text = compile(source).unwrap_err();
            assert!(
                error_text.starts_with(&format!("ERROR: <input>:1:{at}: {message}\n")),
                "{source}: {error_text}"
            );
        }
    }

    #[test]
    fn unbound_types_are_inferred_from_context() {
        for (source, type_) in [
            ("[[], [1]]", Type::list(Type::list(Type::Int))),
            ("d ? [] : [1]", Type::list(Type::Int)),
            ("optional.none().orValue(true)", Type::Bool),
            ("[]", Type::list(Type::Dyn)),
            ("d.a", Type::Dyn),
            // If either branch is dyn, so is the result.
            ("true ? d : true", Type::Dyn),
            ("d.?a.orValue(true)", Type::Dyn),
            ("'%s %d'.format(['a', 1])", Type::String),
            ("type(o.a) == int && type(d) == google.protobuf.Timestamp", Type::Bool),
        ] {
            assert_eq!(compile(source), Ok(type_), "{source}");
        }
    }
}

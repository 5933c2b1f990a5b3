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
    ast::{Comprehension, ComprehensionKind, Expr, Kind, ListElement, MapEntry, ObjectField},
    error::Issue,
    parser::qualified_name,
    signatures,
    types::{self, Type, TypeProvider},
    value::Value,
};
use assignability::{UNBOUND, is_assignable, most_general, result_type, unbound_to_dyn};

/// The typed zero that each `sum()` call returns for an empty list, by node address. An empty list
/// has no item type at run time.
pub type SumZeros = HashMap<usize, Value>;

/// Types of subexpressions, by node address.
pub type NodeTypes = HashMap<usize, Type>;

/// The result of a successful type check.
pub struct Checked {
    /// Result type of the expression.
    pub type_: Type,
    pub zeros: SumZeros,
    node_types: NodeTypes,
}

impl Checked {
    /// Returns the types of all subexpressions, with unbound types replaced by `dyn`.
    pub fn into_node_types(self) -> NodeTypes {
        self.node_types
            .into_iter()
            .map(|(address, type_)| (address, unbound_to_dyn(&type_)))
            .collect()
    }
}

pub fn check(
    expression: &Expr,
    variables: &[(String, Type)],
    types: &dyn TypeProvider,
) -> Result<Checked, Vec<Issue>> {
    let mut checker = Checker {
        scope: variables.to_vec(),
        node_types: NodeTypes::new(),
        zeros: SumZeros::new(),
        types,
        issues: Vec::new(),
    };
    let type_ = unbound_to_dyn(&checker.type_of(expression));
    let mut issues = checker.issues;
    // Literals are checked only if there are no type errors.
    if issues.is_empty() {
        literals::check(expression, &checker.node_types, &mut issues);
    }
    if issues.is_empty() {
        Ok(Checked { type_, zeros: checker.zeros, node_types: checker.node_types })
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
    node_types: NodeTypes,
    zeros: SumZeros,
    types: &'a dyn TypeProvider,
    issues: Vec<Issue>,
}

fn join(joined: Option<Type>, type_: Type) -> Type {
    match joined {
        None => type_,
        Some(joined) if is_assignable(&joined, &type_) => most_general(&joined, &type_),
        Some(_) => Type::Dyn,
    }
}

fn format_types(types: &[Type]) -> String {
    types.iter().map(|type_| unbound_to_dyn(type_).to_string()).collect::<Vec<_>>().join(", ")
}

impl Checker<'_> {
    /// Rejects a type that is too large to traverse: each `.map(a, {a})` doubles its size.
    fn limit_complexity(&mut self, offset: usize, type_: Type) -> Type {
        /// Allows the deepest list literal that the parser accepts.
        const NODES_MAX: usize = 300;
        fn count_nodes(type_: &Type) -> usize {
            match type_ {
                Type::List(item, _) | Type::Optional(item) => 1 + count_nodes(item),
                Type::Map(key, value) => 1 + count_nodes(key) + count_nodes(value),
                _ => 1,
            }
        }
        if count_nodes(&type_) <= NODES_MAX {
            type_
        } else {
            self.report(offset, "the expression's type is too complex".to_owned())
        }
    }

    fn report(&mut self, offset: usize, message: String) -> Type {
        self.issues.push(Issue { offset, message });
        Type::Dyn
    }

    fn mismatch(&mut self, offset: usize, expected: &Type, actual: &Type) -> Type {
        self.report(
            offset,
            format!(
                "expected type '{}' but found '{}'",
                unbound_to_dyn(expected),
                unbound_to_dyn(actual)
            ),
        )
    }

    fn variable(&self, name: &str) -> Option<Type> {
        let declared = self
            .scope
            .iter()
            .rev()
            .find(|(candidate, _)| candidate == name)
            .map(|(_, type_)| type_.clone());
        declared.or_else(|| types::is_name(name).then_some(Type::Type))
    }

    fn type_of(&mut self, expression: &Expr) -> Type {
        let type_ = self.infer(expression);
        let type_ = self.limit_complexity(expression.offset, type_);
        self.node_types.insert(address(expression), type_.clone());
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
            Kind::Literal(value) => literal_type(value),
            Kind::Ident(name) => match self.variable(name) {
                Some(type_) => type_,
                None => self.report(
                    expression.offset,
                    format!("undeclared reference to '{name}' (in container '')"),
                ),
            },
            Kind::Select { operand, field, test, optional } => {
                self.select(expression, operand, field, *test, *optional)
            }
            Kind::Index { operand, index, optional } => {
                let actual = [self.type_of(operand), self.type_of(index)];
                self.call_result_type(
                    expression.offset,
                    if *optional { "_[?_]" } else { "_[_]" },
                    None,
                    &actual,
                )
            }
            Kind::Call { target, function, arguments } => {
                self.call(expression.offset, target.as_deref(), function, arguments)
            }
            Kind::List(items) => {
                let mut item_type = None;
                for ListElement { value: item, optional } in items {
                    item_type = Some(join(item_type, self.element(item, *optional)));
                }
                Type::list(item_type.unwrap_or(UNBOUND))
            }
            Kind::Map(entries) => {
                let mut keys = None;
                let mut values = None;
                for MapEntry { key, value, optional } in entries {
                    keys = Some(join(keys, self.type_of(key)));
                    values = Some(join(values, self.element(value, *optional)));
                }
                Type::Map(keys.unwrap_or(UNBOUND).into(), values.unwrap_or(UNBOUND).into())
            }
            Kind::Object { name, fields } => self.object(expression.offset, name, fields),
            Kind::Comprehension(comprehension) => {
                self.comprehension(expression.offset, comprehension)
            }
            Kind::Bind { name, value, body } => {
                let type_ = self.type_of(value);
                self.scoped(vec![(name.clone(), type_)], body)
            }
            Kind::OptionalMap { operand, name, body, flat } => {
                let operand = self.type_of(operand);
                let inner = self.call_result_type(expression.offset, "value", Some(&operand), &[]);
                let body = self.scoped(vec![(name.clone(), inner)], body);
                let result = if *flat { body } else { Type::Optional(body.into()) };
                self.call_result_type(
                    expression.offset,
                    "_?_:_",
                    None,
                    &[Type::Bool, result, Type::Optional(UNBOUND.into())],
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
            (actual, true) => {
                self.mismatch(expression.offset, &Type::Optional(actual.clone().into()), &actual);
                actual
            }
            (actual, false) => actual,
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
        let actual = match &operand {
            Type::Dyn | Type::Parameter(_) => Type::Dyn,
            Type::Map(_, value) => value.as_ref().clone(),
            Type::Object(name) => match self.types.field(name, field) {
                Some(type_) => type_,
                None => self.report(expression.offset, format!("undefined field '{field}'")),
            },
            other => self.report(
                expression.offset,
                format!("type '{}' does not support field selection", unbound_to_dyn(other)),
            ),
        };
        match (test, optional) {
            (true, _) => Type::Bool,
            (false, true) => Type::Optional(actual.into()),
            (false, false) => actual,
        }
    }

    fn object(&mut self, offset: usize, name: &str, fields: &[ObjectField]) -> Type {
        let is_declared = self.types.contains(name);
        if !is_declared {
            self.report(offset, format!("undeclared reference to '{name}' (in container '')"));
        }
        for ObjectField { name: field, value, optional } in fields {
            let actual = self.element(value, *optional);
            match self.types.field(name, field) {
                None if is_declared => {
                    self.report(value.offset, format!("undefined field '{field}'"));
                }
                Some(expected) if !is_assignable(&expected, &actual) => {
                    let actual = unbound_to_dyn(&actual);
                    self.report(
                        value.offset,
                        format!(
                            "expected type of field '{field}' is '{expected}' but provided type is \
                             '{actual}'"
                        ),
                    );
                }
                _ => {}
            }
        }
        Type::object(name)
    }

    fn comprehension(&mut self, offset: usize, comprehension: &Comprehension) -> Type {
        let range = self.type_of(&comprehension.range);
        let (key, item) = match &range {
            Type::Dyn | Type::Parameter(_) => (Type::Dyn, Type::Dyn),
            Type::List(item, _) => (Type::Int, item.as_ref().clone()),
            Type::Map(key, value) => (key.as_ref().clone(), value.as_ref().clone()),
            other => {
                let message = format!(
                    "expression of type '{}' cannot be range of a comprehension (must be list, \
                     map, or dynamic)",
                    unbound_to_dyn(other)
                );
                return self.report(comprehension.range.offset, message);
            }
        };
        let variables = match &comprehension.second {
            Some(second) => {
                vec![(comprehension.first.clone(), key.clone()), (second.clone(), item)]
            }
            None => vec![(
                comprehension.first.clone(),
                if matches!(range, Type::Map(..)) { key.clone() } else { item },
            )],
        };
        let element_type = variables[0].1.clone();
        let filter =
            comprehension.filter.as_ref().map(|filter| self.scoped(variables.clone(), filter));
        let body = self.scoped(variables, &comprehension.body);
        let result = match comprehension.kind {
            ComprehensionKind::All | ComprehensionKind::Exists => {
                if !is_assignable(&Type::Bool, &body) {
                    self.mismatch(comprehension.body.offset, &Type::Bool, &body);
                }
                return Type::Bool;
            }
            ComprehensionKind::ExistsOne => {
                self.call_result_type(offset, "_?_:_", None, &[body, Type::Int, Type::Int]);
                return Type::Bool;
            }
            ComprehensionKind::Filter => {
                let actual = Type::list(element_type);
                return self.call_result_type(
                    offset,
                    "_?_:_",
                    None,
                    &[body, actual.clone(), actual],
                );
            }
            ComprehensionKind::SortBy if assignability::is_sortable(&body) => return range,
            ComprehensionKind::SortBy => {
                return self.no_overload(
                    offset,
                    "@sortByAssociatedKeys",
                    Some(&range),
                    &[Type::list(body)],
                );
            }
            ComprehensionKind::Map => Type::list(body),
            ComprehensionKind::TransformMap => Type::Map(key.into(), body.into()),
            ComprehensionKind::TransformMapEntry
                if is_assignable(&Type::Map(UNBOUND.into(), UNBOUND.into()), &body) =>
            {
                body
            }
            ComprehensionKind::TransformMapEntry => {
                return self.no_overload(
                    offset,
                    "cel.@mapInsert",
                    None,
                    &[Type::Map(UNBOUND.into(), UNBOUND.into()), body],
                );
            }
        };
        match filter {
            Some(filter) => {
                self.call_result_type(offset, "_?_:_", None, &[filter, result.clone(), result])
            }
            None => result,
        }
    }

    fn call(
        &mut self,
        offset: usize,
        target: Option<&Expr>,
        function: &str,
        arguments: &[Expr],
    ) -> Type {
        if let Some(target) = target
            && let Some(qualified) =
                qualified_name(target).map(|prefix| format!("{prefix}.{function}"))
            && signatures::is_global(&qualified)
        {
            return self.call(offset, None, &qualified, arguments);
        }
        let actual: Vec<Type> = arguments.iter().map(|argument| self.type_of(argument)).collect();
        let receiver = target.map(|target| self.type_of(target));
        if matches!(function, "_&&_" | "_||_") {
            for (argument, actual) in arguments
                .iter()
                .zip(&actual)
                .filter(|(_, actual)| !is_assignable(&Type::Bool, actual))
            {
                self.mismatch(argument.offset, &Type::Bool, actual);
            }
            return Type::Bool;
        }
        self.call_result_type(offset, function, receiver.as_ref(), &actual)
    }

    /// Returns the result type of a call. Records an issue if no function or overload matches.
    fn call_result_type(
        &mut self,
        offset: usize,
        function: &str,
        receiver: Option<&Type>,
        actual: &[Type],
    ) -> Type {
        match result_type(function, receiver, actual) {
            Some(type_) => type_,
            None if assignability::is_declared(function) => {
                self.no_overload(offset, function, receiver, actual)
            }
            None => self
                .report(offset, format!("undeclared reference to '{function}' (in container '')")),
        }
    }

    fn no_overload(
        &mut self,
        offset: usize,
        function: &str,
        receiver: Option<&Type>,
        actual: &[Type],
    ) -> Type {
        let arguments = match receiver {
            Some(receiver) => format!("{}.({})", unbound_to_dyn(receiver), format_types(actual)),
            None => format!("({})", format_types(actual)),
        };
        self.report(
            offset,
            format!("found no matching overload for '{function}' applied to '{arguments}'"),
        )
    }
}

fn literal_type(value: &Value) -> Type {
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
        let environment = Environment::new(Arc::new(types))
            .with_variable("o", Type::object("o"))
            .with_variable("d", Type::Dyn);
        Program::compile(source, &environment)
            .map(|program| program.type_().clone())
            .map_err(|issues| issues.to_string())
    }

    #[test]
    fn error_positions_and_messages_match_cel_go() {
        for (source, column, message) in [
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
                error_text.starts_with(&format!("ERROR: <input>:1:{column}: {message}\n")),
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

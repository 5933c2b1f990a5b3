//! Checks of literals: heterogeneous lists and maps, and strings that are invalid durations,
//! timestamps, regular expressions or format strings.

use super::{NodeTypes, address, assignability::unbound_to_dyn};
use crate::{
    ast::{Expr, Kind, ListElement, MapEntry},
    error::Issue,
    functions::{convert, text_format},
    regexp::compile_regexp,
    types::Type,
    value::Value,
};

/// Appends the literal errors in an expression to `issues`. `node_types` holds the types of its
/// subexpressions.
pub fn check(expression: &Expr, node_types: &NodeTypes, issues: &mut Vec<Issue>) {
    LiteralChecker { node_types, issues }.visit(expression, false);
}

struct LiteralChecker<'a> {
    node_types: &'a NodeTypes,
    issues: &'a mut Vec<Issue>,
}

/// Whether values of the two types may appear in the same list or map literal. An unbound type
/// matches any type.
fn is_homogeneous(left: &Type, other: &Type) -> bool {
    match (left, other) {
        (Type::Parameter(_), _) | (_, Type::Parameter(_)) => true,
        (Type::List(left, _), Type::List(other, _))
        | (Type::Optional(left), Type::Optional(other)) => is_homogeneous(left, other),
        (Type::Map(key, value), Type::Map(other_key, other_value)) => {
            is_homogeneous(key, other_key) && is_homogeneous(value, other_value)
        }
        (left, other) => left == other,
    }
}

impl<'a> LiteralChecker<'a> {
    fn type_of(&self, expression: &Expr) -> &'a Type {
        self.node_types.get(&address(expression)).unwrap_or(&Type::Dyn)
    }

    fn element_type(&self, expression: &Expr, optional: bool) -> &'a Type {
        match self.type_of(expression) {
            Type::Optional(inner) if optional => inner,
            other => other,
        }
    }

    /// `is_in_format` is true inside a call to `format`, which accepts heterogeneous literals.
    fn visit(&mut self, expression: &Expr, is_in_format: bool) {
        match &expression.kind {
            Kind::List(items) if !is_in_format => {
                let mismatch = items.iter().skip(1).find_map(|item| {
                    let first = items.first()?;
                    self.type_mismatch(
                        &item.value,
                        self.element_type(&first.value, first.optional),
                        self.element_type(&item.value, item.optional),
                    )
                });
                self.issues.extend(mismatch);
            }
            Kind::Map(entries) if !is_in_format => {
                for MapEntry { key, value, optional } in entries.iter().skip(1) {
                    let Some(first) = entries.first() else {
                        continue;
                    };
                    let key_mismatch =
                        self.type_mismatch(key, self.type_of(&first.key), self.type_of(key));
                    let mismatch = self.type_mismatch(
                        value,
                        self.element_type(&first.value, first.optional),
                        self.element_type(value, *optional),
                    );
                    self.issues.extend(key_mismatch.into_iter().chain(mismatch));
                }
            }
            Kind::Call { target, function, arguments } => {
                self.check_call(expression.offset, target.as_deref(), function, arguments);
            }
            _ => {}
        }
        let is_in_format = is_in_format
            || matches!(&expression.kind, Kind::Call { function, .. } if function == "format");
        expression.kind.any_child(&mut |child| {
            self.visit(child, is_in_format);
            false
        });
    }

    fn type_mismatch(&self, expression: &Expr, first: &Type, actual: &Type) -> Option<Issue> {
        let message = || {
            format!(
                "expected type '{}' but found '{}'",
                unbound_to_dyn(first),
                unbound_to_dyn(actual)
            )
        };
        (!is_homogeneous(first, actual))
            .then(|| Issue { offset: expression.offset, message: message() })
    }

    fn check_call(
        &mut self,
        offset: usize,
        target: Option<&Expr>,
        function: &str,
        arguments: &[Expr],
    ) {
        let Some(argument) = arguments.first() else { return };
        let is_invalid = match (function, &argument.kind) {
            ("duration" | "timestamp", Kind::Literal(value)) => {
                convert::call(function, None, std::slice::from_ref(value))
                    .is_some_and(|result| result.is_err())
            }
            ("matches", Kind::Literal(Value::String(pattern))) => compile_regexp(pattern).is_err(),
            ("format", Kind::List(values)) => {
                if let Some(Kind::Literal(Value::String(template))) =
                    target.map(|target| &target.kind)
                {
                    let issue = self.check_format(offset, template, values);
                    self.issues.extend(issue);
                }
                false
            }
            _ => false,
        };
        if is_invalid {
            self.issues.push(Issue {
                offset: argument.offset,
                message: format!("invalid {function} argument"),
            });
        }
    }

    fn check_format(&self, offset: usize, template: &str, values: &[ListElement]) -> Option<Issue> {
        let mut remaining = values.iter();
        for parsed in text_format::clauses(template) {
            let Some(ListElement { value, .. }) = remaining.next() else {
                return Some(Issue {
                    offset,
                    message: format!("index {} out of range", values.len()),
                });
            };
            let clause = match parsed {
                Ok(clause) => clause,
                Err(error) => return Some(Issue { offset, message: error.to_string() }),
            };
            if let Some(invalid) = self.find_unformattable(clause.verb, value) {
                let message = text_format::unsupported_type_message(
                    clause.verb,
                    &self.type_of(invalid).name(),
                );
                return Some(Issue { offset: invalid.offset, message });
            }
        }
        let clause_count = values.len() - remaining.len();
        let message = || {
            format!(
                "too many arguments supplied to string.format (expected {clause_count}, got {})",
                values.len()
            )
        };
        (clause_count < values.len()).then(|| Issue { offset, message: message() })
    }

    /// Returns the subexpression of `value` that the clause cannot format, if any.
    fn find_unformattable<'e>(&self, verb: char, value: &'e Expr) -> Option<&'e Expr> {
        if !text_format::supports_type(verb, self.type_of(value)) {
            return Some(value);
        }
        match &value.kind {
            Kind::List(items) => {
                items.iter().find_map(|item| self.find_unformattable(verb, &item.value))
            }
            Kind::Map(entries) => entries.iter().find_map(|MapEntry { key, value, .. }| {
                self.find_unformattable(verb, key).or_else(|| self.find_unformattable(verb, value))
            }),
            _ => None,
        }
    }
}

//! Checks of literals: heterogeneous lists and maps, and strings that are invalid durations,
//! timestamps, regular expressions or format strings.

use super::{Parts, address, assignability::closed};
use crate::{
    ast::{Expr, Kind},
    error::Issue,
    functions::{convert, text_format},
    regular_expression::compile_expression,
    types::Type,
    value::Value,
};

/// Appends the literal errors in an expression to `issues`. `parts` holds the types of its
/// subexpressions.
pub fn check(expression: &Expr, parts: &Parts, issues: &mut Vec<Issue>) {
    Literals { parts, issues }.visit(expression, false);
}

struct Literals<'a> {
    parts: &'a Parts,
    issues: &'a mut Vec<Issue>,
}

/// Whether values of the two types may appear in the same list or map literal. An unbound type
/// matches any type.
fn agree(one: &Type, other: &Type) -> bool {
    match (one, other) {
        (Type::Parameter(_), _) | (_, Type::Parameter(_)) => true,
        (Type::List(one, _), Type::List(other, _))
        | (Type::Optional(one), Type::Optional(other)) => agree(one, other),
        (Type::Map(key, value), Type::Map(other_key, other_value)) => {
            agree(key, other_key) && agree(value, other_value)
        }
        (one, other) => one == other,
    }
}

impl<'a> Literals<'a> {
    fn type_of(&self, expression: &Expr) -> &'a Type {
        self.parts.get(&address(expression)).unwrap_or(&Type::Dyn)
    }

    fn element(&self, expression: &Expr, optional: bool) -> &'a Type {
        match self.type_of(expression) {
            Type::Optional(inner) if optional => inner,
            other => other,
        }
    }

    /// `is_shown` is true inside a call to `format`, which accepts heterogeneous literals.
    fn visit(&mut self, expression: &Expr, is_shown: bool) {
        match &expression.kind {
            Kind::List(items) if !is_shown => {
                let other = items.iter().skip(1).find_map(|(item, optional)| {
                    let (first, is_first_optional) = items.first()?;
                    self.other_type(
                        item,
                        self.element(first, *is_first_optional),
                        self.element(item, *optional),
                    )
                });
                self.issues.extend(other);
            }
            Kind::Map(entries) if !is_shown => {
                for (key, value, optional) in entries.iter().skip(1) {
                    let Some((first_key, first, is_first_optional)) = entries.first() else {
                        continue;
                    };
                    let other_key =
                        self.other_type(key, self.type_of(first_key), self.type_of(key));
                    let other = self.other_type(
                        value,
                        self.element(first, *is_first_optional),
                        self.element(value, *optional),
                    );
                    self.issues.extend(other_key.into_iter().chain(other));
                }
            }
            Kind::Call { target, function, arguments } => {
                self.call(expression.at, target.as_deref(), function, arguments)
            }
            _ => {}
        }
        let is_shown = is_shown
            || matches!(&expression.kind, Kind::Call { function, .. } if function == "format");
        expression.kind.any_part(&mut |part| {
            self.visit(part, is_shown);
            false
        });
    }

    fn other_type(&self, expression: &Expr, first: &Type, own: &Type) -> Option<Issue> {
        let message = || format!("expected type '{}' but found '{}'", closed(first), closed(own));
        (!agree(first, own)).then(|| Issue { at: expression.at, message: message() })
    }

    fn call(&mut self, at: usize, target: Option<&Expr>, function: &str, arguments: &[Expr]) {
        let Some(argument) = arguments.first() else { return };
        let is_wrong = match (function, &argument.kind) {
            ("duration" | "timestamp", Kind::Literal(value)) => {
                convert::call(function, None, std::slice::from_ref(value))
                    .is_some_and(|made| made.is_err())
            }
            ("matches", Kind::Literal(Value::String(pattern))) => {
                compile_expression(pattern).is_err()
            }
            ("format", Kind::List(values)) => {
                if let Some(Kind::Literal(Value::String(template))) =
                    target.map(|target| &target.kind)
                {
                    let wrong = self.template(at, template, values);
                    self.issues.extend(wrong);
                }
                false
            }
            _ => false,
        };
        if is_wrong {
            self.issues
                .push(Issue { at: argument.at, message: format!("invalid {function} argument") });
        }
    }

    fn template(&self, at: usize, template: &str, values: &[(Expr, bool)]) -> Option<Issue> {
        let mut left = values.iter();
        for place in text_format::clauses(template) {
            let Some((value, _)) = left.next() else {
                return Some(Issue { at, message: format!("index {} out of range", values.len()) });
            };
            let clause = match place {
                Ok(clause) => clause,
                Err(message) => return Some(Issue { at, message }),
            };
            if let Some(unfit) = self.unfit(clause.letter, value) {
                let message = text_format::refusal(clause.letter, &self.type_of(unfit).name());
                return Some(Issue { at: unfit.at, message });
            }
        }
        let seen = values.len() - left.len();
        let message = || {
            format!(
                "too many arguments supplied to string.format (expected {seen}, got {})",
                values.len()
            )
        };
        (seen < values.len()).then(|| Issue { at, message: message() })
    }

    /// Returns the subexpression of `value` that the clause cannot format, if any.
    fn unfit<'e>(&self, clause: char, value: &'e Expr) -> Option<&'e Expr> {
        if !text_format::supports_type(clause, self.type_of(value)) {
            return Some(value);
        }
        match &value.kind {
            Kind::List(items) => items.iter().find_map(|(item, _)| self.unfit(clause, item)),
            Kind::Map(entries) => entries.iter().find_map(|(key, value, _)| {
                self.unfit(clause, key).or_else(|| self.unfit(clause, value))
            }),
            _ => None,
        }
    }
}

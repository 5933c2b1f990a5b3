//! The evaluator: computes the value of an expression from its variables.
//!
//! Errors propagate as values until an operator needs the operand: `true || x` is true even if `x`
//! fails. Every step is charged to a [`Budget`].

mod accumulator;
mod expansion;

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    ast::{Comprehension, Expr, Kind, ListElement, MapEntry, ObjectField},
    check::{SumZeros, address},
    error::EvalError,
    functions, names, operators,
    parser::qualified_name,
    patterns::PatternCache,
    program::Variables,
    signatures, types,
    value::{Key, Value},
};
use accumulator::Accumulator;
use expansion::charge_size;

type Result = std::result::Result<Value, EvalError>;

/// A runtime cost budget, shared by one or more evaluations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    remaining: u64,
    spent: u64,
}

impl Budget {
    /// Kubernetes' cost limit for one expression.
    pub const PER_CALL: u64 = 1_000_000;
    /// Kubernetes' cost limit for all expressions evaluated on one object.
    pub const PER_OBJECT: u64 = 10_000_000;

    #[must_use]
    pub fn new(units: u64) -> Self {
        Self { remaining: units, spent: 0 }
    }

    #[must_use]
    pub fn spent(&self) -> u64 {
        self.spent
    }

    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.remaining == 0
    }

    /// Charges `units` to the budget.
    pub fn spend(&mut self, units: u64) -> std::result::Result<(), EvalError> {
        self.spent = self.spent.saturating_add(units);
        match self.remaining.checked_sub(units) {
            Some(remaining) => {
                self.remaining = remaining;
                Ok(())
            }
            None => {
                self.remaining = 0;
                Err(EvalError::CostExceeded)
            }
        }
    }
}

pub fn evaluate(
    expression: &Expr,
    zeros: &SumZeros,
    variables: &dyn Variables,
    budget: &mut Budget,
) -> Result {
    Evaluation { variables, zeros, scope: Vec::new(), patterns: PatternCache::default(), budget }
        .evaluate(expression)
}

struct Evaluation<'a> {
    variables: &'a dyn Variables,
    zeros: &'a SumZeros,
    scope: Vec<(String, Value)>,
    patterns: PatternCache,
    budget: &'a mut Budget,
}

fn no_such_key(key: &Value) -> EvalError {
    EvalError::new(format!("no such key: {key}"))
}

/// The error for a value that cannot be a list index.
fn invalid_index(index: &Value) -> EvalError {
    EvalError::new(match index {
        Value::Double(number) => format!("unsupported index value {number} in list"),
        other => format!("unsupported index type '{}' in list", other.type_name()),
    })
}

/// Whether an error aborts the evaluation. Other errors can still be absorbed by a logical
/// operator.
fn is_fatal(error: &EvalError) -> bool {
    *error == EvalError::CostExceeded
}

impl Evaluation<'_> {
    fn variable(&self, name: &str) -> Option<Result> {
        if let Some((_, value)) = self.scope.iter().rev().find(|(candidate, _)| candidate == name) {
            return Some(Ok(value.clone()));
        }
        let type_ = || types::is_name(name).then(|| Ok(Value::Type(Arc::from(name))));
        self.variables.get(name).or_else(type_)
    }

    /// Recurses up to 250 levels deep. Each kind of expression has its own function, to keep this
    /// stack frame small.
    fn evaluate(&mut self, expression: &Expr) -> Result {
        match &expression.kind {
            Kind::Literal(value) => Ok(value.clone()),
            Kind::Ident(name) => self.identifier(name),
            Kind::Select { operand, field, test, optional } => {
                self.select(expression, operand, field, *test, *optional)
            }
            Kind::Index { operand, index, optional } => self.index(operand, index, *optional),
            Kind::Call { target: Some(target), function, arguments } => {
                self.member(expression, target, function, arguments)
            }
            Kind::Call { target: None, function, arguments } => {
                self.call(expression, function, arguments)
            }
            Kind::List(items) => self.list(items),
            Kind::Map(entries) => self.map(entries),
            Kind::Object { fields, .. } => self.object(fields),
            Kind::Comprehension(comprehension) => self.comprehension(comprehension),
            Kind::Bind { name, value, body } => self.bind(name, value, body),
            Kind::OptionalMap { operand, name, body, flat } => {
                self.optional_map(operand, name, body, *flat)
            }
        }
    }

    fn identifier(&mut self, name: &str) -> Result {
        self.budget.spend(1)?;
        self.variable(name)
            .unwrap_or_else(|| Err(EvalError::new(format!("no such attribute(s): {name}"))))
    }

    fn list(&mut self, items: &[ListElement]) -> Result {
        let mut values = Vec::with_capacity(items.len());
        for ListElement { value: item, optional } in items {
            values.extend(self.element(item, *optional)?);
        }
        self.budget.spend(10)?;
        charge_size(Value::list(values), self.budget)
    }

    fn map(&mut self, entries: &[MapEntry]) -> Result {
        let mut values = BTreeMap::new();
        for MapEntry { key, value, optional } in entries {
            let key = self.evaluate(key)?;
            let key = key.as_key().ok_or_else(|| EvalError::new("unsupported key type"))?;
            // For a duplicate key, the last entry wins.
            match self.element(value, *optional)? {
                Some(value) => values.insert(key, value),
                None => values.remove(&key),
            };
        }
        self.budget.spend(30)?;
        charge_size(Value::map(values), self.budget)
    }

    fn object(&mut self, fields: &[ObjectField]) -> Result {
        let mut values = BTreeMap::new();
        for ObjectField { name, value, optional } in fields {
            if let Some(value) = self.element(value, *optional)? {
                values.insert(Key::string(&names::unescape(name)), value);
            }
        }
        self.budget.spend(40)?;
        charge_size(Value::map(values), self.budget)
    }

    fn bind(&mut self, name: &String, value: &Expr, body: &Expr) -> Result {
        let value = self.evaluate(value)?;
        self.scoped(&[(name, value)], body)
    }

    fn optional_map(&mut self, operand: &Expr, name: &String, body: &Expr, flat: bool) -> Result {
        match self.evaluate(operand)? {
            Value::Optional(None) => Ok(Value::Optional(None)),
            Value::Optional(Some(value)) => {
                let mapped = self.scoped(&[(name, *value)], body)?;
                charge_size(if flat { mapped } else { Value::some(mapped) }, self.budget)
            }
            _ => Err(EvalError::no_such_overload()),
        }
    }

    fn evaluate_all(&mut self, expressions: &[Expr]) -> std::result::Result<Vec<Value>, EvalError> {
        let mut values = Vec::with_capacity(expressions.len());
        for expression in expressions {
            values.push(self.evaluate(expression)?);
        }
        Ok(values)
    }

    /// Evaluates an element of a list, map or object literal. Returns `None` for an optional (`?x`)
    /// element that has no value.
    fn element(
        &mut self,
        expression: &Expr,
        optional: bool,
    ) -> std::result::Result<Option<Value>, EvalError> {
        let value = self.evaluate(expression)?;
        match (optional, value) {
            (false, value) => Ok(Some(value)),
            (true, Value::Optional(value)) => Ok(value.map(|value| *value)),
            (true, _) => Err(EvalError::no_such_overload()),
        }
    }

    fn scoped(&mut self, variables: &[(&String, Value)], body: &Expr) -> Result {
        let length = self.scope.len();
        self.scope.extend(variables.iter().map(|(name, value)| ((*name).clone(), value.clone())));
        let value = self.evaluate(body);
        self.scope.truncate(length);
        value
    }

    fn select(
        &mut self,
        expression: &Expr,
        operand: &Expr,
        field: &str,
        test: bool,
        optional: bool,
    ) -> Result {
        if let Some(value) = qualified_name(expression).and_then(|name| self.variable(&name)) {
            return value;
        }
        self.budget.spend(1)?;
        let (operand, optional) = match self.evaluate(operand)? {
            Value::Optional(None) if !test => return Ok(Value::Optional(None)),
            Value::Optional(None) => return Ok(Value::Bool(false)),
            Value::Optional(Some(value)) => (*value, true),
            value => (value, optional),
        };
        let host_entry;
        let found = match &operand {
            Value::Map(entries) => entries
                .get(&Key::string(field))
                .or_else(|| entries.get(&Key::string(&names::unescape(field)))),
            Value::HostValue(host) => {
                host_entry = host.entry(&Key::string(field));
                host_entry.as_ref()
            }
            Value::List(_) => {
                return Err(EvalError::new("unsupported index type 'string' in list"));
            }
            // On a type without fields, the field counts as missing.
            _ => None,
        };
        match (found, test, optional) {
            (found, true, _) => Ok(Value::Bool(found.is_some())),
            (found, false, true) => Ok(Value::Optional(found.cloned().map(Box::new))),
            (Some(value), false, false) => Ok(value.clone()),
            (None, false, false) => Err(EvalError::new(format!("no such key: {field}"))),
        }
    }

    fn index(&mut self, operand: &Expr, index: &Expr, optional: bool) -> Result {
        self.budget.spend(1)?;
        let operand = self.evaluate(operand)?;
        let index = self.evaluate(index)?;
        let (operand, optional) = match operand {
            Value::Optional(None) => return Ok(Value::Optional(None)),
            Value::Optional(Some(value)) => (*value, true),
            value => (value, optional),
        };
        let found = match &operand {
            Value::List(items) => {
                let Some(Key::Int(position)) = index.as_key() else {
                    return Err(invalid_index(&index));
                };
                let found = usize::try_from(position)
                    .ok()
                    .and_then(|position| items.get(position))
                    .cloned();
                found.ok_or_else(|| EvalError::new(format!("index out of bounds: {position}")))
            }
            Value::Map(entries) => {
                let found = index.as_key().and_then(|key| entries.get(&key)).cloned();
                found.ok_or_else(|| no_such_key(&index))
            }
            Value::HostValue(host) => {
                index.as_key().and_then(|key| host.entry(&key)).ok_or_else(|| no_such_key(&index))
            }
            _ => Err(no_such_key(&index)),
        };
        if optional { Ok(Value::Optional(found.ok().map(Box::new))) } else { found }
    }

    fn call(&mut self, expression: &Expr, function: &str, arguments: &[Expr]) -> Result {
        match (function, arguments) {
            ("_&&_", [left, right]) => return self.logical_operator(left, right, false),
            ("_||_", [left, right]) => return self.logical_operator(left, right, true),
            ("_?_:_", [condition, if_true, if_false]) => {
                return self.conditional(condition, if_true, if_false);
            }
            _ => {}
        }
        let values = self.evaluate_all(arguments)?;
        match values.as_slice() {
            [left, right] if function.starts_with(['_', '@']) => {
                self.binary_operator(function, left, right)
            }
            values => self.call_function(expression, function, None, values),
        }
    }

    /// Evaluates a call to a member function or a namespaced global function.
    fn member(
        &mut self,
        expression: &Expr,
        target: &Expr,
        function: &str,
        arguments: &[Expr],
    ) -> Result {
        if let Some(name) = qualified_name(target).map(|prefix| format!("{prefix}.{function}"))
            && signatures::is_global(&name)
        {
            let values = self.evaluate_all(arguments)?;
            return self.call_function(expression, &name, None, &values);
        }
        let target = self.evaluate(target)?;
        if let (Value::Optional(inner), "or" | "orValue", [other]) = (&target, function, arguments)
        {
            return match inner {
                Some(value) if function == "orValue" => Ok(value.as_ref().clone()),
                Some(_) => Ok(target),
                None => self.evaluate(other),
            };
        }
        let values = self.evaluate_all(arguments)?;
        self.call_function(expression, function, Some(&target), &values)
    }

    fn call_function(
        &mut self,
        expression: &Expr,
        function: &str,
        target: Option<&Value>,
        arguments: &[Value],
    ) -> Result {
        let value = functions::call(function, target, arguments, &mut self.patterns, self.budget)?;
        let zero = if matches!(value, Value::Int(0)) {
            self.zeros.get(&address(expression))
        } else {
            None
        };
        Ok(zero.cloned().unwrap_or(value))
    }

    fn conditional(&mut self, condition: &Expr, if_true: &Expr, if_false: &Expr) -> Result {
        match self.evaluate(condition)? {
            Value::Bool(true) => self.evaluate(if_true),
            Value::Bool(false) => self.evaluate(if_false),
            _ => Err(EvalError::no_such_overload()),
        }
    }

    fn binary_operator(&mut self, operator: &str, left: &Value, right: &Value) -> Result {
        self.budget.spend(1 + (left.size().min(right.size())) / 10)?;
        let order = || operators::compare(left, right).ok_or_else(EvalError::no_such_overload);
        match operator {
            "_==_" => Ok(Value::Bool(operators::equal(left, right))),
            "_!=_" => Ok(Value::Bool(!operators::equal(left, right))),
            "_<_" => Ok(Value::Bool(order()?.is_lt())),
            "_<=_" => Ok(Value::Bool(order()?.is_le())),
            "_>_" => Ok(Value::Bool(order()?.is_gt())),
            "_>=_" => Ok(Value::Bool(order()?.is_ge())),
            "_+_" => {
                self.budget.spend((left.size() + right.size()) / 10)?;
                charge_size(operators::add(left, right)?, self.budget)
            }
            "_-_" => operators::subtract(left, right),
            "_*_" => operators::multiply(left, right),
            "_/_" => operators::divide(left, right),
            "_%_" => operators::remainder(left, right),
            "@in" => {
                self.budget.spend(if matches!(right, Value::List(_)) {
                    right.size()
                } else {
                    1
                })?;
                operators::contains(left, right)
            }
            _ => Err(EvalError::no_such_overload()),
        }
    }

    /// Evaluates `&&` or `||`. An operand that determines the result suppresses an error in the
    /// other.
    fn logical_operator(&mut self, left: &Expr, right: &Expr, short_circuit: bool) -> Result {
        self.budget.spend(1)?;
        let first = self.evaluate(left);
        match first {
            Ok(Value::Bool(value)) if value == short_circuit => {
                return Ok(Value::Bool(short_circuit));
            }
            Err(error) if is_fatal(&error) => return Err(error),
            _ => {}
        }
        let second = self.evaluate(right);
        match (first, second) {
            (_, Ok(Value::Bool(value))) if value == short_circuit => Ok(Value::Bool(short_circuit)),
            (_, Err(error)) if is_fatal(&error) => Err(error),
            (Ok(Value::Bool(_)), Ok(Value::Bool(_))) => Ok(Value::Bool(!short_circuit)),
            (Err(error), _) | (_, Err(error)) => Err(error),
            _ => Err(EvalError::no_such_overload()),
        }
    }

    fn comprehension(&mut self, comprehension: &Comprehension) -> Result {
        let range = self.evaluate(&comprehension.range)?;
        // Iterate lazily, because cost is charged per item and the loop may exit at the first one.
        let items: Box<dyn Iterator<Item = (Value, Value)>> = match &range {
            Value::List(items) => Box::new(
                items
                    .iter()
                    .enumerate()
                    .map(|(position, item)| (Value::Int(position as i64), item.clone())),
            ),
            Value::Map(entries) => {
                Box::new(entries.iter().map(|(key, value)| (key.to_value(), value.clone())))
            }
            _ => return Err(EvalError::no_such_overload()),
        };
        let is_map = matches!(range, Value::Map(_));
        let mut accumulator = Accumulator::new(comprehension.kind);
        for (key, item) in items {
            self.budget.spend(2)?;
            let element = if is_map { key.clone() } else { item.clone() };
            let variables = match &comprehension.second {
                Some(second) => vec![(&comprehension.first, key.clone()), (second, item)],
                None => vec![(&comprehension.first, element.clone())],
            };
            if let Some(filter) = &comprehension.filter {
                match self.scoped(&variables, filter)? {
                    Value::Bool(true) => {}
                    Value::Bool(false) => continue,
                    _ => return Err(EvalError::no_such_overload()),
                }
            }
            let body = self.scoped(&variables, &comprehension.body);
            if body.as_ref().is_err_and(is_fatal) {
                return body;
            }
            if accumulator.add(key, element, body)? {
                break;
            }
        }
        charge_size(accumulator.finish()?, self.budget)
    }
}

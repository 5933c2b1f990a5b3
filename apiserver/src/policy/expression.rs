//! Evaluates a policy's CEL expressions. Its `variables` are evaluated lazily, on first use.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use anyhow::anyhow;
use kontiki_cel::{Budget, EvalError, Value as CelValue, Variables};
use serde_json::Value;

use crate::webhook::conditions;

/// Maximum depth of references between variables.
const DEPTH_MAX: usize = 50;

/// The CEL variables of a request, plus a policy's `params` and `variables`.
pub struct Scope<'a> {
    base: &'a BTreeMap<String, CelValue>,
    params: CelValue,
    expressions: BTreeMap<String, &'a str>,
    evaluated: RefCell<BTreeMap<String, Result<CelValue, EvalError>>>,
    depth: Cell<usize>,
    /// Cost of evaluated variables that has not been charged to an expression's budget yet.
    uncharged_cost: Cell<u64>,
}

impl<'a> Scope<'a> {
    #[must_use]
    pub fn new(base: &'a BTreeMap<String, CelValue>, policy: &'a Value, params: &Value) -> Self {
        let variables = policy["spec"]["variables"].as_array().into_iter().flatten();
        let expression = |variable: &'a Value| {
            let name = format!("variables.{}", variable["name"].as_str().unwrap_or_default());
            (name, variable["expression"].as_str().unwrap_or_default())
        };
        Self {
            base,
            params: conditions::dynamic(params),
            expressions: variables.map(expression).collect(),
            evaluated: RefCell::default(),
            depth: Cell::new(0),
            uncharged_cost: Cell::new(0),
        }
    }

    /// Evaluates an expression. `budget` is charged for the expression and for any variables that
    /// it evaluates for the first time.
    ///
    /// # Errors
    /// Evaluation fails or exceeds the budget. Messages match Kubernetes.
    pub fn evaluate(&self, source: &str, budget: &mut Budget) -> anyhow::Result<CelValue> {
        let value = conditions::evaluate(source, self, budget);
        budget.spend(self.uncharged_cost.take()).map_err(|_| anyhow!(conditions::OUT_OF_BUDGET))?;
        value
    }
}

impl Variables for Scope<'_> {
    fn get(&self, name: &str) -> Option<Result<CelValue, EvalError>> {
        if name == "params" {
            return Some(Ok(self.params.clone()));
        }
        let Some(source) = self.expressions.get(name) else {
            return self.base.get(name).cloned().map(Ok);
        };
        if let Some(evaluated) = self.evaluated.borrow().get(name) {
            return Some(evaluated.clone());
        }
        if self.depth.get() >= DEPTH_MAX {
            return Some(Err(EvalError::new(format!("{name} refers to itself"))));
        }
        self.depth.set(self.depth.get() + 1);
        // Each variable gets its own per-expression cost limit, independent of the expression that
        // first uses it.
        let mut variable_budget = Budget::new(Budget::PER_CALL);
        let short_name = name.trim_start_matches("variables.");
        let value = match conditions::compile(source) {
            Ok(program) => program.evaluate(self, &mut variable_budget).map_err(|error| {
                EvalError::new(format!(
                    "composited variable {short_name:?} fails to evaluate: {error}"
                ))
            }),
            Err(issues) => Err(EvalError::new(format!(
                "composited variable {short_name:?} fails to compile: {issues}"
            ))),
        };
        self.uncharged_cost.set(self.uncharged_cost.get().saturating_add(variable_budget.spent()));
        self.depth.set(self.depth.get() - 1);
        self.evaluated.borrow_mut().insert(name.to_owned(), value.clone());
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn variables_are_evaluated_when_they_are_used() {
        let policy = json!({"spec": {"variables": [
            {"name": "replicas", "expression": "object.spec.replicas"},
            {"name": "odd", "expression": "variables.replicas % 2 == 1"},
            {"name": "broken", "expression": "object.none"},
            {"name": "loop", "expression": "variables.loop"}]}});
        let base = BTreeMap::from([(
            "object".to_owned(),
            conditions::dynamic(&json!({"spec": {"replicas": 3}})),
        )]);
        let scope = Scope::new(&base, &policy, &json!({"max": 5}));
        let evaluate = |source: &str| {
            scope
                .evaluate(source, &mut Budget::new(1_000_000))
                .map(|value| value.to_string())
                .map_err(|error| format!("{error:#}"))
        };
        assert_eq!(evaluate("variables.odd && variables.replicas < params.max"), Ok("true".into()));
        assert_eq!(
            evaluate("variables.broken"),
            Err("expression 'variables.broken' resulted in error: composited variable \"broken\" \
                 fails to evaluate: no such key: none"
                .into())
        );
        assert!(evaluate("variables.loop").is_err_and(|error| error.contains("refers to itself")));
    }

    #[test]
    fn each_variable_gets_its_own_per_expression_cost_limit() {
        let variable = |name: &str| {
            json!({
                "name": name,
                "expression": "sets.intersects(params.ones, params.twos)",
            })
        };
        let policy = json!({"spec": {"variables": [variable("a"), variable("b")]}});
        let base = BTreeMap::new();
        let mut budget = Budget::new(Budget::PER_OBJECT);
        let scope =
            Scope::new(&base, &policy, &json!({"ones": vec![1; 850], "twos": vec![2; 850]}));
        let value = scope
            .evaluate("variables.a || variables.b", &mut budget)
            .map(|value| value.to_string());
        assert_eq!(value.ok().as_deref(), Some("false"));
        assert!(
            budget.spent() > Budget::PER_CALL,
            "variable costs are charged to the referencing expression's budget"
        );
    }
}

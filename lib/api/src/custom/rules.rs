//! `x-kubernetes-validations`: CEL validation rules at any level of a schema.
//!
//! A schema is compiled once into [`Rules`]. Validating an object against them, together with the
//! object that it replaces, returns a [`FieldError`] for each rule that fails. All rules of an
//! object share one cost budget.
//!
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#validation-rules>

mod compile;

use std::{collections::BTreeMap, sync::Arc};

use kontiki_cel::{Budget, EvalError, Type, TypeTable, Value as CelValue, from_json};
use serde_json::Value;

use super::{lists::OldItems, schema::Rule};
use crate::{cel::sanitize_message, field::FieldError};
use compile::{CompiledRule, Node};
pub use compile::{compile, environment};

/// Compiled rules of a schema and of everything below it.
#[derive(Clone)]
pub struct Rules {
    types: Arc<TypeTable>,
    root: Node,
}

impl std::fmt::Debug for Rules {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Rules")
    }
}

impl Rules {
    /// Returns an error for each rule that fails.
    #[must_use]
    pub fn validate(&self, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        self.validate_with_budget(object, old, &mut Budget::new(Budget::PER_OBJECT))
    }

    /// Like `validate`, but with a shared cost budget.
    pub fn validate_with_budget(
        &self,
        object: &Value,
        old: Option<&Value>,
        budget: &mut Budget,
    ) -> Vec<FieldError> {
        let mut validator = Validator { types: &self.types, budget, errors: Vec::new() };
        // An exhausted budget is already recorded in `errors`.
        let _ = validator.validate_node(
            &self.root,
            object,
            OldValue { value: old, ancestor: None },
            "",
        );
        validator.errors
    }
}

struct Validator<'a> {
    types: &'a TypeTable,
    budget: &'a mut Budget,
    errors: Vec<FieldError>,
}

/// The cost budget is exhausted.
struct BudgetExhausted;

/// The correlated old value, for transition rules and ratcheting.
#[derive(Clone, Copy)]
struct OldValue<'a> {
    value: Option<&'a Value>,
    /// The new and old values of the nearest ancestor that has an old value.
    ancestor: Option<(&'a Value, &'a Value)>,
}

impl<'a> OldValue<'a> {
    /// Descends into a child of `outer`. `value` is the child's old value.
    fn child(self, outer: &'a Value, value: Option<&'a Value>) -> Self {
        Self { value, ancestor: self.value.map(|old| (outer, old)).or(self.ancestor) }
    }

    /// Whether the value is unchanged, so that the failure of a non-transition rule is ratcheted.
    fn is_unchanged(self, value: &Value) -> bool {
        self.value.map(|old| (value, old)).or(self.ancestor).is_some_and(|(new, old)| new == old)
    }
}

impl Validator<'_> {
    fn validate_node<'v>(
        &mut self,
        node: &Node,
        value: &'v Value,
        old_value: OldValue<'v>,
        path: &str,
    ) -> Result<(), BudgetExhausted> {
        let Some(type_) = &node.type_ else { return Ok(()) };
        if !node.rules.is_empty() && !value.is_null() {
            let variables = self.variables(type_, value, old_value.value);
            for compiled in &node.rules {
                self.evaluate_rule(node, compiled, &variables, (value, old_value), path)?;
            }
        }
        match value {
            Value::Object(map) => {
                for (name, member) in map {
                    let inner = node.properties.get(name).map(|inner| (inner, true));
                    let inner =
                        inner.or_else(|| node.additional.as_deref().map(|inner| (inner, false)));
                    let Some((inner, is_property)) = inner else { continue };
                    let old =
                        old_value.value.and_then(|old| old.get(name)).filter(|old| !old.is_null());
                    let path = match (is_property, path.is_empty()) {
                        (true, true) => name.clone(),
                        (true, false) => format!("{path}.{name}"),
                        (false, _) => format!("{path}[{name}]"),
                    };
                    self.validate_node(inner, member, old_value.child(value, old), &path)?;
                }
            }
            Value::Array(items) => {
                let Some(inner) = &node.items else { return Ok(()) };
                let old_items = old_value
                    .value
                    .filter(|_| node.is_list_map)
                    .map(|old| OldItems::new(old, &node.list_keys));
                for (index, item) in items.iter().enumerate() {
                    let old = old_items.as_ref().and_then(|old_items| old_items.find(item));
                    self.validate_node(
                        inner,
                        item,
                        old_value.child(value, old),
                        &format!("{path}[{index}]"),
                    )?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn variables(
        &self,
        type_: &Type,
        value: &Value,
        old: Option<&Value>,
    ) -> BTreeMap<String, CelValue> {
        let mut variables =
            BTreeMap::from([("self".to_owned(), from_json(value, type_, self.types))]);
        if let Some(old) = old {
            variables.insert("oldSelf".to_owned(), from_json(old, type_, self.types));
        }
        variables
    }

    fn evaluate_rule(
        &mut self,
        node: &Node,
        compiled: &CompiledRule,
        variables: &BTreeMap<String, CelValue>,
        (value, old_value): (&Value, OldValue<'_>),
        path: &str,
    ) -> Result<(), BudgetExhausted> {
        let rule = &compiled.rule;
        let optional = rule.optional_old_self == Some(true);
        if compiled.is_transition && old_value.value.is_none() && !optional {
            return Ok(());
        }
        let mut variables = variables.clone();
        if optional {
            let old = variables.remove("oldSelf").map(Box::new);
            variables.insert("oldSelf".to_owned(), CelValue::Optional(old));
        }
        if self.budget.is_exhausted() {
            self.push_error(
                node,
                path,
                "validation failed due to running out of cost budget, no further validation rules \
                 will be run"
                    .into(),
            );
            return Err(BudgetExhausted);
        }
        let mut budget = Budget::new(Budget::PER_CALL);
        let result = compiled.program.evaluate(&variables, &mut budget);
        let spent = self.budget.spend(budget.spent());
        match result {
            Ok(CelValue::Bool(true)) => {}
            Ok(_) if !compiled.is_transition && old_value.is_unchanged(value) => {}
            Ok(_) => self.report_failure(node, compiled, &variables, value, path),
            Err(EvalError::CostExceeded) => {
                let shown = describe_rule(rule);
                self.push_error(
                    node,
                    path,
                    format!(
                        "'operation cancelled: actual cost limit exceeded': no further validation \
                         rules will be run due to call cost exceeds limit for rule: {shown}"
                    ),
                );
                return Err(BudgetExhausted);
            }
            Err(error) if error == EvalError::no_such_overload() => {
                let shown = describe_rule(rule);
                self.push_error(
                    node,
                    path,
                    format!(
                        "'{error}': call arguments did not match a supported operator, function \
                         or macro signature for rule: {shown}"
                    ),
                );
            }
            Err(error) => self.push_error(
                node,
                path,
                format!("{error} evaluating rule: {}", describe_rule(rule)),
            ),
        }
        if spent.is_err() {
            self.push_error(
                node,
                path,
                "validation failed due to running out of cost budget, no further validation rules \
                 will be run"
                    .into(),
            );
            return Err(BudgetExhausted);
        }
        Ok(())
    }

    fn push_error(&mut self, node: &Node, path: &str, detail: String) {
        let path = if path.is_empty() { "<nil>" } else { path };
        self.errors.push(FieldError::invalid(
            path,
            &Value::from(node.schema_type.as_str()),
            detail,
        ));
    }

    fn report_failure(
        &mut self,
        node: &Node,
        compiled: &CompiledRule,
        variables: &BTreeMap<String, CelValue>,
        value: &Value,
        path: &str,
    ) {
        let rule = &compiled.rule;
        let computed_message = compiled.message.as_ref().and_then(|program| {
            let mut budget = Budget::new(Budget::PER_CALL);
            let value = program.evaluate(variables, &mut budget);
            // The next rule reports an exhausted budget.
            let _ = self.budget.spend(budget.spent());
            let value = value.ok()?;
            sanitize_message(value.as_str()?)
        });
        let detail = match (computed_message, rule.message.trim()) {
            (Some(computed_message), _) => computed_message,
            (None, "") => format!("failed rule: {}", rule.rule.trim()),
            (None, message) => message.to_owned(),
        };
        let path = match (path, rule.field_path.as_str()) {
            ("", "") => "<nil>".to_owned(),
            (path, "") => path.to_owned(),
            ("", field) => field.trim_start_matches('.').to_owned(),
            (path, field) if field.starts_with('[') => format!("{path}{field}"),
            (path, field) => format!("{path}.{}", field.trim_start_matches('.')),
        };
        let error = match rule.reason.as_str() {
            "FieldValueForbidden" => FieldError::forbidden(path, detail),
            "FieldValueRequired" => FieldError::required(path, detail),
            "FieldValueDuplicate" => FieldError::duplicate(path, value),
            _ => FieldError::invalid(path, value, detail),
        };
        // Omit objects and arrays from the error, since they may be large.
        let is_large = matches!(node.schema_type.as_str(), "object" | "array");
        self.errors.push(if is_large {
            FieldError { value: String::new(), ..error }
        } else {
            error
        });
    }
}

fn describe_rule(rule: &Rule) -> String {
    if rule.message.trim().is_empty() {
        rule.rule.trim().to_owned()
    } else {
        rule.message.trim().to_owned()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::custom::schema::Schema;
    use serde_json::json;

    fn rules(spec: Value) -> (Option<Rules>, Vec<String>) {
        let schema = Schema::parse(&json!({"type": "object", "properties": {"spec": spec}}));
        let (rules, errors) = compile(&schema, "s");
        (rules, errors.iter().map(ToString::to_string).collect())
    }

    fn check(spec: Value, object: Value, old: Option<Value>, expected: &[&str]) {
        let (rules, errors) = rules(spec);
        assert_eq!(errors, Vec::<String>::new());
        let old = old.map(|old| json!({ "spec": old }));
        let errors = rules.unwrap().validate(&json!({ "spec": object }), old.as_ref());
        assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn failed_rules_use_kubernetes_messages() {
        let spec = json!({
            "type": "object",
            "properties": {"x": {"type": "integer"}, "y": {"type": "integer"}},
            "x-kubernetes-validations": [{"rule": "self.x + self.y > 0"}],
        });
        check(spec.clone(), json!({"x": 1, "y": 0}), None, &[]);
        check(
            spec,
            json!({"x": 0, "y": 0}),
            None,
            &["spec: Invalid value: failed rule: self.x + self.y > 0"],
        );
        let spec = json!({
            "type": "object",
            "properties": {"x": {"type": "integer"}},
            "x-kubernetes-validations": [{
                "rule": "self.x > 5",
                "message": "too small",
                "messageExpression": "'x is ' + string(self.x)",
                "fieldPath": ".x",
                "reason": "FieldValueForbidden",
            }],
        });
        check(spec, json!({"x": 1}), None, &["spec.x: Forbidden: x is 1"]);
    }

    #[test]
    fn null_field_is_treated_as_absent() {
        let spec = json!({
            "type": "object",
            "properties": {
                "x": {"type": "integer", "nullable": true},
                "m": {
                    "type": "object",
                    "additionalProperties": {"type": "string", "nullable": true},
                },
            },
            "x-kubernetes-validations": [
                {"rule": "!has(self.x) || self.x > 5"},
                {"rule": "'k' in self.m"},
            ],
        });
        check(spec, json!({"x": null, "m": {"k": null}}), None, &[]);
    }

    #[test]
    fn transition_rules_need_old_value_unless_optional_old_self() {
        let spec = json!({
            "type": "object",
            "properties": {
                "x": {"type": "integer", "x-kubernetes-validations": [{"rule": "self >= oldSelf"}]},
                "l": {
                    "type": "array",
                    "x-kubernetes-list-type": "map",
                    "x-kubernetes-list-map-keys": ["k"],
                    "items": {
                        "type": "object",
                        "properties": {"k": {"type": "string"}, "v": {"type": "string"}},
                        "x-kubernetes-validations": [{
                            "rule": "self.v == oldSelf.v",
                            "message": "immutable",
                        }],
                    },
                },
            },
        });
        check(spec.clone(), json!({"x": 1}), None, &[]);
        check(
            spec.clone(),
            json!({"x": 1}),
            Some(json!({"x": 2})),
            &["spec.x: Invalid value: 1: failed rule: self >= oldSelf"],
        );
        check(
            spec,
            json!({"l": [{"k": "new", "v": "1"}, {"k": "a", "v": "2"}]}),
            Some(json!({"l": [{"k": "a", "v": "1"}]})),
            &["spec.l[1]: Invalid value: immutable"],
        );
        let spec = json!({
            "type": "string",
            "x-kubernetes-validations": [{
                "rule": "oldSelf.hasValue() || self == 'a'",
                "optionalOldSelf": true,
            }],
        });
        check(spec.clone(), json!("b"), Some(json!("a")), &[]);
        check(
            spec,
            json!("b"),
            None,
            &["spec: Invalid value: \"b\": failed rule: oldSelf.hasValue() || self == 'a'"],
        );
    }

    #[test]
    fn set_and_map_lists_ignore_item_order() {
        let list = |kind: &str, item: Value, rule: &str| {
            json!({
                "type": "array",
                "x-kubernetes-list-type": kind,
                "x-kubernetes-list-map-keys": ["k"],
                "items": item,
                "x-kubernetes-validations": [{"rule": rule, "message": "no"}],
            })
        };
        let text = json!({"type": "string"});
        let entry = json!({"type": "object", "properties": {"k": text, "v": text}});
        let zones = list("set", text.clone(), "self == oldSelf");
        check(zones.clone(), json!(["b", "a"]), Some(json!(["a", "b"])), &[]);
        check(zones, json!(["a", "c"]), Some(json!(["a", "b"])), &["spec: Invalid value: no"]);
        let kept = list("atomic", text.clone(), "self == oldSelf");
        check(kept, json!(["b", "a"]), Some(json!(["a", "b"])), &["spec: Invalid value: no"]);
        let ports = list("map", entry.clone(), "self == oldSelf");
        let a = json!({"k": "a", "v": "1"});
        let b = json!({"k": "b", "v": "1"});
        let c = json!({"k": "b", "v": "2"});
        check(ports.clone(), json!([b, a]), Some(json!([a, b])), &[]);
        check(ports, json!([c, a]), Some(json!([a, b])), &["spec: Invalid value: no"]);
        check(list("set", text, "(self + ['a', 'b']).size() == 2"), json!(["a"]), None, &[]);
        check(
            list("map", entry, "(self + self).size() == 1 && (self + self)[0].v == '1'"),
            json!([a]),
            None,
            &[],
        );
    }

    #[test]
    fn date_and_duration_formats_map_to_cel_types() {
        let spec = json!({
            "type": "object",
            "properties": {
                "until": {"type": "string", "format": "date"},
                "wait": {"type": "string", "format": "duration"},
            },
            "x-kubernetes-validations": [{
                "rule": "self.until.getFullYear() > 2025 && self.wait > duration('71h')",
            }],
        });
        check(spec, json!({"until": "2026-01-02", "wait": "3 days"}), None, &[]);
    }

    #[test]
    fn invalid_rules_fail_compilation() {
        let (_, errors) = rules(json!({
            "type": "object",
            "properties": {"x": {"type": "integer"}},
            "x-kubernetes-validations": [
                {"rule": "self.z == 100"},
                {"rule": "self.x"},
                {"rule": "self = 42"},
            ],
        }));
        assert!(errors[0].contains("undefined field 'z'"), "{errors:?}");
        assert!(errors[1].contains("cel expression must evaluate to a bool"), "{errors:?}");
        assert!(errors[2].contains("Syntax error"), "{errors:?}");
        assert!(
            errors[0]
                .starts_with("s.properties[spec].x-kubernetes-validations[0].rule: Invalid value"),
            "{errors:?}"
        );
    }

    #[test]
    fn rules_are_type_checked_against_schema() {
        let error = |schema: Value, rule: &str| {
            let (_, errors) = rules(json!({
                "type": "object",
                "properties": {"x": schema},
                "x-kubernetes-validations": [{"rule": rule}],
            }));
            errors.first().cloned().unwrap_or_default()
        };
        let any = json!({"x-kubernetes-int-or-string": true});
        let unknown = json!({"x-kubernetes-preserve-unknown-fields": true});
        let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        assert_eq!(error(any.clone(), "self.x == 1"), "");
        for (schema, rule, expected) in [
            (any, "self.x", "cel expression must evaluate to a bool"),
            (unknown, "has(self.x)", "undefined field 'x'"),
            (open.clone(), "self.x.y == 1", "undefined field 'y'"),
            (
                open,
                "self.x.size() > 0",
                "found no matching overload for 'size' applied to 'self.spec.x.()'",
            ),
            (
                json!({"type": "integer"}),
                "self.x in [1, 'a']",
                "expected type 'int' but found 'string'",
            ),
            (
                json!({"type": "integer"}),
                "self.x == 1.0",
                "found no matching overload for '_==_' applied to '(int, double)'",
            ),
            (json!({"type": "string"}), "self.x.matches('(')", "invalid matches argument"),
            (
                json!({"type": "string"}),
                "duration(self.x) < duration('1 hour')",
                "invalid duration argument",
            ),
            (
                json!({"type": "string"}),
                "'%d'.format([self.x]) == ''",
                "decimal clause can only be used on integers, was given string",
            ),
        ] {
            let found = error(schema, rule);
            assert!(found.contains(expected), "{rule}: {found}");
        }
        let undeclared = json!({
            "x-kubernetes-preserve-unknown-fields": true,
            "x-kubernetes-validations": [{"rule": "true"}],
        });
        assert!(
            rules(undeclared).1[0]
                .contains("unable to convert structural schema to CEL declarations")
        );
    }

    #[test]
    fn old_self_is_rejected_in_uncorrelatable_schema() {
        let (_, errors) = rules(json!({
            "type": "array",
            "items": {
                "type": "object",
                "properties": {
                    "x": {
                        "type": "integer",
                        "x-kubernetes-validations": [
                            {"rule": "self >= oldSelf"},
                            {"rule": "self > 0"},
                        ],
                    },
                },
            },
        }));
        let inner =
            json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self == oldSelf"}]});
        let atomic = json!({
            "type": "object",
            "x-kubernetes-map-type": "atomic",
            "properties": {"x": inner},
        });
        check(
            atomic,
            json!({"x": 1}),
            Some(json!({"x": 2})),
            &["spec.x: Invalid value: 1: failed rule: self == oldSelf"],
        );
        let at = "s.properties[spec].items.properties[x].x-kubernetes-validations[0].rule";
        let reason = "oldSelf cannot be used on the uncorrelatable portion of the schema within \
                   s.properties[spec]";
        assert_eq!(errors, [format!("{at}: Invalid value: \"self >= oldSelf\": {reason}")]);
    }
}

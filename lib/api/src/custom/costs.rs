//! Cost limits for the CEL validation rules of a schema. kube-apiserver rejects a CRD whose rules
//! could be too expensive.
//!
//! Returns a [`FieldError`] for each rule whose estimated cost is over the limit, and one if the
//! total is. Sizes are derived from `maxItems`, `maxProperties` and `maxLength`, or from the
//! maximum request size where those are missing.
//!
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#resource-use-by-validation-functions>

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use kontiki_cel::{DeclaredSize, Program, Type, TypeTable, VariableSizes, escape};
use serde_json::Value;

use super::{
    declare::declare,
    rules,
    schema::{Additional, Schema},
};
use crate::field::FieldError;

/// Cost limits per rule and per schema.
const RULE_COST_MAX: u64 = 10_000_000;
const SCHEMA_COST_MAX: u64 = 100_000_000;
/// The maximum request size.
const REQUEST_BYTES_MAX: u64 = 3 << 20;
/// Maximum number of the most expensive rules reported when the total exceeds the limit.
const REPORTED_MAX: usize = 4;
const CONTRIBUTED_TO_TOTAL: &str =
    "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
const ADVICE: &str = "(try simplifying the rule, or adding maxItems, maxProperties, and maxLength \
                      where arrays, maps, and strings are declared)";

/// Returns errors for the rules that exceed the cost limits. The schema must be structural, and its
/// rules must compile.
#[must_use]
pub fn check(schema: &Schema, path: &str) -> Vec<FieldError> {
    let Some(SizeBounds { extent, .. }) = size_bounds(schema, true) else { return Vec::new() };
    let mut types = TypeTable::default();
    declare(schema, "self", true, &mut types);
    let mut estimator = Estimator { types: Arc::new(types), estimates: Vec::new() };
    estimator.estimate_node(schema, "self", path, Some(1), &extent);
    check_limits(estimator.estimates, path)
}

/// The estimated cost of one expression.
struct Estimate {
    cost: u64,
    path: String,
    /// The start of the error message.
    description: &'static str,
}

fn check_limits(mut estimates: Vec<Estimate>, path: &str) -> Vec<FieldError> {
    let mut errors: Vec<FieldError> = estimates
        .iter()
        .filter(|estimate| estimate.cost > RULE_COST_MAX)
        .map(|Estimate { cost, path, description }| {
            FieldError::forbidden(path, budget_exceeded_message(description, *cost, RULE_COST_MAX))
        })
        .collect();
    let total = estimates.iter().fold(0_u64, |sum, estimate| sum.saturating_add(estimate.cost));
    if total > SCHEMA_COST_MAX {
        estimates.sort_by_key(|estimate| Reverse(estimate.cost));
        let contributors = estimates
            .iter()
            .filter(|estimate| estimate.cost >= SCHEMA_COST_MAX / 100)
            .take(REPORTED_MAX);
        errors.extend(
            contributors
                .map(|estimate| FieldError::forbidden(&estimate.path, CONTRIBUTED_TO_TOTAL)),
        );
        let total_description =
            "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        errors.push(FieldError::forbidden(
            path,
            budget_exceeded_message(total_description, total, SCHEMA_COST_MAX),
        ));
    }
    errors
}

#[allow(clippy::cast_precision_loss, reason = "a factor for people")]
fn budget_exceeded_message(description: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100x".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}x"),
        factor => format!("{factor:.1}x"),
    };
    format!("{description} exceeds budget by factor of {factor} {ADVICE}")
}

struct Estimator {
    types: Arc<TypeTable>,
    estimates: Vec<Estimate>,
}

impl Estimator {
    /// `cardinality` is the node's maximum cardinality in an object; `None` if only the request
    /// size bounds it.
    fn estimate_node(
        &mut self,
        schema: &Schema,
        name: &str,
        path: &str,
        cardinality: Option<u64>,
        extent: &DeclaredSize,
    ) {
        if !schema.rules.is_empty()
            && let Some(type_) = declare(
                schema,
                name,
                name == "self" || schema.embedded_resource,
                &mut TypeTable::default(),
            )
        {
            self.estimate_rules(
                schema,
                &type_,
                path,
                cardinality.unwrap_or_else(|| REQUEST_BYTES_MAX / (min_json_bytes(schema) + 1)),
                extent,
            );
        }
        let cardinality = cardinality
            .zip(cardinality_factor(schema))
            .map(|(cardinality, factor)| cardinality.saturating_mul(factor));
        for (property, field) in &schema.properties {
            let name = format!("{name}.{property}");
            let path = format!("{path}.properties[{property}]");
            match escape(property).and_then(|escaped| extent.fields.get(&escaped)) {
                Some(inner) => self.estimate_node(field, &name, &path, cardinality, inner),
                // A property that its parent's rules cannot access may still have its own rules.
                None => {
                    if let Some(SizeBounds { extent: inner, .. }) =
                        size_bounds(field, field.embedded_resource)
                    {
                        self.estimate_node(field, &name, &path, cardinality, &inner);
                    }
                }
            }
        }
        let Some(inner) = &extent.items else { return };
        if let Additional::Schema(values) = &schema.additional {
            self.estimate_node(
                values,
                &format!("{name}.@values"),
                &format!("{path}.additionalProperties"),
                cardinality,
                inner,
            );
        }
        if let Some(items) = &schema.items {
            self.estimate_node(
                items,
                &format!("{name}.@items"),
                &format!("{path}.items"),
                cardinality,
                inner,
            );
        }
    }

    /// Estimates the costs of a node's rules, for a cardinality of `cardinality`.
    fn estimate_rules(
        &mut self,
        schema: &Schema,
        type_: &Type,
        path: &str,
        cardinality: u64,
        extent: &DeclaredSize,
    ) {
        for (index, rule) in schema.rules.iter().enumerate() {
            let environment = rules::environment(rule, type_, &self.types);
            let cost = |source: &str| {
                Program::compile(source, &environment)
                    .map_or(0, |program| program.cost(&environment, VariableSizes::Uniform(extent)))
            };
            let path = format!("{path}.x-kubernetes-validations[{index}]");
            self.estimates.push(Estimate {
                cost: cost(&rule.rule).saturating_mul(cardinality),
                path: format!("{path}.rule"),
                description: "estimated rule cost",
            });
            if !rule.message_expression.is_empty() {
                self.estimates.push(Estimate {
                    cost: cost(&rule.message_expression),
                    path: format!("{path}.messageExpression"),
                    description: "estimated messageExpression cost",
                });
            }
        }
    }
}

/// The factor by which a node multiplies its children's cardinality; `None` if unbounded.
fn cardinality_factor(schema: &Schema) -> Option<u64> {
    match schema.type_.as_str() {
        "object" if !matches!(schema.additional, Additional::Unset) => {
            schema.constraints.max_properties
        }
        "array" => schema.constraints.max_items,
        _ => Some(1),
    }
}

fn min_json_bytes(schema: &Schema) -> u64 {
    size_bounds(schema, false).map_or(0, |bounds| bounds.min_bytes)
}

/// The size limits of a schema's values.
struct SizeBounds {
    /// Maximum sizes, for CEL's cost estimator.
    extent: DeclaredSize,
    /// Minimum length as JSON.
    min_bytes: u64,
}

/// `None` if the schema's values are not exposed to CEL.
fn size_bounds(schema: &Schema, is_resource: bool) -> Option<SizeBounds> {
    let scalar = |size, min_bytes| SizeBounds {
        extent: DeclaredSize { size, ..DeclaredSize::default() },
        min_bytes,
    };
    let collection = |size, items| SizeBounds {
        extent: DeclaredSize { size, items: Some(Box::new(items)), ..DeclaredSize::default() },
        min_bytes: 2,
    };
    let constraints = &schema.constraints;
    // A character takes up to four bytes. The 2 subtracted below accounts for the quotes.
    let max_bytes = constraints.max_length.map(|max| max.saturating_mul(4));
    if schema.int_or_string {
        return Some(scalar(max_bytes.unwrap_or(REQUEST_BYTES_MAX - 2), 1));
    }
    Some(match schema.type_.as_str() {
        "array" => {
            let items = schema.items.as_ref()?;
            let items = size_bounds(items, items.embedded_resource)?;
            let size =
                constraints.max_items.unwrap_or((REQUEST_BYTES_MAX - 2) / (items.min_bytes + 1));
            collection(size, items.extent)
        }
        "object" => match &schema.additional {
            Additional::Schema(values) => {
                let values = size_bounds(values, values.embedded_resource)?;
                let size = constraints
                    .max_properties
                    .unwrap_or((REQUEST_BYTES_MAX - 2) / (values.min_bytes + 6));
                collection(size, values.extent)
            }
            Additional::Unset | Additional::Any(_) => {
                object_size_bounds(schema, is_resource || schema.embedded_resource)
            }
        },
        "string" => match constraints.format.as_str() {
            "byte" => scalar(constraints.max_length.unwrap_or(REQUEST_BYTES_MAX - 2), 2),
            "duration" => scalar(32, 3),
            "date" => scalar(12, 12),
            "date-time" => scalar(32, 21),
            _ => {
                let max_enum_bytes = constraints
                    .enum_
                    .iter()
                    .filter_map(Value::as_str)
                    .map(str::len)
                    .max()
                    .map(|length| u64::try_from(length).unwrap_or(u64::MAX));
                scalar(max_bytes.or(max_enum_bytes).unwrap_or(REQUEST_BYTES_MAX - 2), 2)
            }
        },
        "boolean" => SizeBounds { extent: DeclaredSize::default(), min_bytes: 4 },
        "number" | "integer" => SizeBounds { extent: DeclaredSize::default(), min_bytes: 1 },
        _ => return None,
    })
}

fn object_size_bounds(schema: &Schema, is_resource: bool) -> SizeBounds {
    let mut fields = BTreeMap::new();
    let mut min_bytes = 2;
    for (property, field) in &schema.properties {
        let Some(bounds) = size_bounds(field, field.embedded_resource) else { continue };
        if schema.constraints.required.contains(property) && field.default.is_none() {
            min_bytes += u64::try_from(property.len()).unwrap_or_default() + bounds.min_bytes + 4;
        }
        if let Some(escaped) = escape(property) {
            fields.insert(escaped, bounds.extent);
        }
    }
    if is_resource {
        let name = || DeclaredSize { size: REQUEST_BYTES_MAX - 2, ..DeclaredSize::default() };
        let names = ["name", "generateName"].map(|field| (field.to_owned(), name()));
        fields.insert(
            "metadata".into(),
            DeclaredSize { fields: names.into(), ..DeclaredSize::default() },
        );
        fields.extend(["kind", "apiVersion"].map(|field| (field.to_owned(), name())));
    }
    SizeBounds { extent: DeclaredSize { fields, ..DeclaredSize::default() }, min_bytes }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The cost errors of a schema with `field` as property `f` and `rule` at the root.
    fn check_field(field: &Value, rule: &str) -> Vec<String> {
        let rules = json!([{ "rule": rule }]);
        let schema = json!({
            "type": "object",
            "properties": { "f": field },
            "x-kubernetes-validations": rules,
        });
        check(&Schema::parse(&schema), "s").iter().map(ToString::to_string).collect()
    }

    #[test]
    fn expensive_rule_is_rejected_with_kubernetes_message() {
        let items = |max: Value| {
            json!({
                "type": "array",
                "maxItems": max,
                "items": { "type": "string", "maxLength": 10 },
            })
        };
        let twice = "self.f.all(x, self.f.all(y, x == y))";
        assert_eq!(check_field(&items(json!(100)), twice), Vec::<String>::new());
        let expensive = check_field(&items(json!(2000)), twice);
        let expected = "s.x-kubernetes-validations[0].rule: Forbidden: estimated rule cost exceeds \
                      budget by factor of ";
        assert!(
            expensive[0].starts_with(expected) && expensive[0].ends_with(ADVICE),
            "{expensive:?}"
        );
        let unbounded = check_field(&items(Value::Null), twice);
        assert!(unbounded[0].contains("more than 100x") && unbounded.len() == 3, "{unbounded:?}");
        assert_eq!(
            unbounded[1],
            format!("s.x-kubernetes-validations[0].rule: Forbidden: {CONTRIBUTED_TO_TOTAL}")
        );
        assert!(
            unbounded[2]
                .starts_with("s: Forbidden: x-kubernetes-validations estimated rule cost total"),
            "{unbounded:?}"
        );
    }

    #[test]
    fn typical_rules_are_within_cost_limit() {
        let text = json!({ "type": "string" });
        let list = json!({
            "type": "array",
            "items": {
                "type": "object",
                "properties": { "name": text, "port": { "type": "integer" } },
            },
        });
        for (field, rule) in [
            (&text, "self.f.startsWith('a') && self.f.size() < 10"),
            (&text, "self.f.matches('^[a-z]+$')"),
            (&text, "self.f == oldSelf.f"),
            (&list, "self.f.all(item, item.port > 0)"),
            (&list, "self.f.exists(item, item.name == 'a') && size(self.f) < 4"),
            (&list, "!has(self.f) || self.f.exists_one(item, item.port == 1)"),
            (&list, "self.metadata.name.size() < 64"),
        ] {
            assert_eq!(check_field(field, rule), Vec::<String>::new(), "{rule}");
        }
    }

    #[test]
    fn rule_cost_is_multiplied_by_cardinality() {
        let rules = json!([{ "rule": "self.contains('abcdefghijklmnopqrstuvwxyz')" }]);
        let text = |max: u64| {
            json!({
                "type": "string",
                "maxLength": max,
                "x-kubernetes-validations": rules,
            })
        };
        let list = |max: Value| json!({ "type": "array", "maxItems": max, "items": text(1000) });
        assert_eq!(check_field(&list(json!(10)), "true"), Vec::<String>::new());
        let path = "s.properties[f].items.x-kubernetes-validations[0].rule: Forbidden: estimated \
                    rule cost exceeds budget";
        assert!(check_field(&list(Value::Null), "true")[0].starts_with(path));
    }
}

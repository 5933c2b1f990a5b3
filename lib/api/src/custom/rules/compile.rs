//! Compiles validation rules once, and reports every error that can be detected without an object.

use std::{collections::BTreeMap, sync::Arc};

use kontiki_cel::{Environment, Program, Type, TypeTable};
use serde_json::Value;

use super::Rules;
use crate::{
    custom::{
        declare::declare,
        schema::{Additional, Rule, Schema},
    },
    field::{ErrorType, FieldError},
};

/// The error for rules on a schema that has no CEL type.
const NO_CEL_TYPE: &str = "internal error: failed to construct type information for \
                       x-kubernetes-validations rules: unable to convert structural schema to CEL \
                       declarations";

/// The compiled rules of one schema node and its children.
#[derive(Clone, Default)]
pub(super) struct Node {
    pub(super) type_: Option<Type>,
    pub(super) schema_type: String,
    pub(super) rules: Vec<CompiledRule>,
    pub(super) properties: BTreeMap<String, Node>,
    pub(super) additional: Option<Box<Node>>,
    pub(super) items: Option<Box<Node>>,
    pub(super) list_keys: Vec<String>,
    pub(super) is_list_map: bool,
}

/// A compiled rule and its `messageExpression`.
#[derive(Clone)]
pub(super) struct CompiledRule {
    pub(super) rule: Rule,
    pub(super) program: Program,
    pub(super) message: Option<Program>,
    pub(super) is_transition: bool,
}

/// Compiles a schema's rules and returns them with any errors; `None` if there are no rules.
#[must_use]
pub fn compile(schema: &Schema, path: &str) -> (Option<Rules>, Vec<FieldError>) {
    let mut errors = Vec::new();
    if !has_rules(schema) {
        return (None, errors);
    }
    let mut types = TypeTable::default();
    declare(schema, "self", true, &mut types);
    let types = Arc::new(types);
    let root = compile_node(
        schema,
        "self",
        true,
        Location { path, uncorrelatable_path: None },
        &types,
        &mut errors,
    );
    (Some(Rules { types, root }), errors)
}

fn has_rules(schema: &Schema) -> bool {
    !schema.rules.is_empty() || schema.children().any(has_rules)
}

/// The location of a schema node in its CRD.
#[derive(Clone, Copy)]
struct Location<'a> {
    path: &'a str,
    /// Path of the outermost enclosing list whose items cannot be correlated with their old values.
    uncorrelatable_path: Option<&'a str>,
}

fn compile_node(
    schema: &Schema,
    name: &str,
    is_resource: bool,
    Location { path, uncorrelatable_path }: Location<'_>,
    types: &Arc<TypeTable>,
    errors: &mut Vec<FieldError>,
) -> Node {
    if !has_rules(schema) {
        return Node::default();
    }
    let type_ = declare(schema, name, is_resource, &mut TypeTable::default());
    if type_.is_none() && !schema.rules.is_empty() {
        errors.push(FieldError {
            type_: ErrorType::Internal,
            field: format!("{path}.x-kubernetes-validations"),
            value: String::new(),
            detail: NO_CEL_TYPE.to_owned(),
        });
    }
    let mut rules = Vec::new();
    for (index, rule) in schema.rules.iter().enumerate() {
        let Some(type_) = &type_ else { break };
        match compile_rule(rule, type_, types, &format!("{path}.x-kubernetes-validations[{index}]"))
        {
            Ok(compiled) if compiled.is_transition && uncorrelatable_path.is_some() => {
                let detail = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within {}",
                    uncorrelatable_path.unwrap_or_default()
                );
                errors.push(FieldError::invalid(
                    format!("{path}.x-kubernetes-validations[{index}].rule"),
                    &rule.rule.as_str().into(),
                    detail,
                ));
            }
            Ok(compiled) => rules.push(compiled),
            Err(error) => errors.push(error),
        }
    }
    let compile_child = |field: &Schema,
                         segment: &str,
                         inner: String,
                         is_correlatable: bool,
                         errors: &mut Vec<FieldError>| {
        let location = Location {
            path: &inner,
            uncorrelatable_path: uncorrelatable_path.or((!is_correlatable).then_some(path)),
        };
        compile_node(
            field,
            &format!("{name}.{segment}"),
            field.embedded_resource,
            location,
            types,
            errors,
        )
    };
    let mut properties = BTreeMap::new();
    for (property, field) in &schema.properties {
        let inner =
            compile_child(field, property, format!("{path}.properties[{property}]"), true, errors);
        if inner.type_.is_some() {
            properties.insert(property.clone(), inner);
        }
    }
    let additional = match &schema.additional {
        Additional::Schema(values) => Some(Box::new(compile_child(
            values,
            "@values",
            format!("{path}.additionalProperties"),
            true,
            errors,
        ))),
        Additional::Unset | Additional::Any(_) => None,
    };
    let items = schema.items.as_ref().map(|items| {
        Box::new(compile_child(
            items,
            "@items",
            format!("{path}.items"),
            schema.list_type == "map",
            errors,
        ))
    });
    Node {
        type_,
        schema_type: schema.type_.clone(),
        rules,
        properties,
        additional,
        items,
        list_keys: schema.list_map_keys.clone(),
        is_list_map: schema.list_type == "map",
    }
}

/// The CEL environment of a rule, with `self` and `oldSelf` of the given type.
pub fn environment(rule: &Rule, type_: &Type, types: &Arc<TypeTable>) -> Environment {
    let is_optional = rule.optional_old_self == Some(true);
    let old = if is_optional { Type::Optional(type_.clone().into()) } else { type_.clone() };
    Environment::new(Arc::clone(types) as Arc<dyn kontiki_cel::TypeProvider>)
        .with_variable("self", type_.clone())
        .with_variable("oldSelf", old)
}

fn compile_rule(
    rule: &Rule,
    type_: &Type,
    types: &Arc<TypeTable>,
    path: &str,
) -> Result<CompiledRule, FieldError> {
    let optional = rule.optional_old_self == Some(true);
    let environment = environment(rule, type_, types);
    let invalid = |field: &str, detail: String| FieldError {
        value: rule.to_string(),
        ..FieldError::invalid(format!("{path}.{field}"), &Value::Null, detail)
    };
    let program = Program::compile(&rule.rule, &environment)
        .map_err(|issues| invalid("rule", format!("compilation failed: {issues}")))?;
    if *program.type_() != Type::Bool {
        return Err(invalid("rule", "cel expression must evaluate to a bool".into()));
    }
    program
        .instantiate()
        .map_err(|error| invalid("rule", format!("program instantiation failed: {error}")))?;
    let message = if rule.message_expression.is_empty() {
        None
    } else {
        let compiled = Program::compile(&rule.message_expression, &environment);
        let compiled = compiled.map_err(|issues| {
            invalid("messageExpression", format!("messageExpression compilation failed: {issues}"))
        })?;
        if *compiled.type_() != Type::String {
            return Err(invalid(
                "messageExpression",
                "messageExpression must evaluate to a string".into(),
            ));
        }
        let instantiation_error = |error| {
            invalid("messageExpression", format!("messageExpression instantiation failed: {error}"))
        };
        compiled.instantiate().map_err(instantiation_error)?;
        Some(compiled)
    };
    let is_transition = program.uses("oldSelf");
    if rule.optional_old_self.is_some() && !is_transition {
        let path = format!("{path}.optionalOldSelf");
        return Err(FieldError::invalid(
            path,
            &optional.into(),
            "may not be set if oldSelf is not used in rule",
        ));
    }
    Ok(CompiledRule { rule: rule.clone(), program, message, is_transition })
}

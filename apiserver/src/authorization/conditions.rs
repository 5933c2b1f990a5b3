//! Match conditions: CEL expressions over the SubjectAccessReview that select which requests are
//! sent to a webhook.
//! <https://kubernetes.io/docs/reference/access-authn-authz/authorization/#using-configuration-file-for-authorization>

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use anyhow::{anyhow, bail};
use kontiki_cel::{
    Budget, Environment, NoTypes, Program, Type, TypeTable, Value as CelValue, from_json,
};
use serde_json::Value;

/// The CEL environment, in which `request` is a SubjectAccessReviewSpec.
static ENVIRONMENT: LazyLock<Environment> = LazyLock::new(|| {
    let string_list = || Type::list(Type::String);
    let object = |name: &str| Type::object(&format!("kubernetes.{name}"));
    let selector = || {
        vec![
            ("rawSelector", Type::String),
            ("requirements", Type::list(object("SelectorRequirement"))),
        ]
    };
    let mut attributes: Vec<_> =
        ["namespace", "verb", "group", "version", "resource", "subresource", "name"]
            .map(|name| (name, Type::String))
            .into();
    attributes.extend([
        ("fieldSelector", object("FieldSelectorAttributes")),
        ("labelSelector", object("LabelSelectorAttributes")),
    ]);
    let spec = vec![
        ("resourceAttributes", object("ResourceAttributes")),
        ("nonResourceAttributes", object("NonResourceAttributes")),
        ("user", Type::String),
        ("groups", string_list()),
        ("extra", Type::map(string_list())),
        ("uid", Type::String),
    ];
    let mut types = TypeTable::default();
    for (name, fields) in [
        ("SubjectAccessReviewSpec", spec),
        ("ResourceAttributes", attributes),
        ("NonResourceAttributes", vec![("path", Type::String), ("verb", Type::String)]),
        ("FieldSelectorAttributes", selector()),
        ("LabelSelectorAttributes", selector()),
        (
            "SelectorRequirement",
            vec![("key", Type::String), ("operator", Type::String), ("values", string_list())],
        ),
    ] {
        let fields = fields.into_iter().map(|(field, type_)| (field.to_owned(), type_)).collect();
        types.insert(format!("kubernetes.{name}"), fields);
    }
    Environment::new(Arc::new(types)).with_variable("request", object("SubjectAccessReviewSpec"))
});

/// A compiled match condition.
#[derive(Clone, Debug)]
pub struct Condition {
    expression: String,
    program: Program,
}

impl Condition {
    /// Compiles a boolean expression.
    ///
    /// # Errors
    /// The expression is invalid; the message matches Kubernetes'.
    pub fn compile(expression: &str) -> anyhow::Result<Self> {
        let program = Program::compile(expression, &ENVIRONMENT)
            .map_err(|issues| anyhow!("compilation failed: {issues}"))?;
        program.instantiate().map_err(|error| anyhow!("program instantiation failed: {error}"))?;
        if !matches!(program.type_(), Type::Bool) {
            bail!("must evaluate to bool but got {}", program.type_());
        }
        Ok(Self { expression: expression.to_owned(), program })
    }

    fn evaluate(&self, variables: &BTreeMap<String, CelValue>) -> anyhow::Result<bool> {
        let value = self.program.evaluate(variables, &mut Budget::new(Budget::PER_CALL));
        let value = value.map_err(|error| {
            anyhow!(
                "cel evaluation error: expression '{}' resulted in error: {error}",
                self.expression
            )
        })?;
        Ok(matches!(value, CelValue::Bool(true)))
    }
}

/// Whether all conditions are true for a review's spec. A false condition takes precedence over
/// evaluation errors.
pub fn all_match(conditions: &[Condition], spec: &Value) -> anyhow::Result<bool> {
    let variables = BTreeMap::from([("request".to_owned(), from_json(spec, &Type::Dyn, &NoTypes))]);
    let mut errors = Vec::new();
    for condition in conditions {
        match condition.evaluate(&variables) {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    match errors.as_slice() {
        [] => Ok(true),
        [error] => bail!("{error}"),
        errors => bail!("[{}]", errors.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn false_condition_takes_precedence_over_evaluation_error() {
        let evaluate = |expressions: &[&str], spec: &Value| {
            let conditions: Vec<_> = expressions
                .iter()
                .map(|expression| Condition::compile(expression).unwrap())
                .collect();
            all_match(&conditions, spec).map_err(|error| format!("{error:#}"))
        };
        let requirement = json!({ "key": "a", "operator": "In", "values": ["b"] });
        let pods = json!({
            "user": "ann",
            "groups": ["devs"],
            "uid": "",
            "extra": {},
            "resourceAttributes": {
                "verb": "list",
                "resource": "pods",
                "namespace": "",
                "labelSelector": { "requirements": [requirement] },
            },
        });
        let path = json!({
            "user": "ann",
            "groups": ["devs"],
            "uid": "",
            "extra": {},
            "nonResourceAttributes": { "path": "/x", "verb": "get" },
        });
        let is_pod_request = "request.resourceAttributes.resource == 'pods'";
        assert_eq!(evaluate(&[is_pod_request, "'devs' in request.groups"], &pods), Ok(true));
        assert_eq!(
            evaluate(&["has(request.resourceAttributes)", is_pod_request], &path),
            Ok(false)
        );
        let evaluation_error = evaluate(&[is_pod_request], &path).unwrap_err();
        assert!(
            evaluation_error.starts_with(&format!(
                "cel evaluation error: expression '{is_pod_request}' resulted in error: "
            )),
            "{evaluation_error}"
        );
        assert_eq!(evaluate(&[is_pod_request, "request.user == 'bob'"], &path), Ok(false));
        let selected = "request.?resourceAttributes.labelSelector.requirements.orValue([]).exists(r, \
                        r.key == 'a')";
        assert_eq!(
            (evaluate(&[selected], &pods), evaluate(&[selected], &path)),
            (Ok(true), Ok(false))
        );
    }

    #[test]
    fn invalid_or_non_boolean_expressions_are_rejected() {
        for (expression, prefix) in [
            ("request.users == 'a'", "compilation failed: "),
            ("request.user", "must evaluate to bool but got string"),
            ("object.metadata.name == 'a'", "compilation failed: "),
        ] {
            let found = Condition::compile(expression).unwrap_err().to_string();
            assert!(found.starts_with(prefix), "{expression}: {found}");
        }
    }
}

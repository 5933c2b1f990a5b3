//! The `ValidatingAdmissionPolicy` plugin: evaluates matching policies and applies their bindings'
//! validation actions.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use async_trait::async_trait;
use kontiki_api::{
    expressions::sanitize_message,
    resources::{VALIDATING_ADMISSION_POLICIES, VALIDATING_ADMISSION_POLICY_BINDINGS},
    status::Status,
};
use kontiki_cel::{Budget, Value as CelValue};
use serde_json::{Value, json};

use super::{
    annotations::{self, AnnotationResults, Annotations},
    expression::Scope,
    select::{BoundPolicy, candidates, select},
};
use crate::{
    admission::{Context, Plugin, Request},
    metrics::admission::observe_policy,
    webhook::{
        Prefilter, authorizer::CelAuthorizer, conditions, convert_to_version, matching,
        namespace_of,
    },
};

/// Key of the audit annotation that records a failed validation.
const VALIDATION_FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";

/// The admission plugin that enforces validating policies.
#[derive(Default)]
pub struct ValidatingAdmissionPolicy(Prefilter);

/// A failed validation.
#[derive(Debug, PartialEq, Eq)]
struct Denial {
    message: String,
    reason: String,
    expression_index: usize,
}

impl Denial {
    /// A denial caused by an evaluation or configuration error.
    fn from_error(error: &anyhow::Error) -> Self {
        Self { message: format!("{error:#}"), reason: "Invalid".to_owned(), expression_index: 0 }
    }
}

/// The result of evaluating a policy against an object.
#[derive(Default)]
struct Evaluation {
    denials: Vec<Denial>,
    annotations: AnnotationResults,
}

/// Evaluates a policy with one parameter object. Has no side effects.
fn evaluate_policy(
    policy: &Value,
    base: &BTreeMap<String, CelValue>,
    params: &Value,
    ignores_failures: bool,
) -> Evaluation {
    let scope = Scope::new(base, policy, params);
    match conditions::all_match(&policy["spec"]["matchConditions"], &scope) {
        Ok(true) => {}
        Err(error) if !ignores_failures => {
            return Evaluation {
                denials: vec![Denial::from_error(&error)],
                ..Evaluation::default()
            };
        }
        Ok(false) | Err(_) => return Evaluation::default(),
    }
    let denials = evaluate_validations(policy, &scope, ignores_failures);
    let annotations = annotations::evaluate_annotations(policy, &scope, ignores_failures);
    Evaluation { denials, annotations }
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

/// Evaluates a policy's validations and returns the failures. Has no side effects.
fn evaluate_validations(policy: &Value, scope: &Scope<'_>, ignores_failures: bool) -> Vec<Denial> {
    let mut budget = Budget::new(Budget::PER_OBJECT);
    let mut denials = Vec::new();
    for (index, validation) in
        policy["spec"]["validations"].as_array().into_iter().flatten().enumerate()
    {
        let expression = text(validation, "expression");
        let (message, reason) = match scope.evaluate(expression, &mut budget) {
            Ok(CelValue::Bool(true)) => continue,
            Ok(_) => (
                failure_message(validation, expression, scope, &mut budget),
                text(validation, "reason").to_owned(),
            ),
            Err(_) if ignores_failures => continue,
            Err(error) => (format!("{error:#}"), String::new()),
        };
        let reason = if reason.is_empty() { "Invalid".to_owned() } else { reason };
        denials.push(Denial { message, reason, expression_index: index });
    }
    denials
}

fn failure_message(
    validation: &Value,
    expression: &str,
    scope: &Scope<'_>,
    budget: &mut Budget,
) -> String {
    let message_expression = text(validation, "messageExpression");
    if !message_expression.is_empty()
        && let Ok(CelValue::String(message)) = scope.evaluate(message_expression, budget)
        && let Some(message) = sanitize_message(&message)
    {
        return message;
    }
    match text(validation, "message").trim() {
        "" => format!("failed expression: {}", expression.trim()),
        message => message.to_owned(),
    }
}

fn code(reason: &str) -> u16 {
    match reason {
        "Unauthorized" => 401,
        "Forbidden" => 403,
        "RequestEntityTooLarge" => 413,
        _ => 422,
    }
}

/// Builds the denial, with the same message as kube-apiserver.
fn denial_status(request: &Request<'_>, bound: &BoundPolicy, denial: &Denial) -> Status {
    // A policy configuration error is not attributed to a binding.
    let is_policy_error = denial.message.starts_with("failed to configure policy: ");
    let binding = if is_policy_error {
        String::new()
    } else {
        format!(" with binding '{}'", bound.binding_name())
    };
    let message = format!(
        "ValidatingAdmissionPolicy '{}'{binding} denied request: {}",
        bound.policy_name(),
        denial.message
    );
    let mut status = request.forbidden(&message).with_cause("", message, "");
    status.reason.clone_from(&denial.reason);
    status.code = code(&denial.reason);
    status
}

/// Applies the binding's `validationActions` to a failed validation.
fn enforce(request: &Request<'_>, bound: &BoundPolicy, denial: &Denial) -> Result<(), Status> {
    let actions: Vec<&str> = bound.binding["spec"]["validationActions"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    if actions.contains(&"Audit") {
        let entry = json!([{
            "message": denial.message,
            "policy": bound.policy_name(),
            "binding": bound.binding_name(),
            "expressionIndex": denial.expression_index,
            "validationActions": actions,
        }]);
        request.annotate(VALIDATION_FAILURE_ANNOTATION, entry.to_string());
    }
    if actions.contains(&"Warn") {
        request.warn(format!(
            "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {}",
            bound.policy_name(),
            bound.binding_name(),
            denial.message
        ));
    }
    if actions.contains(&"Deny") { Err(denial_status(request, bound, denial)) } else { Ok(()) }
}

#[async_trait]
impl Plugin for ValidatingAdmissionPolicy {
    fn name(&self) -> &'static str {
        "ValidatingAdmissionPolicy"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        !matching::is_exempt_from_policies(request)
    }

    fn needs_pod_spec(&self, context: &Context, request: &Request<'_>) -> bool {
        candidates(context, &VALIDATING_ADMISSION_POLICIES, &self.0, request).is_some()
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let keys = (&VALIDATING_ADMISSION_POLICIES, &VALIDATING_ADMISSION_POLICY_BINDINGS);
        let mut outcome = Ok(());
        let mut annotations = Annotations::default();
        let cel_authorizer = CelAuthorizer::new(context);
        // Return the first denial, but collect warnings and annotations from all policies.
        for bound in select(context, keys, &self.0, request, object, old).await {
            let started_at = Instant::now();
            let result = Box::pin(evaluate_binding(
                context,
                request,
                &bound,
                &cel_authorizer,
                (object, old),
                &mut annotations,
            ))
            .await;
            observe_policy(bound.policy_name(), bound.binding_name(), result.is_err(), started_at);
            outcome = outcome.and(result);
        }
        annotations.publish(request);
        outcome
    }
}

/// Evaluates a policy on the object, converted to the API version that the policy matched.
async fn evaluate_binding(
    context: &Context,
    request: &Request<'_>,
    bound: &BoundPolicy,
    cel_authorizer: &Arc<CelAuthorizer>,
    (object, old): (&Value, &Value),
    annotations: &mut Annotations,
) -> Result<(), Status> {
    let object = convert_to_version(context, request.resource, bound.matched, object).await?;
    let old = convert_to_version(context, request.resource, bound.matched, old).await?;
    let ignores_failures = bound.ignores_failures();
    let parameters = match &bound.parameters {
        Ok(parameters) => parameters,
        Err(_) if ignores_failures => return Ok(()),
        // Denied regardless of the binding's `validationActions`.
        Err(error) => return Err(denial_status(request, bound, &Denial::from_error(error))),
    };
    let namespace = namespace_of(context, request);
    let base = conditions::variables(
        cel_authorizer,
        request,
        bound.matched,
        &object,
        &old,
        namespace.as_ref(),
    );
    // Return the first denial, but still emit all warnings and audit annotations.
    let mut outcome = Ok(());
    for params in parameters {
        let evaluation = cel_authorizer
            .evaluate(context, || evaluate_policy(&bound.policy, &base, params, ignores_failures))
            .await;
        for denial in &evaluation.denials {
            outcome = outcome.and(enforce(request, bound, denial));
        }
        annotations.add(bound.policy_name(), evaluation.annotations.entries);
        // A failed audit annotation denies the request regardless of the binding's
        // `validationActions`.
        if let Some(error) = evaluation.annotations.error {
            outcome = outcome.and(Err(denial_status(request, bound, &Denial::from_error(&error))));
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn check(validation: Value, ignores_failures: bool, expected: &[&str]) {
        let policy = json!({"spec": {"validations": [validation]}});
        let base = BTreeMap::from([(
            "object".to_owned(),
            conditions::dynamic(&json!({"spec": {"replicas": 1}})),
        )]);
        let denials = evaluate_validations(
            &policy,
            &Scope::new(&base, &policy, &Value::Null),
            ignores_failures,
        );
        assert_eq!(
            denials.iter().map(|denial| denial.message.as_str()).collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn validation_messages_match_upstream() {
        check(json!({"expression": "object.spec.replicas == 1"}), false, &[]);
        check(
            json!({"expression": "object.spec.replicas > 1"}),
            false,
            &["failed expression: object.spec.replicas > 1"],
        );
        check(
            json!({
                "expression": "object.spec.replicas > 1",
                "messageExpression": "'got ' + string(object.spec.replicas)",
            }),
            false,
            &["got 1"],
        );
        // A failing `messageExpression` falls back to the default message.
        check(
            json!({
                "expression": "object.spec.replicas > 1",
                "messageExpression": "'got ' + object.spec.replicas",
            }),
            false,
            &["failed expression: object.spec.replicas > 1"],
        );
        let broken = json!({"expression": "object.spec.none > 1"});
        check(
            broken.clone(),
            false,
            &["expression 'object.spec.none > 1' resulted in error: no such key: none"],
        );
        check(broken, true, &[]);
    }

    #[test]
    fn message_expression_result_is_ignored_if_multiline_or_too_long() {
        let longest = "x".repeat(5 * 1024);
        for (message_expression, expected) in [
            (format!("{longest}\\n"), longest.as_str()),
            (format!("{longest}x"), "no"),
            ("a\\nb".into(), "no"),
        ] {
            check(
                json!({
                    "expression": "false",
                    "message": "no",
                    "messageExpression": format!("'{message_expression}'"),
                }),
                false,
                &[expected],
            );
        }
    }
}

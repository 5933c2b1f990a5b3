//! The `MutatingAdmissionPolicy` plugin: applies the apply configurations and JSON patches that
//! matching policies produce.

use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use async_trait::async_trait;
use kontiki_api::{
    decode::strict_error,
    managed::{self, ObjectSchema},
    object::Pointer,
    patch::{self, JsonPatchError},
    registry::Resource,
    resources::{MUTATING_ADMISSION_POLICIES, MUTATING_ADMISSION_POLICY_BINDINGS},
    status::Status,
};
use kontiki_cel::{Budget, to_json};
use serde_json::Value;

use super::{
    expression::Scope,
    select::{BoundPolicy, candidates, select},
};
use crate::{
    admission::{Context, Plugin, Request},
    webhook::{
        Prefilter, authorizer::CelAuthorizer, conditions, convert_from_version, convert_to_version,
        matching, namespace_of, preserve_type_meta,
    },
};

/// The `TypeMeta` fields.
const TYPE_META_FIELDS: [&str; 2] = ["apiVersion", "kind"];

/// The admission plugin that runs MutatingAdmissionPolicies.
#[derive(Default)]
pub struct MutatingAdmissionPolicy(Prefilter);

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.at(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Merges an apply configuration into the object, following the schema's list and map types.
fn merge_apply_configuration(
    resource: &Resource,
    object: &Value,
    configuration: &Value,
) -> anyhow::Result<Value> {
    let merge = |owned: &ObjectSchema<'_>| {
        managed::mutate(owned, object, configuration).map_err(|error| anyhow!("{error:#}"))
    };
    let merged = match (resource.strategy.custom(), resource.type_()) {
        (Some(served), _) => served.with_object_schema(merge),
        (None, Some(type_)) => merge(&ObjectSchema::for_type(type_)),
        (None, None) => Err(anyhow!("the kind has no schema")),
    };
    let mut merged = merged.context("error applying patch")?;
    // An apply configuration cannot change `apiVersion` or `kind`.
    for field in TYPE_META_FIELDS {
        if let Some(value) = object.get(field) {
            merged[field] = value.clone();
        }
    }
    Ok(merged)
}

/// Returns the object with one mutation applied. Has no side effects.
fn apply_mutation(
    resource: &Resource,
    object: &Value,
    mutation: &Value,
    scope: &Scope<'_>,
) -> anyhow::Result<Value> {
    let mut budget = Budget::new(Budget::PER_OBJECT);
    match text(mutation, "/patchType") {
        "ApplyConfiguration" => {
            let configuration =
                scope.evaluate(text(mutation, "/applyConfiguration/expression"), &mut budget)?;
            let configuration = to_json(&configuration)
                .filter(Value::is_object)
                .context("the expression did not return an apply configuration")?;
            merge_apply_configuration(resource, object, &configuration)
        }
        "JSONPatch" => {
            let patch = scope.evaluate(text(mutation, "/jsonPatch/expression"), &mut budget)?;
            let patch = to_json(&patch)
                .filter(Value::is_array)
                .context("the expression did not return a list of JSONPatch")?;
            // A failed `test` operation is not an error; it leaves the object unchanged.
            let patched = patch::json_patch_if_tests_pass(object, patch.to_string().as_bytes());
            patched.map(|patched| patched.unwrap_or_else(|| object.clone())).map_err(|error| {
                let (JsonPatchError::Malformed(detail)
                | JsonPatchError::LimitExceeded(detail)
                | JsonPatchError::OperationFailed(detail)) = error;
                anyhow!("JSON Patch: {detail}")
            })
        }
        other => Err(anyhow!("unsupported patch type {other:?}")),
    }
}

fn denial_status(request: &Request<'_>, bound: &BoundPolicy, error: &anyhow::Error) -> Status {
    let policy = bound.policy_name();
    let binding = bound.binding_name();
    let message = format!("policy '{policy}' with binding '{binding}' denied request: {error:#}");
    let mut status = request.forbidden("").with_cause("", message.clone(), "");
    status.message = message;
    // If the parameters could not be resolved, the object was never evaluated, so the reason stays
    // `Forbidden`.
    if bound.parameters.is_ok() {
        "Invalid".clone_into(&mut status.reason);
    }
    status
}

#[async_trait]
impl Plugin for MutatingAdmissionPolicy {
    fn name(&self) -> &'static str {
        "MutatingAdmissionPolicy"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        !matching::is_exempt_from_policies(request)
    }

    fn needs_pod_spec(&self, context: &Context, request: &Request<'_>) -> bool {
        candidates(context, &MUTATING_ADMISSION_POLICIES, &self.0, request).is_some()
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if object.is_null() {
            return Ok(());
        }
        let keys = (&MUTATING_ADMISSION_POLICIES, &MUTATING_ADMISSION_POLICY_BINDINGS);
        let bound = select(context, keys, &self.0, request, object, old).await;
        if bound.is_empty() {
            return Ok(());
        }
        let mut hooks = request.take_reinvocation_state(self.name(), object);
        let cel_authorizer = CelAuthorizer::new(context);
        for bound in bound {
            let name = format!("{}/{}", bound.policy_name(), bound.binding_name());
            if !hooks.should_invoke(&name) {
                continue;
            }
            let Some(changed) =
                Box::pin(apply(context, request, &bound, &cel_authorizer, object, old)).await?
            else {
                continue;
            };
            if bound.policy["spec"]["reinvocationPolicy"] == "IfNeeded" {
                hooks.add_reinvocable(name);
            }
            // With `IfNeeded`, a policy is reinvoked even after its own changes.
            if changed {
                hooks.record_change();
            }
        }
        request.store_reinvocation_state(self.name(), hooks, object);
        Ok(())
    }
}

/// Applies one policy. Returns whether it changed the object, or `None` if it did not match.
async fn apply(
    context: &Context,
    request: &Request<'_>,
    bound: &BoundPolicy,
    cel_authorizer: &Arc<CelAuthorizer>,
    object: &mut Value,
    old: &Value,
) -> Result<Option<bool>, Status> {
    let requested = request.resource;
    let original = convert_to_version(context, requested, bound.matched, object).await?;
    let old = convert_to_version(context, requested, bound.matched, old).await?;
    let namespace = namespace_of(context, request);
    let mutate =
        || run_mutations(request, bound, cel_authorizer, (&original, &old), namespace.as_ref());
    let mut mutated_object = match cel_authorizer.evaluate(context, mutate).await {
        Ok(Some(mutated_object)) => mutated_object,
        Ok(None) => return Ok(None),
        Err(error) => return Err(denial_status(request, bound, &error)),
    };
    preserve_type_meta(&mut mutated_object, &original)?;
    reject_unknown_fields(bound.matched, &mutated_object, &original)?;
    let mutated_object =
        convert_from_version(context, requested, bound.matched, mutated_object).await?;
    let changed = mutated_object != *object;
    *object = mutated_object;
    Ok(Some(changed))
}

/// Rejects unknown fields that a mutation introduced, regardless of `failurePolicy`.
fn reject_unknown_fields(
    resource: &Resource,
    mutated_object: &Value,
    original: &Value,
) -> Result<(), Status> {
    // Skip the check for a subresource whose kind differs from the resource's kind, such as Scale.
    let unknown = if original["kind"] == resource.key.kind {
        resource.unknown_fields(mutated_object)
    } else {
        Vec::new()
    };
    if unknown.is_empty() || unknown == resource.unknown_fields(original) {
        return Ok(());
    }
    Err(Status::internal_error(strict_error(&unknown)))
}

/// Runs a policy's mutations and returns the mutated object, or `None` if the policy did not match.
/// With `failurePolicy: Ignore`, failed mutations are skipped and the others still apply. Has no
/// side effects.
fn run_mutations(
    request: &Request<'_>,
    bound: &BoundPolicy,
    cel_authorizer: &Arc<CelAuthorizer>,
    (object, old): (&Value, &Value),
    namespace: Option<&Value>,
) -> anyhow::Result<Option<Value>> {
    let mut current = object.clone();
    let mut has_matched = false;
    let ignores_failures = bound.ignores_failures();
    let parameters = match &bound.parameters {
        Ok(parameters) => parameters.as_slice(),
        Err(_) if ignores_failures => &[],
        Err(error) => bail!("{error:#}"),
    };
    for params in parameters {
        let base =
            conditions::variables(cel_authorizer, request, bound.matched, &current, old, namespace);
        let conditions = &bound.policy["spec"]["matchConditions"];
        match conditions::all_match(conditions, &Scope::new(&base, &bound.policy, params)) {
            Ok(true) => {}
            Ok(false) => continue,
            Err(_) if ignores_failures => continue,
            Err(error) => return Err(error),
        }
        has_matched = true;
        for mutation in bound.policy["spec"]["mutations"].as_array().into_iter().flatten() {
            // Each mutation receives the result of the previous ones.
            let base = conditions::variables(
                cel_authorizer,
                request,
                bound.matched,
                &current,
                old,
                namespace,
            );
            match apply_mutation(
                bound.matched,
                &current,
                mutation,
                &Scope::new(&base, &bound.policy, params),
            ) {
                Ok(next) => current = next,
                Err(_) if ignores_failures => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(has_matched.then_some(current))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use kontiki_api::{registry, resources::DEPLOYMENTS};
    use serde_json::json;

    use super::*;

    fn check(mutation: Value, pointer: &str, expected: Value) {
        let deployment = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "d"},
            "spec": {
                "replicas": 1,
                "template": {"spec": {"containers": [{"name": "a", "image": "x"}]}},
            },
        });
        let base = BTreeMap::from([("object".to_owned(), conditions::dynamic(&deployment))]);
        let scope = Scope::new(&base, &Value::Null, &Value::Null);
        let resource = registry::find_by_key(&DEPLOYMENTS).unwrap();
        let changed = apply_mutation(resource, &deployment, &mutation, &scope).unwrap();
        assert_eq!(changed.pointer(pointer), Some(&expected), "{changed}");
    }

    #[test]
    fn apply_configuration_and_json_patch_mutations_are_applied() {
        let apply = |expression: &str| {
            json!({
                "patchType": "ApplyConfiguration",
                "applyConfiguration": {"expression": expression},
            })
        };
        let patch = |expression: &str| {
            json!({
                "patchType": "JSONPatch",
                "jsonPatch": {"expression": expression},
            })
        };
        check(apply("Object{spec: Object.spec{replicas: 1337}}"), "/spec/replicas", json!(1337));
        check(
            apply("Object{kind: 'Pod', spec: Object.spec{paused: true}}"),
            "/kind",
            json!("Deployment"),
        );
        check(
            apply(
                "Object{metadata: Object.metadata{annotations: {\"my-foo-annotation\": \
                 \"myvalue\"}}}",
            ),
            "/metadata/annotations",
            json!({"my-foo-annotation": "myvalue"}),
        );
        check(
            apply(
                "Object{spec: Object.spec{template: Object.spec.template{spec: \
                 Object.spec.template.spec{containers: [Object.spec.template.spec.containers{name: \
                 'b', image: 'y'}]}}}}",
            ),
            "/spec/template/spec/containers",
            json!([{"name": "a", "image": "x"}, {"name": "b", "image": "y"}]),
        );
        check(
            patch(
                "[JSONPatch{op: 'add', path: '/metadata/labels', value: {'a': \
                 string(object.spec.replicas)}}]",
            ),
            "/metadata/labels",
            json!({"a": "1"}),
        );
        check(
            patch(
                "[JSONPatch{op: 'test', path: '/spec/paused', value: true}, JSONPatch{op: \
                 'remove', path: '/spec/replicas'}]",
            ),
            "/spec/replicas",
            json!(1),
        );
    }
}

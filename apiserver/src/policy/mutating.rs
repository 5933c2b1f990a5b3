//! The `MutatingAdmissionPolicy` plugin: applies the apply configurations and JSON patches that
//! matching policies produce.

use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use async_trait::async_trait;
use kontiki_api::{
    decode::strict_error,
    managed::{self, Owned},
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
    select::{Bound, candidates, select},
};
use crate::{
    admission::{Context, Plugin, Request},
    webhook::{
        Prefilter, authorizer::CelAuthorizer, conditions, from_version, in_version, keep_kind,
        matching, namespace_of,
    },
};

/// The `TypeMeta` fields.
const TYPE: [&str; 2] = ["apiVersion", "kind"];

/// The admission plugin that runs MutatingAdmissionPolicies.
#[derive(Default)]
pub struct MutatingAdmissionPolicy(Prefilter);

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.at(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Merges an apply configuration into the object, following the schema's list and map types.
fn applied(resource: &Resource, object: &Value, configuration: &Value) -> anyhow::Result<Value> {
    let set = |owned: &Owned<'_>| {
        managed::mutate(owned, object, configuration).map_err(|error| anyhow!("{error:#}"))
    };
    let merged = match (resource.strategy.custom(), resource.type_()) {
        (Some(served), _) => served.owned(set),
        (None, Some(type_)) => set(&Owned::of(type_)),
        (None, None) => Err(anyhow!("the kind has no schema")),
    };
    let mut merged = merged.context("error applying patch")?;
    // An apply configuration cannot change `apiVersion` or `kind`.
    for field in TYPE {
        if let Some(own) = object.get(field) {
            merged[field] = own.clone();
        }
    }
    Ok(merged)
}

/// Returns the object with one mutation applied. Has no side effects.
fn mutated(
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
            applied(resource, object, &configuration)
        }
        "JSONPatch" => {
            let patch = scope.evaluate(text(mutation, "/jsonPatch/expression"), &mut budget)?;
            let patch = to_json(&patch)
                .filter(Value::is_array)
                .context("the expression did not return a list of JSONPatch")?;
            // A failed `test` operation is not an error; it leaves the object unchanged.
            let patched = patch::json_patch_if_tests_hold(object, patch.to_string().as_bytes());
            patched.map(|patched| patched.unwrap_or_else(|| object.clone())).map_err(|error| {
                let (JsonPatchError::Unreadable(why)
                | JsonPatchError::TooMuch(why)
                | JsonPatchError::Unfit(why)) = error;
                anyhow!("JSON Patch: {why}")
            })
        }
        other => Err(anyhow!("unsupported patch type {other:?}")),
    }
}

fn denied(request: &Request<'_>, bound: &Bound, error: &anyhow::Error) -> Status {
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
        !matching::is_beyond_policies(request)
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
        let mut hooks = request.hooks(self.name(), object);
        let rights = CelAuthorizer::of(context);
        for bound in bound {
            let name = format!("{}/{}", bound.policy_name(), bound.binding_name());
            if !hooks.should_invoke(&name) {
                continue;
            }
            let Some(changed) =
                Box::pin(apply(context, request, &bound, &rights, object, old)).await?
            else {
                continue;
            };
            if bound.policy["spec"]["reinvocationPolicy"] == "IfNeeded" {
                hooks.wait(name);
            }
            // With `IfNeeded`, a policy is reinvoked even after its own changes.
            if changed {
                hooks.changed();
            }
        }
        request.keep_hooks(self.name(), hooks, object);
        Ok(())
    }
}

/// Applies one policy. Returns whether it changed the object, or `None` if it did not match.
async fn apply(
    context: &Context,
    request: &Request<'_>,
    bound: &Bound,
    rights: &Arc<CelAuthorizer>,
    object: &mut Value,
    old: &Value,
) -> Result<Option<bool>, Status> {
    let own = request.resource;
    let seen = in_version(context, own, bound.matched, object).await?;
    let old = in_version(context, own, bound.matched, old).await?;
    let namespace = namespace_of(context, request);
    let made = || run(request, bound, rights, (&seen, &old), namespace.as_ref());
    let mut made = match rights.evaluate(context, made).await {
        Ok(Some(made)) => made,
        Ok(None) => return Ok(None),
        Err(error) => return Err(denied(request, bound, &error)),
    };
    keep_kind(&mut made, &seen)?;
    refuse_unknown_fields(bound.matched, &made, &seen)?;
    let made = from_version(context, own, bound.matched, made).await?;
    let changed = made != *object;
    *object = made;
    Ok(Some(changed))
}

/// Rejects unknown fields that a mutation introduced, regardless of `failurePolicy`.
fn refuse_unknown_fields(resource: &Resource, made: &Value, seen: &Value) -> Result<(), Status> {
    // Skip the check for a subresource whose kind differs from the resource's kind, such as Scale.
    let unknown =
        if seen["kind"] == resource.key.kind { resource.unknown_fields(made) } else { Vec::new() };
    if unknown.is_empty() || unknown == resource.unknown_fields(seen) {
        return Ok(());
    }
    Err(Status::internal_error(strict_error(&unknown)))
}

/// Runs a policy's mutations and returns the mutated object, or `None` if the policy did not match.
/// With `failurePolicy: Ignore`, failed mutations are skipped and the others still apply. Has no
/// side effects.
fn run(
    request: &Request<'_>,
    bound: &Bound,
    rights: &Arc<CelAuthorizer>,
    (object, old): (&Value, &Value),
    namespace: Option<&Value>,
) -> anyhow::Result<Option<Value>> {
    let mut current = object.clone();
    let mut has_say = false;
    let ignores = bound.ignores_failures();
    let parameters = match &bound.parameters {
        Ok(parameters) => parameters.as_slice(),
        Err(_) if ignores => &[],
        Err(error) => bail!("{error:#}"),
    };
    for params in parameters {
        let base = conditions::variables(rights, request, bound.matched, &current, old, namespace);
        let conditions = &bound.policy["spec"]["matchConditions"];
        match conditions::all_hold(conditions, &Scope::new(&base, &bound.policy, params)) {
            Ok(true) => {}
            Ok(false) => continue,
            Err(_) if ignores => continue,
            Err(error) => return Err(error),
        }
        has_say = true;
        for mutation in bound.policy["spec"]["mutations"].as_array().into_iter().flatten() {
            // Each mutation receives the result of the previous ones.
            let base =
                conditions::variables(rights, request, bound.matched, &current, old, namespace);
            match mutated(
                bound.matched,
                &current,
                mutation,
                &Scope::new(&base, &bound.policy, params),
            ) {
                Ok(next) => current = next,
                Err(_) if ignores => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(has_say.then_some(current))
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
        let resource = registry::of(&DEPLOYMENTS).unwrap();
        let changed = mutated(resource, &deployment, &mutation, &scope).unwrap();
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

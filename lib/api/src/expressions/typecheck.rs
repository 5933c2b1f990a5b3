//! Type checking for the status of a ValidatingAdmissionPolicy: checks its expressions against the
//! kinds that it matches.
//!
//! The resulting warnings block nothing, because an object may have a field that the schema does
//! not declare.

use std::collections::BTreeSet;

use kontiki_cel::{Type, TypeTable};
use serde_json::{Value, json};

use super::declare;
use crate::{
    cel::{ResultType, Scope},
    object::{items, text},
    registry::Resource,
};

/// Maximum number of kinds checked per rule.
const KINDS_MAX: usize = 10;

/// Type-checks a policy against the served kinds and returns its status.
#[must_use]
pub fn status(policy: &Value, served: &[&'static Resource]) -> Value {
    let warnings = warnings(policy, served);
    let mut type_checking = json!({});
    if !warnings.is_empty() {
        type_checking["expressionWarnings"] = json!(warnings);
    }
    json!({ "observedGeneration": policy["metadata"]["generation"], "typeChecking": type_checking })
}

/// The kinds that a policy matches without wildcards, sorted.
fn kinds(policy: &Value, served: &[&'static Resource]) -> Vec<&'static Resource> {
    let mut found: BTreeSet<(&str, &str, &str)> = BTreeSet::new();
    for rule in items(policy, "/spec/matchConstraints/resourceRules") {
        let strings = |field: &str| -> Vec<&str> {
            items(rule, &format!("/{field}")).filter_map(Value::as_str).collect()
        };
        let groups = strings("apiGroups");
        let versions = strings("apiVersions");
        let resources = strings("resources");
        if groups.iter().chain(&versions).any(|name| name.contains('*')) {
            continue;
        }
        let is_match = |resource: &&&'static Resource| {
            let key = &resource.key;
            groups.contains(&key.group)
                && versions.contains(&key.version)
                && resources.contains(&key.plural)
        };
        let matching = served.iter().filter(is_match).take(KINDS_MAX);
        found.extend(
            matching.map(|resource| (resource.key.group, resource.key.version, resource.key.kind)),
        );
    }
    let by_kind = |(group, version, kind): (&str, &str, &str)| {
        served
            .iter()
            .find(|candidate| {
                candidate.key.group == group
                    && candidate.key.version == version
                    && candidate.key.kind == kind
            })
            .copied()
    };
    found.into_iter().filter_map(by_kind).collect()
}

/// Builds the scope for type-checking a policy's expressions against one kind.
fn scope(policy: &Value, resource: &Resource, served: &[&'static Resource]) -> Option<Scope> {
    let mut types = TypeTable::default();
    let mut scope = Scope::new();
    scope.object = declare::resource_type(resource, &mut types)?;
    let kind = &policy["spec"]["paramKind"];
    if kind.is_object() {
        let is_match = |candidate: &&&'static Resource| {
            candidate.key.api_version() == text(kind, "/apiVersion")
                && candidate.key.kind == text(kind, "/kind")
        };
        let params = served
            .iter()
            .find(is_match)
            .and_then(|resource| declare::resource_type(resource, &mut types));
        scope.params = Some(params.unwrap_or(Type::Dyn));
    }
    scope.types = types;
    for variable in items(policy, "/spec/variables") {
        // A variable that fails to compile is declared as `dyn`.
        let type_ =
            scope.check(text(variable, "/expression"), ResultType::Any).unwrap_or(Type::Dyn);
        scope.declare(text(variable, "/name"), type_);
    }
    Some(scope)
}

fn warnings(policy: &Value, served: &[&'static Resource]) -> Vec<Value> {
    let kinds = kinds(policy, served);
    let scopes: Vec<(&Resource, Scope)> = kinds
        .into_iter()
        .filter_map(|resource| Some((resource, scope(policy, resource, served)?)))
        .collect();
    let mut warnings = Vec::new();
    for (index, validation) in items(policy, "/spec/validations").enumerate() {
        for field in ["expression", "messageExpression"] {
            let source = text(validation, &format!("/{field}"));
            if source.is_empty() {
                continue;
            }
            let found = scopes.iter().filter_map(|(resource, scope)| {
                let error = scope.check(source, ResultType::Any).err()?;
                let version = resource.key.api_version();
                let kind = resource.key.kind;
                Some(format!("{version}, Kind={kind}: {error}\n"))
            });
            let found: Vec<String> = found.collect();
            if !found.is_empty() {
                let field = format!("spec.validations[{index}].{field}");
                warnings.push(json!({ "fieldRef": field, "warning": found.join("\n") }));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::registry;

    fn policy(validations: Value) -> Value {
        json!({
            "metadata": {"generation": 3},
            "spec": {
                "variables": [{"name": "count", "expression": "object.spec.replicas"}],
                "validations": validations,
                "matchConstraints": {
                    "resourceRules": [
                        {
                            "apiGroups": ["apps"],
                            "apiVersions": ["v1"],
                            "resources": ["deployments", "deployments/status", "replicasets"],
                        },
                        {"apiGroups": ["*"], "apiVersions": ["v1"], "resources": ["pods"]},
                    ],
                },
            },
        })
    }

    #[test]
    fn undefined_fields_and_type_mismatches_produce_warnings() {
        let served = registry::with_custom(&[]);
        let good = policy(json!([
            {"expression": "variables.count > 1 && object.metadata.labels['a'] == 'b'"},
            {
                "expression": "object.spec.template.spec.containers.all(c, \
                               c.image.startsWith('x') && has(c.resources.limits))",
                "messageExpression": "string(object.metadata.creationTimestamp)",
            },
        ]));
        assert_eq!(status(&good, &served), json!({"observedGeneration": 3, "typeChecking": {}}));
        let bad = policy(json!([
            {"expression": "object.foo > 1", "messageExpression": "object.bar"},
            {"expression": "object.spec.strategy.type == 'Recreate'"},
            {"expression": "variables.count == 'one'"}]));
        let found = warnings(&bad, &served);
        let fields: Vec<_> =
            found.iter().map(|warning| warning["fieldRef"].as_str().unwrap()).collect();
        assert_eq!(
            fields,
            [
                "spec.validations[0].expression",
                "spec.validations[0].messageExpression",
                "spec.validations[1].expression",
                "spec.validations[2].expression"
            ]
        );
        let strings = found[0]["warning"].as_str().unwrap();
        assert!(
            strings.starts_with(
                "apps/v1, Kind=Deployment: compilation failed: ERROR: <input>:1:7: undefined \
                 field 'foo'"
            ),
            "{strings}"
        );
        assert!(strings.contains("\n\napps/v1, Kind=ReplicaSet: "), "{strings}");
        let strings = found[2]["warning"].as_str().unwrap();
        assert!(
            strings.starts_with("apps/v1, Kind=ReplicaSet: ") && !strings.contains("Deployment"),
            "{strings}"
        );
        assert!(
            found[3]["warning"].as_str().unwrap().contains("found no matching overload for '_==_'"),
            "{found:?}"
        );
    }
}

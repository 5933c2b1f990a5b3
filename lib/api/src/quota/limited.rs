//! Limited resources: resources that the cluster administrator allows objects to consume only if a
//! quota covers them.
//!
//! <https://kubernetes.io/docs/concepts/policy/resource-quotas/#limit-priority-class-consumption-by-default>

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use super::{
    check::{Change, matches},
    list::ResourceList,
    scope,
};

/// One `limitedResources` entry of the quota admission configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct LimitedResource {
    pub api_group: String,
    /// Plural resource name.
    pub resource: String,
    /// Substrings of the quota resource names that are limited.
    pub match_contains: Vec<String>,
    /// Scope selector requirements that are limited.
    pub match_scopes: Vec<Value>,
}

/// A limited resource or scope that no quota covers, with Kubernetes' error message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Uncovered {
    /// The object consumes a limited resource.
    Usage(String),
    /// The object matches a limited scope.
    Scopes(String),
}

/// Checks that the namespace's quotas cover every limited resource and scope of a change.
pub fn check_covered(
    limited: &[LimitedResource],
    change: &Change<'_>,
    quotas: &[Value],
    now: Timestamp,
) -> Result<(), Uncovered> {
    let Change { evaluator, object, old, .. } = *change;
    let usage = evaluator.usage(object, now);
    let matching_quotas: Vec<&Value> =
        quotas.iter().filter(|quota| matches(evaluator, object, quota)).collect();
    let is_new =
        old.is_null() || matching_quotas.iter().any(|quota| !matches(evaluator, old, quota));
    let is_nonzero = |list: &ResourceList| list.0.values().any(|amount| !amount.quantity.is_zero());
    let uses_more = if is_new {
        is_nonzero(&usage)
    } else {
        is_nonzero(&usage.saturating_sub(&evaluator.usage(old, now)))
    };
    if !uses_more {
        return Ok(());
    }
    let is_covered = |name: &str| {
        matching_quotas.iter().any(|quota| quota["status"]["hard"].get(name).is_some())
    };
    let applicable = limited.iter().filter(|limited| {
        limited.api_group == evaluator.group && limited.resource == evaluator.plural
    });
    let used: Vec<&str> = usage
        .0
        .iter()
        .filter(|(_, amount)| !amount.quantity.is_zero())
        .map(|(name, _)| name.as_str())
        .collect();
    let uncovered: BTreeSet<&str> = applicable
        .flat_map(|limited| {
            used.iter().filter(|name| {
                limited.match_contains.iter().any(|part| name.contains(part.as_str()))
            })
        })
        .copied()
        .filter(|name| !is_covered(name))
        .collect();
    if !uncovered.is_empty() {
        let uncovered: Vec<&str> = uncovered.into_iter().collect();
        return Err(Uncovered::Usage(format!(
            "insufficient quota to consume: {}",
            uncovered.join(",")
        )));
    }
    let in_scope = |scope: &Value| scope::matches_requirement(evaluator, object, scope);
    let covered_scopes: Vec<Value> =
        quotas.iter().flat_map(scope::requirements).filter(in_scope).collect();
    let is_uncovered = |scope: &&Value| {
        in_scope(scope)
            && !covered_scopes
                .iter()
                .any(|covered_scopes| covered_scopes["scopeName"] == scope["scopeName"])
    };
    let uncovered: Vec<String> = limited
        .iter()
        .flat_map(|limited| &limited.match_scopes)
        .filter(is_uncovered)
        .map(format_scope)
        .collect();
    if uncovered.is_empty() {
        return Ok(());
    }
    Err(Uncovered::Scopes(format!(
        "insufficient quota to match these scopes: [{}]",
        uncovered.join(" ")
    )))
}

/// Formats a scope requirement like Go's `%v`.
fn format_scope(scope: &Value) -> String {
    let text = |field: &str| scope[field].as_str().unwrap_or_default();
    let values: Vec<&str> =
        scope["values"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    format!("{{{} {} [{}]}}", text("scopeName"), text("operator"), values.join(" "))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::quota::Evaluator;

    fn limited(entry: Value) -> Vec<LimitedResource> {
        vec![serde_json::from_value(entry).unwrap()]
    }

    fn check(
        limited: &[LimitedResource],
        object: &Value,
        old: &Value,
        quotas: &[Value],
    ) -> Result<(), Uncovered> {
        let change =
            Change { evaluator: Evaluator::new("", "pods"), object, old, is_status: false };
        check_covered(limited, &change, quotas, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn limited_resource_needs_a_quota_for_each_matching_name() {
        let pods = limited(json!({"resource": "pods", "matchContains": ["pods"]}));
        let pod = json!({"spec": {"containers": [{"name": "c"}]}});
        let quota = |hard: Value| json!({"status": {"hard": hard}});
        let error =
            |names: &str| Err(Uncovered::Usage(format!("insufficient quota to consume: {names}")));
        assert_eq!(check(&pods, &pod, &Value::Null, &[]), error("count/pods,pods"));
        assert_eq!(
            check(&pods, &pod, &Value::Null, &[quota(json!({"pods": "1"}))]),
            error("count/pods")
        );
        let both = [quota(json!({"pods": "1"})), quota(json!({"count/pods": "1"}))];
        assert_eq!(check(&pods, &pod, &Value::Null, &both), Ok(()));
        assert_eq!(
            check(&pods, &pod, &pod, &[]),
            Ok(()),
            "an update that adds no usage needs no quota"
        );
        assert_eq!(
            check(
                &limited(json!({"resource": "services", "matchContains": ["pods"]})),
                &pod,
                &Value::Null,
                &[]
            ),
            Ok(())
        );
    }

    #[test]
    fn object_in_limited_scope_needs_a_quota_with_that_scope() {
        let scope =
            json!({"scopeName": "PriorityClass", "operator": "In", "values": ["high", "higher"]});
        let high = limited(json!({"resource": "pods", "matchScopes": [scope]}));
        let pod = |class: &str| {
            json!({
                "spec": {"priorityClassName": class, "containers": [{"name": "c"}]},
            })
        };
        let expected =
            "insufficient quota to match these scopes: [{PriorityClass In [high higher]}]";
        assert_eq!(
            check(&high, &pod("high"), &Value::Null, &[]),
            Err(Uncovered::Scopes(expected.to_owned()))
        );
        assert_eq!(check(&high, &pod("low"), &Value::Null, &[]), Ok(()));
        let quota = json!({
            "spec": {"scopeSelector": {"matchExpressions": [scope]}},
            "status": {"hard": {"pods": "1"}},
        });
        assert_eq!(check(&high, &pod("high"), &Value::Null, &[quota]), Ok(()));
    }
}

//! Evaluates admission CEL expressions: webhook match conditions and all policy expressions.
//!
//! Builds the variables `object`, `oldObject`, `request`, `namespaceObject` and `authorizer` from a
//! request, its objects and its namespace. Compiled expressions are kept in a bounded cache.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, LazyLock},
};

use anyhow::{anyhow, bail};
use kontiki_api::{expressions::MutationTypes, registry::Resource};
use kontiki_cel::{
    Budget, Environment, Issues, Key, NoTypes, Program, Type, Value as CelValue, Variables,
    from_json,
};
use parking_lot::Mutex;
use serde_json::Value;

use super::{
    authorizer::{CelAuthorizer, Check},
    review,
};
use crate::admission::Request;

/// Capacity of the compiled expression cache.
const PROGRAMS_MAX: usize = 10_000;
/// Total CEL cost budget for the match conditions of one webhook or policy.
const MATCH_CONDITIONS_BUDGET: u64 = 2_500_000;
/// Error message for an exhausted cost budget.
pub const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

type Compiled = Result<Program, Arc<Issues>>;

static PROGRAMS: LazyLock<Mutex<HashMap<String, Compiled>>> = LazyLock::new(Mutex::default);

/// Compiles and caches an admission expression, with all variables typed as `dyn`.
pub fn compile(source: &str) -> Compiled {
    let mut programs = PROGRAMS.lock();
    if let Some(cached) = programs.get(source) {
        return cached.clone();
    }
    let mut environment = Environment::new(Arc::new(MutationTypes));
    for name in ["object", "oldObject", "request", "namespaceObject", "params", "variables"] {
        environment = environment.with_variable(name, Type::Dyn);
    }
    for name in ["authorizer", "authorizer.requestResource"] {
        environment = environment.with_variable(name, Type::Dyn);
    }
    // The expression was type-checked when it was stored. With `dyn` variables,
    // `[request.name, 'q']` fails as a mixed-type list, so fall back to parsing only.
    let compiled = Program::compile(source, &environment)
        .or_else(|_| Program::parse(source))
        .map_err(Arc::new);
    if programs.len() >= PROGRAMS_MAX {
        programs.clear();
    }
    programs.insert(source.to_owned(), compiled.clone());
    compiled
}

/// Converts JSON to a dynamically typed CEL value.
#[must_use]
pub fn dynamic(json: &Value) -> CelValue {
    from_json(json, &Type::Dyn, &NoTypes)
}

/// Builds the CEL variables for a request.
#[must_use]
pub fn variables(
    cel_authorizer: &Arc<CelAuthorizer>,
    request: &Request<'_>,
    matched: &Resource,
    object: &Value,
    old: &Value,
    namespace: Option<&Value>,
) -> BTreeMap<String, CelValue> {
    let admission_request = review::build_request(
        review::ReviewVersion::V1,
        "",
        request,
        matched,
        &Value::Null,
        &Value::Null,
    )["request"]
        .take();
    let check = Check::new(cel_authorizer, request.user);
    let request_check = check.clone().for_request(request);
    BTreeMap::from([
        ("object".to_owned(), dynamic(object)),
        ("oldObject".to_owned(), dynamic(old)),
        ("request".to_owned(), dynamic(&admission_request)),
        ("namespaceObject".to_owned(), namespace.map_or(CelValue::Null, dynamic)),
        ("authorizer".to_owned(), CelValue::HostValue(Arc::new(check))),
        ("authorizer.requestResource".to_owned(), CelValue::HostValue(Arc::new(request_check))),
    ])
}

/// Evaluates one of several expressions that share a budget.
///
/// # Errors
/// Compilation, evaluation and budget errors, with the same messages as Kubernetes.
pub fn evaluate(
    expression: &str,
    variables: &dyn Variables,
    budget: &mut Budget,
) -> anyhow::Result<CelValue> {
    if budget.is_exhausted() {
        bail!(OUT_OF_BUDGET);
    }
    let program = compile(expression)
        .map_err(|issues| anyhow!("compilation error: compilation failed: {issues}"))?;
    let mut call_budget = Budget::new(Budget::PER_CALL);
    let value = program.evaluate(variables, &mut call_budget);
    budget.spend(call_budget.spent()).map_err(|_| anyhow!(OUT_OF_BUDGET))?;
    value.map_err(|error| anyhow!("expression '{expression}' resulted in error: {error}"))
}

/// Whether all conditions are true. A false condition takes precedence over evaluation errors.
///
/// # Errors
/// The aggregated errors of the failed conditions.
pub fn all_match(conditions: &Value, variables: &dyn Variables) -> anyhow::Result<bool> {
    let mut budget = Budget::new(MATCH_CONDITIONS_BUDGET);
    let mut errors = Vec::new();
    for condition in conditions.as_array().into_iter().flatten() {
        match evaluate(condition["expression"].as_str().unwrap_or_default(), variables, &mut budget)
        {
            Ok(CelValue::Bool(true)) => {}
            Ok(_) => return Ok(false),
            Err(error) if budget.is_exhausted() => return Err(error),
            Err(error) => {
                let message = format!("{error:#}");
                if !errors.contains(&message) {
                    errors.push(message);
                }
            }
        }
    }
    match errors.as_slice() {
        [] => Ok(true),
        [message] => Err(anyhow!("{message}")),
        several => Err(anyhow!("[{}]", several.join(", "))),
    }
}

/// Builds a CEL map with string keys, such as a policy's `params` or `variables`.
#[must_use]
pub fn map(entries: impl IntoIterator<Item = (String, CelValue)>) -> CelValue {
    CelValue::map(entries.into_iter().map(|(name, value)| (Key::string(&name), value)).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{admission::Operation, auth::UserInfo};
    use kontiki_api::{registry, resources::PODS};
    use serde_json::json;

    #[test]
    fn conditions_can_access_request_and_user() {
        let pods = registry::find_by_key(&PODS).unwrap();
        let user = UserInfo::authenticated("ann", ["devs"]);
        let request = Request::new(&user, pods, Operation::Create, "default", "p");
        let object = json!({"metadata": {"name": "p", "labels": {"a": "1"}}});
        let variables = variables(&Arc::default(), &request, pods, &object, &Value::Null, None);
        let evaluate_condition = |expression: &str| {
            all_match(&json!([{"name": "c", "expression": expression}]), &variables)
                .map_err(|error| format!("{error:#}"))
        };
        assert_eq!(
            evaluate_condition("object.metadata.labels.a == '1' && request.operation == 'CREATE'"),
            Ok(true)
        );
        assert_eq!(evaluate_condition("request.userInfo.username == 'bob'"), Ok(false));
        assert_eq!(
            evaluate_condition("oldObject == null && 'devs' in request.userInfo.groups"),
            Ok(true)
        );
        assert_eq!(
            evaluate_condition(
                "[request.name, 'q'] == ['p', 'q'] && {'a': request.name, 'b': 'q'}.a == 'p'"
            ),
            Ok(true)
        );
        assert_eq!(
            evaluate_condition(
                "authorizer.group('').resource('pods').namespace('default').check('get').allowed()"
            ),
            Ok(false)
        );
        assert_eq!(
            evaluate_condition("authorizer.requestResource.check('create').allowed()"),
            Ok(false)
        );
        assert!(
            evaluate_condition("authorizer.path('').check('get').allowed()")
                .unwrap_err()
                .ends_with("path must not be empty")
        );
        let allowed = "!authorizer.requestResource.check('create').allowed()";
        assert_eq!(evaluate_condition(&[allowed; 2].join(" && ")), Ok(true));
        assert!(
            evaluate_condition(&[allowed; 3].join(" && "))
                .unwrap_err()
                .ends_with("operation cancelled: actual cost limit exceeded")
        );
        let error = "expression 'object.spec.none == 1' resulted in error: no such key: spec";
        assert_eq!(evaluate_condition("object.spec.none == 1"), Err(error.to_owned()));
        assert!(
            evaluate_condition("object.")
                .unwrap_err()
                .starts_with("compilation error: compilation failed: ")
        );
        let both = json!([
            {"name": "a", "expression": "object.b == 1"},
            {"name": "c", "expression": "object.d == 1"},
        ]);
        let errors = ["b", "d"].map(|field| {
            format!("expression 'object.{field} == 1' resulted in error: no such key: {field}")
        });
        assert_eq!(
            all_match(&both, &variables).unwrap_err().to_string(),
            format!("[{}]", errors.join(", "))
        );
        assert_eq!(
            evaluate("true", &variables, &mut Budget::new(0)).unwrap_err().to_string(),
            OUT_OF_BUDGET
        );
    }

    #[test]
    fn authorizer_allows_node_to_list_pods_only_with_own_field_selector() {
        let pods = registry::find_by_key(&PODS).unwrap();
        let node = UserInfo::authenticated("system:node:n", ["system:nodes"]);
        let request = Request::new(&node, pods, Operation::Create, "default", "p");
        let variables =
            variables(&Arc::default(), &request, pods, &Value::Null, &Value::Null, None);
        for (limits, expected) in [
            ("", false),
            (".fieldSelector('spec.nodeName=m')", false),
            (".fieldSelector('spec.nodeName=n').labelSelector('a')", true),
        ] {
            let expression =
                format!("authorizer.group('').resource('pods'){limits}.check('list').allowed()");
            assert_eq!(
                all_match(&json!([{ "expression": expression }]), &variables).unwrap(),
                expected,
                "{limits}"
            );
        }
    }
}

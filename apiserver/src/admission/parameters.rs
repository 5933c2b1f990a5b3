//! `ParameterGrants`: a user who writes an admission policy with parameters, or a binding of one,
//! must be allowed to read those parameters. kube-apiserver checks this in the storage layer of
//! these kinds.
//!
//! <https://kubernetes.io/docs/reference/access-authn-authz/validating-admission-policy/#parameter-resources>

use async_trait::async_trait;
use kontiki_api::{
    field::FieldError,
    object::text,
    registry,
    resources::{
        MUTATING_ADMISSION_POLICIES, MUTATING_ADMISSION_POLICY_BINDINGS,
        VALIDATING_ADMISSION_POLICIES, VALIDATING_ADMISSION_POLICY_BINDINGS,
    },
    status::Status,
};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request, lookup};
use crate::{
    auth::{UserInfo, user::GROUP_MASTERS},
    authorization::Attributes,
};

pub struct ParameterGrants;

#[async_trait]
impl Plugin for ParameterGrants {
    fn name(&self) -> &'static str {
        "ParameterGrants"
    }

    fn is_mandatory(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        let kinds = [
            &VALIDATING_ADMISSION_POLICIES,
            &MUTATING_ADMISSION_POLICIES,
            &VALIDATING_ADMISSION_POLICY_BINDINGS,
            &MUTATING_ADMISSION_POLICY_BINDINGS,
        ];
        matches!(request.operation, Operation::Create | Operation::Update)
            && kinds.iter().any(|kind| request.is(kind))
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        if request.user.is_in(GROUP_MASTERS) {
            return Ok(());
        }
        let is_policy =
            request.is(&VALIDATING_ADMISSION_POLICIES) || request.is(&MUTATING_ADMISSION_POLICIES);
        let denial = if is_policy {
            authorize_policy(context, request.user, &object["spec"], &old["spec"]).await?
        } else {
            authorize_binding(context, request, &object["spec"], &old["spec"]).await?
        };
        let field = if is_policy { "spec.paramKind" } else { "spec.paramRef" };
        match denial {
            None => Ok(()),
            Some(message) => {
                let key = &request.resource.key;
                Err(Status::invalid(
                    key.group,
                    key.kind,
                    request.name,
                    &[FieldError::forbidden(field, message)],
                ))
            }
        }
    }
}

/// Returns an error message if the user may not read all objects of the policy's `paramKind`.
async fn authorize_policy(
    context: &Context,
    user: &UserInfo,
    spec: &Value,
    old: &Value,
) -> Result<Option<String>, Status> {
    let kind = &spec["paramKind"];
    if kind.is_null() || *kind == old["paramKind"] {
        return Ok(None);
    }
    let parameters = resolve_param_kind(context, kind).attributes;
    let attributes =
        Attributes { verb: "get".into(), name: "*".into(), namespace: "*".into(), ..parameters };
    let is_allowed = context.access.decide(user, &attributes).await?.is_allowed();
    Ok((!is_allowed).then(|| {
        format!(
            "user {} must have \"get\" permission on all objects of the referenced paramKind \
             (kind={}, apiVersion={})",
            format_user(user),
            text(kind, "/kind"),
            text(kind, "/apiVersion")
        )
    }))
}

/// Returns an error message if the user may not read the binding's `paramRef`. An unknown parameter
/// kind requires read access to all resources.
async fn authorize_binding(
    context: &Context,
    request: &Request<'_>,
    spec: &Value,
    old: &Value,
) -> Result<Option<String>, Status> {
    let reference = &spec["paramRef"];
    let name = text(spec, "/policyName");
    if reference.is_null() || (reference == &old["paramRef"] && name == text(old, "/policyName")) {
        return Ok(None);
    }
    let is_validating = request.is(&VALIDATING_ADMISSION_POLICY_BINDINGS);
    let policies =
        if is_validating { &VALIDATING_ADMISSION_POLICIES } else { &MUTATING_ADMISSION_POLICIES };
    let policy = lookup::find(&context.storage, policies, "", name).await.ok().flatten();
    let kind = policy.as_ref().map_or(&Value::Null, |policy| &policy["spec"]["paramKind"]);
    let ParamResource { attributes: parameters, failed_step } = if kind.is_null() {
        ParamResource { attributes: wildcard_attributes(), failed_step: None }
    } else {
        resolve_param_kind(context, kind)
    };
    let verb = if text(reference, "/name").is_empty() { "list" } else { "get" };
    let object = text(reference, "/name").to_owned();
    let namespace = text(reference, "/namespace").to_owned();
    let attributes = Attributes { verb: verb.into(), name: object, namespace, ..parameters };
    if context.access.decide(request.user, &attributes).await?.is_allowed() {
        return Ok(None);
    }
    let user = format_user(request.user);
    let lookup_error = match failed_step {
        _ if policy.is_none() => Some(format!("unable to get policy {name}")),
        step => step.map(|step| {
            format!(
                "unable to {step} paramKind &{{{} {}}}",
                text(kind, "/apiVersion"),
                text(kind, "/kind")
            )
        }),
    };
    Ok(Some(match lookup_error {
        Some(lookup_error) => format!(
            "{lookup_error} to determine minimum required permissions and user {user} does not \
             have \"{verb}\" permission for all groups, versions and resources"
        ),
        None if is_validating => format!(
            "user {user} does not have \"{verb}\" permission on the object referenced by paramRef"
        ),
        // Matches Kubernetes' message for mutating bindings, in which the user and verb are
        // swapped.
        None => format!(
            "user {verb} does not have \"{user}\" permission on the object referenced by paramRef"
        ),
    }))
}

fn wildcard_attributes() -> Attributes {
    Attributes {
        group: "*".into(),
        version: "*".into(),
        resource: "*".into(),
        ..Attributes::default()
    }
}

/// The resource that a `paramKind` refers to.
struct ParamResource {
    /// Has wildcards in place of what could not be resolved.
    attributes: Attributes,
    /// `parse` or `resolve`, as named in the error message.
    failed_step: Option<&'static str>,
}

fn resolve_param_kind(context: &Context, kind: &Value) -> ParamResource {
    let api_version = text(kind, "/apiVersion");
    let kind = text(kind, "/kind");
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    if version.contains('/') {
        return ParamResource { attributes: wildcard_attributes(), failed_step: Some("parse") };
    }
    let resolved = registry::find_kind(api_version, kind)
        .or_else(|| context.storage.caches.custom.find_kind(api_version, kind));
    let resource = resolved.map_or("*", |resource| resource.key.plural).to_owned();
    let attributes = Attributes {
        group: group.into(),
        version: version.into(),
        resource,
        ..Attributes::default()
    };
    ParamResource { attributes, failed_step: resolved.is_none().then_some("resolve") }
}

/// Formats a user like Go's `%v`.
fn format_user(user: &UserInfo) -> String {
    let extra: Vec<String> =
        user.extra.iter().map(|(name, values)| format!("{name}:[{}]", values.join(" "))).collect();
    format!("&{{{} {} [{}] map[{}]}}", user.name, user.uid, user.groups.join(" "), extra.join(" "))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn policy_and_binding_authors_need_read_access_to_params() {
        let handle = testing::server().await;
        let policies = "/apis/admissionregistration.k8s.io/v1";
        let post = async |user: &UserInfo, path: &str, object: Value| {
            let (code, body) = testing::call(&handle, user, Method::POST, path, &object).await;
            (code.as_u16(), body["message"].as_str().unwrap_or_default().to_owned())
        };
        let roles = "/apis/rbac.authorization.k8s.io/v1";
        let rules = json!([
            {"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["*"]},
            {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]},
        ]);
        let binding = json!({
            "metadata": {"name": "r"},
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "ClusterRole",
                "name": "r",
            },
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ann"}],
        });
        let master = UserInfo::apiserver();
        post(
            &master,
            &format!("{roles}/clusterroles"),
            json!({"metadata": {"name": "r"}, "rules": rules}),
        )
        .await;
        post(&master, &format!("{roles}/clusterrolebindings"), binding).await;
        let rule = json!({
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "operations": ["CREATE"],
            "resources": ["services"],
        });
        let policy = |name: &str, kind: &str| {
            json!({
                "metadata": {"name": name},
                "spec": {
                    "paramKind": {"apiVersion": "v1", "kind": kind},
                    "matchConstraints": {"resourceRules": [rule]},
                    "validations": [{"expression": "true"}],
                },
            })
        };
        let binding_for = |policy: &str, reference: Value| {
            json!({
                "metadata": {"generateName": "b-"},
                "spec": {
                    "policyName": policy,
                    "validationActions": ["Deny"],
                    "paramRef": reference,
                },
            })
        };
        let ann = UserInfo::authenticated("ann", [""; 0]);
        let policies_path = format!("{policies}/validatingadmissionpolicies");
        assert_eq!(post(&ann, &policies_path, policy("maps", "ConfigMap")).await.0, 201);
        let (code, message) = post(&ann, &policies_path, policy("secrets", "Secret")).await;
        let reason = "must have \"get\" permission on all objects of the referenced paramKind \
                   (kind=Secret, apiVersion=v1)";
        assert!(code == 422 && message.ends_with(reason), "{code} {message}");
        assert_eq!(post(&master, &policies_path, policy("secrets", "Secret")).await.0, 201);
        let bindings = format!("{policies}/validatingadmissionpolicybindings");
        let by_name =
            json!({"name": "x", "namespace": "default", "parameterNotFoundAction": "Allow"});
        let by_selector = json!({"selector": {}, "parameterNotFoundAction": "Allow"});
        for (policy, reference, expected) in [
            ("maps", &by_name, 201),
            ("maps", &by_selector, 422),
            ("secrets", &by_name, 422),
            ("none", &by_name, 422),
        ] {
            let (code, message) =
                post(&ann, &bindings, binding_for(policy, reference.clone())).await;
            assert_eq!(code, expected, "{policy}: {message}");
        }
    }
}

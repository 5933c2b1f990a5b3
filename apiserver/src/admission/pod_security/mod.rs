//! `PodSecurity`: checks pods against the levels in their namespace's labels, or the cluster's
//! defaults if it has none.
//!
//! A pod that violates the `enforce` level is rejected. Violating the `audit` or `warn` level adds
//! an audit annotation or a warning. Workloads with a pod template get only annotations and
//! warnings. <https://kubernetes.io/docs/concepts/security/pod-security-admission/>

mod baseline;
mod configuration;
mod metrics;
mod pod;
mod policy;
mod restricted;
mod runtime;

use std::collections::BTreeSet;

use async_trait::async_trait;
use kontiki_api::{
    object::{Pointer, meta, text},
    resources::{NAMESPACES, PODS, RUNTIME_CLASSES},
    status::Status,
};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request, lookup};
pub use configuration::Configuration;
pub use metrics::register;
use pod::Pod;
use policy::{LevelVersion, Policy, Violations, evaluate};
use runtime::Runtime;

/// Group, resource and JSON pointer to the pod template of each workload kind.
const WORKLOADS: [(&str, &str, &str); 8] = [
    ("", "podtemplates", "/template"),
    ("", "replicationcontrollers", "/spec/template"),
    ("apps", "deployments", "/spec/template"),
    ("apps", "replicasets", "/spec/template"),
    ("apps", "statefulsets", "/spec/template"),
    ("apps", "daemonsets", "/spec/template"),
    ("batch", "jobs", "/spec/template"),
    ("batch", "cronjobs", "/spec/jobTemplate/spec/template"),
];
/// Audit annotation that records the enforced level and version.
const ENFORCED: &str = "pod-security.kubernetes.io/enforce-policy";
/// Maximum number of existing pods to check when a namespace's enforce level changes.
const CHECKED_PODS_MAX: usize = 3000;

pub struct PodSecurity(pub Configuration);

#[async_trait]
impl Plugin for PodSecurity {
    fn name(&self) -> &'static str {
        "PodSecurity"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        let write = matches!(request.operation, Operation::Create | Operation::Update);
        let pods = request.is(&PODS) || request.is_subresource(&PODS, "ephemeralcontainers");
        write && (pods || request.is(&NAMESPACES) || template_of(request).is_some())
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        if request.is(&NAMESPACES) {
            return self.check_namespace(context, request, object, old);
        }
        let is_pod =
            request.resource.key.plural == PODS.plural && request.resource.key.group.is_empty();
        let whose = [
            ("namespace", request.namespace, &self.0.exemptions.namespaces),
            ("user", &request.user.name, &self.0.exemptions.usernames),
        ];
        if let Some((what, ..)) =
            whose.into_iter().find(|(_, name, exempt)| exempt.iter().any(|exempt| exempt == name))
        {
            exempt(request, what);
            return Ok(());
        }
        let namespace = lookup::find(&context.storage, &NAMESPACES, "", request.namespace)
            .await?
            .unwrap_or_default();
        let (policy, errors) = Policy::of(&namespace, self.0.defaults);
        if errors.is_empty() && policy.is_privileged() {
            if is_pod {
                request.annotate(ENFORCED, policy.enforce.to_string());
                metrics::evaluated(request, "enforce", policy.enforce, true);
            }
            return Ok(());
        }
        if is_pod && request.operation == Operation::Update && !pod::differs(object, old) {
            return Ok(());
        }
        let holder = if is_pod {
            Some(object)
        } else {
            template_of(request).and_then(|pointer| object.at(pointer))
        };
        let Some(holder) = holder else { return Ok(()) };
        if self.is_exempt_class(holder) {
            exempt(request, "runtimeClass");
            return Ok(());
        }
        let runtime = match Runtime::read(&context.storage, holder).await? {
            // A workload may be created before its RuntimeClass. Its pods are checked when they are
            // created.
            Runtime::Unknown if !is_pod => Runtime::Containers,
            runtime => runtime,
        };
        apply_policy(request, &policy, &Pod { runtime, ..Pod::of(holder) }, is_pod)
    }
}

/// JSON pointer to the pod template, if the request is for a workload.
fn template_of(request: &Request<'_>) -> Option<&'static str> {
    let key = &request.resource.key;
    let known =
        WORKLOADS.iter().find(|(group, plural, _)| *group == key.group && *plural == key.plural);
    known.filter(|_| request.subresource.is_empty()).map(|(_, _, pointer)| *pointer)
}

fn apply_policy(
    request: &Request<'_>,
    policy: &Policy,
    pod: &Pod<'_>,
    enforce: bool,
) -> Result<(), Status> {
    let enforced = if enforce {
        request.annotate(ENFORCED, policy.enforce.to_string());
        let violations = evaluate(policy.enforce, pod);
        metrics::evaluated(request, "enforce", policy.enforce, violations.is_none());
        violations
    } else {
        None
    };
    let noted = |mode: &'static str, level: LevelVersion| -> Option<Violations> {
        let violations = evaluate(level, pod)?;
        metrics::evaluated(request, mode, level, false);
        Some(violations)
    };
    if let Some(violations) = noted("audit", policy.audit) {
        let text =
            format!("would violate PodSecurity \"{}\": {}", policy.audit, violations.details());
        request.annotate("pod-security.kubernetes.io/audit-violations", text);
    }
    if let Some(violations) = enforced {
        let why = format!("violates PodSecurity \"{}\": {}", policy.enforce, violations.details());
        return Err(request.forbidden(why));
    }
    if let Some(violations) = noted("warn", policy.warn) {
        request.warn(format!(
            "would violate PodSecurity \"{}\": {}",
            policy.warn,
            violations.details()
        ));
    }
    Ok(())
}

/// Counts an exemption and records its reason in an audit annotation.
fn exempt(request: &Request<'_>, what: &str) {
    metrics::exempted(request);
    request.annotate("pod-security.kubernetes.io/exempt", what);
}

impl PodSecurity {
    /// Rejects invalid Pod Security labels, and warns about existing pods that violate a stricter
    /// enforce level.
    fn check_namespace(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let (policy, errors) = Policy::of(object, self.0.defaults);
        let (before, known) = Policy::of(old, self.0.defaults);
        if !errors.is_empty() && (request.operation == Operation::Create || errors != known) {
            return Err(Status::invalid("", "Namespace", meta::name(object), &errors));
        }
        let name = meta::name(object);
        let is_new = request.operation == Operation::Create;
        if !is_new
            && (policy.enforce == before.enforce || !policy.enforce.is_stricter(before.enforce))
        {
            return Ok(());
        }
        if self.0.exemptions.namespaces.iter().any(|exempt| exempt == name) {
            if !policy.is_privileged() && policy != self.0.defaults {
                let description = policy.describe_labels(object);
                request.warn(format!(
                    "namespace {name:?} is exempt from Pod Security, and the policy \
                     ({description}) will be ignored"
                ));
            }
            return Ok(());
        }
        if is_new {
            return Ok(());
        }
        let mut pods = lookup::list(&context.storage, &PODS, name);
        pods.retain(|pod| !self.is_exempt_class(pod));
        let classes = lookup::list(&context.storage, &RUNTIME_CLASSES, "");
        warnings_of(&policy, name, &pods, &classes)
            .into_iter()
            .for_each(|warning| request.warn(warning));
        Ok(())
    }

    /// Whether the RuntimeClass of a pod or pod template is exempt.
    fn is_exempt_class(&self, holder: &Value) -> bool {
        let class = text(holder, "/spec/runtimeClassName");
        self.0.exemptions.runtime_classes.iter().any(|exempt| exempt == class)
    }
}

fn warnings_of(policy: &Policy, namespace: &str, pods: &[Value], classes: &[Value]) -> Vec<String> {
    let mut groups: Vec<(String, String, usize)> = Vec::new();
    for pod in pods.iter().take(CHECKED_PODS_MAX) {
        let checked = Pod { runtime: Runtime::find(classes, pod), ..Pod::of(pod) };
        let Some(violations) = evaluate(policy.enforce, &checked) else { continue };
        let reasons = violations.reasons();
        match groups.iter_mut().find(|(known, ..)| *known == reasons) {
            Some((_, first, count)) => {
                *count += 1;
                if text(pod, "/metadata/name") < first.as_str() {
                    meta::name(pod).clone_into(first);
                }
            }
            None => groups.push((reasons, meta::name(pod).to_owned(), 1)),
        }
    }
    let count = pods.len();
    let partly = (count > CHECKED_PODS_MAX).then(|| {
        format!(
            "new PodSecurity enforce level only checked against the first {CHECKED_PODS_MAX} of \
             {count} existing pods"
        )
    });
    let head = (!groups.is_empty()).then(|| {
        format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \
             \"{}\"",
            policy.enforce
        )
    });
    let line = |(reasons, name, count): &(String, String, usize)| match count {
        1 => format!("{name}: {reasons}"),
        2 => format!("{name} (and 1 other pod): {reasons}"),
        count => format!("{name} (and {} other pods): {reasons}", count - 1),
    };
    partly.into_iter().chain(head).chain(groups.iter().map(line).collect::<BTreeSet<_>>()).collect()
}

#[cfg(test)]
mod tests;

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
const ENFORCE_ANNOTATION: &str = "pod-security.kubernetes.io/enforce-policy";
/// Maximum number of existing pods to check when a namespace's enforce level changes.
const CHECKED_PODS_MAX: usize = 3000;

pub struct PodSecurity(pub Configuration);

#[async_trait]
impl Plugin for PodSecurity {
    fn name(&self) -> &'static str {
        "PodSecurity"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        let is_write = matches!(request.operation, Operation::Create | Operation::Update);
        let pods = request.is(&PODS) || request.is_subresource(&PODS, "ephemeralcontainers");
        is_write && (pods || request.is(&NAMESPACES) || template_pointer(request).is_some())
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
        let exemptions = [
            ("namespace", request.namespace, &self.0.exemptions.namespaces),
            ("user", &request.user.name, &self.0.exemptions.usernames),
        ];
        if let Some((reason, ..)) = exemptions
            .into_iter()
            .find(|(_, name, exempt)| exempt.iter().any(|exempt| exempt == name))
        {
            record_exemption(request, reason);
            return Ok(());
        }
        let namespace = lookup::find(&context.storage, &NAMESPACES, "", request.namespace)
            .await?
            .unwrap_or_default();
        let (policy, errors) = Policy::from_labels(&namespace, self.0.defaults);
        if errors.is_empty() && policy.is_privileged() {
            if is_pod {
                request.annotate(ENFORCE_ANNOTATION, policy.enforce.to_string());
                metrics::record_evaluation(request, "enforce", policy.enforce, true);
            }
            return Ok(());
        }
        if is_pod
            && request.operation == Operation::Update
            && !pod::is_significant_update(object, old)
        {
            return Ok(());
        }
        let template = if is_pod {
            Some(object)
        } else {
            template_pointer(request).and_then(|pointer| object.at(pointer))
        };
        let Some(template) = template else { return Ok(()) };
        if self.is_exempt_class(template) {
            record_exemption(request, "runtimeClass");
            return Ok(());
        }
        let runtime = match Runtime::read(&context.storage, template).await? {
            // A workload may be created before its RuntimeClass. Its pods are checked when they are
            // created.
            Runtime::Unknown if !is_pod => Runtime::Containers,
            runtime => runtime,
        };
        apply_policy(request, &policy, &Pod { runtime, ..Pod::new(template) }, is_pod)
    }
}

/// JSON pointer to the pod template, if the request is for a workload.
fn template_pointer(request: &Request<'_>) -> Option<&'static str> {
    let key = &request.resource.key;
    let workload =
        WORKLOADS.iter().find(|(group, plural, _)| *group == key.group && *plural == key.plural);
    workload.filter(|_| request.subresource.is_empty()).map(|(_, _, pointer)| *pointer)
}

fn apply_policy(
    request: &Request<'_>,
    policy: &Policy,
    pod: &Pod<'_>,
    enforce: bool,
) -> Result<(), Status> {
    let enforced = if enforce {
        request.annotate(ENFORCE_ANNOTATION, policy.enforce.to_string());
        let violations = evaluate(policy.enforce, pod);
        metrics::record_evaluation(request, "enforce", policy.enforce, violations.is_none());
        violations
    } else {
        None
    };
    let evaluate_mode = |mode: &'static str, level: LevelVersion| -> Option<Violations> {
        let violations = evaluate(level, pod)?;
        metrics::record_evaluation(request, mode, level, false);
        Some(violations)
    };
    if let Some(violations) = evaluate_mode("audit", policy.audit) {
        let text =
            format!("would violate PodSecurity \"{}\": {}", policy.audit, violations.details());
        request.annotate("pod-security.kubernetes.io/audit-violations", text);
    }
    if let Some(violations) = enforced {
        let message =
            format!("violates PodSecurity \"{}\": {}", policy.enforce, violations.details());
        return Err(request.forbidden(message));
    }
    if let Some(violations) = evaluate_mode("warn", policy.warn) {
        request.warn(format!(
            "would violate PodSecurity \"{}\": {}",
            policy.warn,
            violations.details()
        ));
    }
    Ok(())
}

/// Counts an exemption and records its reason in an audit annotation.
fn record_exemption(request: &Request<'_>, reason: &str) {
    metrics::count_exemption(request);
    request.annotate("pod-security.kubernetes.io/exempt", reason);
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
        let (policy, errors) = Policy::from_labels(object, self.0.defaults);
        let (old_policy, old_errors) = Policy::from_labels(old, self.0.defaults);
        if !errors.is_empty() && (request.operation == Operation::Create || errors != old_errors) {
            return Err(Status::invalid("", "Namespace", meta::name(object), &errors));
        }
        let name = meta::name(object);
        let is_new = request.operation == Operation::Create;
        if !is_new
            && (policy.enforce == old_policy.enforce
                || !policy.enforce.is_stricter(old_policy.enforce))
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
        existing_pod_warnings(&policy, name, &pods, &classes)
            .into_iter()
            .for_each(|warning| request.warn(warning));
        Ok(())
    }

    /// Whether the RuntimeClass of a pod or pod template is exempt.
    fn is_exempt_class(&self, object: &Value) -> bool {
        let class = text(object, "/spec/runtimeClassName");
        self.0.exemptions.runtime_classes.iter().any(|exempt| exempt == class)
    }
}

/// Existing pods that violate a level for the same reasons.
struct ViolationGroup {
    reasons: String,
    /// The lowest name among the pods.
    first_pod: String,
    pod_count: usize,
}

fn existing_pod_warnings(
    policy: &Policy,
    namespace: &str,
    pods: &[Value],
    classes: &[Value],
) -> Vec<String> {
    let mut groups: Vec<ViolationGroup> = Vec::new();
    for pod in pods.iter().take(CHECKED_PODS_MAX) {
        let checked = Pod { runtime: Runtime::find(classes, pod), ..Pod::new(pod) };
        let Some(violations) = evaluate(policy.enforce, &checked) else { continue };
        let reasons = violations.reasons();
        match groups.iter_mut().find(|group| group.reasons == reasons) {
            Some(group) => {
                group.pod_count += 1;
                if text(pod, "/metadata/name") < group.first_pod.as_str() {
                    meta::name(pod).clone_into(&mut group.first_pod);
                }
            }
            None => groups.push(ViolationGroup {
                reasons,
                first_pod: meta::name(pod).to_owned(),
                pod_count: 1,
            }),
        }
    }
    let count = pods.len();
    let truncation_warning = (count > CHECKED_PODS_MAX).then(|| {
        format!(
            "new PodSecurity enforce level only checked against the first {CHECKED_PODS_MAX} of \
             {count} existing pods"
        )
    });
    let heading = (!groups.is_empty()).then(|| {
        format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \
             \"{}\"",
            policy.enforce
        )
    });
    let line =
        |ViolationGroup { reasons, first_pod: name, pod_count }: &ViolationGroup| match pod_count {
            1 => format!("{name}: {reasons}"),
            2 => format!("{name} (and 1 other pod): {reasons}"),
            count => format!("{name} (and {} other pods): {reasons}", count - 1),
        };
    truncation_warning
        .into_iter()
        .chain(heading)
        .chain(groups.iter().map(line).collect::<BTreeSet<_>>())
        .collect()
}

#[cfg(test)]
mod tests;

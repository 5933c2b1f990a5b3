//! Metrics of Pod Security evaluations and exemptions.

use std::sync::LazyLock;

use kontiki_api::version::MINOR;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

use super::policy::{Level, LevelVersion};
use crate::admission::{Operation, Request};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestLabels {
    request_operation: &'static str,
    resource: &'static str,
    subresource: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct EvaluationLabels {
    decision: &'static str,
    mode: &'static str,
    policy_level: &'static str,
    policy_version: String,
    #[prometheus(flatten)]
    request: RequestLabels,
}

static EVALUATIONS: LazyLock<Family<EvaluationLabels, Counter>> = LazyLock::new(Family::default);
static EXEMPTIONS: LazyLock<Family<RequestLabels, Counter>> = LazyLock::new(Family::default);

/// Registers the metrics. The most common series start at zero, so that alerts can rely on them.
pub fn register(registry: &mut Registry) {
    for request_operation in ["create", "update"] {
        let request =
            RequestLabels { request_operation, resource: "pod", subresource: String::new() };
        EXEMPTIONS.get_or_create(&request).inc_by(0);
        let policy = LevelVersion { level: Level::Privileged, minor: None };
        EVALUATIONS.get_or_create(&evaluation_labels(request, "enforce", policy, true)).inc_by(0);
    }
    registry.register(
        "pod_security_evaluations",
        "Number of Pod Security evaluations of pods and pod templates",
        EVALUATIONS.clone(),
    );
    registry.register(
        "pod_security_exemptions",
        "Number of pods and pod templates exempt from Pod Security",
        EXEMPTIONS.clone(),
    );
}

fn labels(request: &Request<'_>) -> RequestLabels {
    RequestLabels {
        request_operation: if request.operation == Operation::Create { "create" } else { "update" },
        resource: if request.resource.key.plural == "pods" { "pod" } else { "controller" },
        subresource: request.subresource.to_owned(),
    }
}

/// Counts an evaluation. `mode` is `enforce`, `audit` or `warn`.
pub fn record_evaluation(
    request: &Request<'_>,
    mode: &'static str,
    policy: LevelVersion,
    allowed: bool,
) {
    EVALUATIONS.get_or_create(&evaluation_labels(labels(request), mode, policy, allowed)).inc();
}

fn evaluation_labels(
    request: RequestLabels,
    mode: &'static str,
    policy: LevelVersion,
    allowed: bool,
) -> EvaluationLabels {
    // The privileged level is the same in every version.
    let is_latest = policy.level == Level::Privileged;
    let policy_version = match policy.minor.filter(|_| !is_latest) {
        None => "latest".to_owned(),
        Some(minor) if minor > MINOR.parse().unwrap_or(u32::MAX) => "future".to_owned(),
        Some(minor) => format!("v1.{minor}"),
    };
    let decision = if allowed { "allow" } else { "deny" };
    EvaluationLabels { decision, mode, policy_level: policy.level.name(), policy_version, request }
}

/// Counts an exempt request.
pub fn count_exemption(request: &Request<'_>) {
    EXEMPTIONS.get_or_create(&labels(request)).inc();
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn common_series_are_exported_before_first_use() {
        let mut registry = Registry::default();
        register(&mut registry);
        let text = kontiki_metrics::encode_registry(&registry).unwrap();
        for name in ["pod_security_exemptions_total", "pod_security_evaluations_total"] {
            let prefix = format!("{name}{{");
            assert!(
                text.lines().any(|line| line.starts_with(&prefix) && line.contains("\"create\"")),
                "{name}: {text}"
            );
        }
    }
}

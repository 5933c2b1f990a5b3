//! Authorization webhook metrics, under kube-apiserver's names.

use std::time::Duration;

use kontiki_metrics::{default_histogram, histogram_family};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};

use super::Decision;
use crate::metrics::reloads::Reloads;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct DecisionLabels {
    decision: &'static str,
    name: String,
    r#type: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct EvaluationLabels {
    name: String,
    result: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct MatchConditionLabels {
    name: String,
    r#type: &'static str,
}

/// Value of the `type` label.
const TYPE: &str = "Webhook";

#[derive(Clone)]
pub struct Metrics {
    decisions: Family<DecisionLabels, Counter>,
    evaluations: Family<EvaluationLabels, Counter>,
    duration_seconds: Family<EvaluationLabels, Histogram>,
    fail_open: Family<EvaluationLabels, Counter>,
    exclusions: Family<MatchConditionLabels, Counter>,
    errors: Family<MatchConditionLabels, Counter>,
    /// Reloads of the configuration file.
    pub reloads: Reloads,
}

impl Metrics {
    /// `server` identifies this server in the reload metrics.
    pub fn new(server: &str) -> Self {
        Self {
            decisions: Family::default(),
            evaluations: Family::default(),
            duration_seconds: histogram_family(default_histogram),
            fail_open: Family::default(),
            exclusions: Family::default(),
            errors: Family::default(),
            reloads: Reloads::new(server),
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        let name = |name: &str| format!("apiserver_authorization_{name}");
        registry.register(
            name("decisions"),
            "Terminal authorization decisions (allowed or denied)",
            self.decisions.clone(),
        );
        registry.register(
            name("webhook_evaluations"),
            "Calls to authorization webhooks",
            self.evaluations.clone(),
        );
        registry.register(
            name("webhook_duration_seconds"),
            "Authorization webhook latency",
            self.duration_seconds.clone(),
        );
        let help = "Failed webhook calls that deferred to the next authorizer";
        registry.register(name("webhook_evaluations_fail_open"), help, self.fail_open.clone());
        let help = "Requests that a webhook's match conditions excluded";
        registry.register(name("match_condition_exclusions"), help, self.exclusions.clone());
        let help = "Errors in evaluating a webhook's match conditions";
        registry.register(name("match_condition_evaluation_errors"), help, self.errors.clone());
        self.reloads.register("apiserver_authorization_config_controller", registry);
    }

    /// Counts a webhook's final decision; "no opinion" is not counted.
    pub fn record_decision(&self, name: &str, decision: &Decision) {
        let decision = match decision {
            Decision::Allow(_) => "allowed",
            Decision::Deny(_) => "denied",
            Decision::Error(failure) if failure.is_denial => "denied",
            Decision::NoOpinion(_) | Decision::Error(_) => return,
        };
        self.decisions
            .get_or_create(&DecisionLabels { decision, name: name.to_owned(), r#type: TYPE })
            .inc();
    }

    /// Records a webhook call. `result` is `success`, `timeout` or `error`.
    pub fn record_call(&self, name: &str, result: &'static str, duration: Duration) {
        let labels = EvaluationLabels { name: name.to_owned(), result };
        self.evaluations.get_or_create(&labels).inc();
        self.duration_seconds.get_or_create(&labels).observe(duration.as_secs_f64());
    }

    /// Counts a failed call that deferred to the next authorizer.
    pub fn record_fail_open(&self, name: &str, result: &'static str) {
        self.fail_open.get_or_create(&EvaluationLabels { name: name.to_owned(), result }).inc();
    }

    /// Counts a request that a webhook's match conditions excluded.
    pub fn record_condition_exclusion(&self, name: &str) {
        self.exclusions
            .get_or_create(&MatchConditionLabels { name: name.to_owned(), r#type: TYPE })
            .inc();
    }

    /// Counts a failure to evaluate a webhook's match conditions.
    pub fn record_condition_error(&self, name: &str) {
        self.errors
            .get_or_create(&MatchConditionLabels { name: name.to_owned(), r#type: TYPE })
            .inc();
    }
}

//! Admission latency metrics, per plugin, phase, webhook and policy.

use std::{
    array,
    sync::{LazyLock, OnceLock},
    time::Instant,
};

use kontiki_metrics::histogram_family;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};

use crate::admission::Operation;

/// The admission phase, reported in the `type` label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Mutating admission.
    Admit,
    /// Validating admission.
    Validate,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StepLabels {
    operation: &'static str,
    rejected: bool,
    r#type: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Labels {
    name: String,
    #[prometheus(flatten)]
    step: StepLabels,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct PolicyLabels {
    enforcement_action: &'static str,
    error_type: &'static str,
    policy: String,
    policy_binding: String,
}

fn latency_histogram() -> Histogram {
    Histogram::new([0.005, 0.025, 0.1, 0.5, 1.0, 2.5])
}

fn webhook_histogram() -> Histogram {
    Histogram::new([0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0])
}

fn policy_histogram() -> Histogram {
    Histogram::new([0.000_000_5, 0.001, 0.01, 0.1, 1.0])
}

static STEPS: LazyLock<Family<StepLabels, Histogram>> =
    LazyLock::new(|| histogram_family(latency_histogram));
static PLUGINS: LazyLock<Family<Labels, Histogram>> =
    LazyLock::new(|| histogram_family(latency_histogram));
static WEBHOOKS: LazyLock<Family<Labels, Histogram>> =
    LazyLock::new(|| histogram_family(webhook_histogram));
static POLICIES: LazyLock<Family<PolicyLabels, Counter>> = LazyLock::new(Family::default);
static POLICY_SECONDS: LazyLock<Family<PolicyLabels, Histogram>> =
    LazyLock::new(|| histogram_family(policy_histogram));

pub fn register(registry: &mut Registry) {
    let name = |name: &str| format!("apiserver_admission_{name}_admission_duration_seconds");
    registry.register(name("step"), "Latency of an admission phase", STEPS.clone());
    registry.register(name("controller"), "Latency of an admission plugin", PLUGINS.clone());
    registry.register(name("webhook"), "Latency of an admission webhook", WEBHOOKS.clone());
    let name = |name: &str| format!("apiserver_validating_admission_policy_{name}");
    registry.register(name("check"), "Admission policy evaluations, by result", POLICIES.clone());
    registry.register(
        name("check_duration_seconds"),
        "Admission policy evaluation latency",
        POLICY_SECONDS.clone(),
    );
}

/// Latency histograms of one plugin or of whole phases. Each series is looked up once and cached.
pub struct Latencies {
    /// The plugin name; `None` for whole phases.
    name: Option<&'static str>,
    histograms: [OnceLock<Histogram>; 16],
}

impl Latencies {
    pub fn new(name: Option<&'static str>) -> Self {
        Self { name, histograms: array::from_fn(|_| OnceLock::new()) }
    }

    /// Records the time elapsed since `started_at`.
    pub fn observe(&self, phase: Phase, operation: Operation, rejected: bool, started_at: Instant) {
        let index = phase as usize | usize::from(rejected) << 1 | (operation as usize) << 2;
        let histogram = self.histograms[index].get_or_init(|| {
            let step = step_labels(phase, operation, rejected);
            match self.name {
                Some(name) => {
                    PLUGINS.get_or_create(&Labels { name: name.to_owned(), step }).clone()
                }
                None => STEPS.get_or_create(&step).clone(),
            }
        });
        histogram.observe(started_at.elapsed().as_secs_f64());
    }
}

fn step_labels(phase: Phase, operation: Operation, rejected: bool) -> StepLabels {
    let r#type = if phase == Phase::Admit { "admit" } else { "validate" };
    StepLabels { operation: operation.name(), rejected, r#type }
}

/// Records the latency of a webhook call, whether or not it succeeded.
pub fn observe_webhook(
    name: &str,
    phase: Phase,
    operation: Operation,
    rejected: bool,
    started_at: Instant,
) {
    let labels = Labels { name: name.to_owned(), step: step_labels(phase, operation, rejected) };
    WEBHOOKS.get_or_create(&labels).observe(started_at.elapsed().as_secs_f64());
}

/// Records the result and latency of evaluating a policy for one binding.
pub fn observe_policy(policy: &str, binding: &str, rejected: bool, started_at: Instant) {
    let enforcement_action = if rejected { "deny" } else { "allow" };
    let policy = policy.to_owned();
    let policy_binding = binding.to_owned();
    let labels =
        PolicyLabels { enforcement_action, error_type: "no_error", policy, policy_binding };
    POLICIES.get_or_create(&labels).inc();
    POLICY_SECONDS.get_or_create(&labels).observe(started_at.elapsed().as_secs_f64());
}

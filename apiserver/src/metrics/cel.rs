//! Latency metrics for the CEL validation rules of CRDs.
//!
//! The code that compiles and evaluates the rules is pure and has no clock. The metrics therefore
//! time the loading of the schema on first use, and the whole validation of an object.

use std::{sync::LazyLock, time::Instant};

use kontiki_api::{field::FieldError, strategy::Strategy};
use kontiki_metrics::default_histogram;
use prometheus_client::{metrics::histogram::Histogram, registry::Registry};

static COMPILATION: LazyLock<Histogram> = LazyLock::new(default_histogram);
static EVALUATION: LazyLock<Histogram> = LazyLock::new(default_histogram);

pub fn register(registry: &mut Registry) {
    let name = |name: &str| format!("apiserver_cel_{name}_duration_seconds");
    registry.register(
        name("compilation"),
        "Time to compile a CRD schema that has CEL rules",
        COMPILATION.clone(),
    );
    registry.register(
        name("evaluation"),
        "Time to validate an object whose CRD has CEL rules",
        EVALUATION.clone(),
    );
}

/// Runs the validation `check`, and records its latency if the strategy has CEL rules.
pub fn evaluate(
    strategy: &dyn Strategy,
    check: impl FnOnce(&dyn Strategy) -> Vec<FieldError>,
) -> Vec<FieldError> {
    if !has_rules(strategy) {
        return check(strategy);
    }
    let started_at = Instant::now();
    let errors = check(strategy);
    EVALUATION.observe(started_at.elapsed().as_secs_f64());
    errors
}

/// Compiles the rules on first use and records the compilation time.
fn has_rules(strategy: &dyn Strategy) -> bool {
    let Some(served) = strategy.custom() else { return false };
    if served.version().is_compiled() {
        return served.version().rules().is_some();
    }
    let started_at = Instant::now();
    let has_rules = served.version().rules().is_some();
    if has_rules {
        COMPILATION.observe(started_at.elapsed().as_secs_f64());
    }
    has_rules
}

//! Kinds in the `policy` API group.

mod pod_disruption_budget;

pub use pod_disruption_budget::POD_DISRUPTION_BUDGET;

//! Kinds in the `autoscaling` API group.

mod horizontal_pod_autoscaler;
mod metrics;
mod reference;

pub use horizontal_pod_autoscaler::{HORIZONTAL_POD_AUTOSCALER, HORIZONTAL_POD_AUTOSCALER_V1};

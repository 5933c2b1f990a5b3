//! Resource quotas: an object's usage, the quotas that match it, and whether it fits within them.
//!
//! Takes objects and quotas as JSON and returns usage, or errors with Kubernetes' messages. The
//! module is pure. Quota admission in the API server and the quota controller share it, so that
//! both count in the same way.
//!
//! <https://kubernetes.io/docs/concepts/policy/resource-quotas/>

mod check;
mod extended;
mod limited;
mod list;
mod scope;
mod usage;

pub use check::{AdmitError, Change, admit, matches, object_usage, quota_status};
pub use extended::{ExtendedResources, owning_pod};
pub use limited::{LimitedResource, Uncovered, check_covered};
pub use list::{Amount, ResourceList};
pub use usage::{Evaluator, is_binary, is_charged};

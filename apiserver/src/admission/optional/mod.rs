//! Kubernetes admission plugins that are disabled unless `--enable-admission-plugins` names them.
//! <https://kubernetes.io/docs/reference/access-authn-authz/admission-controllers/#what-does-each-admission-controller-do>

mod event_rate;
mod external_ips;
mod namespaces;
mod node_selector;
mod owners;
mod pods;
mod tolerations;

pub use event_rate::{EventRateLimit, EventRateLimits};
pub use external_ips::DenyServiceExternalIPs;
pub use namespaces::{NamespaceAutoProvision, NamespaceExists};
pub use node_selector::{NodeSelectors, PodNodeSelector};
pub use owners::OwnerReferencesPermissionEnforcement;
pub use pods::{AlwaysPullImages, ExtendedResourceToleration, LimitPodHardAntiAffinityTopology};
pub use tolerations::{PodTolerationRestriction, Tolerations, merge as merge_tolerations};

use super::{Operation, Request};
use kontiki_api::resources::PODS;

/// Whether the request creates or updates a pod, excluding subresources.
fn writes_pod(request: &Request<'_>) -> bool {
    matches!(request.operation, Operation::Create | Operation::Update) && request.is(&PODS)
}

#[cfg(test)]
mod tests;

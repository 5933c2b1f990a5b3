//! Checks that LoadBalancer Services get an address.

use jiff::{SignedDuration, Timestamp};

use super::{Diagnosis, Object};
use crate::status::{ObjectRef, Problem, load_balancers::PendingService};

/// How long a new Service may wait, as for a port that its predecessor is releasing.
const WARNED_GRACE: SignedDuration = SignedDuration::from_secs(5);
/// The same without a warning, which covers a change of leader.
const GRACE: SignedDuration = SignedDuration::from_secs(15);

impl Diagnosis<'_> {
    pub(super) fn check_load_balancers(&mut self, now: Timestamp) {
        let observed = self.observed;
        let Some(objects) = &observed.objects else { return };
        // The nodes are reported instead.
        if !objects.nodes.is_empty() && !objects.nodes.iter().any(Object::is_ready) {
            return;
        }
        // A local cluster's supervisor assigns the addresses. Without a built-in load balancer,
        // only a warning shows that another one is responsible and has failed.
        let mut statuses = observed.members.iter().filter_map(|member| member.status.as_ref());
        let is_built_in = observed.host.is_some()
            || statuses.any(|status| status.has_load_balancer != Some(false));
        let is_overdue = |service: &&PendingService| {
            let grace = if service.warning.is_some() { WARNED_GRACE } else { GRACE };
            (is_built_in || service.warning.is_some())
                && service.created.is_none_or(|created| now.duration_since(created) >= grace)
        };
        let default_cause =
            if objects.nodes.is_empty() { ": the cluster has no nodes" } else { "" };
        let problem = |service: &PendingService| {
            let PendingService { namespace, name, warning, .. } = service;
            let key = format!("{namespace}/{name}");
            let cause =
                warning.as_ref().map_or(default_cause.to_owned(), |warning| format!(": {warning}"));
            Problem {
                kind: "LoadBalancerPending",
                message: format!("LoadBalancer Service {key} has no address{cause}"),
                remedy: format!(
                    "`kontiki describe service {name} -n {namespace}` shows its events, and \
                     `kontiki edit service {name} -n {namespace}` changes it"
                ),
                objects: vec![ObjectRef { resource: "services", key }],
            }
        };
        let problems = objects.pending_services.iter().filter(is_overdue).map(problem).collect();
        self.add_truncated(problems, "services");
    }
}

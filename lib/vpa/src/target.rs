//! Selects a pod's autoscaler by the pod's chain of controllers, such as its ReplicaSet and the
//! ReplicaSet's Deployment.

use kontiki_api::resources::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, REPLICA_SETS, REPLICATION_CONTROLLERS, ResourceKey,
    STATEFUL_SETS,
};

use crate::api::{Autoscaler, Reference, UpdateMode};

/// Maximum length of a chain of controllers. Owner references can form a cycle.
pub const OWNERS_MAX: usize = 4;

impl Reference {
    /// Returns the referenced resource if it is a built-in workload kind. Owner references are not
    /// followed beyond any other kind.
    pub fn workload(&self) -> Option<ResourceKey> {
        let workloads = [
            REPLICA_SETS,
            DEPLOYMENTS,
            STATEFUL_SETS,
            DAEMON_SETS,
            JOBS,
            CRON_JOBS,
            REPLICATION_CONTROLLERS,
        ];
        workloads
            .into_iter()
            .find(|key| key.kind == self.kind && key.api_version() == self.api_version)
    }

    /// Whether this target is one of a pod's controllers. As in the upstream VPA, the optional
    /// `apiVersion` is ignored.
    pub fn is_among(&self, owners: &[Self]) -> bool {
        owners.iter().any(|owner| owner.kind == self.kind && owner.name == self.name)
    }
}

/// Returns the autoscaler that sets the resources of a pod whose controllers are `owners`: the
/// oldest autoscaler that targets one of the owners and whose update mode is not `Off`.
pub fn find_controlling_autoscaler<'a>(
    autoscalers: impl Iterator<Item = &'a Autoscaler>,
    owners: &[Reference],
) -> Option<&'a Autoscaler> {
    autoscalers
        .filter(|autoscaler| autoscaler.spec.update_policy.update_mode != UpdateMode::Off)
        .filter(|autoscaler| autoscaler.spec.target_ref.is_among(owners))
        .min_by_key(|&autoscaler| {
            (autoscaler.metadata.creation_timestamp, &autoscaler.metadata.name)
        })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_oldest_active_autoscaler_of_an_owner_controls_the_pod() {
        let autoscaler = |(name, year, target, mode): (&str, u32, &str, &str)| -> Autoscaler {
            let metadata =
                json!({"name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
            let spec = json!({
                "targetRef": {"kind": "Deployment", "name": target},
                "updatePolicy": {"updateMode": mode},
            });
            from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let autoscalers = [
            ("a", 2004, "web", "Auto"),
            ("b", 2003, "web", "Initial"),
            ("c", 2002, "web", "Off"),
            ("d", 2001, "db", "Auto"),
        ];
        let autoscalers = autoscalers.map(autoscaler);
        let owners: Vec<Reference> = from_value(
            json!([{"kind": "ReplicaSet", "name": "web-1"}, {"kind": "Deployment", "name": "web"}]),
        )
        .unwrap();
        assert_eq!(
            find_controlling_autoscaler(autoscalers.iter(), &owners).unwrap().metadata.name,
            "b"
        );
        assert!(find_controlling_autoscaler(autoscalers.iter(), &owners[..1]).is_none());
    }
}

//! Every controller, and the shared pictures that it reads.
//!
//! Invariant: a controller names each picture by which it decides. To one that it does not name it would be blind for as long as
//! that kind cannot be listed, and take it for empty.

use kontiki_api::resources::{
    CONFIG_MAPS, CONTROLLER_REVISIONS, CRON_JOBS, CSI_DRIVERS, DAEMON_SETS, DEPLOYMENTS, ENDPOINT_SLICES, ENDPOINTS,
    HORIZONTAL_POD_AUTOSCALERS, IP_ADDRESSES, JOBS, LEASES, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES,
    POD_DISRUPTION_BUDGETS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, RESOURCE_CLAIMS, RESOURCE_QUOTAS, RESOURCE_SLICES,
    SERVICE_ACCOUNTS, SERVICE_CIDRS, SERVICES, STATEFUL_SETS, STORAGE_CLASSES, VOLUME_ATTACHMENTS, VOLUME_ATTRIBUTES_CLASSES,
};

use crate::{
    autoscaler, certificates, cluster_role_aggregation, cron_job, daemon_set, deployment, device_taint_eviction, disruption,
    disruption_target, endpoint_slice, endpoint_slice_mirroring, endpoints, garbage, job, namespace, node_ipam, node_lifecycle,
    node_role, node_ttl, pod_gc, replica_set, resource_claim, resource_quota, run::Controller, service_account, service_cidrs,
    stateful_set, taint_eviction, token_cleaner, ttl_after_finished, volume,
};

/// Every controller.
pub const CONTROLLERS: &[Controller] = &[
    Controller::new(replica_set::start, &[REPLICA_SETS, PODS]),
    Controller::new(replica_set::start_replication, &[REPLICATION_CONTROLLERS, REPLICA_SETS, PODS]),
    Controller::new(deployment::start, &[DEPLOYMENTS, REPLICA_SETS, PODS]),
    Controller::new(daemon_set::start, &[DAEMON_SETS, CONTROLLER_REVISIONS, NODES, PODS]),
    Controller::new(stateful_set::start, &[STATEFUL_SETS, CONTROLLER_REVISIONS, PERSISTENT_VOLUME_CLAIMS, PODS]),
    Controller::new(job::start, &[JOBS, PODS]),
    Controller::new(job::start_orphans, &[JOBS, PODS]),
    Controller::new(cron_job::start, &[CRON_JOBS, JOBS]),
    Controller::new(ttl_after_finished::start, &[JOBS]),
    Controller::new(
        disruption::start,
        &[POD_DISRUPTION_BUDGETS, DEPLOYMENTS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS, PODS],
    ),
    Controller::new(disruption_target::start, &[PODS]),
    Controller::new(autoscaler::start, &[HORIZONTAL_POD_AUTOSCALERS, PODS]),
    Controller::new(
        volume::attachment::start,
        &[VOLUME_ATTACHMENTS, CSI_DRIVERS, PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS, NODES, PODS],
    ),
    Controller::new(volume::binder::start, &[PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES, PODS]),
    Controller::new(volume::binder::start_volumes, &[PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS]),
    Controller::new(volume::local::start_claims, &[PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES, NODES]),
    Controller::new(volume::local::start_volumes, &[PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS, NODES]),
    Controller::new(volume::protection::start_claims, &[PERSISTENT_VOLUME_CLAIMS, PODS]),
    Controller::new(volume::protection::start_volumes, &[PERSISTENT_VOLUMES]),
    Controller::new(
        volume::protection::start_classes,
        &[VOLUME_ATTRIBUTES_CLASSES, PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS],
    ),
    Controller::new(volume::protection::start_ephemeral, &[PERSISTENT_VOLUME_CLAIMS, PODS]),
    Controller::new(endpoint_slice::start, &[ENDPOINT_SLICES, SERVICES, NODES, PODS]),
    Controller::new(endpoint_slice_mirroring::start, &[ENDPOINT_SLICES, ENDPOINTS, SERVICES]),
    Controller::new(endpoints::start, &[ENDPOINTS, SERVICES, PODS]),
    Controller::new(namespace::start, &[NAMESPACES]),
    Controller::new(service_account::start, &[SERVICE_ACCOUNTS, CONFIG_MAPS, NAMESPACES]),
    Controller::new(service_cidrs::start, &[SERVICE_CIDRS, IP_ADDRESSES, SERVICES]),
    Controller::new(token_cleaner::start, &[]),
    Controller::new(node_ipam::start, &[NODES]),
    Controller::new(node_lifecycle::start, &[NODES, LEASES, PODS]),
    Controller::new(node_role::start, &[NODES]),
    Controller::new(node_ttl::start, &[NODES]),
    Controller::new(taint_eviction::start, &[NODES, PODS]),
    Controller::new(device_taint_eviction::start, &[RESOURCE_SLICES, RESOURCE_CLAIMS, PODS]),
    Controller::new(pod_gc::start, &[NODES, PODS]),
    // It hears of all kinds, and does without one that cannot be listed.
    Controller::new(garbage::start, &[]),
    Controller::new(certificates::start, &[]),
    Controller::new(cluster_role_aggregation::start, &[]),
    Controller::new(resource_claim::start, &[RESOURCE_CLAIMS, PODS]),
    Controller::new(resource_claim::start_templates, &[RESOURCE_CLAIMS, PODS]),
    // Other kinds only wake it: it counts what the API says.
    Controller::new(resource_quota::start, &[RESOURCE_QUOTAS]),
];

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kontiki_api::status::Status;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing;

    fn set(kind: &str, namespace: &str) -> Value {
        let labels = json!({"app": "web"});
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "i"}]}});
        let spec = json!({"selector": {"matchLabels": labels}, "template": template});
        json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "web", "namespace": namespace}, "spec": spec})
    }

    #[tokio::test(start_paused = true)]
    async fn a_kind_that_cannot_be_listed_holds_up_only_those_who_read_it() {
        let mut replicas = set("ReplicaSet", "replicas");
        replicas["spec"]["replicas"] = json!(1);
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
        let objects = [replicas, set("DaemonSet", "daemons"), node];
        let failure = json!(Status::failure(500, "InternalError", "cannot be decrypted"));
        let documents = [("/apis/apps/v1/controllerrevisions", failure)];
        let mut of_sets = CONTROLLERS.to_vec();
        of_sets.retain(|one| one.reads.contains(&REPLICA_SETS) || one.reads.contains(&DAEMON_SETS));
        let asked = testing::paths_asked_within(of_sets, objects, documents, Duration::from_secs(40)).await;
        assert!(asked.contains_key("/api/v1/namespaces/replicas/pods"), "{asked:#?}");
        assert!(!asked.keys().any(|path| path.contains("/daemons/")), "{asked:#?}");
    }
}

//! The list of all controllers. Each declares the kinds that it reads in its own module, with [`crate::context::context!`].

use crate::{
    autoscaler, certificates, cluster_role_aggregation, context::Controller, cron_job, daemon_set, deployment,
    device_taint_eviction, disruption, disruption_target, endpoint_slice, endpoint_slice_mirroring, endpoints, failover,
    garbage_collector, job, namespace, node_ipam, node_lifecycle, node_role, node_ttl, pod_gc, replica_set, resource_claim,
    resource_quota, service_account, service_cidrs, stateful_set, taint_eviction, token_cleaner, ttl_after_finished,
    vertical_autoscaler, volume,
};

/// Every controller, in the order in which their event handlers are registered.
pub fn controllers() -> Vec<Controller> {
    vec![
        Controller::new(replica_set::start),
        Controller::new(replica_set::start_replication),
        Controller::new(deployment::start),
        Controller::new(daemon_set::start),
        Controller::new(stateful_set::start),
        Controller::new(job::start),
        Controller::new(job::start_orphans),
        Controller::new(cron_job::start),
        Controller::new(ttl_after_finished::start),
        Controller::new(disruption::start),
        Controller::new(disruption_target::start),
        Controller::new(autoscaler::start),
        Controller::new(vertical_autoscaler::start),
        Controller::new(volume::attachment::start),
        Controller::new(volume::binder::start),
        Controller::new(volume::binder::start_volumes),
        Controller::new(volume::local::start_claims),
        Controller::new(volume::local::start_volumes),
        Controller::new(volume::lost::start),
        Controller::new(volume::protection::start_claims),
        Controller::new(volume::protection::start_volumes),
        Controller::new(volume::protection::start_classes),
        Controller::new(volume::protection::start_ephemeral),
        Controller::new(endpoint_slice::start),
        Controller::new(endpoint_slice_mirroring::start),
        Controller::new(endpoints::start),
        Controller::new(namespace::start),
        Controller::new(service_account::start),
        Controller::new(service_cidrs::start),
        Controller::new(token_cleaner::start),
        Controller::new(node_ipam::start),
        Controller::new(node_lifecycle::start),
        Controller::new(failover::start),
        Controller::new(node_role::start),
        Controller::new(node_ttl::start),
        Controller::new(taint_eviction::start),
        Controller::new(device_taint_eviction::start),
        Controller::new(pod_gc::start),
        Controller::new(garbage_collector::start),
        Controller::new(certificates::start),
        Controller::new(cluster_role_aggregation::start),
        Controller::new(resource_claim::start),
        Controller::new(resource_claim::start_templates),
        Controller::new(resource_quota::start),
    ]
}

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
    async fn unlistable_kind_blocks_only_controllers_that_read_it() {
        let mut replicas = set("ReplicaSet", "replicas");
        replicas["spec"]["replicas"] = json!(1);
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
        let objects = [replicas, set("DaemonSet", "daemons"), node];
        let failure = json!(Status::failure(500, "InternalError", "cannot be decrypted"));
        let documents = [("/apis/apps/v1/controllerrevisions", failure)];
        let of_sets = vec![
            Controller::new(replica_set::start),
            Controller::new(replica_set::start_replication),
            Controller::new(deployment::start),
            Controller::new(daemon_set::start),
            Controller::new(disruption::start),
        ];
        let requests = testing::requests_by_path_within(of_sets, objects, documents, Duration::from_secs(40)).await;
        assert!(requests.contains_key("/api/v1/namespaces/replicas/pods"), "{requests:#?}");
        assert!(!requests.keys().any(|path| path.contains("/daemons/")), "{requests:#?}");
    }
}

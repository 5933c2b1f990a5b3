//! Finds the pods of an autoscaler's target, and their controllers, in the informer caches.

use std::{collections::HashMap, sync::Arc};

use kontiki_api::resources::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS,
};
use kontiki_vpa::{
    api::{Autoscaler, Reference},
    target::OWNERS_MAX,
};

use super::Context;
use crate::model::{Meta, Pod};

/// The pods that an autoscaler's target controls, directly or through other workloads.
pub fn list_target_pods(context: &Context, autoscaler: &Autoscaler) -> Vec<Arc<Pod>> {
    let mut pods = context.pods.in_namespace(&autoscaler.metadata.namespace);
    let mut by_controller: HashMap<String, bool> = HashMap::new();
    pods.retain(|pod| {
        let is_target = || autoscaler.spec.target_ref.is_among(&owners(context, &pod.metadata));
        pod.metadata
            .controller()
            .is_some_and(|owner| *by_controller.entry(owner.uid.clone()).or_insert_with(is_target))
    });
    pods
}

/// The pod's controller, that object's controller, and so on.
pub fn owners(context: &Context, pod: &Meta) -> Vec<Reference> {
    let next = |owner: &Reference| workload(context, &pod.namespace, owner)?.controller;
    std::iter::successors(controller(pod), next).take(OWNERS_MAX).collect()
}

/// The desired replica count of the pod's controller. `None` unless the controller is a built-in
/// workload with a replica count.
pub fn replicas(context: &Context, pod: &Meta) -> Option<i64> {
    workload(context, &pod.namespace, &controller(pod)?)?.replicas
}

/// A selector of the labels that all of the pods have, which narrows a list request. It can match
/// other pods too.
pub fn common_labels(pods: &[Arc<Pod>]) -> String {
    let labels = pods.first().into_iter().flat_map(|pod| &pod.metadata.labels);
    let common = labels.filter(|(name, value)| {
        pods.iter().all(|pod| pod.metadata.labels.get(*name) == Some(*value))
    });
    common.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",")
}

fn controller(object: &Meta) -> Option<Reference> {
    let owner = object.controller()?;
    Some(Reference {
        api_version: owner.api_version.clone(),
        kind: owner.kind.clone(),
        name: owner.name.clone(),
    })
}

struct Workload {
    controller: Option<Reference>,
    replicas: Option<i64>,
}

fn workload(context: &Context, namespace: &str, reference: &Reference) -> Option<Workload> {
    let to_workload = |metadata: &Meta, replicas: Option<i64>| Workload {
        controller: controller(metadata),
        replicas,
    };
    let name = &reference.name;
    match reference.workload()? {
        REPLICA_SETS => context
            .replica_sets
            .get(namespace, name)
            .map(|set| to_workload(&set.metadata, Some(set.spec.replicas))),
        STATEFUL_SETS => context
            .stateful_sets
            .get(namespace, name)
            .map(|set| to_workload(&set.metadata, Some(set.spec.replicas))),
        REPLICATION_CONTROLLERS => context
            .replication_controllers
            .get(namespace, name)
            .map(|set| to_workload(&set.0.metadata, Some(set.0.spec.replicas))),
        DAEMON_SETS => context
            .daemon_sets
            .get(namespace, name)
            .map(|set| to_workload(&set.metadata, set.status.desired_number_scheduled)),
        DEPLOYMENTS => context
            .deployments
            .get(namespace, name)
            .map(|deployment| to_workload(&deployment.metadata, None)),
        JOBS => context.jobs.get(namespace, name).map(|job| to_workload(&job.metadata, None)),
        CRON_JOBS => {
            context.cron_jobs.get(namespace, name).map(|job| to_workload(&job.metadata, None))
        }
        _ => None,
    }
}

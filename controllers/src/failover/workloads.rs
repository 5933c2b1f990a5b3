//! Reads the failover annotation of a pod's controllers from the caches, and records warning events
//! for invalid or ineffective annotations.

use std::{sync::Arc, time::Duration};

use kontiki_api::resources::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS,
    ResourceKey, STATEFUL_SETS,
};
use kontiki_client::reflector::Change;

use super::{
    Context,
    policy::{self, ANNOTATION, Delay, EXCLUDED_KINDS, OwnerSettings, annotated_delay},
};
use crate::{
    model::{Meta, Object, Pod, StrategyType, TemplateSpec, Workload},
    pod_control::reference,
};

/// The pod's failover delay; `None` if it does not fail over.
pub fn delay(context: &Context, pod: &Pod) -> Option<Duration> {
    policy::delay(pod, &owner_settings(context, &pod.metadata)?, context.options.failover_after)
}

/// `None` if a controller is not in the cache, or would create the replacement on the same node.
fn owner_settings(context: &Context, pod: &Meta) -> Option<OwnerSettings> {
    let Some(owner) = pod.controller() else {
        return Some(OwnerSettings::default());
    };
    let namespace = &pod.namespace;
    match owner.kind.as_str() {
        "ReplicaSet" => {
            replica_set_settings(context, &*context.replica_sets.get(namespace, &owner.name)?)
        }
        "ReplicationController" => replica_set_settings(
            context,
            &context.replication_controllers.get(namespace, &owner.name)?.0,
        ),
        "Job" => {
            let job = context.jobs.get(namespace, &owner.name)?;
            let owner = job.metadata.controller().filter(|owner| owner.kind == CRON_JOBS.kind);
            let inherited =
                || annotated_delay(&context.cron_jobs.get(namespace, &owner?.name)?.metadata);
            Some(OwnerSettings {
                annotation: annotated_delay(&job.metadata).or_else(inherited),
                allow_overlap: false,
            })
        }
        _ => Some(OwnerSettings::default()),
    }
}

fn replica_set_settings(context: &Context, set: &Workload) -> Option<OwnerSettings> {
    if TemplateSpec::from_template(&set.spec.template).node_name.is_some() {
        return None;
    }
    let annotation = annotated_delay(&set.metadata);
    let Some(owner) = set.metadata.controller().filter(|owner| owner.kind == DEPLOYMENTS.kind)
    else {
        return Some(OwnerSettings {
            annotation,
            allow_overlap: set.metadata.controller().is_none(),
        });
    };
    let deployment = context.deployments.get(&set.metadata.namespace, &owner.name)?;
    Some(OwnerSettings {
        annotation: annotation.or(annotated_delay(&deployment.metadata)),
        allow_overlap: deployment.spec.strategy.r#type != StrategyType::Recreate,
    })
}

pub fn warn_of_unusable_annotations(context: &Arc<Context>) {
    context.pods.on_change(validator(context, PODS));
    context.replica_sets.on_change(validator(context, REPLICA_SETS));
    context.replication_controllers.on_change(validator(context, REPLICATION_CONTROLLERS));
    context.deployments.on_change(validator(context, DEPLOYMENTS));
    context.jobs.on_change(validator(context, JOBS));
    context.cron_jobs.on_change(validator(context, CRON_JOBS));
    context.stateful_sets.on_change(validator(context, STATEFUL_SETS));
    context.daemon_sets.on_change(validator(context, DAEMON_SETS));
}

fn validator<T: Object>(
    context: &Arc<Context>,
    resource: ResourceKey,
) -> impl Fn(&Change<T>) + use<T> {
    let context = Arc::clone(context);
    move |change| {
        let previous =
            change.old.as_ref().and_then(|old| old.metadata().annotations.get(ANNOTATION));
        let Some(meta) = change.new.as_deref().map(Object::metadata) else { return };
        let Some(text) = meta.annotations.get(ANNOTATION).filter(|text| Some(*text) != previous)
        else {
            return;
        };
        let is_kind = |kind: &&str| {
            *kind == resource.kind || meta.controller().is_some_and(|owner| owner.kind == *kind)
        };
        let error = match (text.parse::<Delay>(), EXCLUDED_KINDS.into_iter().find(is_kind)) {
            (Err(error), _) => error.to_string(),
            (Ok(Delay(Some(_))), Some(kind)) => format!("the pods of a {kind} never fail over"),
            _ => return,
        };
        super::warn(
            &context,
            &reference(meta, resource),
            "InvalidFailover",
            format!("Annotation {ANNOTATION}: {error}"),
        );
    }
}

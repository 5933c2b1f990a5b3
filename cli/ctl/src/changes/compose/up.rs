//! `kontiki compose up`: applies each service once its dependencies are met. A second run completes an interrupted one.

use std::{
    collections::{HashMap, HashSet},
    slice,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_api::{
    object::meta,
    resources::{PODS, REPLICA_SETS},
};
use kontiki_compose::{Condition, Plan, SERVICE_LABEL};
use serde_json::Value;

use super::{
    ports, preflight,
    stack::{self, PARTS, Stack, WORKLOADS},
};
use crate::{
    changes::{
        apply::{diagnosis, progress},
        readiness::true_condition,
        requests,
    },
    discovery::ResourceType,
    dry_run::DryRun,
    object::{Object, items, text},
    targets::Target,
};

pub async fn run(stack: &Stack, plan: &Plan, removes_orphans: bool, timeout: Duration) -> Result<()> {
    let values = plan.objects.iter().chain(plan.services.iter().map(|service| &service.workload));
    let mut desired = values.map(stack::object).collect::<Result<Vec<_>>>()?;
    let mut stale = stack.list(WORKLOADS).await.map_err(|error| {
        if preflight::has_code(&error, 403) { error.context("select a namespace that you may edit with -n") } else { error }
    })?;
    stale.extend(stack.list(PARTS).await?);
    let mut outdated = Box::pin(preflight::check(stack, plan, &mut desired)).await?;
    let (parts, workloads) = desired.split_at(plan.objects.len());

    let mut old_files = Vec::new();
    for live in stale.into_iter().filter(|live| desired.iter().all(|object| object.reference() != live.reference())) {
        let service = meta::label(&live.value, SERVICE_LABEL).unwrap_or_default();
        let is_orphan = plan.defined.iter().all(|name| name != service);
        if is_orphan && !removes_orphans {
            let orphan = format!("{} belongs to a service that the files do not define", live.reference());
            ensure!(!competes(&live, parts, workloads), "{orphan}, and uses their volume or port; pass --remove-orphans");
            stack::warn(format!("{orphan}; --remove-orphans deletes it"));
        } else if is_orphan || workloads.iter().any(|workload| workload.name() == service) {
            let is_file = matches!(live.resource.kind.as_str(), "Secret" | "ConfigMap");
            let list = if is_file { &mut old_files } else { &mut outdated };
            list.push(live);
        }
    }
    Box::pin(stack.delete(&outdated)).await?;
    stack.apply(parts, DryRun::None).await?;
    Box::pin(start(stack, plan, workloads, timeout)).await?;
    Box::pin(delete_unused(stack, old_files)).await?;
    ports::wait(stack, parts, timeout).await?;
    ports::print(stack).await
}

fn volumes(workload: &Object) -> &[Value] {
    items(&workload.value["spec"]["template"]["spec"]["volumes"])
}

/// A renamed service must not run beside its former self.
fn competes(orphan: &Object, parts: &[Object], workloads: &[Object]) -> bool {
    let mut claims = workloads.iter().flat_map(volumes).filter(|volume| volume["persistentVolumeClaim"].is_object());
    claims.any(|claim| volumes(orphan).contains(claim))
        || ports::published(slice::from_ref(orphan)).iter().any(|port| ports::published(parts).contains(port))
}

async fn start(stack: &Stack, plan: &Plan, workloads: &[Object], timeout: Duration) -> Result<()> {
    let (mut applied, mut met, mut excused) = (HashMap::<&str, Object>::new(), HashSet::new(), HashSet::new());
    for (service, workload) in plan.services.iter().zip(workloads) {
        for dependency in &service.dependencies {
            let (name, condition) = (dependency.service.as_str(), dependency.condition);
            if met.contains(&(name, condition)) {
                continue;
            }
            match Box::pin(wait(stack, &[(&applied[name], condition)], timeout)).await {
                Ok(()) => met.insert((name, condition)),
                Err(error) if dependency.is_required => return Err(error.context(format!("{} depends on {name}", service.name))),
                Err(error) => {
                    stack::warn(format!("{} starts without {name}: {error:#}", service.name));
                    excused.insert(name)
                }
            };
        }
        applied.insert(&service.name, stack.apply(slice::from_ref(workload), DryRun::None).await?.remove(0));
    }
    let goals = plan.services.iter().map(|service| (service.name.as_str(), service.goal));
    let open: Vec<_> = goals
        .filter(|goal| !met.contains(goal) && !excused.contains(goal.0))
        .map(|(name, goal)| (&applied[name], goal))
        .collect();
    Box::pin(wait(stack, &open, timeout)).await
}

async fn wait(stack: &Stack, goals: &[(&Object, Condition)], timeout: Duration) -> Result<()> {
    let mut rollouts = Vec::new();
    for &(workload, condition) in goals {
        let has_probe = workload.value["spec"]["template"]["spec"]["containers"][0]["startupProbe"].is_object();
        let is_rollout = match workload.resource.kind.as_str() {
            "Job" => condition == Condition::Completed || workload.value["spec"]["completions"] == 0,
            _ => condition == Condition::Healthy || !has_probe || workload.value["spec"]["replicas"] == 0,
        };
        if is_rollout {
            rollouts.push(workload.clone());
        } else {
            wait_for_pod(stack, workload, condition, timeout).await?;
        }
    }
    let errors = Box::pin(progress::wait(&stack.session, rollouts, true, Some(timeout))).await;
    let messages: Vec<String> = errors.iter().map(|error| format!("{error:#}")).collect();
    if messages.is_empty() { Ok(()) } else { bail!("{}", messages.join("\n")) }
}

/// Waits for a condition that the workload's status does not show.
async fn wait_for_pod(stack: &Stack, workload: &Object, condition: Condition, timeout: Duration) -> Result<()> {
    let (start, mut attempts) = (tokio::time::Instant::now(), 0);
    let is_met = |pod: &Value| match text(&pod["status"]["phase"]) {
        "Running" => condition == Condition::Started || true_condition(pod, "Ready").is_some(),
        phase => phase == "Succeeded",
    };
    loop {
        let pods = requests::selected(&stack.session, workload, &ResourceType::builtin(&PODS)).await?;
        let pods: Vec<Value> = pods.into_iter().map(|pod| pod.value).filter(|pod| !meta::is_deleting(pod)).collect();
        let live =
            requests::read(&stack.session, workload).await?.with_context(|| format!("{} was deleted", workload.reference()))?;
        if pods.iter().any(is_met) {
            return Ok(());
        }
        if true_condition(&live.value, "Failed").is_some() || start.elapsed() > timeout {
            let cause = diagnosis::cause(&live.value, &pods, &[]).unwrap_or_else(|| "see `kontiki compose ps`".to_owned());
            bail!("{} did not come up: {cause}", workload.reference());
        }
        requests::back_off(&mut attempts).await;
    }
}

/// Deletes the Secrets and ConfigMaps that no revision mounts. A rollback can return to any revision.
async fn delete_unused(stack: &Stack, mut files: Vec<Object>) -> Result<()> {
    let all = Target::all(&ResourceType::builtin(&REPLICA_SETS), &stack.session.namespace);
    let revisions = stack.session.list(&Target { label_selector: stack.selector(&[]), ..all }).await?.items;
    for volume in revisions.iter().flat_map(volumes) {
        files.retain(|file| volume["secret"]["secretName"] != file.name() && volume["configMap"]["name"] != file.name());
    }
    stack.delete(&files).await
}

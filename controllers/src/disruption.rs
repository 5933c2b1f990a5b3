//! PodDisruptionBudgets: how many of an application's pods may be taken away now.
//!
//! In: budgets, their pods, the workloads of these. Out: the budgets' status, from which evictions are granted.
//! <https://kubernetes.io/docs/tasks/run-application/configure-pdb/>

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::resources::{POD_DISRUPTION_BUDGETS, PODS};
use kontiki_client::{events::EventType, reflector::ObjectKey};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    context::Context,
    discovery,
    model::{Condition, Meta, OwnerReference, Pod, Selector, conditions, objects, part},
    pod_control::reference,
    run::{self, Reconciled},
    scale,
    written::write_status,
};

/// A pod whose eviction was granted and which is still there after this time was not evicted.
const EVICTION_DEADLINE: SignedDuration = SignedDuration::from_mins(2);

/// After this time the size of a workload is asked for again that could not be told.
const SIZE_RETRY: Duration = Duration::from_secs(60);

/// A PodDisruptionBudget.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct PodDisruptionBudget {
    /// What all objects have.
    pub metadata: Meta,
    /// What was asked for.
    pub spec: BudgetSpec,
    /// What is.
    pub status: Value,
}

/// What was asked for of a budget.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BudgetSpec {
    /// Pods that must be left.
    pub min_available: Value,
    /// Pods that may be missing.
    pub max_unavailable: Value,
    /// Which pods; none where absent.
    pub selector: Option<Selector>,
}

objects!(PodDisruptionBudget);

impl BudgetSpec {
    /// Whether its numbers follow from the sizes of workloads.
    fn counts_workloads(&self) -> bool {
        !self.max_unavailable.is_null() || self.min_available.is_string()
    }
}

/// What the budgets' numbers come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Wanted {
    expected: i64,
    healthy: i64,
}

/// UID and replicas of a pod's workload; `None` for a pod that nobody manages.
type Size = Result<Option<(String, i64)>, String>;

/// The number of pods that there ought to be and of those that have to be healthy. `scale` is the number of replicas
/// of a pod's workload, by the workload's UID.
fn wanted(spec: &BudgetSpec, pods: &[Arc<Pod>], scale: &dyn Fn(&Pod) -> Size) -> Result<Wanted, String> {
    if let Some(healthy) = spec.min_available.as_i64() {
        return Ok(Wanted { expected: i64::try_from(pods.len()).unwrap_or(i64::MAX), healthy });
    }
    if !spec.counts_workloads() {
        // One that names no number lets nobody go.
        return Ok(Wanted { expected: 0, healthy: 0 });
    }
    let mut scales = BTreeMap::new();
    for pod in pods {
        scales.extend(scale(pod)?);
    }
    let expected: i64 = scales.values().sum();
    let healthy = if spec.max_unavailable.is_null() {
        part(&spec.min_available, expected, true, 0)
    } else {
        (expected - part(&spec.max_unavailable, expected, true, 0)).max(0)
    };
    Ok(Wanted { expected, healthy })
}

/// Pods whose eviction was granted and which have not begun to go; those that never will; when to look again.
fn granted(status: &Value, pods: &[Arc<Pod>], now: Timestamp) -> (BTreeMap<String, Timestamp>, Vec<Arc<Pod>>, Option<Duration>) {
    let (mut kept, mut late, mut again) = (BTreeMap::new(), Vec::new(), None);
    let listed = status["disruptedPods"].as_object().into_iter().flatten();
    for (name, at) in listed.filter_map(|(name, at)| Some((name, at.as_str()?.parse::<Timestamp>().ok()?))) {
        let Some(pod) = pods.iter().find(|pod| pod.metadata.name == *name && !pod.metadata.is_deleted()) else { continue };
        let left = EVICTION_DEADLINE - now.duration_since(at);
        match Duration::try_from(left) {
            Ok(left) if !left.is_zero() => {
                kept.insert(name.clone(), at);
                again = run::sooner(again, Some(left));
            }
            _ => late.push(Arc::clone(pod)),
        }
    }
    (kept, late, again)
}

/// The status of a budget over its pods.
fn status(
    budget: &PodDisruptionBudget,
    pods: &[Arc<Pod>],
    wanted: Wanted,
    granted: &BTreeMap<String, Timestamp>,
    now: Timestamp,
) -> Value {
    let healthy = |pod: &&Arc<Pod>| !pod.metadata.is_deleted() && !granted.contains_key(&pod.metadata.name) && pod.is_ready();
    let current = i64::try_from(pods.iter().filter(healthy).count()).unwrap_or(i64::MAX);
    let allowed = if wanted.expected > 0 { (current - wanted.healthy).max(0) } else { 0 };
    let mut found = conditions(&budget.status);
    let (value, reason) = if allowed > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
    Condition::set(&mut found, "DisruptionAllowed", value, reason, "", now);
    observe(&mut found, budget.metadata.generation);
    let before = budget.status["disruptedPods"].as_object().into_iter().flatten();
    let mut disrupted: Map<String, Value> = before.map(|(name, _)| (name.clone(), Value::Null)).collect();
    disrupted.extend(granted.iter().map(|(name, at)| (name.clone(), json!(at))));
    json!({
        "observedGeneration": budget.metadata.generation,
        "currentHealthy": current,
        "desiredHealthy": wanted.healthy,
        "expectedPods": wanted.expected,
        "disruptionsAllowed": allowed,
        "disruptedPods": disrupted,
        "conditions": found,
    })
}

fn observe(conditions: &mut [Condition], generation: i64) {
    let own = conditions.iter_mut().filter(|condition| condition.r#type == "DisruptionAllowed");
    own.for_each(|condition| condition.observed_generation = Some(generation));
}

/// Begins to look after budgets.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("disruption");
    run::tell_own(&context.budgets, &queue);
    let (all, add) = (Arc::clone(context), Arc::clone(&queue));
    context.pods.on_change(move |change| {
        let told = |pod: &Pod| {
            (pod.metadata.labels.clone(), pod.metadata.is_deleted(), pod.is_ready(), pod.metadata.controller().cloned())
        };
        if change.old.as_deref().map(told) == change.new.as_deref().map(told) {
            return;
        }
        let budgets = all.budgets.in_namespace(&change.key.namespace);
        for pod in change.old.iter().chain(&change.new) {
            budgets.iter().filter(|budget| selects(budget, &pod.metadata)).for_each(|budget| add.add(budget.metadata.key()));
        }
        if let Some((pod, words)) = change.new.as_ref().and_then(|pod| Some((pod, contested(&budgets, &pod.metadata)?))) {
            let object = reference(&pod.metadata, PODS);
            all.recorder.by("controllermanager").event(&object, EventType::Warning, "MultiplePodDisruptionBudgets", words);
        }
    });
    // The size of a workload counts too, and there are few budgets in a namespace.
    let wake = |context: &Arc<Context>| {
        let (all, add) = (Arc::clone(context), Arc::clone(&queue));
        move |namespace: &str| all.budgets.in_namespace(namespace).iter().for_each(|budget| add.add(budget.metadata.key()))
    };
    let (sets, deployments, stateful, controllers) = (wake(context), wake(context), wake(context), wake(context));
    let resized = |old: Option<i64>, new: Option<i64>| old != new;
    context.replica_sets.on_change(move |change| {
        if resized(change.old.as_ref().map(|set| set.spec.replicas), change.new.as_ref().map(|set| set.spec.replicas)) {
            sets(&change.key.namespace);
        }
    });
    context.deployments.on_change(move |change| {
        if resized(change.old.as_ref().map(|one| one.spec.replicas), change.new.as_ref().map(|one| one.spec.replicas)) {
            deployments(&change.key.namespace);
        }
    });
    context.stateful_sets.on_change(move |change| {
        if resized(change.old.as_ref().map(|set| set.spec.replicas), change.new.as_ref().map(|set| set.spec.replicas)) {
            stateful(&change.key.namespace);
        }
    });
    context.replication_controllers.on_change(move |change| {
        if resized(change.old.as_ref().map(|one| one.0.spec.replicas), change.new.as_ref().map(|one| one.0.spec.replicas)) {
            controllers(&change.key.namespace);
        }
    });
    run::controller(context, &queue, "disruption", cancel, reconcile)
}

fn selects(budget: &PodDisruptionBudget, pod: &Meta) -> bool {
    budget.spec.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
}

/// Whether the workloads of an owner's kind are followed.
fn is_followed(owner: &OwnerReference) -> bool {
    matches!(
        (owner.api_version.as_str(), owner.kind.as_str()),
        ("apps/v1", "ReplicaSet" | "StatefulSet") | ("v1", "ReplicationController")
    )
}

/// The sizes of workloads of other kinds, by their UIDs; each is asked for once.
async fn other_sizes(context: &Context, pods: &[Arc<Pod>]) -> BTreeMap<String, Size> {
    let owners = pods.iter().filter_map(|pod| Some((&pod.metadata.namespace, pod.metadata.controller()?)));
    let others: BTreeMap<_, _> =
        owners.filter(|(_, owner)| !is_followed(owner)).map(|(namespace, owner)| (&owner.uid, (namespace, owner))).collect();
    let mut sizes = BTreeMap::new();
    for (uid, (namespace, owner)) in others {
        let found = async {
            let resource = discovery::of_kind(context.client(), &owner.api_version, &owner.kind).await?;
            scale::read(context.client(), resource, namespace, &owner.name).await
        };
        let size = match found.await {
            Ok(scale) => Ok((scale.metadata.uid == *uid).then(|| (uid.clone(), scale.spec.replicas))),
            Err(error) if error.is_not_found() => {
                Err(format!("{}.{} does not implement the scale subresource", owner.kind, owner.api_version))
            }
            Err(error) => Err(error.to_string()),
        };
        // Without one of them the whole is not known.
        let is_known = size.is_ok();
        sizes.insert(uid.clone(), size);
        if !is_known {
            break;
        }
    }
    sizes
}

fn size(context: &Context, others: &BTreeMap<String, Size>, pod: &Pod) -> Size {
    let Some(owner) = pod.metadata.controller() else { return Ok(None) };
    let found = if is_followed(owner) {
        followed_size(context, &pod.metadata.namespace, owner)
    } else {
        // After one that failed none was asked for.
        others.get(&owner.uid).or_else(|| others.values().find(|size| size.is_err())).cloned().unwrap_or(Ok(None))?
    };
    // Its pods would count as healthy and not as expected, and so let others go.
    found.map(Some).ok_or_else(|| format!("found no controllers for pod {:?}", pod.metadata.name))
}

/// UID and replicas of a workload that is followed; `None` where it is gone, whether or not another has its name.
fn followed_size(context: &Context, namespace: &str, owner: &OwnerReference) -> Option<(String, i64)> {
    let own = |meta: &Meta, replicas: i64| (meta.uid == owner.uid).then(|| (meta.uid.clone(), replicas));
    match owner.kind.as_str() {
        "ReplicaSet" => {
            let set = context.replica_sets.get(namespace, &owner.name)?;
            let size = own(&set.metadata, set.spec.replicas)?;
            let above = set.metadata.controller().filter(|owner| owner.kind == "Deployment");
            let above = above
                .and_then(|owner| context.deployments.get(namespace, &owner.name).filter(|one| one.metadata.uid == owner.uid));
            Some(above.map_or(size, |one| (one.metadata.uid.clone(), one.spec.replicas)))
        }
        "ReplicationController" => {
            let one = context.replication_controllers.get(namespace, &owner.name)?;
            own(&one.0.metadata, one.0.spec.replicas)
        }
        _ => {
            let set = context.stateful_sets.get(namespace, &owner.name)?;
            own(&set.metadata, set.spec.replicas)
        }
    }
}

/// Says that a pod has more than one budget, where it has: it cannot be evicted then.
fn contested(budgets: &[Arc<PodDisruptionBudget>], pod: &Meta) -> Option<String> {
    let mut own = budgets.iter().filter(|budget| selects(budget, pod));
    let (first, _) = (own.next()?, own.next()?);
    let (namespace, name, chosen) = (&pod.namespace, &pod.name, &first.metadata.name);
    Some(format!("Pod {namespace:?}/{name:?} matches multiple PodDisruptionBudgets.  Chose {chosen:?} arbitrarily."))
}

/// Says that the size of what these pods belong to cannot be known, with the selector as clients in Go spell it.
fn unmanaged(selector: &Selector) -> String {
    let labels: String = selector.match_labels.iter().map(|(key, value)| format!("{key}: {value},")).collect();
    let expressions = selector.match_expressions.iter().map(|one| {
        let values = one.values.join(" ");
        format!("LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},", one.key, one.operator)
    });
    let expressions: String = expressions.collect();
    format!(
        "Pods selected by this PodDisruptionBudget (selector: &LabelSelector{{MatchLabels:map[string]string{{{labels}}},\
         MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}) were found to be unmanaged. As a result, the \
         status of the PDB cannot be calculated correctly, which may result in undefined behavior. To account for these \
         pods please set \".spec.minAvailable\" field of the PDB to an integer value."
    )
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> Reconciled {
    let Some(budget) = context.budgets.get(&key.namespace, &key.name) else { return Ok(None) };
    let now = Timestamp::now();
    let mut pods = context.pods.in_namespace(&key.namespace);
    pods.retain(|pod| selects(&budget, &pod.metadata));
    let object = reference(&budget.metadata, POD_DISRUPTION_BUDGETS);
    if pods.is_empty() && budget.status.get("expectedPods").is_none() {
        context.recorder.by("controllermanager").event(&object, EventType::Normal, "NoPods", "No matching pods found");
    }
    let (kept, late, mut again) = granted(&budget.status, &pods, now);
    for pod in late {
        let words = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
        context.recorder.by("controllermanager").event(&reference(&pod.metadata, PODS), EventType::Warning, "NotDeleted", words);
    }
    let others = if budget.spec.counts_workloads() { other_sizes(&context, &pods).await } else { BTreeMap::new() };
    let want = match wanted(&budget.spec, &pods, &|pod| size(&context, &others, pod)) {
        Ok(wanted) => {
            let is_unmanaged = pods.iter().any(|pod| pod.metadata.controller().is_none());
            if let Some(selector) = budget.spec.selector.as_ref().filter(|_| is_unmanaged && budget.spec.counts_workloads()) {
                context.recorder.by("controllermanager").event(&object, EventType::Warning, "UnmanagedPods", unmanaged(selector));
            }
            status(&budget, &pods, wanted, &kept, now)
        }
        Err(error) => {
            let words = format!("Failed to calculate the number of expected pods: {error}");
            context.recorder.by("controllermanager").event(&object, EventType::Warning, "CalculateExpectedPodCountFailed", words);
            let mut found = conditions(&budget.status);
            Condition::set(&mut found, "DisruptionAllowed", "False", "SyncFailed", error, now);
            observe(&mut found, budget.metadata.generation);
            again = run::sooner(again, Some(SIZE_RETRY));
            json!({ "disruptionsAllowed": 0, "observedGeneration": budget.metadata.generation, "conditions": found })
        }
    };
    write_status(&context, POD_DISRUPTION_BUDGETS, &budget.metadata, &budget.status, &want).await?;
    Ok(again)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing;

    fn budget(spec: Value, status: Value) -> PodDisruptionBudget {
        serde_json::from_value(json!({"metadata": {"name": "b", "generation": 3}, "spec": spec, "status": status})).unwrap()
    }

    fn pods(healthy: usize, others: usize) -> Vec<Arc<Pod>> {
        let pod = |(number, ready): (usize, bool)| {
            let ready = json!([{"type": "Ready", "status": if ready { "True" } else { "False" }}]);
            Arc::new(
                serde_json::from_value(json!({"metadata": {"name": format!("p{number}")}, "status": {"conditions": ready}}))
                    .unwrap(),
            )
        };
        (0..healthy + others).map(|number| (number, number < healthy)).map(pod).collect()
    }

    fn decide(spec: Value, healthy: usize, others: usize, replicas: i64) -> (i64, i64, i64, i64) {
        let (budget, pods) = (budget(spec, json!({})), pods(healthy, others));
        let wanted = wanted(&budget.spec, &pods, &|_| Ok(Some(("w".to_owned(), replicas)))).unwrap();
        let status = status(&budget, &pods, wanted, &BTreeMap::new(), Timestamp::UNIX_EPOCH);
        let number = |name: &str| status[name].as_i64().unwrap();
        (number("expectedPods"), number("desiredHealthy"), number("currentHealthy"), number("disruptionsAllowed"))
    }

    #[test]
    fn as_many_may_go_as_the_budget_leaves() {
        let cases = [
            (json!({"minAvailable": 2}), (3, 0, 3), (3, 2, 3, 1)),
            (json!({"minAvailable": 2}), (1, 1, 2), (2, 2, 1, 0)),
            (json!({"minAvailable": "50%"}), (3, 0, 3), (3, 2, 3, 1)),
            (json!({"maxUnavailable": 1}), (3, 0, 3), (3, 2, 3, 1)),
            (json!({"maxUnavailable": 1}), (2, 1, 3), (3, 2, 2, 0)),
            (json!({"maxUnavailable": "30%"}), (10, 0, 10), (10, 7, 10, 3)),
            (json!({"maxUnavailable": 5}), (3, 0, 3), (3, 0, 3, 3)),
            (json!({"minAvailable": 0}), (0, 0, 0), (0, 0, 0, 0)),
            (json!({}), (3, 0, 3), (0, 0, 3, 0)),
        ];
        for (spec, (healthy, others, replicas), found) in cases {
            assert_eq!(decide(spec.clone(), healthy, others, replicas), found, "{spec}");
        }
    }

    #[test]
    fn granted_evictions_count_until_they_are_late() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let budget = budget(json!({"minAvailable": 1}), json!({"disruptedPods": {"p0": at(100), "p1": at(0), "gone": at(100)}}));
        let pods = pods(3, 0);
        let (kept, late, again) = granted(&budget.status, &pods, at(130));
        assert_eq!((kept.len(), late[0].metadata.name.as_str(), again), (1, "p1", Some(Duration::from_secs(90))));
        let found = status(&budget, &pods, Wanted { expected: 3, healthy: 1 }, &kept, at(130));
        assert_eq!((&found["currentHealthy"], &found["disruptionsAllowed"]), (&json!(2), &json!(1)));
        assert_eq!(found["disruptedPods"], json!({"p0": at(100), "p1": null, "gone": null}));
        assert_eq!(
            (&found["conditions"][0]["reason"], &found["conditions"][0]["observedGeneration"]),
            (&json!("SufficientPods"), &json!(3))
        );
    }

    #[test]
    fn a_workload_without_a_size_cannot_be_counted() {
        let spec = budget(json!({"maxUnavailable": 1}), json!({})).spec;
        assert!(wanted(&spec, &pods(1, 0), &|_| Err("no".to_owned())).is_err());
        assert_eq!(wanted(&spec, &pods(1, 0), &|_| Ok(None)).unwrap().expected, 0, "nobody manages it");
    }

    #[test]
    fn a_pod_with_two_budgets_is_told_so() {
        let one = Arc::new(budget(json!({"selector": {}}), json!({})));
        let pod = Meta { namespace: "n".into(), name: "p".into(), ..Meta::default() };
        assert_eq!(contested(&[Arc::clone(&one)], &pod), None);
        let words = "Pod \"n\"/\"p\" matches multiple PodDisruptionBudgets.  Chose \"b\" arbitrarily.";
        assert_eq!(contested(&[Arc::clone(&one), one], &pod).as_deref(), Some(words));
    }

    #[tokio::test(start_paused = true)]
    async fn who_counts_pods_that_nobody_manages_is_warned() {
        let metadata = json!({"name": "a", "namespace": "n", "labels": {"app": "web"}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
        let expressions = json!([{"key": "app", "operator": "In", "values": ["web", "api"]}]);
        let selector = json!({"matchLabels": {"app": "web"}, "matchExpressions": expressions});
        let words = unmanaged(&serde_json::from_value(selector.clone()).unwrap());
        let spelt = "(selector: &LabelSelector{MatchLabels:map[string]string{app: web,},MatchExpressions:\
                     []LabelSelectorRequirement{LabelSelectorRequirement{Key:app,Operator:In,Values:[web api],},},})";
        assert!(words.contains(spelt), "{words}");
        for (field, is_warned) in [("maxUnavailable", true), ("minAvailable", false)] {
            let metadata = json!({"name": "b", "namespace": "n"});
            let spec = json!({field: 1, "selector": selector});
            let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata, "spec": spec});
            assert_eq!(testing::are_told(&[start], [budget, pod.clone()], &words).await, is_warned, "{field}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pods_of_a_custom_workload_are_counted_by_its_scale() {
        let pod = |name: &str| {
            let owner =
                json!({"apiVersion": "example.com/v1", "kind": "CloneSet", "name": "web", "uid": "w", "controller": true});
            let metadata = json!({"name": name, "namespace": "n", "labels": {"app": "web"}, "ownerReferences": [owner]});
            let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": status})
        };
        let spec = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}});
        let metadata = json!({"name": "b", "namespace": "n"});
        let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata, "spec": spec});
        let documents = [
            ("/apis/example.com/v1", json!({"resources": [{"name": "clonesets", "kind": "CloneSet", "namespaced": true}]})),
            ("/apis/example.com/v1/namespaces/n/clonesets/web/scale", json!({"metadata": {"uid": "w"}, "spec": {"replicas": 3}})),
        ];
        let objects = [budget, pod("a"), pod("b"), pod("c")];
        let allows_one = |budget: &Value| budget["status"]["expectedPods"] == 3 && budget["status"]["disruptionsAllowed"] == 1;
        testing::work_until_changed(&[start], objects, documents, ("policy/v1/poddisruptionbudgets", "n/b"), allows_one).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_whose_workload_is_gone_lets_nobody_go() {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "before", "controller": true});
        let metadata = json!({"name": "a", "namespace": "n", "ownerReferences": [owner]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
        let (metadata, spec) = (json!({"name": "b", "namespace": "n"}), json!({"maxUnavailable": 1, "selector": {}}));
        let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata, "spec": spec});
        let says_why = |budget: &Value| budget["status"]["conditions"][0]["message"] == "found no controllers for pod \"a\"";
        for name in ["web", "other"] {
            let metadata = json!({"name": name, "namespace": "n", "uid": "now"});
            let set = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": metadata, "spec": {"replicas": 1}});
            let objects = [budget.clone(), pod.clone(), set];
            testing::work_until_changed(&[start], objects, [], ("policy/v1/poddisruptionbudgets", "n/b"), says_why).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_budget_that_a_finalizer_holds_is_kept_up() {
        let metadata = json!({"name": "b", "namespace": "n", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata,
            "spec": {"minAvailable": 2, "selector": {}}, "status": {"disruptionsAllowed": 1}});
        let allows_none = |budget: &Value| budget["status"]["conditions"][0]["reason"] == "InsufficientPods";
        testing::work_until_changed(&[start], [budget], [], ("policy/v1/poddisruptionbudgets", "n/b"), allows_none).await;
    }
}

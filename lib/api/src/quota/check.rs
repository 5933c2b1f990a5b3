//! Checks whether an object fits within the quotas of its namespace, and computes their new usage.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{list::ResourceList, scope, usage::Evaluator};
use crate::object::Pointer;

/// The reason that a quota rejects a change, with Kubernetes' message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmitError {
    /// Containers omit a request or limit that the quota restricts.
    #[error("failed quota: {quota}: {detail}")]
    MissingResources { quota: String, detail: String },
    /// The quota controller has not reported the usage yet.
    #[error("status unknown for quota: {quota}, resources: {}", .resources.join(","))]
    StatusUnknown { quota: String, resources: Vec<String> },
    #[error("quota usage is negative for resource(s): {}", .resources.join(","))]
    NegativeUsage { resources: Vec<String> },
    #[error("exceeded quota: {quota}, requested: {requested}, used: {used}, limited: {limited}")]
    Exceeded { quota: String, requested: ResourceList, used: ResourceList, limited: ResourceList },
}

/// A create or update to check against a quota.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// Computes the usage of this resource's objects.
    pub evaluator: Evaluator<'a>,
    /// The new object.
    pub object: &'a Value,
    /// The existing object; null on create.
    pub old: &'a Value,
    /// Whether this is a status update, which is charged even if it exceeds the quota.
    pub is_status: bool,
}

fn hard(quota: &Value) -> ResourceList {
    ResourceList::parse(quota.at("/status/hard"))
}

fn used(quota: &Value) -> ResourceList {
    ResourceList::parse(quota.at("/status/used"))
}

/// Whether a quota applies to an object: it limits a resource that the evaluator tracks, and its
/// scopes match.
#[must_use]
pub fn matches(evaluator: Evaluator<'_>, object: &Value, quota: &Value) -> bool {
    hard(quota).0.keys().any(|name| evaluator.tracks(name))
        && scope::matches(evaluator, object, quota)
}

/// Returns the usage that a change adds to a quota (empty if the quota does not apply).
pub fn admit(
    change: &Change<'_>,
    quota: &Value,
    now: Timestamp,
) -> Result<ResourceList, AdmitError> {
    let Change { evaluator, object, old, is_status } = *change;
    if !matches(evaluator, object, quota) {
        return Ok(ResourceList::default());
    }
    let name = quota["metadata"]["name"].as_str().unwrap_or_default();
    let hard = hard(quota);
    let used = used(quota);
    let tracked_limits = hard.filter(|name, _| evaluator.tracks(name));
    if let Some(detail) = evaluator.missing_resources(object, &tracked_limits) {
        return Err(AdmitError::MissingResources { quota: name.to_owned(), detail });
    }
    if tracked_limits.0.keys().any(|name| !used.0.contains_key(name)) {
        let resources = tracked_limits.0.into_keys().collect();
        return Err(AdmitError::StatusUnknown { quota: name.to_owned(), resources });
    }
    let mut usage = evaluator.usage(object, now);
    let negative: Vec<String> = usage
        .0
        .iter()
        .filter(|(_, amount)| amount.quantity.is_negative())
        .map(|(name, _)| name.clone())
        .collect();
    if !negative.is_empty() {
        return Err(AdmitError::NegativeUsage { resources: negative });
    }
    if !old.is_null() && matches(evaluator, old, quota) {
        usage = usage.saturating_sub(&evaluator.usage(old, now));
    }
    let added = usage.filter(|_, amount| !amount.quantity.is_zero()).mask(&hard);
    let mut after = used.clone();
    after.add_all(&added);
    let exceeded = added.filter(|name, _| hard.0[name].quantity < after.0[name].quantity);
    if exceeded.0.is_empty() || is_status {
        return Ok(added);
    }
    let used = used.mask(&exceeded);
    let limited = hard.mask(&exceeded);
    Err(AdmitError::Exceeded { quota: name.to_owned(), requested: exceeded, used, limited })
}

/// An object's usage as the quota controller counts it. Empty if the quota's scopes do not match.
#[must_use]
pub fn object_usage(
    evaluator: Evaluator<'_>,
    object: &Value,
    quota: &Value,
    now: Timestamp,
) -> ResourceList {
    if scope::matches(evaluator, object, quota) {
        evaluator.usage(object, now)
    } else {
        ResourceList::default()
    }
}

/// Returns the quota's new status for the usage `total`, or `None` if the status is up to date.
/// `is_tracked` returns whether an evaluator tracks a resource.
#[must_use]
pub fn quota_status(
    quota: &Value,
    total: &ResourceList,
    is_tracked: impl Fn(&str) -> bool,
) -> Option<Value> {
    let hard = ResourceList::parse(quota.at("/spec/hard"));
    let mut used = hard.filter(|name, _| is_tracked(name));
    for (name, amount) in &mut used.0 {
        *amount = total.0.get(name).copied().unwrap_or_default();
    }
    let reported_hard = self::hard(quota);
    let reported_used = self::used(quota);
    let has_status = quota.at("/status/hard").is_some() && quota.at("/status/used").is_some();
    let is_up_to_date = has_status
        && reported_hard.has_same_quantities(&hard)
        && reported_used.has_same_quantities(&used);
    (!is_up_to_date).then(|| {
        json!({
            "hard": quota["spec"].get("hard").cloned().unwrap_or_else(|| json!({})),
            "used": used.to_value(),
        })
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const PODS: Evaluator<'static> = Evaluator::new("", "pods");

    fn quota(hard: Value, used: Value) -> Value {
        json!({
            "metadata": {"name": "q"},
            "spec": {"hard": hard},
            "status": {"hard": hard, "used": used},
        })
    }

    fn pod(requests: Value) -> Value {
        json!({
            "metadata": {"name": "p"},
            "spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]},
        })
    }

    fn create(evaluator: Evaluator<'_>, object: &Value, quota: &Value) -> Result<String, String> {
        let change = Change { evaluator, object, old: &Value::Null, is_status: false };
        admit(&change, quota, Timestamp::UNIX_EPOCH)
            .map(|added| added.to_string())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn pod_is_admitted_or_rejected_with_kubernetes_message() {
        let hard = json!({"pods": "2", "requests.memory": "1Gi", "count/pods": "5"});
        let requesting = pod(json!({"memory": "512Mi"}));
        let free =
            quota(hard.clone(), json!({"pods": "0", "requests.memory": "0", "count/pods": "0"}));
        assert_eq!(
            create(PODS, &requesting, &free).unwrap(),
            "count/pods=1,pods=1,requests.memory=512Mi"
        );
        let full = quota(
            hard.clone(),
            json!({"pods": "2", "requests.memory": "768Mi", "count/pods": "2"}),
        );
        assert_eq!(
            create(PODS, &requesting, &full).unwrap_err(),
            "exceeded quota: q, requested: pods=1,requests.memory=512Mi, used: \
             pods=2,requests.memory=768Mi, limited: pods=2,requests.memory=1Gi"
        );
        assert_eq!(
            create(PODS, &pod(json!({})), &free).unwrap_err(),
            "failed quota: q: must specify requests.memory for: c"
        );
        let unknown = quota(hard, json!({}));
        assert_eq!(
            create(PODS, &requesting, &unknown).unwrap_err(),
            "status unknown for quota: q, resources: count/pods,pods,requests.memory"
        );
    }

    #[test]
    fn pod_scopes_do_not_match_custom_resource_named_pods() {
        let mut full =
            quota(json!({"count/pods.example.com": "0"}), json!({"count/pods.example.com": "0"}));
        full["spec"]["scopes"] = json!(["NotTerminating"]);
        assert_eq!(
            create(Evaluator::new("example.com", "pods"), &json!({}), &full),
            Ok(String::new())
        );
    }

    #[test]
    fn scopes_select_which_pods_are_charged() {
        let scoped = |scope: Value| {
            let mut quota = quota(json!({"pods": "1"}), json!({"pods": "1"}));
            quota["spec"]["scopeSelector"] = json!({"matchExpressions": [scope]});
            quota
        };
        let class = |operator: &str| {
            scoped(json!({"scopeName": "PriorityClass", "operator": operator, "values": ["high"]}))
        };
        let mut high = pod(json!({"cpu": "1"}));
        let low = pod(json!({"cpu": "1"}));
        high["spec"]["priorityClassName"] = json!("high");
        let fits = |object: &Value, quota: &Value| create(PODS, object, quota).is_ok();
        assert_eq!((fits(&high, &class("In")), fits(&low, &class("In"))), (false, true));
        assert_eq!((fits(&high, &class("NotIn")), fits(&low, &class("NotIn"))), (true, false));
        assert_eq!((fits(&high, &class("Exists")), fits(&low, &class("Exists"))), (false, true));
        let best = |scope: &str| scoped(json!({"scopeName": scope, "operator": "Exists"}));
        assert_eq!(
            (fits(&pod(json!({})), &best("BestEffort")), fits(&low, &best("BestEffort"))),
            (false, true)
        );
        assert_eq!(
            (fits(&pod(json!({})), &best("NotBestEffort")), fits(&low, &best("NotBestEffort"))),
            (true, false)
        );
        let services = Evaluator::new("", "services");
        let mut all = best("BestEffort");
        all["status"]["hard"] = json!({"services": "0"});
        assert!(create(services, &json!({}), &all).is_ok());
    }

    #[test]
    fn services_claims_and_objects_are_counted() {
        let now = Timestamp::UNIX_EPOCH;
        let usage = |group: &str, plural: &str, object: Value| {
            Evaluator::new(group, plural).usage(&object, now).to_string()
        };
        let balancer = json!({"spec": {"type": "LoadBalancer", "ports": [{}, {}]}});
        assert_eq!(
            usage("", "services", balancer),
            "count/services=1,services=1,services.loadbalancers=1,services.nodeports=2"
        );
        let claim = json!({
            "spec": {"storageClassName": "gold", "resources": {"requests": {"storage": "1Gi"}}},
        });
        assert_eq!(
            usage("", "persistentvolumeclaims", claim),
            "count/persistentvolumeclaims=1,\
             gold.storageclass.storage.k8s.io/persistentvolumeclaims=1,\
             gold.storageclass.storage.k8s.io/requests.storage=1Gi,persistentvolumeclaims=1,\
             requests.storage=1Gi"
        );
        assert_eq!(usage("apps", "deployments", json!({})), "count/deployments.apps=1");
        assert_eq!(usage("", "secrets", json!({})), "count/secrets=1,secrets=1");
        let terminated = json!({"status": {"phase": "Succeeded"}, "spec": {}});
        assert_eq!(usage("", "pods", terminated), "count/pods=1");
        let extended = pod(json!({"example.com/dongle": "3", "cpu": "1"}));
        assert_eq!(
            usage("", "pods", extended),
            "count/pods=1,cpu=1,pods=1,requests.cpu=1,requests.example.com/dongle=3"
        );
        let expected = json!({
            "spec": {"resources": {"limits": {"memory": "1Gi"}}, "containers": [{"name": "c"}]},
        });
        assert_eq!(usage("", "pods", expected), "count/pods=1,limits.memory=1Gi,pods=1");
    }

    #[test]
    fn update_is_charged_only_for_increased_usage() {
        let services = Evaluator::new("", "services");
        let quota = quota(
            json!({"services.nodeports": "1", "services": "1"}),
            json!({"services.nodeports": "0", "services": "1"}),
        );
        let old = json!({"spec": {"ports": [{}]}});
        let new = json!({"spec": {"type": "NodePort", "ports": [{}]}});
        let change = Change { evaluator: services, object: &new, old: &old, is_status: false };
        assert_eq!(
            admit(&change, &quota, Timestamp::UNIX_EPOCH).unwrap().to_string(),
            "services.nodeports=1"
        );
        let reverted = Change { evaluator: services, object: &old, old: &new, is_status: false };
        assert_eq!(
            admit(&reverted, &quota, Timestamp::UNIX_EPOCH).unwrap(),
            ResourceList::default()
        );
    }

    #[test]
    fn status_is_returned_only_when_out_of_date() {
        let mut total = ResourceList::default();
        total.add("pods", super::super::Amount::from_count(2));
        let reported = quota(json!({"pods": "5", "unknown.io/x": "1"}), json!({"pods": "1"}));
        let status = quota_status(&reported, &total, |name| name == "pods").unwrap();
        assert_eq!(
            status,
            json!({"hard": {"pods": "5", "unknown.io/x": "1"}, "used": {"pods": "2"}})
        );
        let mut up_to_date = reported;
        up_to_date["status"] = status;
        assert_eq!(quota_status(&up_to_date, &total, |name| name == "pods"), None);
    }

    #[test]
    fn terminating_pod_with_huge_grace_period_is_charged() {
        let usage = |deleted: &str, grace: i64| {
            let pod = json!({
                "metadata": {"deletionTimestamp": deleted, "deletionGracePeriodSeconds": grace},
                "spec": {},
            });
            PODS.usage(&pod, "2026-01-01T00:00:00Z".parse().unwrap()).to_string()
        };
        assert_eq!(usage("2025-01-01T00:00:00Z", 30), "count/pods=1");
        assert_eq!(usage("8363-01-01T00:00:00Z", 200_000_000_000), "count/pods=1,pods=1");
    }

    #[test]
    fn empty_class_annotation_charges_no_storage_class() {
        let annotations = json!({"volume.beta.kubernetes.io/storage-class": ""});
        let claim =
            json!({"metadata": {"annotations": annotations}, "spec": {"storageClassName": "gold"}});
        let usage =
            Evaluator::new("", "persistentvolumeclaims").usage(&claim, Timestamp::UNIX_EPOCH);
        assert_eq!(usage.to_string(), "count/persistentvolumeclaims=1,persistentvolumeclaims=1");
    }
}

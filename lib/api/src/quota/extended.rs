//! Counts the devices of ResourceClaims against extended resource quotas. If a claim was created
//! for a pod, the usage that is already charged to that pod is not counted again.
//!
//! <https://kubernetes.io/docs/concepts/policy/resource-quotas/#quota-for-extended-resources>

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::Value;

use super::{Amount, ResourceList, usage::Evaluator};
use crate::{
    kinds::pod::DEVICE_CLASS_RESOURCE,
    object::{Pointer, meta, text},
};

/// Suffix of the quota resource name for a DeviceClass's devices.
pub const DEVICES: &str = ".deviceclass.resource.k8s.io/devices";
/// Annotation on a claim that the scheduler created for a pod's extended resources.
const EXTENDED_RESOURCE_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";

/// The cluster state needed to count claims as extended resources.
#[derive(Clone, Debug, Default)]
pub struct ExtendedResources {
    /// `extendedResourceName` by DeviceClass name.
    names: BTreeMap<String, String>,
    /// The claims that the scheduler created for pods.
    claims: Vec<PodClaim>,
    /// Pods by UID.
    pods: BTreeMap<String, Value>,
}

#[derive(Clone, Debug)]
struct PodClaim {
    pod_uid: String,
    order: CreationOrder,
}

/// Sorts claims from oldest to newest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CreationOrder {
    creation_timestamp: String,
    name: String,
}

/// An empty state, with no classes, claims or pods.
pub static NONE: ExtendedResources =
    ExtendedResources { names: BTreeMap::new(), claims: Vec::new(), pods: BTreeMap::new() };

/// Returns the owning pod's name and UID if the claim was created for its extended resources.
#[must_use]
pub fn owning_pod(claim: &Value) -> Option<(&str, &str)> {
    let owners =
        meta::get(claim, "ownerReferences").and_then(Value::as_array).into_iter().flatten();
    let mut pods = owners.filter(|owner| {
        owner["controller"] == true && owner["kind"] == "Pod" && owner["apiVersion"] == "v1"
    });
    let is_for_extended_resources =
        meta::annotation(claim, EXTENDED_RESOURCE_CLAIM_ANNOTATION) == Some("true");
    pods.next()
        .filter(|_| is_for_extended_resources)
        .map(|owner| (text(owner, "/name"), text(owner, "/uid")))
}

fn creation_order(claim: &Value) -> CreationOrder {
    CreationOrder {
        creation_timestamp: meta::text(claim, "creationTimestamp").to_owned(),
        name: meta::name(claim).to_owned(),
    }
}

impl ExtendedResources {
    /// Builds the state from the cluster's DeviceClasses, a namespace's claims and the pods that
    /// own them.
    #[must_use]
    pub fn new(classes: &[Value], claims: &[Value], pods: impl IntoIterator<Item = Value>) -> Self {
        let name = |class: &Value| {
            let resource = class.at("/spec/extendedResourceName")?.as_str()?;
            Some((meta::name(class).to_owned(), resource.to_owned()))
        };
        let pod_claim = |claim: &Value| {
            let (_, uid) = owning_pod(claim)?;
            Some(PodClaim { pod_uid: uid.to_owned(), order: creation_order(claim) })
        };
        Self {
            names: classes.iter().filter_map(name).collect(),
            claims: claims.iter().filter_map(pod_claim).collect(),
            pods: pods.into_iter().map(|pod| (meta::text(&pod, "uid").to_owned(), pod)).collect(),
        }
    }

    /// Adds the extended resource equivalents of a claim's device usage, minus the usage already
    /// charged to its pod.
    pub(super) fn add(&self, list: &mut ResourceList, claim: &Value, now: Timestamp) {
        let mut extended = ResourceList::default();
        for (name, amount) in &list.0 {
            let Some(class) = name.strip_suffix(DEVICES) else { continue };
            extended.add(&format!("requests.{DEVICE_CLASS_RESOURCE}{class}"), *amount);
            if let Some(resource) = self.names.get(class) {
                extended.add(&format!("requests.{resource}"), *amount);
            }
        }
        let uncharged = extended.saturating_sub(&self.usage_charged_to_pod(claim, now));
        list.add_all(&uncharged.filter(|_, amount: Amount| !amount.quantity.is_zero()));
    }

    /// The usage already charged to the claim's owning pod. Only one claim per pod gets this
    /// deduction.
    fn usage_charged_to_pod(&self, claim: &Value, now: Timestamp) -> ResourceList {
        let Some((_, uid)) = owning_pod(claim) else { return ResourceList::default() };
        let Some(pod) = self.pods.get(uid) else { return ResourceList::default() };
        let is_pods_claim = match pod.at("/status/extendedResourceClaimStatus/resourceClaimName") {
            Some(name) => *name == meta::name(claim),
            None => self
                .claims
                .iter()
                .all(|other| other.pod_uid != uid || other.order >= creation_order(claim)),
        };
        if is_pods_claim {
            Evaluator::new("", "pods").usage(pod, now)
        } else {
            ResourceList::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claim(name: &str, pod: Option<&str>, count: i64) -> Value {
        let owners: Vec<_> = pod
            .iter()
            .map(|uid| {
                json!({
                    "apiVersion": "v1",
                    "kind": "Pod",
                    "name": uid,
                    "uid": uid,
                    "controller": true,
                })
            })
            .collect();
        let metadata = json!({
            "name": name,
            "annotations": {EXTENDED_RESOURCE_CLAIM_ANNOTATION: "true"},
            "ownerReferences": owners,
        });
        let exactly =
            json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": count});
        json!({
            "metadata": metadata,
            "spec": {"devices": {"requests": [{"name": "r", "exactly": exactly}]}},
        })
    }

    #[test]
    fn usage_charged_to_pod_is_not_charged_again_to_its_claim() {
        let class =
            json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "x.com/gpu"}});
        let requests = json!({"x.com/gpu": "2", "deviceclass.resource.kubernetes.io/gpu": "2"});
        let spec = json!({"containers": [{"name": "c", "resources": {"requests": requests}}]});
        let pod = json!({"metadata": {"name": "p", "uid": "p"}, "spec": spec});
        let claims = [claim("a", Some("p"), 4), claim("b", Some("p"), 4)];
        let extended = ExtendedResources::new(&[class], &claims, [pod]);
        let used = |claim: &Value| {
            let evaluator = Evaluator::new("resource.k8s.io", "resourceclaims")
                .with_extended_resources(&extended);
            let used = evaluator.usage(claim, Timestamp::UNIX_EPOCH);
            [
                "gpu.deviceclass.resource.k8s.io/devices",
                "requests.x.com/gpu",
                "requests.deviceclass.resource.kubernetes.io/gpu",
            ]
            .map(|name| used.0.get(name).map_or_else(String::new, ToString::to_string))
        };
        assert_eq!(used(&claims[0]), ["4", "2", "2"]);
        assert_eq!(used(&claims[1]), ["4", "4", "4"], "a second claim is counted separately");
        assert_eq!(used(&claim("own", None, 1)), ["1", "1", "1"]);
        assert_eq!(used(&claim("a", Some("p"), 2)), ["2", "", ""]);
    }
}

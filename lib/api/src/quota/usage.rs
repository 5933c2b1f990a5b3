//! Computes an object's usage of each resource that a quota can limit.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{
    extended::{self, DEVICES, ExtendedResources},
    list::{Amount, ResourceList},
};
use crate::{
    kinds::pod::{
        requirements::may_be_dra_backed,
        resources::{ResourceQuantities, parse_resources, pod_resources_during_resize},
    },
    object::{Pointer, meta, text},
};

const STORAGE_CLASS: &str = ".storageclass.storage.k8s.io/";
/// Resources that every container must specify if a quota limits them.
const REQUIRED_PER_CONTAINER: [&str; 6] =
    ["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"];
const POD_RESOURCES: [&str; 10] = [
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
];
const SERVICE_RESOURCES: [&str; 3] = ["services", "services.loadbalancers", "services.nodeports"];
const CLAIM_RESOURCES: [&str; 2] = ["persistentvolumeclaims", "requests.storage"];
/// Resources that are counted under their plural name as well as `count/PLURAL`.
const COUNTED_BY_PLURAL: [&str; 4] =
    ["configmaps", "resourcequotas", "replicationcontrollers", "secrets"];

/// Computes quota usage for the objects of one resource.
#[derive(Clone, Copy, Debug)]
pub struct Evaluator<'a> {
    pub group: &'a str,
    /// Plural resource name.
    pub plural: &'a str,
    extended: &'a ExtendedResources,
}

impl<'a> Evaluator<'a> {
    /// Creates an evaluator that computes usage from the object alone.
    #[must_use]
    pub const fn new(group: &'a str, plural: &'a str) -> Self {
        Self { group, plural, extended: &extended::NONE }
    }

    /// Also counts ResourceClaims against the extended resources that they map to.
    #[must_use]
    pub fn with_extended_resources(self, extended: &'a ExtendedResources) -> Self {
        Self { extended, ..self }
    }

    /// Whether this evaluator is for ResourceClaims.
    #[must_use]
    pub fn is_for_resource_claims(&self) -> bool {
        (self.group, self.plural) == ("resource.k8s.io", "resourceclaims")
    }

    /// Returns the name of the object count quota: `count/PLURAL.GROUP`.
    #[must_use]
    pub fn object_count_name(&self) -> String {
        if self.group.is_empty() {
            format!("count/{}", self.plural)
        } else {
            format!("count/{}.{}", self.plural, self.group)
        }
    }

    fn is_core_resource(&self, plural: &str) -> bool {
        self.group.is_empty() && self.plural == plural
    }

    /// Whether objects of this resource count against the quota resource `name`.
    #[must_use]
    pub fn tracks(&self, name: &str) -> bool {
        if name == self.object_count_name() {
            return true;
        }
        match (self.group, self.plural) {
            ("", "pods") => {
                POD_RESOURCES.contains(&name)
                    || name.starts_with("hugepages-")
                    || name.strip_prefix("requests.").is_some_and(|rest| {
                        rest.starts_with("hugepages-") || may_be_dra_backed(rest)
                    })
            }
            ("", "services") => SERVICE_RESOURCES.contains(&name),
            ("", "persistentvolumeclaims") => {
                let resource =
                    name.split_once(STORAGE_CLASS).map_or(name, |(_, resource)| resource);
                CLAIM_RESOURCES.contains(&resource)
            }
            ("resource.k8s.io", "resourceclaims") => {
                name.ends_with(DEVICES)
                    || name.strip_prefix("requests.").is_some_and(may_be_dra_backed)
            }
            ("", plural) => COUNTED_BY_PLURAL.contains(&plural) && name == plural,
            _ => false,
        }
    }

    /// Returns the quota usage of an object.
    #[must_use]
    pub fn usage(&self, object: &Value, now: Timestamp) -> ResourceList {
        let mut list = ResourceList::default();
        list.add(&self.object_count_name(), Amount::from_count(1));
        if self.is_core_resource("pods") && is_charged(object, now) {
            add_pod(&mut list, object);
        } else if self.is_core_resource("services") {
            add_service(&mut list, object);
        } else if self.is_core_resource("persistentvolumeclaims") {
            add_claim(&mut list, object);
        } else if self.is_for_resource_claims() {
            add_devices(&mut list, object);
            self.extended.add(&mut list, object, now);
        } else if self.group.is_empty() && COUNTED_BY_PLURAL.contains(&self.plural) {
            list.add(self.plural, Amount::from_count(1));
        }
        list
    }

    /// Returns an error message if containers omit a CPU or memory request or limit that is in
    /// `tracked_limits`.
    #[must_use]
    pub fn missing_resources(
        &self,
        object: &Value,
        tracked_limits: &ResourceList,
    ) -> Option<String> {
        if !self.is_core_resource("pods") || object.at("/spec/resources").is_some_and(has_amounts) {
            return None;
        }
        let parts: Vec<String> = REQUIRED_PER_CONTAINER
            .iter()
            .filter(|name| tracked_limits.0.contains_key(**name))
            .filter_map(|name| describe_missing(object, name))
            .collect();
        (!parts.is_empty()).then(|| format!("must specify {}", parts.join("; ")))
    }
}

fn has_amounts(resources: &Value) -> bool {
    ["requests", "limits"]
        .iter()
        .any(|field| resources[*field].as_object().is_some_and(|amounts| !amounts.is_empty()))
}

fn describe_missing(pod: &Value, name: &str) -> Option<String> {
    let (field, resource) = match name.split_once('.') {
        Some((field, resource)) => (field, resource),
        None => ("requests", name),
    };
    let lists = ["/spec/containers", "/spec/initContainers"].into_iter();
    let containers = lists.filter_map(|list| pod.at(list)?.as_array()).flatten();
    let mut names: Vec<&str> = containers
        .filter(|container| !parse_resources(container, field).contains_key(resource))
        .map(|container| container["name"].as_str().unwrap_or_default())
        .collect();
    names.sort_unstable();
    names.dedup();
    (!names.is_empty()).then(|| format!("{name} for: {}", names.join(",")))
}

/// Whether a pod counts against quota. A pod stops counting once it is in a terminal phase or its
/// deletion grace period has expired.
#[must_use]
pub fn is_charged(pod: &Value, now: Timestamp) -> bool {
    if matches!(text(pod, "/status/phase"), "Failed" | "Succeeded") {
        return false;
    }
    let deleted = meta::text(pod, "deletionTimestamp").parse::<Timestamp>();
    let grace = meta::get(pod, "deletionGracePeriodSeconds").and_then(Value::as_i64);
    match (deleted, grace) {
        // If computing the deadline overflows, treat the grace period as not expired.
        (Ok(deleted), Some(grace)) => {
            !deleted.checked_add(SignedDuration::from_secs(grace)).is_ok_and(|end| now > end)
        }
        _ => true,
    }
}

fn add_pod(list: &mut ResourceList, pod: &Value) {
    list.add("pods", Amount::from_count(1));
    let spec = &pod["spec"];
    let requests = pod_resources_during_resize(pod, "requests");
    let limits = pod_resources_during_resize(pod, "limits");
    let amount = |amounts: &ResourceQuantities, field: &str, name: &str| {
        amounts
            .get(name)
            .map(|quantity| Amount { quantity: *quantity, binary: is_binary(spec, field, name) })
    };
    for name in requests.keys() {
        let Some(request) = amount(&requests, "requests", name) else { continue };
        let native = matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage")
            || name.starts_with("hugepages-");
        if native {
            list.add(name, request);
        }
        if native || may_be_dra_backed(name) {
            list.add(&format!("requests.{name}"), request);
        }
    }
    for name in ["cpu", "memory", "ephemeral-storage"] {
        if let Some(limit) = amount(&limits, "limits", name) {
            list.add(&format!("limits.{name}"), limit);
        }
    }
}

/// Whether the resource's quantity is written with a binary suffix. Uses the pod-level value if
/// there is one, otherwise the value of the first container that specifies the resource.
#[must_use]
pub fn is_binary(spec: &Value, field: &str, name: &str) -> bool {
    let lists = ["containers", "initContainers"].into_iter();
    let containers = lists.filter_map(|list| spec.get(list)?.as_array()).flatten();
    let mut sources = std::iter::once(spec).chain(containers);
    sources
        .find_map(|source| source["resources"][field].get(name)?.as_str())
        .is_some_and(|text| text.ends_with('i'))
}

fn add_service(list: &mut ResourceList, service: &Value) {
    let ports = service.at("/spec/ports").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let count = |number: usize| Amount::from_count(i64::try_from(number).unwrap_or(i64::MAX));
    let kind = text(service, "/spec/type");
    let allocates = service.at("/spec/allocateLoadBalancerNodePorts") != Some(&Value::Bool(false));
    let node_ports = match kind {
        "NodePort" => ports.len(),
        "LoadBalancer" if allocates => ports.len(),
        "LoadBalancer" => ports
            .iter()
            .filter(|port| port["nodePort"].as_u64().is_some_and(|port| port != 0))
            .count(),
        _ => 0,
    };
    list.add("services", Amount::from_count(1));
    list.add("services.loadbalancers", Amount::from_count(i64::from(kind == "LoadBalancer")));
    list.add("services.nodeports", count(node_ports));
}

fn add_claim(list: &mut ResourceList, claim: &Value) {
    let annotation = meta::annotation(claim, "volume.beta.kubernetes.io/storage-class");
    let class = annotation.unwrap_or_else(|| text(claim, "/spec/storageClassName"));
    let mut add = |name: &str, amount: Amount| {
        list.add(name, amount);
        if !class.is_empty() {
            list.add(&format!("{class}{STORAGE_CLASS}{name}"), amount);
        }
    };
    add("persistentvolumeclaims", Amount::from_count(1));
    let Some(requested) = claim.at("/spec/resources/requests/storage").map(Amount::parse) else {
        return;
    };
    let allocated =
        claim.at("/status/allocatedResources/storage").map(Amount::parse).unwrap_or_default();
    let max = if allocated.quantity > requested.quantity { allocated } else { requested };
    // Round up to whole bytes.
    add(
        "requests.storage",
        Amount { quantity: crate::quantity::Quantity::from_integer(max.quantity.value()), ..max },
    );
}

fn add_devices(list: &mut ResourceList, claim: &Value) {
    let requests =
        claim.at("/spec/devices/requests").and_then(Value::as_array).into_iter().flatten();
    for request in requests {
        let alternatives = request["firstAvailable"].as_array().into_iter().flatten();
        let options: Vec<&Value> = request.get("exactly").into_iter().chain(alternatives).collect();
        // For each device class, charge the largest alternative.
        let mut max = ResourceList::default();
        for option in options {
            let class = format!("{}{DEVICES}", text(option, "/deviceClassName"));
            let count = if option["allocationMode"] == "All" {
                32
            } else {
                option["count"].as_i64().unwrap_or(1)
            };
            let current = max.0.entry(class).or_default();
            if Amount::from_count(count).quantity > current.quantity {
                *current = Amount::from_count(count);
            }
        }
        list.add_all(&max);
    }
}

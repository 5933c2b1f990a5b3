//! Describes a Node, with the resources that its pods request.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_api::{
    kinds::pod::resources::{ResourceQuantities, pod_limits, pod_requests},
    quantity::Quantity,
};
use serde_json::Value;

use super::{
    Related,
    document::{Document, UNSET, entries, join_items, or_none, show, show_or},
    metadata, pod,
};
use crate::object::items;

pub fn describe(document: &mut Document, node: &Value, related: &Related) {
    let meta = &node["metadata"];
    let spec = &node["spec"];
    let status = &node["status"];
    document.value(0, "Name", &meta["name"]);
    let roles = entries(&meta["labels"]).filter_map(|(key, value)| match key.as_str() {
        "kubernetes.io/role" => value.as_str(),
        key => key.strip_prefix("node-role.kubernetes.io/"),
    });
    let roles: BTreeSet<_> = roles.filter(|role| !role.is_empty()).collect();
    document.field(0, "Roles", or_none(Vec::from_iter(roles).join(",")));
    metadata::labels_and_annotations(document, node);
    document.optional_date(0, "CreationTimestamp", &meta["creationTimestamp"]);
    let mut taints: Vec<_> = items(&spec["taints"]).iter().collect();
    taints.sort_by_key(|taint| (taint["effect"].as_str(), taint["key"].as_str()));
    document.list(0, "Taints", taints.into_iter().map(pod::taint));
    document.field(0, "Unschedulable", spec["unschedulable"] == true);
    match &related.lease {
        Some(Ok(lease)) => {
            document.line(0, "Lease:");
            document.field(1, "HolderIdentity", show_or(&lease["spec"]["holderIdentity"], UNSET));
            for (label, name) in [("AcquireTime", "acquireTime"), ("RenewTime", "renewTime")] {
                let date =
                    lease["spec"][name].is_string().then(|| document.date(&lease["spec"][name]));
                document.field(1, label, date.as_deref().unwrap_or(UNSET));
            }
        }
        Some(Err(error)) => document.field(0, "Lease", format!("Failed to get lease: {error}")),
        None => {}
    }
    let dates =
        [("LastHeartbeatTime", "lastHeartbeatTime"), ("LastTransitionTime", "lastTransitionTime")];
    metadata::conditions_table(document, items(&status["conditions"]), &dates);
    document.line(0, "Addresses:");
    for address in items(&status["addresses"]) {
        document.value(1, &show(&address["type"]), &address["address"]);
    }
    for (title, name) in [("Capacity:", "capacity"), ("Allocatable:", "allocatable")] {
        for (index, (resource, amount)) in entries(&status[name]).enumerate() {
            if index == 0 {
                document.line(0, title);
            }
            document.value(1, resource, amount);
        }
    }
    document.line(0, "System Info:");
    for (label, name) in [
        ("Machine ID", "machineID"),
        ("System UUID", "systemUUID"),
        ("Boot ID", "bootID"),
        ("Kernel Version", "kernelVersion"),
        ("OS Image", "osImage"),
        ("Operating System", "operatingSystem"),
        ("Architecture", "architecture"),
        ("Container Runtime Version", "containerRuntimeVersion"),
        ("Kubelet Version", "kubeletVersion"),
        ("Kube-Proxy Version", "kubeProxyVersion"),
    ] {
        document.value(1, label, &status["nodeInfo"][name]);
    }
    document.optional(0, "PodCIDR", &spec["podCIDR"]);
    document.optional(0, "PodCIDRs", &join_items(&spec["podCIDRs"], ",").into());
    document.optional(0, "ProviderID", &spec["providerID"]);
    match &related.pods {
        Some(pods) => allocation(document, status, pods),
        None => document.field(0, "Pods", "not authorized"),
    }
}

/// The summed requests or limits of a set of pods.
#[derive(Default)]
struct Totals {
    amounts: ResourceQuantities,
    /// Whether each resource is printed with a binary suffix. As in Kubernetes, a sum keeps the
    /// format of its first quantity.
    has_binary_suffix: BTreeMap<String, bool>,
}

impl Totals {
    fn sum<'a>(pods: impl IntoIterator<Item = &'a Value>, list: &str) -> Self {
        let mut totals = Self::default();
        for spec in pods.into_iter().map(|pod| &pod["spec"]) {
            for (name, amount) in
                if list == "requests" { pod_requests(spec) } else { pod_limits(spec) }
            {
                let sum = totals.amounts.entry(name).or_default();
                *sum = *sum + amount;
            }
            let resource_specs = [spec]
                .into_iter()
                .chain(items(&spec["containers"]))
                .chain(items(&spec["initContainers"]));
            for (name, amount) in
                resource_specs.flat_map(|resource_spec| entries(&resource_spec["resources"][list]))
            {
                totals
                    .has_binary_suffix
                    .entry(name.clone())
                    .or_insert_with(|| show(amount).ends_with('i'));
            }
        }
        totals
    }

    fn amount(&self, resource: &str) -> String {
        let amount = self.amounts.get(resource).copied().unwrap_or_default();
        if self.has_binary_suffix.get(resource) == Some(&true) {
            amount.to_binary()
        } else {
            amount.to_string()
        }
    }

    /// The amount and its percentage of the node's allocatable, such as `100m (5%)`.
    fn amount_with_percentage(&self, resource: &str, allocatable: &Value) -> String {
        let amount = i128::from(self.amounts.get(resource).map_or(0, |amount| amount.milli()));
        let total = i128::from(show(&allocatable[resource]).parse().map_or(0, Quantity::milli));
        format!(
            "{} ({}%)",
            self.amount(resource),
            (amount * 100).checked_div(total).unwrap_or_default()
        )
    }
}

fn allocation(document: &mut Document, status: &Value, pods: &[Value]) {
    let allocatable = status.get("allocatable").unwrap_or(&status["capacity"]);
    document.field(0, "Non-terminated Pods", format!("({} in total)", pods.len()));
    document.header(
        1,
        &[
            "Namespace",
            "Name",
            "",
            "CPU Requests",
            "CPU Limits",
            "Memory Requests",
            "Memory Limits",
            "Age",
        ],
    );
    for pod in pods {
        let meta = &pod["metadata"];
        let requests = Totals::sum([pod], "requests");
        let limits = Totals::sum([pod], "limits");
        let cells = [
            show(&meta["namespace"]),
            show(&meta["name"]),
            String::new(),
            requests.amount_with_percentage("cpu", allocatable),
            limits.amount_with_percentage("cpu", allocatable),
            requests.amount_with_percentage("memory", allocatable),
            limits.amount_with_percentage("memory", allocatable),
            document.age(&meta["creationTimestamp"]),
        ];
        document.row(1, &cells.each_ref().map(String::as_str));
    }
    document.line(0, "Allocated resources:");
    document.line(1, "(Total limits may be over 100 percent, i.e., overcommitted.)");
    document.header(1, &["Resource", "Requests", "Limits"]);
    let requests = Totals::sum(pods, "requests");
    let limits = Totals::sum(pods, "limits");
    let standard = ["cpu", "memory", "ephemeral-storage"];
    let others = entries(allocatable)
        .map(|(name, _)| name.as_str())
        .filter(|name| !standard.contains(name) && *name != "pods");
    let (huge_pages, extended): (Vec<_>, Vec<_>) =
        others.partition(|name| name.starts_with("hugepages-"));
    for name in standard.into_iter().chain(huge_pages) {
        document.row(
            1,
            &[
                name,
                &requests.amount_with_percentage(name, allocatable),
                &limits.amount_with_percentage(name, allocatable),
            ],
        );
    }
    for name in extended {
        document.row(1, &[name, &requests.amount(name), &limits.amount(name)]);
    }
}

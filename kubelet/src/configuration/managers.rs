//! Configuration fields of the CPU, memory and topology managers: exclusive resources and their
//! NUMA alignment.

use std::collections::BTreeMap;

use kontiki_api::quantity::Quantity;
use serde::{Deserialize, Serialize};

use super::{Configuration, File, ValidationErrors};
use crate::{
    cpu_manager::topology,
    eviction::thresholds::{Signal, ThresholdValue},
    topology_manager::{Policy, numa::Amounts},
};

/// The memory reservation of one NUMA node.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ReservedMemory {
    numa_node: u32,
    limits: BTreeMap<String, String>,
}

/// Topology manager policies by name.
const TOPOLOGY_POLICIES: [(&str, Policy); 4] = [
    ("none", Policy::None),
    ("best-effort", Policy::BestEffort),
    ("restricted", Policy::Restricted),
    ("single-numa-node", Policy::SingleNumaNode),
];

/// Unsupported CPU manager policy options. Only `false` is accepted.
const UNSUPPORTED_CPU_OPTIONS: [&str; 4] = [
    "distribute-cpus-across-numa",
    "align-by-socket",
    "distribute-cpus-across-cores",
    "prefer-align-cpus-by-uncorecache",
];

/// Parses a boolean like Go's `strconv.ParseBool`.
fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

impl Policy {
    /// The value of `topologyManagerPolicy`.
    pub fn name(self) -> &'static str {
        TOPOLOGY_POLICIES.iter().find(|(_, policy)| *policy == self).map_or("", |(name, _)| name)
    }
}

impl Configuration {
    /// Applies and validates the managers' fields. The reservations and eviction thresholds must be
    /// read first.
    pub(super) fn apply_resource_managers(&mut self, file: &File, errors: &mut ValidationErrors) {
        if let Some(list) = file.reserved_system_cpus.as_ref().filter(|list| !list.is_empty()) {
            let reserved = topology::parse(list);
            if reserved.is_empty() {
                errors.add("reservedSystemCPUs", list, "must be a list such as 0,2-3");
            }
            // `reservedSystemCPUs` overrides the CPU of `kubeReserved` and `systemReserved`.
            let [kubelet, system] = &mut self.reserved;
            kubelet.cpu_millis = u64::try_from(reserved.len()).unwrap_or(0) * 1000;
            system.cpu_millis = 0;
            self.cpu_policy.reserved = Some(reserved);
        }
        match file.cpu_manager_policy.as_deref().unwrap_or_default() {
            "" | "none" => {}
            "static" if self.reserved.iter().all(|reserved| reserved.cpu_millis == 0) => {
                let reason = "the static policy requires systemReserved.cpu + kubeReserved.cpu to \
                              be greater than zero";
                errors.add("cpuManagerPolicy", "static", reason);
            }
            "static" => self.cpu_policy.is_static = true,
            other => errors.add("cpuManagerPolicy", other, "must be none or static"),
        }
        for (option, text) in &file.cpu_manager_policy_options {
            let field = format!("cpuManagerPolicyOptions[{option}]");
            match (option.as_str(), parse_bool(text)) {
                (_, None) => errors.add(&field, text, "must be true or false"),
                ("full-pcpus-only", Some(is_enabled)) => {
                    self.cpu_policy.full_pcpus_only = is_enabled;
                }
                ("strict-cpu-reservation", Some(is_enabled)) => {
                    self.cpu_policy.strict_reservation = is_enabled;
                }
                (other, Some(false)) if UNSUPPORTED_CPU_OPTIONS.contains(&other) => {}
                _ => errors.add(
                    &field,
                    text,
                    "this kubelet supports only full-pcpus-only and strict-cpu-reservation",
                ),
            }
        }
        self.apply_topology_manager(file, errors);
        match file.memory_manager_policy.as_deref().unwrap_or_default() {
            "" | "None" if file.reserved_memory.is_empty() => {}
            "" | "None" => {
                errors.add(
                    "reservedMemory",
                    file.reserved_memory.len(),
                    "requires memoryManagerPolicy: Static",
                );
            }
            "Static" => self.reserved_memory = Some(self.parse_reserved_memory(file, errors)),
            other => errors.add("memoryManagerPolicy", other, "must be None or Static"),
        }
    }

    fn apply_topology_manager(&mut self, file: &File, errors: &mut ValidationErrors) {
        let policy = file
            .topology_manager_policy
            .as_deref()
            .filter(|policy| !policy.is_empty())
            .unwrap_or("none");
        match TOPOLOGY_POLICIES.iter().find(|(name, _)| *name == policy) {
            Some((_, policy)) => self.topology_manager.policy = *policy,
            None => errors.add(
                "topologyManagerPolicy",
                policy,
                "must be none, best-effort, restricted or single-numa-node",
            ),
        }
        match file.topology_manager_scope.as_deref().unwrap_or_default() {
            "" | "container" => {}
            "pod" => self.topology_manager.is_pod_scope = true,
            other => errors.add("topologyManagerScope", other, "must be container or pod"),
        }
        for (option, text) in &file.topology_manager_policy_options {
            let field = format!("topologyManagerPolicyOptions[{option}]");
            match option.as_str() {
                "prefer-closest-numa-nodes" => match parse_bool(text) {
                    Some(is_enabled) => self.topology_manager.prefers_closest = is_enabled,
                    None => errors.add(&field, text, "must be true or false"),
                },
                "max-allowable-numa-nodes" => match text.parse() {
                    Ok(limit) if limit >= self.topology_manager.nodes_max => {
                        self.topology_manager.nodes_max = limit;
                    }
                    _ => errors.add(&field, text, "must be a number of at least 8"),
                },
                _ => errors.add(&field, text, "unknown option"),
            }
        }
    }

    /// Reserved bytes by NUMA node. The total must equal the reservations plus the hard eviction
    /// threshold.
    fn parse_reserved_memory(
        &self,
        file: &File,
        errors: &mut ValidationErrors,
    ) -> BTreeMap<u32, Amounts> {
        let mut nodes = BTreeMap::<u32, Amounts>::new();
        let mut total = 0;
        for reservation in &file.reserved_memory {
            for (resource, text) in &reservation.limits {
                let bytes = text
                    .parse::<Quantity>()
                    .ok()
                    .and_then(|amount| u64::try_from(amount.value()).ok());
                match bytes.filter(|_| resource == "memory") {
                    Some(bytes) => {
                        total += bytes;
                        nodes
                            .entry(reservation.numa_node)
                            .or_default()
                            .insert(resource.clone(), bytes);
                    }
                    None => errors.add(
                        &format!("reservedMemory[{resource}]"),
                        text,
                        "must be a quantity of memory",
                    ),
                }
            }
        }
        let reserved_bytes: u64 = self.reserved.iter().map(|reserved| reserved.memory_bytes).sum();
        let expected = match self.eviction.hard.get(&Signal::Memory) {
            Some(ThresholdValue::Quantity(threshold)) => Some(reserved_bytes + threshold),
            // A percentage depends on the machine's memory, so the total cannot be checked here.
            Some(ThresholdValue::PartsPerMillion(_)) => None,
            None => Some(reserved_bytes),
        };
        if let Some(expected) = expected.filter(|expected| *expected != total) {
            let reason = format!(
                "must be {expected} bytes of memory in total: the sum of kubeReserved, \
                 systemReserved and evictionHard"
            );
            errors.add("reservedMemory", total, &reason);
        }
        nodes
    }
}

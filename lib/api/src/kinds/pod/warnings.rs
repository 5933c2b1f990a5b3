//! `Warning:` headers, with Kubernetes' messages, for pod settings that are valid but probably
//! unintended.
//!
//! <https://kubernetes.io/blog/2020/09/03/warnings/>

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{overlaps, profiles};
use crate::{
    check::At,
    kinds::warnings::{
        DEPRECATED_VOLUMES, check_canonical_ip, check_deprecated_annotations,
        check_fractional_bytes, check_node_term, for_pvc_spec, node_label_deprecation,
    },
    names,
    object::meta,
};

/// Annotations superseded by fields, with their warnings.
const DEPRECATED_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
];
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Warnings for a workload's name and for its pod template at `path`.
#[must_use]
pub fn for_workload(object: &Value, old: Option<&Value>, path: &str) -> Vec<String> {
    for_workload_name(object, old)
        .into_iter()
        .chain(for_pod_template(&At::root(object).get(path)))
        .collect()
}

/// Warns if a new workload's name, which prefixes its pod names, is not a DNS label.
#[must_use]
pub fn for_workload_name(object: &Value, old: Option<&Value>) -> Option<String> {
    let reasons = names::dns_label(meta::name(object));
    (old.is_none() && !reasons.is_empty()).then(|| {
        let list = reasons.join(" ");
        format!(
            "metadata.name: this is used in Pod names and hostnames, which can result in \
             surprising behavior; a DNS label is recommended: [{list}]"
        )
    })
}

/// Warnings for a new pod.
#[must_use]
pub(super) fn for_pod(pod: &Value) -> Vec<String> {
    let reasons = names::dns_label(meta::name(pod));
    let name_warning = (!reasons.is_empty()).then(|| {
        let list = reasons.join(" ");
        format!(
            "metadata.name: this is used in the Pod's hostname, which can result in surprising \
             behavior; a DNS label is recommended: [{list}]"
        )
    });
    name_warning.into_iter().chain(for_pod_template(&At::root(pod))).collect()
}

/// Warnings shared by pods and pod templates.
#[must_use]
pub fn for_pod_template(pod_or_template: &At<'_>) -> Vec<String> {
    let spec = pod_or_template.get("spec");
    let mut warnings = Vec::new();
    check_node_constraints(&spec, &mut warnings);
    check_deprecated_annotations(pod_or_template, &DEPRECATED_ANNOTATIONS, &mut warnings);
    for volume in spec.items("volumes") {
        for source in DEPRECATED_VOLUMES.iter().filter(|source| volume.get(source.field).is_set()) {
            warnings.push(format!("{}: {}", volume.get(source.reported_field).path, source.notice));
        }
        warnings.extend(for_pvc_spec(&volume.get("ephemeral.volumeClaimTemplate.spec")));
    }
    spec.items("volumes").for_each(|volume| overlaps::check(&volume, &mut warnings));
    check_duplicates(&spec, "hostAliases", "ip", &mut warnings);
    check_duplicates(&spec, "imagePullSecrets", "name", &mut warnings);
    for name in spec.items("imagePullSecrets").map(|secret| secret.get("name")).filter(At::is_empty)
    {
        warnings.push(format!("{}: invalid empty name \"\"", name.path));
    }
    check_byte_quantities(&spec, "overhead", &mut warnings);
    profiles::check(pod_or_template, &mut warnings);
    let containers = || {
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(|list| spec.items(list))
    };
    for container in containers() {
        check_byte_quantities(&container, "resources.limits", &mut warnings);
        check_byte_quantities(&container, "resources.requests", &mut warnings);
        check_duplicate_env(&container, &mut warnings);
    }
    check_ports(
        containers().flat_map(|container| container.items("ports")).collect(),
        &mut warnings,
    );
    let grace_period = spec.get("terminationGracePeriodSeconds");
    if grace_period.number().is_some_and(|seconds| seconds < 0) {
        warnings.push(format!(
            "{}: must be >= 0; negative values are invalid and will be treated as 1",
            grace_period.path
        ));
    }
    check_pod_affinity_selectors(&spec, &mut warnings);
    let aliases = spec.items("hostAliases").map(|alias| alias.get("ip"));
    spec.items("dnsConfig.nameservers")
        .chain(aliases)
        .for_each(|address| check_canonical_ip(&address, &mut warnings));
    warnings
}

fn check_node_constraints(spec: &At<'_>, warnings: &mut Vec<String>) {
    for (key, at) in spec.entries("nodeSelector") {
        warnings.extend(node_label_deprecation(key).map(|notice| format!("{}: {notice}", at.path)));
    }
    let affinity = spec.get("affinity.nodeAffinity");
    let required = affinity.get(REQUIRED).items("nodeSelectorTerms");
    required.for_each(|term| check_node_term(&term, false, warnings));
    affinity
        .items(PREFERRED)
        .for_each(|term| check_node_term(&term.get("preference"), true, warnings));
    for constraint in spec.items("topologySpreadConstraints") {
        let key = constraint.get("topologyKey");
        let selector = constraint.get("labelSelector");
        warnings.extend(
            node_label_deprecation(key.text())
                .map(|notice| format!("{}: {} is {notice}", key.path, key.text())),
        );
        if selector.is_absent() {
            warnings.push(format!(
                "{}: a null labelSelector results in matching no pod",
                selector.path
            ));
        }
    }
}

fn check_pod_affinity_selectors(spec: &At<'_>, warnings: &mut Vec<String>) {
    for kind in ["podAffinity", "podAntiAffinity"].map(|kind| spec.get("affinity").get(kind)) {
        let preferred = kind.items(PREFERRED).map(|preference| preference.get("podAffinityTerm"));
        for selector in kind
            .items(REQUIRED)
            .chain(preferred)
            .map(|term| term.get("labelSelector"))
            .filter(At::is_absent)
        {
            warnings.push(format!(
                "{}: a null labelSelector results in matching no pod",
                selector.path
            ));
        }
    }
}

fn check_duplicates(spec: &At<'_>, list: &str, field: &str, warnings: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for item in spec.items(list).map(|item| item.get(field)) {
        if !seen.insert(item.text()) {
            warnings.push(format!("{}: duplicate {field} {:?}", item.path, item.text()));
        }
    }
}

fn check_byte_quantities(pod_or_template: &At<'_>, field: &str, warnings: &mut Vec<String>) {
    let amounts = pod_or_template
        .entries(field)
        .filter(|(name, _)| matches!(*name, "memory" | "ephemeral-storage"));
    amounts.for_each(|(_, amount)| check_fractional_bytes(&amount, warnings));
}

/// Warns about a duplicate environment variable, unless it extends the earlier value through
/// `$(NAME)`.
fn check_duplicate_env(container: &At<'_>, warnings: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for variable in container.items("env") {
        let name = variable.get("name").text();
        let value = variable.get("value").text();
        let extends = |reference: &str| {
            variable.get("valueFrom").is_absent() && value != reference && value.contains(reference)
        };
        if !seen.insert(name) && !extends(&format!("$({name})")) {
            let detail = "which may be dropped when using apply";
            warnings.push(format!(
                "{}: hides previous definition of {name:?}, {detail}",
                variable.path
            ));
        }
    }
}

fn check_ports(ports: Vec<At<'_>>, warnings: &mut Vec<String>) {
    let number = |port: &At<'_>, field: &str| port.get(field).number().unwrap_or(0);
    for (index, port) in ports.iter().enumerate() {
        let address = port.get("hostIP").text();
        let host_port = number(port, "hostPort");
        let container_port = number(port, "containerPort");
        let protocol = port.get("protocol").text();
        if !address.is_empty() && host_port == 0 {
            let name = port.get("name").text();
            let printed = format!(
                "{{Name:{name} HostPort:0 ContainerPort:{container_port} Protocol:{protocol} \
                 HostIP:{address}}}"
            );
            warnings.push(format!("{}: hostIP set without hostPort: {printed}", port.path));
        }
        let is_same_port = |other: &&At<'_>| {
            number(other, "containerPort") == container_port
                && other.get("protocol").text() == protocol
        };
        for other in ports[..index].iter().filter(is_same_port) {
            let other_address = other.get("hostIP").text();
            let other_host_port = number(other, "hostPort");
            let conflict = if address == other_address && host_port == other_host_port {
                "duplicate"
            } else if host_port == 0 || other_host_port == 0 {
                "overlapping"
            } else if host_port == other_host_port && address.is_empty() != other_address.is_empty()
            {
                "dangerously ambiguous"
            } else {
                continue;
            };
            warnings.push(format!("{}: {conflict} port definition with {}", port.path, other.path));
        }
    }
    let mut first_path_by_name = BTreeMap::new();
    for port in ports.iter().filter(|port| !port.get("name").is_empty()) {
        let name = port.get("name").text();
        let first: &str = first_path_by_name.entry(name).or_insert(&*port.path);
        if first != &*port.path {
            let detail = format!("services and probes that select ports by name will use {first}");
            warnings.push(format!(
                "{}: duplicate port name {name:?} with {first}, {detail}",
                port.path
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn suspicious_pod_settings_produce_warnings() {
        let ports = json!([
            {"containerPort": 80, "name": "web", "protocol": "TCP"},
            {"containerPort": 80, "protocol": "TCP"},
        ]);
        let env = json!([
            {"name": "A", "value": "1"},
            {"name": "A", "value": "$(A)2"},
            {"name": "A", "value": "3"},
        ]);
        let pod = json!({
            "metadata": {"name": "a.b"},
            "spec": {
                "nodeSelector": {"beta.kubernetes.io/os": "linux"},
                "containers": [{
                    "name": "c",
                    "ports": ports,
                    "env": env,
                    "resources": {"limits": {"memory": "100m"}},
                }],
            },
        });
        assert_eq!(
            for_pod(&pod),
            [
                "metadata.name: this is used in the Pod's hostname, which can result in \
                 surprising behavior; a DNS label is recommended: [must not contain dots]",
                "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \
                 \"kubernetes.io/os\" instead",
                "spec.containers[0].resources.limits[memory]: fractional byte value \"100m\" is \
                 invalid, must be an integer",
                "spec.containers[0].env[2]: hides previous definition of \"A\", which may be \
                 dropped when using apply",
                "spec.containers[0].ports[1]: duplicate port definition with \
                 spec.containers[0].ports[0]",
            ]
        );
    }
}

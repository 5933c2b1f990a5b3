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
        OLD_VOLUMES, check_form, check_node_term, check_whole_bytes, of_claim_spec,
        old_annotations, old_label,
    },
    names,
    object::meta,
};

/// Annotations superseded by fields, with their warnings.
const OLD_ANNOTATIONS: [(&str, &str); 3] = [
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
pub fn of_workload(object: &Value, old: Option<&Value>, path: &str) -> Vec<String> {
    of_name(object, old).into_iter().chain(of_template(&At::root(object).get(path))).collect()
}

/// Warns if a new workload's name, which prefixes its pod names, is not a DNS label.
#[must_use]
pub fn of_name(object: &Value, old: Option<&Value>) -> Option<String> {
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
pub(super) fn of_pod(pod: &Value) -> Vec<String> {
    let reasons = names::dns_label(meta::name(pod));
    let own = (!reasons.is_empty()).then(|| {
        let list = reasons.join(" ");
        format!(
            "metadata.name: this is used in the Pod's hostname, which can result in surprising \
             behavior; a DNS label is recommended: [{list}]"
        )
    });
    own.into_iter().chain(of_template(&At::root(pod))).collect()
}

/// Warnings shared by pods and pod templates.
#[must_use]
pub fn of_template(holder: &At<'_>) -> Vec<String> {
    let spec = holder.get("spec");
    let mut found = Vec::new();
    check_places(&spec, &mut found);
    old_annotations(holder, &OLD_ANNOTATIONS, &mut found);
    for volume in spec.items("volumes") {
        for (_, shown, since) in
            OLD_VOLUMES.iter().filter(|(source, ..)| volume.get(source).is_set())
        {
            found.push(format!("{}: {since}", volume.get(shown).path));
        }
        found.extend(of_claim_spec(&volume.get("ephemeral.volumeClaimTemplate.spec")));
    }
    spec.items("volumes").for_each(|volume| overlaps::check(&volume, &mut found));
    check_repeated(&spec, "hostAliases", "ip", &mut found);
    check_repeated(&spec, "imagePullSecrets", "name", &mut found);
    for name in spec.items("imagePullSecrets").map(|secret| secret.get("name")).filter(At::is_empty)
    {
        found.push(format!("{}: invalid empty name \"\"", name.path));
    }
    check_bytes(&spec, "overhead", &mut found);
    profiles::check(holder, &mut found);
    let containers = || {
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(|list| spec.items(list))
    };
    for container in containers() {
        check_bytes(&container, "resources.limits", &mut found);
        check_bytes(&container, "resources.requests", &mut found);
        check_variables(&container, &mut found);
    }
    check_ports(containers().flat_map(|container| container.items("ports")).collect(), &mut found);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.number().is_some_and(|seconds| seconds < 0) {
        found.push(format!(
            "{}: must be >= 0; negative values are invalid and will be treated as 1",
            grace.path
        ));
    }
    check_selectors(&spec, &mut found);
    let aliases = spec.items("hostAliases").map(|alias| alias.get("ip"));
    spec.items("dnsConfig.nameservers")
        .chain(aliases)
        .for_each(|address| check_form(&address, &mut found));
    found
}

fn check_places(spec: &At<'_>, found: &mut Vec<String>) {
    for (key, at) in spec.members("nodeSelector") {
        found.extend(old_label(key).map(|since| format!("{}: {since}", at.path)));
    }
    let affinity = spec.get("affinity.nodeAffinity");
    let required = affinity.get(REQUIRED).items("nodeSelectorTerms");
    required.for_each(|term| check_node_term(&term, false, found));
    affinity
        .items(PREFERRED)
        .for_each(|term| check_node_term(&term.get("preference"), true, found));
    for constraint in spec.items("topologySpreadConstraints") {
        let key = constraint.get("topologyKey");
        let selector = constraint.get("labelSelector");
        found.extend(
            old_label(key.text()).map(|since| format!("{}: {} is {since}", key.path, key.text())),
        );
        if selector.is_absent() {
            found.push(format!(
                "{}: a null labelSelector results in matching no pod",
                selector.path
            ));
        }
    }
}

fn check_selectors(spec: &At<'_>, found: &mut Vec<String>) {
    for kind in ["podAffinity", "podAntiAffinity"].map(|kind| spec.get("affinity").get(kind)) {
        let preferred = kind.items(PREFERRED).map(|preference| preference.get("podAffinityTerm"));
        for selector in kind
            .items(REQUIRED)
            .chain(preferred)
            .map(|term| term.get("labelSelector"))
            .filter(At::is_absent)
        {
            found.push(format!(
                "{}: a null labelSelector results in matching no pod",
                selector.path
            ));
        }
    }
}

fn check_repeated(spec: &At<'_>, list: &str, field: &str, found: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for item in spec.items(list).map(|item| item.get(field)) {
        if !seen.insert(item.text()) {
            found.push(format!("{}: duplicate {field} {:?}", item.path, item.text()));
        }
    }
}

fn check_bytes(holder: &At<'_>, field: &str, found: &mut Vec<String>) {
    let amounts =
        holder.members(field).filter(|(name, _)| matches!(*name, "memory" | "ephemeral-storage"));
    amounts.for_each(|(_, amount)| check_whole_bytes(&amount, found));
}

/// Warns about a duplicate environment variable, unless it extends the earlier value through
/// `$(NAME)`.
fn check_variables(container: &At<'_>, found: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for variable in container.items("env") {
        let name = variable.get("name").text();
        let value = variable.get("value").text();
        let builds_on = |before: &str| {
            variable.get("valueFrom").is_absent() && value != before && value.contains(before)
        };
        if !seen.insert(name) && !builds_on(&format!("$({name})")) {
            let detail = "which may be dropped when using apply";
            found.push(format!(
                "{}: hides previous definition of {name:?}, {detail}",
                variable.path
            ));
        }
    }
}

fn check_ports(ports: Vec<At<'_>>, found: &mut Vec<String>) {
    let number = |port: &At<'_>, field: &str| port.get(field).number().unwrap_or(0);
    for (index, port) in ports.iter().enumerate() {
        let address = port.get("hostIP").text();
        let host = number(port, "hostPort");
        let inside = number(port, "containerPort");
        let protocol = port.get("protocol").text();
        if !address.is_empty() && host == 0 {
            let name = port.get("name").text();
            let shown = format!(
                "{{Name:{name} HostPort:0 ContainerPort:{inside} Protocol:{protocol} \
                 HostIP:{address}}}"
            );
            found.push(format!("{}: hostIP set without hostPort: {shown}", port.path));
        }
        let same = |other: &&At<'_>| {
            number(other, "containerPort") == inside && other.get("protocol").text() == protocol
        };
        for other in ports[..index].iter().filter(same) {
            let other_address = other.get("hostIP").text();
            let other_host = number(other, "hostPort");
            let what = if address == other_address && host == other_host {
                "duplicate"
            } else if host == 0 || other_host == 0 {
                "overlapping"
            } else if host == other_host && address.is_empty() != other_address.is_empty() {
                "dangerously ambiguous"
            } else {
                continue;
            };
            found.push(format!("{}: {what} port definition with {}", port.path, other.path));
        }
    }
    let mut named = BTreeMap::new();
    for port in ports.iter().filter(|port| !port.get("name").is_empty()) {
        let name = port.get("name").text();
        let first: &str = named.entry(name).or_insert(&*port.path);
        if first != &*port.path {
            let detail = format!("services and probes that select ports by name will use {first}");
            found.push(format!(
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
            of_pod(&pod),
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

//! The strategy for Node objects.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::{
    common::{AGE, NAME, age, column, default, items, join_or_none, name, restore_field},
    pod::is_extended,
    warnings,
};
use crate::{
    check::{At, Errors, validate},
    cidr,
    field::FieldError,
    internal,
    object::{Pointer, text},
    strategy::{Column, Strategy},
};

const FEATURE_NAME_LENGTH_MAX: usize = 253;
const ROLE_PREFIX: &str = "node-role.kubernetes.io/";
const COLUMNS: &[Column] = &[
    NAME,
    column("Status", "string", 0, "Whether the node is ready and schedulable."),
    column("Roles", "string", 0, "Roles of the node."),
    AGE,
    column("Version", "string", 0, "Version of the kubelet."),
    column("Internal-IP", "string", 1, "Address within the cluster."),
    column("External-IP", "string", 1, "Address outside the cluster."),
    column("OS-Image", "string", 1, "Operating system."),
    column("Kernel-Version", "string", 1, "Version of the kernel."),
    column("Container-Runtime", "string", 1, "Container runtime and its version."),
];

pub struct NodeStrategy;

impl Strategy for NodeStrategy {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) {
            sync_pod_cidrs(spec);
        }
        let Some(status) = object.get_mut("status").and_then(Value::as_object_mut) else { return };
        if let Some(capacity) = status.get("capacity").cloned() {
            default(status, "allocatable", capacity);
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let mut seen = BTreeSet::new();
        for (index, taint) in items(object, "/spec/taints").enumerate() {
            // Kubernetes reports these errors under `metadata`, because taints originated as an
            // annotation.
            let path = format!("metadata.taints[{index}]");
            let key = text(taint, "/key");
            let to_error = |reason| FieldError::invalid(format!("{path}.key"), &json!(key), reason);
            errors.extend(crate::names::qualified_name(key).into_iter().map(to_error));
            let reasons = crate::names::label_value(text(taint, "/value"));
            if !reasons.is_empty() {
                errors.push(FieldError::invalid(
                    format!("{path}.value"),
                    &taint["value"],
                    reasons.join(";"),
                ));
            }
            let effect = text(taint, "/effect");
            let supported = &["NoSchedule", "PreferNoSchedule", "NoExecute"];
            if effect.is_empty() {
                errors.push(FieldError::required(format!("{path}.effect"), ""));
            } else if !supported.contains(&effect) {
                errors.push(FieldError::not_supported(
                    format!("{path}.effect"),
                    &json!(effect),
                    supported,
                ));
            }
            if !seen.insert((key, effect)) {
                let value = internal::format_value("core.Taint", taint);
                let detail = "taints must be unique by key and effect pair".into();
                errors.push(FieldError {
                    value,
                    detail,
                    ..FieldError::duplicate(path, &Value::Null)
                });
            }
        }
        check_resources(object, &mut errors);
        check_features(object, &mut errors);
        check_pod_cidrs(&At::root(object).get("spec.podCIDRs"), &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        check_resources(new, &mut errors);
        check_features(new, &mut errors);
        let addresses: Vec<_> = At::root(new).items("status.addresses").collect();
        for (index, address) in addresses.iter().enumerate() {
            if addresses[..index].iter().any(|previous| previous.value == address.value) {
                address.duplicate_as("core.NodeAddress", &mut errors);
            }
        }
        errors
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        warnings::for_node(object)
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        restore_field(new, old, "status");
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate(new);
        // Tolerate errors in unchanged pod CIDRs, which may predate strict CIDR validation.
        if new["spec"]["podCIDRs"] == old["spec"]["podCIDRs"] {
            errors.retain(|error| !error.field.starts_with("spec.podCIDRs["));
        }
        // `podCIDR` mirrors `podCIDRs[0]`, so the two share one error.
        for (fields, reported_field, field_in_message) in [
            (&["podCIDR", "podCIDRs"][..], "podCIDRs", "podCIDR"),
            (&["providerID"], "providerID", "providerID"),
        ] {
            let is_changed = |field: &&str| {
                let previous = &old["spec"][*field];
                !previous.is_null() && previous != "" && *previous != new["spec"][*field]
            };
            if fields.iter().any(is_changed) {
                let detail = format!(
                    "node updates may not change {field_in_message} except from \"\" to valid"
                );
                errors.push(FieldError::forbidden(format!("spec.{reported_field}"), detail));
            }
        }
        errors
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &["spec.unschedulable"]
    }

    fn field_value(&self, object: &Value, _path: &str) -> String {
        object.at("/spec/unschedulable").and_then(Value::as_bool).unwrap_or(false).to_string()
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let or_none = |value: &str| json!(if value.is_empty() { "<none>" } else { value });
        let or_unknown = |value: &str| json!(if value.is_empty() { "<unknown>" } else { value });
        let address = |kind: &str| {
            let entry = items(object, "/status/addresses").find(|address| address["type"] == kind);
            or_none(entry.map(|address| text(address, "/address")).unwrap_or_default())
        };
        vec![
            name(object),
            json!(format_status(object)),
            json!(format_roles(object)),
            age(object, now),
            json!(text(object, "/status/nodeInfo/kubeletVersion")),
            address("InternalIP"),
            address("ExternalIP"),
            or_unknown(text(object, "/status/nodeInfo/osImage")),
            json!(format_kernel(object)),
            or_unknown(text(object, "/status/nodeInfo/containerRuntimeVersion")),
        ]
    }
}

/// Keeps `podCIDR` equal to `podCIDRs[0]`. If both are set and differ, `podCIDR` replaces the list.
fn sync_pod_cidrs(spec: &mut Map<String, Value>) {
    let pod_cidr = spec.get("podCIDR").filter(|pod_cidr| *pod_cidr != "").cloned();
    let first = spec.get("podCIDRs").and_then(|pod_cidrs| pod_cidrs.get(0)).cloned();
    match (pod_cidr, first) {
        (Some(pod_cidr), first) if first.as_ref() != Some(&pod_cidr) => {
            spec.insert("podCIDRs".into(), json!([pod_cidr]));
        }
        (None, Some(first)) => drop(spec.insert("podCIDR".into(), first)),
        _ => {}
    }
}

fn check_pod_cidrs(pod_cidrs: &At<'_>, errors: &mut Errors) {
    for pod_cidr in pod_cidrs.elements() {
        cidr::cidr_error(pod_cidr.text())
            .into_iter()
            .for_each(|error| pod_cidr.invalid(error, errors));
    }
    let ipv6_count = pod_cidrs.elements().filter(|pod_cidr| pod_cidr.text().contains(':')).count();
    if pod_cidrs.len() > 2 || pod_cidrs.len() == 2 && ipv6_count != 1 {
        pod_cidrs.invalid("may specify no more than one CIDR for each IP family", errors);
    }
}

/// Validates the quantities in `status.capacity` and `status.allocatable`.
fn check_resources(object: &Value, errors: &mut Errors) {
    for field in ["capacity", "allocatable"] {
        for (name, amount) in At::root(object).get("status").entries(field) {
            let amount = amount.with_path(format!("status.{field}.{name}"));
            let parsed = validate::quantity(amount.value, &amount.path, errors);
            if (name == "pods" || is_extended(name))
                && parsed.is_some_and(|quantity| quantity.milli() % 1000 != 0)
            {
                amount.invalid("must be an integer", errors);
            }
        }
    }
}

/// Requires `status.declaredFeatures` to be well-formed, sorted and unique.
fn check_features(object: &Value, errors: &mut Errors) {
    let features: Vec<_> = At::root(object).items("status.declaredFeatures").collect();
    for (index, feature) in features.iter().enumerate() {
        let name = feature.text();
        if name.len() > FEATURE_NAME_LENGTH_MAX {
            let detail = format!(
                "invalid feature name {name:?}: must be no more than {FEATURE_NAME_LENGTH_MAX} \
                 characters"
            );
            feature.invalid(detail, errors);
        } else if !is_valid_feature_name(name) {
            let detail = format!(
                "invalid feature name {name:?}: must start with an UpperCamelCase segment, with \
                 subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), \
                 and contain only alphanumeric characters and slashes"
            );
            feature.invalid(detail, errors);
        }
        match features.get(index + 1) {
            Some(next) if next.text() == name => next.duplicate(errors),
            Some(next) if next.text() < name => {
                next.invalid("list must be sorted alphabetically", errors);
            }
            _ => {}
        }
    }
}

fn is_valid_feature_name(name: &str) -> bool {
    let is_valid_segment = |segment: &str| {
        segment.starts_with(|first: char| first.is_ascii_alphabetic())
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    name.starts_with(|first: char| first.is_ascii_uppercase())
        && name.split('/').all(is_valid_segment)
}

fn format_status(object: &Value) -> String {
    let ready = items(object, "/status/conditions").find(|condition| condition["type"] == "Ready");
    let mut status = match ready.map(|condition| text(condition, "/status")) {
        Some("True") => "Ready",
        Some(_) => "NotReady",
        None => "Unknown",
    }
    .to_owned();
    if object.at("/spec/unschedulable") == Some(&json!(true)) {
        status.push_str(",SchedulingDisabled");
    }
    status
}

/// Formats the kernel version and CPU architecture.
fn format_kernel(object: &Value) -> String {
    let [version, architecture] = ["kernelVersion", "architecture"]
        .map(|field| text(&object["status"]["nodeInfo"], &format!("/{field}")));
    let version = if version.is_empty() { "<unknown>" } else { version };
    if architecture.is_empty() { version.to_owned() } else { format!("{version} ({architecture})") }
}

fn format_roles(object: &Value) -> String {
    let labels = object.at("/metadata/labels").and_then(Value::as_object).into_iter().flatten();
    let roles = labels.filter_map(|(key, value)| match key.strip_prefix(ROLE_PREFIX) {
        Some(role) => Some(role),
        None if key == "kubernetes.io/role" => value.as_str(),
        None => None,
    });
    join_or_none(
        roles
            .filter(|role| !role.is_empty())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .map(str::to_owned),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shows_cordoned_status_and_control_plane_role() {
        let node = json!({
            "metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}},
            "spec": {"unschedulable": true},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        assert_eq!(format_status(&node), "Ready,SchedulingDisabled");
        assert_eq!(format_roles(&node), "control-plane");
    }

    #[test]
    fn pod_cidrs_are_immutable_and_declared_features_are_validated() {
        let node = |range: &str| {
            json!({
                "metadata": {"name": "a"},
                "spec": {"podCIDR": range, "podCIDRs": [range]},
            })
        };
        let errors = NodeStrategy.validate_update(&node("10.0.1.0/24"), &node("10.0.0.0/24"));
        let expected = "spec.podCIDRs: Forbidden: node updates may not change podCIDR except from \
                        \"\" to valid";
        assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), [expected]);
        let features = |names: &[&str]| {
            let errors = NodeStrategy.validate(&json!({"status": {"declaredFeatures": names}}));
            errors.into_iter().map(|error| error.field).collect::<Vec<_>>()
        };
        assert_eq!(features(&["A", "Feature/sub1"]), Vec::<String>::new());
        assert_eq!(
            features(&["a", "A", "A", "B//c"]),
            [0, 1, 2, 3].map(|index| format!("status.declaredFeatures[{index}]"))
        );
    }

    #[test]
    fn status_rejects_duplicate_addresses_and_invalid_quantities() {
        let address = json!({"type": "InternalIP", "address": "10.0.0.1"});
        let capacity = json!({"cpu": "1500m", "pods": "1500m", "memory": "-1"});
        let node = json!({"status": {"addresses": [address, address], "capacity": capacity}});
        let mut actual: Vec<_> = NodeStrategy
            .validate_status_update(&node, &node)
            .iter()
            .map(ToString::to_string)
            .collect();
        actual.sort();
        assert_eq!(
            actual,
            [
                "status.addresses[1]: Duplicate value: \
                 {\"Type\":\"InternalIP\",\"Address\":\"10.0.0.1\"}",
                "status.capacity.memory: Invalid value: \"-1\": must be greater than or equal to 0",
                "status.capacity.pods: Invalid value: \"1500m\": must be an integer",
            ]
        );
    }

    #[test]
    fn pod_cidr_is_synced_with_first_of_pod_cidrs() {
        let synced = |spec: Value| {
            let mut node = json!({ "spec": spec });
            NodeStrategy.set_defaults(&mut node);
            node["spec"].clone()
        };
        let both = |range: &str| json!({"podCIDR": range, "podCIDRs": [range]});
        assert_eq!(synced(json!({"podCIDR": "10.0.1.0/24"})), both("10.0.1.0/24"));
        assert_eq!(synced(json!({"podCIDRs": ["10.0.1.0/24"]})), both("10.0.1.0/24"));
        assert_eq!(
            synced(json!({"podCIDR": "10.0.1.0/24", "podCIDRs": ["10.0.2.0/24"]})),
            both("10.0.1.0/24")
        );
        assert_eq!(synced(json!({})), json!({}));
        let non_canonical = json!({"metadata": {"name": "a"}, "spec": both("10.0.0.1/24")});
        let expected = "spec.podCIDRs[0]: Invalid value: \"10.0.0.1/24\": must not have bits set \
                      beyond the prefix length";
        assert_eq!(NodeStrategy.validate(&non_canonical)[0].to_string(), expected);
        assert_eq!(
            NodeStrategy.validate_update(&non_canonical, &non_canonical),
            vec![],
            "an unchanged invalid pod CIDR is tolerated"
        );
    }
}

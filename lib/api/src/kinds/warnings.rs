//! `Warning:` headers, with Kubernetes' messages, for values that are valid but deprecated or
//! ambiguous.
//!
//! The `for_*` functions return the warnings for one kind. Warnings for pods and Services are in
//! the `pod` and `service` modules.
//!
//! <https://kubernetes.io/blog/2020/09/03/warnings/>

use std::net::IpAddr;

use serde_json::Value;

use crate::{
    check::At,
    cidr::Cidr,
    names,
    object::{Pointer, meta, text},
    quantity::Quantity,
};

/// Deprecated node labels and their warnings.
const DEPRECATED_NODE_LABELS: [(&str, &str); 8] = [
    ("beta.kubernetes.io/arch", "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    ("beta.kubernetes.io/os", "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead",
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead",
    ),
    (
        "beta.kubernetes.io/instance-type",
        "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead",
    ),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
    ("node-role.kubernetes.io/master", "use \"node-role.kubernetes.io/control-plane\" instead"),
];
/// Volume annotations superseded by fields, with their warnings.
const DEPRECATED_ANNOTATIONS: [(&str, &str); 2] = [
    (
        "volume.beta.kubernetes.io/storage-class",
        "deprecated since v1.8; use \"storageClassName\" attribute instead",
    ),
    (
        "volume.beta.kubernetes.io/mount-options",
        "deprecated since v1.31; use \"mountOptions\" attribute instead",
    ),
];
/// A deprecated volume source.
pub(super) struct DeprecatedVolume {
    pub field: &'static str,
    /// The spelling of `field` in the warning's path.
    pub reported_field: &'static str,
    pub notice: &'static str,
}

pub(super) const DEPRECATED_VOLUMES: [DeprecatedVolume; 9] = [
    DeprecatedVolume {
        field: "photonPersistentDisk",
        reported_field: "photonPersistentDisk",
        notice: "deprecated in v1.11, non-functional in v1.16+",
    },
    DeprecatedVolume {
        field: "gitRepo",
        reported_field: "gitRepo",
        notice: "deprecated in v1.11, and disabled by default in v1.33+",
    },
    DeprecatedVolume {
        field: "scaleIO",
        reported_field: "scaleIO",
        notice: "deprecated in v1.16, non-functional in v1.22+",
    },
    DeprecatedVolume {
        field: "flocker",
        reported_field: "flocker",
        notice: "deprecated in v1.22, non-functional in v1.25+",
    },
    DeprecatedVolume {
        field: "storageos",
        reported_field: "storageOS",
        notice: "deprecated in v1.22, non-functional in v1.25+",
    },
    DeprecatedVolume {
        field: "quobyte",
        reported_field: "quobyte",
        notice: "deprecated in v1.22, non-functional in v1.25+",
    },
    DeprecatedVolume {
        field: "glusterfs",
        reported_field: "glusterfs",
        notice: "deprecated in v1.25, non-functional in v1.26+",
    },
    DeprecatedVolume {
        field: "cephfs",
        reported_field: "cephfs",
        notice: "deprecated in v1.28, non-functional in v1.31+",
    },
    DeprecatedVolume {
        field: "rbd",
        reported_field: "rbd",
        notice: "deprecated in v1.28, non-functional in v1.31+",
    },
];
const MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";
/// Controllers that write only canonical addresses. Their EndpointSlices skip the format check.
const ENDPOINT_SLICE_CONTROLLERS: [&str; 2] =
    ["endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io"];

/// The deprecation notice for a node label, if it is deprecated.
pub(super) fn node_label_deprecation(key: &str) -> Option<&'static str> {
    DEPRECATED_NODE_LABELS.iter().find(|(old, _)| *old == key).map(|(_, notice)| *notice)
}

/// Warns about deprecated labels in a node selector term, and about invalid values in a preferred
/// term, which would silently never match.
pub(super) fn check_node_term(term: &At<'_>, is_preference: bool, warnings: &mut Vec<String>) {
    for expression in term.items("matchExpressions") {
        let key = expression.get("key");
        warnings.extend(
            node_label_deprecation(key.text())
                .map(|notice| format!("{}: {} is {notice}", key.path, key.text())),
        );
        for value in expression.items("values").filter(|_| is_preference) {
            let reasons = names::label_value(value.text()).into_iter();
            warnings
                .extend(reasons.map(|reason| {
                    format!("{}: {} is invalid, {reason}", value.path, value.text())
                }));
        }
    }
}

/// Warns about a fractional number of bytes.
pub(super) fn check_fractional_bytes(amount: &At<'_>, warnings: &mut Vec<String>) {
    if amount.text().parse::<Quantity>().is_ok_and(|quantity| quantity.milli() % 1000 != 0) {
        warnings.push(format!(
            "{}: fractional byte value {:?} is invalid, must be an integer",
            amount.path,
            amount.text()
        ));
    }
}

/// Warns about an IPv6 address or CIDR that is not in canonical form.
/// <https://www.rfc-editor.org/rfc/rfc5952>
pub(super) fn check_canonical_ip(at: &At<'_>, warnings: &mut Vec<String>) {
    let address_text = at.text();
    let (description, canonical) = match address_text.contains('/') {
        true => ("CIDR value", Cidr::parse(address_text).map(|range| range.to_string())),
        false => {
            ("address", address_text.parse::<IpAddr>().ok().map(|address| address.to_string()))
        }
    };
    if let Some(canonical) =
        canonical.filter(|canonical| canonical != address_text && address_text.contains(':'))
    {
        warnings.push(format!(
            "{}: IPv6 {description} {address_text:?} should be in RFC 5952 canonical format \
             ({canonical:?})",
            at.path
        ));
    }
}

/// Warns about deprecated annotations on the object. `deprecated` lists the deprecated keys with
/// their notices.
pub(super) fn check_deprecated_annotations(
    object: &At<'_>,
    deprecated: &[(&str, &str)],
    warnings: &mut Vec<String>,
) {
    for (key, notice) in
        deprecated.iter().filter(|(key, _)| meta::annotation(object.value, key).is_some())
    {
        warnings.push(format!("{}[{key}]: {notice}", object.get("metadata.annotations").path));
    }
}

pub(super) fn for_node(node: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    if !node["spec"]["configSource"].is_null() {
        warnings.push("spec.configSource: the feature is removed".to_owned());
    }
    if !text(node, "/spec/externalID").is_empty() {
        warnings.push(
            "spec.externalID: this field is deprecated, and is unused by Kubernetes".to_owned(),
        );
    }
    At::root(node)
        .get("spec")
        .items("podCIDRs")
        .for_each(|range| check_canonical_ip(&range, &mut warnings));
    warnings
}

pub(super) fn for_persistent_volume(volume: &Value, _old: Option<&Value>) -> Vec<String> {
    let spec = At::root(volume).get("spec");
    let mut warnings = Vec::new();
    check_deprecated_annotations(&At::root(volume), &DEPRECATED_ANNOTATIONS, &mut warnings);
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if policy.text() == "Recycle" {
        let advice = "Instead, the recommended approach is to use dynamic provisioning.";
        warnings
            .push(format!("{}: The Recycle reclaim policy is deprecated. {advice}", policy.path));
    }
    for term in spec.get("nodeAffinity.required").items("nodeSelectorTerms") {
        check_node_term(&term, false, &mut warnings);
    }
    // Kubernetes warns about `flocker` and `quobyte` only in pods.
    let sources =
        DEPRECATED_VOLUMES.iter().filter(|source| !matches!(source.field, "flocker" | "quobyte"));
    for source in sources.filter(|source| spec.get(source.field).is_set()) {
        warnings.push(format!("{}: {}", spec.get(source.reported_field).path, source.notice));
    }
    warnings
}

/// Warns about fractional storage sizes in a PVC spec.
pub(super) fn for_pvc_spec(spec: &At<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    for amounts in ["resources.requests", "resources.limits"] {
        let storage = spec.entries(amounts).filter(|(name, _)| *name == "storage");
        storage.for_each(|(_, amount)| check_fractional_bytes(&amount, &mut warnings));
    }
    warnings
}

pub(super) fn for_persistent_volume_claim(claim: &Value, _old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    check_deprecated_annotations(&At::root(claim), &DEPRECATED_ANNOTATIONS[..1], &mut warnings);
    warnings.extend(for_pvc_spec(&At::root(claim).get("spec")));
    warnings
}

/// Warns about deprecated node labels in `allowedTopologies`.
pub(super) fn for_storage_class(class: &Value, _old: Option<&Value>) -> Vec<String> {
    let terms = At::root(class).items("allowedTopologies");
    let keys = terms
        .flat_map(|term| term.items("matchLabelExpressions"))
        .map(|expression| expression.get("key"));
    keys.filter_map(|key| Some(format!("{}: {}", key.path, node_label_deprecation(key.text())?)))
        .collect()
}

/// Warns about deprecated node labels in `nodeTopology`.
pub(super) fn for_csi_storage_capacity(capacity: &Value, _old: Option<&Value>) -> Vec<String> {
    let selector = At::root(capacity).get("nodeTopology");
    let mut warnings = Vec::new();
    check_node_term(&selector, false, &mut warnings);
    let labels = selector
        .entries("matchLabels")
        .filter_map(|(key, _)| Some((key, node_label_deprecation(key)?)));
    warnings.extend(
        labels.map(|(key, notice)| format!("{}.matchLabels.{key}: {notice}", selector.path)),
    );
    warnings
}

/// Warns if `tokenRequests` is added or changed while `serviceAccountTokenInSecrets` is unset.
pub(super) fn for_csi_driver(driver: &Value, old: Option<&Value>) -> Vec<String> {
    let spec = At::root(driver).get("spec");
    let tokens = &driver["spec"]["tokenRequests"];
    let tokens_changed = old.is_none_or(|old| old["spec"]["tokenRequests"] != *tokens);
    let should_warn = tokens_changed
        && !spec.get("tokenRequests").is_empty()
        && spec.get("serviceAccountTokenInSecrets").is_absent();
    let detail = "if supported by this CSI driver, set to true to prevent possible logging of \
                  tokens in volume attributes";
    should_warn
        .then(|| format!("spec.serviceAccountTokenInSecrets is unset; {detail}"))
        .into_iter()
        .collect()
}

/// Warns about deprecated node labels in the node selector.
pub(super) fn for_runtime_class(class: &Value, _old: Option<&Value>) -> Vec<String> {
    let selector = At::root(class).get("scheduling");
    let labels =
        selector.entries("nodeSelector").filter_map(|(key, _)| node_label_deprecation(key));
    labels.map(|notice| format!("scheduling.nodeSelector: {notice}")).collect()
}

/// Warns when the deprecated `enforce-mountable-secrets` annotation is added.
pub(super) fn for_service_account(service_account: &Value, old: Option<&Value>) -> Vec<String> {
    let has_annotation =
        |service_account: &Value| meta::annotation(service_account, MOUNTABLE_SECRETS).is_some();
    let detail =
        "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
    let is_new = has_annotation(service_account) && !old.is_some_and(has_annotation);
    is_new
        .then(|| format!("metadata.annotations[{MOUNTABLE_SECRETS}]: {detail}"))
        .into_iter()
        .collect()
}

/// Warns on create if the quota for a resource's requests exceeds the quota for its limits.
pub(super) fn for_resource_quota(quota: &Value, old: Option<&Value>) -> Vec<String> {
    if old.is_some() {
        return Vec::new();
    }
    let amount = |name: String| {
        quota["spec"]["hard"].get(&name)?.as_str().map(|amount| (name.clone(), amount.to_owned()))
    };
    let compare = |name: &str| {
        let unprefixed = || amount(name.to_owned()).filter(|_| matches!(name, "cpu" | "memory"));
        let (request_name, request) = amount(format!("requests.{name}")).or_else(unprefixed)?;
        let (limit_name, limit) = amount(format!("limits.{name}"))?;
        let exceeds_limit =
            request.parse::<Quantity>().ok()?.milli() > limit.parse::<Quantity>().ok()?.milli();
        exceeds_limit.then(|| {
            format!(
                "ResourceQuota {request_name} ({request}) should be less than {limit_name} \
                 ({limit})"
            )
        })
    };
    ["cpu", "memory", "storage", "ephemeral-storage"].into_iter().filter_map(compare).collect()
}

/// Warns about non-canonical IPv6 CIDRs.
pub(super) fn for_network_policy(policy: &Value, _old: Option<&Value>) -> Vec<String> {
    let spec = At::root(policy).get("spec");
    let mut warnings = Vec::new();
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for block in spec
            .items(direction)
            .flat_map(|rule| rule.items(peers))
            .map(|peer| peer.get("ipBlock"))
            .filter(At::is_set)
        {
            check_canonical_ip(&block.get("cidr"), &mut warnings);
            block.items("except").for_each(|range| check_canonical_ip(&range, &mut warnings));
        }
    }
    warnings
}

/// Warns about non-canonical IPv6 addresses, unless the endpoints controller manages the object.
pub(super) fn for_endpoints(endpoints: &Value, _old: Option<&Value>) -> Vec<String> {
    let managed_by = endpoints.at("/metadata/labels/endpoints.kubernetes.io~1managed-by");
    let mut warnings = Vec::new();
    if managed_by.is_none_or(|managed_by| managed_by != "endpoint-controller") {
        for subset in At::root(endpoints).items("subsets") {
            let addresses = subset.items("addresses").chain(subset.items("notReadyAddresses"));
            addresses.for_each(|address| check_canonical_ip(&address.get("ip"), &mut warnings));
        }
    }
    warnings
}

/// Warns about the deprecated FQDN address type and non-canonical IPv6 addresses.
pub(super) fn for_endpoint_slice(slice: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    if old.is_none() && text(slice, "/addressType") == "FQDN" {
        warnings.push("spec.addressType: FQDN endpoints are deprecated".to_owned());
    }
    let managed_by = slice
        .at("/metadata/labels/endpointslice.kubernetes.io~1managed-by")
        .and_then(Value::as_str);
    if !managed_by.is_some_and(|managed_by| ENDPOINT_SLICE_CONTROLLERS.contains(&managed_by))
        && text(slice, "/addressType") != "FQDN"
    {
        let addresses =
            At::root(slice).items("endpoints").flat_map(|endpoint| endpoint.items("addresses"));
        addresses.for_each(|address| check_canonical_ip(&address, &mut warnings));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn non_canonical_ipv6_addresses_produce_warnings() {
        let warnings_of = |address_text: &str| {
            let mut warnings = Vec::new();
            check_canonical_ip(&At::new(&json!(address_text), "a"), &mut warnings);
            warnings
        };
        assert!(
            ["10.0.0.1", "::1", "2001:db8::1", "10.0.0.0/8", "::/0"]
                .iter()
                .all(|text| warnings_of(text).is_empty())
        );
        let canonical = "should be in RFC 5952 canonical format";
        assert_eq!(
            warnings_of("2001:DB8::1"),
            [format!("a: IPv6 address \"2001:DB8::1\" {canonical} (\"2001:db8::1\")")]
        );
        assert_eq!(
            warnings_of("fd00:0::/8"),
            [format!("a: IPv6 CIDR value \"fd00:0::/8\" {canonical} (\"fd00::/8\")")]
        );
    }

    #[test]
    fn deprecated_and_risky_settings_produce_warnings() {
        let service_account = json!({"metadata": {"annotations": {MOUNTABLE_SECRETS: "true"}}});
        assert_eq!(for_service_account(&service_account, None).len(), 1);
        assert_eq!(for_service_account(&service_account, Some(&service_account)).len(), 0);
        let volume = json!({"spec": {"persistentVolumeReclaimPolicy": "Recycle", "rbd": {}}});
        assert_eq!(for_persistent_volume(&volume, None).len(), 2);
        let quota = json!({
            "spec": {
                "hard": {
                    "cpu": "2",
                    "limits.cpu": "1",
                    "requests.memory": "1Gi",
                    "limits.memory": "2Gi",
                },
            },
        });
        assert_eq!(
            for_resource_quota(&quota, None),
            ["ResourceQuota cpu (2) should be less than limits.cpu (1)"]
        );
        let driver = json!({"spec": {"tokenRequests": [{"audience": "a"}]}});
        assert_eq!(
            (for_csi_driver(&driver, None).len(), for_csi_driver(&driver, Some(&driver)).len()),
            (1, 0)
        );
        let class = json!({"scheduling": {"nodeSelector": {"beta.kubernetes.io/os": "linux"}}});
        assert_eq!(
            for_runtime_class(&class, None),
            ["scheduling.nodeSelector: deprecated since v1.14; use \"kubernetes.io/os\" instead"]
        );
    }
}

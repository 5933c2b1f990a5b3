//! `Warning:` headers, with Kubernetes' messages, for values that are valid but deprecated or
//! ambiguous.
//!
//! The `of_*` functions return the warnings for one kind. Warnings for pods and Services are in the
//! `pod` and `service` modules.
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
const OLD_LABELS: [(&str, &str); 8] = [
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
const OLD_ANNOTATIONS: [(&str, &str); 2] = [
    (
        "volume.beta.kubernetes.io/storage-class",
        "deprecated since v1.8; use \"storageClassName\" attribute instead",
    ),
    (
        "volume.beta.kubernetes.io/mount-options",
        "deprecated since v1.31; use \"mountOptions\" attribute instead",
    ),
];
/// Deprecated volume sources: the field name, its spelling in the warning, and the deprecation
/// notice.
pub(super) const OLD_VOLUMES: [(&str, &str, &str); 9] = [
    (
        "photonPersistentDisk",
        "photonPersistentDisk",
        "deprecated in v1.11, non-functional in v1.16+",
    ),
    ("gitRepo", "gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "storageOS", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
];
const MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";
/// Controllers that write only canonical addresses. Their EndpointSlices skip the format check.
const SLICE_WRITERS: [&str; 2] =
    ["endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io"];

/// The deprecation notice for a node label, if it is deprecated.
pub(super) fn old_label(key: &str) -> Option<&'static str> {
    OLD_LABELS.iter().find(|(old, _)| *old == key).map(|(_, since)| *since)
}

/// Warns about deprecated labels in a node selector term, and about invalid values in a preferred
/// term, which would silently never match.
pub(super) fn check_node_term(term: &At<'_>, is_preference: bool, found: &mut Vec<String>) {
    for expression in term.items("matchExpressions") {
        let key = expression.get("key");
        found.extend(
            old_label(key.text()).map(|since| format!("{}: {} is {since}", key.path, key.text())),
        );
        for value in expression.items("values").filter(|_| is_preference) {
            let reasons = names::label_value(value.text()).into_iter();
            found
                .extend(reasons.map(|reason| {
                    format!("{}: {} is invalid, {reason}", value.path, value.text())
                }));
        }
    }
}

/// Warns about a fractional number of bytes.
pub(super) fn check_whole_bytes(amount: &At<'_>, found: &mut Vec<String>) {
    if amount.text().parse::<Quantity>().is_ok_and(|quantity| quantity.milli() % 1000 != 0) {
        found.push(format!(
            "{}: fractional byte value {:?} is invalid, must be an integer",
            amount.path,
            amount.text()
        ));
    }
}

/// Warns about an IPv6 address or CIDR that is not in canonical form.
/// <https://www.rfc-editor.org/rfc/rfc5952>
pub(super) fn check_form(at: &At<'_>, found: &mut Vec<String>) {
    let written = at.text();
    let (what, usual) = match written.contains('/') {
        true => ("CIDR value", Cidr::parse(written).map(|range| range.to_string())),
        false => ("address", written.parse::<IpAddr>().ok().map(|address| address.to_string())),
    };
    if let Some(usual) = usual.filter(|usual| usual != written && written.contains(':')) {
        found.push(format!(
            "{}: IPv6 {what} {written:?} should be in RFC 5952 canonical format ({usual:?})",
            at.path
        ));
    }
}

/// Warns about deprecated annotations on the object. `old` lists the deprecated keys with their
/// notices.
pub(super) fn old_annotations(holder: &At<'_>, old: &[(&str, &str)], found: &mut Vec<String>) {
    for (key, since) in old.iter().filter(|(key, _)| meta::annotation(holder.value, key).is_some())
    {
        found.push(format!("{}[{key}]: {since}", holder.get("metadata.annotations").path));
    }
}

pub(super) fn of_node(node: &Value) -> Vec<String> {
    let mut found = Vec::new();
    if !node["spec"]["configSource"].is_null() {
        found.push("spec.configSource: the feature is removed".to_owned());
    }
    if !text(node, "/spec/externalID").is_empty() {
        found.push(
            "spec.externalID: this field is deprecated, and is unused by Kubernetes".to_owned(),
        );
    }
    At::root(node)
        .get("spec")
        .items("podCIDRs")
        .for_each(|network| check_form(&network, &mut found));
    found
}

pub(super) fn of_persistent_volume(volume: &Value, _old: Option<&Value>) -> Vec<String> {
    let spec = At::root(volume).get("spec");
    let mut found = Vec::new();
    old_annotations(&At::root(volume), &OLD_ANNOTATIONS, &mut found);
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if policy.text() == "Recycle" {
        let instead = "Instead, the recommended approach is to use dynamic provisioning.";
        found.push(format!("{}: The Recycle reclaim policy is deprecated. {instead}", policy.path));
    }
    for term in spec.get("nodeAffinity.required").items("nodeSelectorTerms") {
        check_node_term(&term, false, &mut found);
    }
    // Kubernetes warns about `flocker` and `quobyte` only in pods.
    let warnings =
        OLD_VOLUMES.iter().filter(|(source, ..)| !matches!(*source, "flocker" | "quobyte"));
    for (_, shown, since) in warnings.filter(|(source, ..)| spec.get(source).is_set()) {
        found.push(format!("{}: {since}", spec.get(shown).path));
    }
    found
}

/// Warns about fractional storage sizes in a PVC spec.
pub(super) fn of_claim_spec(spec: &At<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for amounts in ["resources.requests", "resources.limits"] {
        let storage = spec.members(amounts).filter(|(name, _)| *name == "storage");
        storage.for_each(|(_, amount)| check_whole_bytes(&amount, &mut found));
    }
    found
}

pub(super) fn of_persistent_volume_claim(claim: &Value, _old: Option<&Value>) -> Vec<String> {
    let mut found = Vec::new();
    old_annotations(&At::root(claim), &OLD_ANNOTATIONS[..1], &mut found);
    found.extend(of_claim_spec(&At::root(claim).get("spec")));
    found
}

/// Warns about deprecated node labels in `allowedTopologies`.
pub(super) fn of_storage_class(class: &Value, _old: Option<&Value>) -> Vec<String> {
    let terms = At::root(class).items("allowedTopologies");
    let keys = terms
        .flat_map(|term| term.items("matchLabelExpressions"))
        .map(|expression| expression.get("key"));
    keys.filter_map(|key| Some(format!("{}: {}", key.path, old_label(key.text())?))).collect()
}

/// Warns about deprecated node labels in `nodeTopology`.
pub(super) fn of_csi_storage_capacity(capacity: &Value, _old: Option<&Value>) -> Vec<String> {
    let selector = At::root(capacity).get("nodeTopology");
    let mut found = Vec::new();
    check_node_term(&selector, false, &mut found);
    let labels =
        selector.members("matchLabels").filter_map(|(key, _)| Some((key, old_label(key)?)));
    found
        .extend(labels.map(|(key, since)| format!("{}.matchLabels.{key}: {since}", selector.path)));
    found
}

/// Warns if `tokenRequests` is added or changed while `serviceAccountTokenInSecrets` is unset.
pub(super) fn of_csi_driver(driver: &Value, old: Option<&Value>) -> Vec<String> {
    let spec = At::root(driver).get("spec");
    let tokens = &driver["spec"]["tokenRequests"];
    let is_new = old.is_none_or(|old| old["spec"]["tokenRequests"] != *tokens);
    let is_unsaid = is_new
        && !spec.get("tokenRequests").is_empty()
        && spec.get("serviceAccountTokenInSecrets").is_absent();
    let detail = "if supported by this CSI driver, set to true to prevent possible logging of \
                  tokens in volume attributes";
    is_unsaid
        .then(|| format!("spec.serviceAccountTokenInSecrets is unset; {detail}"))
        .into_iter()
        .collect()
}

/// Warns about deprecated node labels in the node selector.
pub(super) fn of_runtime_class(class: &Value, _old: Option<&Value>) -> Vec<String> {
    let selector = At::root(class).get("scheduling");
    let labels = selector.members("nodeSelector").filter_map(|(key, _)| old_label(key));
    labels.map(|since| format!("scheduling.nodeSelector: {since}")).collect()
}

/// Warns when the deprecated `enforce-mountable-secrets` annotation is added.
pub(super) fn of_service_account(account: &Value, old: Option<&Value>) -> Vec<String> {
    let asks = |account: &Value| meta::annotation(account, MOUNTABLE_SECRETS).is_some();
    let detail =
        "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
    let is_new = asks(account) && !old.is_some_and(asks);
    is_new
        .then(|| format!("metadata.annotations[{MOUNTABLE_SECRETS}]: {detail}"))
        .into_iter()
        .collect()
}

/// Warns on create if the quota for a resource's requests exceeds the quota for its limits.
pub(super) fn of_resource_quota(quota: &Value, old: Option<&Value>) -> Vec<String> {
    if old.is_some() {
        return Vec::new();
    }
    let amount = |name: String| {
        quota["spec"]["hard"].get(&name)?.as_str().map(|amount| (name.clone(), amount.to_owned()))
    };
    let compare = |name: &str| {
        let bare = || amount(name.to_owned()).filter(|_| matches!(name, "cpu" | "memory"));
        let request = amount(format!("requests.{name}")).or_else(bare)?;
        let limit = amount(format!("limits.{name}"))?;
        let is_more =
            request.1.parse::<Quantity>().ok()?.milli() > limit.1.parse::<Quantity>().ok()?.milli();
        is_more.then(|| {
            format!(
                "ResourceQuota {} ({}) should be less than {} ({})",
                request.0, request.1, limit.0, limit.1
            )
        })
    };
    ["cpu", "memory", "storage", "ephemeral-storage"].into_iter().filter_map(compare).collect()
}

/// Warns about non-canonical IPv6 CIDRs.
pub(super) fn of_network_policy(policy: &Value, _old: Option<&Value>) -> Vec<String> {
    let spec = At::root(policy).get("spec");
    let mut found = Vec::new();
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for block in spec
            .items(direction)
            .flat_map(|rule| rule.items(peers))
            .map(|peer| peer.get("ipBlock"))
            .filter(At::is_set)
        {
            check_form(&block.get("cidr"), &mut found);
            block.items("except").for_each(|network| check_form(&network, &mut found));
        }
    }
    found
}

/// Warns about non-canonical IPv6 addresses, unless the endpoints controller manages the object.
pub(super) fn of_endpoints(endpoints: &Value, _old: Option<&Value>) -> Vec<String> {
    let writer = endpoints.at("/metadata/labels/endpoints.kubernetes.io~1managed-by");
    let mut found = Vec::new();
    if writer.is_none_or(|writer| writer != "endpoint-controller") {
        for subset in At::root(endpoints).items("subsets") {
            let addresses = subset.items("addresses").chain(subset.items("notReadyAddresses"));
            addresses.for_each(|address| check_form(&address.get("ip"), &mut found));
        }
    }
    found
}

/// Warns about the deprecated FQDN address type and non-canonical IPv6 addresses.
pub(super) fn of_endpoint_slice(slice: &Value, old: Option<&Value>) -> Vec<String> {
    let mut found = Vec::new();
    if old.is_none() && text(slice, "/addressType") == "FQDN" {
        found.push("spec.addressType: FQDN endpoints are deprecated".to_owned());
    }
    let writer = slice
        .at("/metadata/labels/endpointslice.kubernetes.io~1managed-by")
        .and_then(Value::as_str);
    if !writer.is_some_and(|writer| SLICE_WRITERS.contains(&writer))
        && text(slice, "/addressType") != "FQDN"
    {
        let addresses =
            At::root(slice).items("endpoints").flat_map(|endpoint| endpoint.items("addresses"));
        addresses.for_each(|address| check_form(&address, &mut found));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn non_canonical_ipv6_addresses_produce_warnings() {
        let warnings_of = |written: &str| {
            let mut found = Vec::new();
            check_form(&At::new(&json!(written), "a"), &mut found);
            found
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
        let account = json!({"metadata": {"annotations": {MOUNTABLE_SECRETS: "true"}}});
        assert_eq!(of_service_account(&account, None).len(), 1);
        assert_eq!(of_service_account(&account, Some(&account)).len(), 0);
        let volume = json!({"spec": {"persistentVolumeReclaimPolicy": "Recycle", "rbd": {}}});
        assert_eq!(of_persistent_volume(&volume, None).len(), 2);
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
            of_resource_quota(&quota, None),
            ["ResourceQuota cpu (2) should be less than limits.cpu (1)"]
        );
        let driver = json!({"spec": {"tokenRequests": [{"audience": "a"}]}});
        assert_eq!(
            (of_csi_driver(&driver, None).len(), of_csi_driver(&driver, Some(&driver)).len()),
            (1, 0)
        );
        let class = json!({"scheduling": {"nodeSelector": {"beta.kubernetes.io/os": "linux"}}});
        assert_eq!(
            of_runtime_class(&class, None),
            ["scheduling.nodeSelector: deprecated since v1.14; use \"kubernetes.io/os\" instead"]
        );
    }
}

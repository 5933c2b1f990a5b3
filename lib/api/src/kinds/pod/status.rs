//! Handling and validation of pod status updates from kubelets and other clients.

use std::{collections::BTreeSet, net::IpAddr};

use serde_json::{Value, json};

use super::annotations;
use crate::{
    check::{At, Errors, validate::IMMUTABLE},
    cidr::address_error,
    field::FieldError,
    kinds::common::{items_mut, restore_field},
    names,
    object::text,
};

/// Built-in condition types, which are exempt from qualified name validation.
const SYSTEM_CONDITIONS: [&str; 3] = ["PodScheduled", "Ready", "Initialized"];

/// Fills in fields that older kubelets omit: syncs `podIP` with `podIPs`, and preserves `qosClass`
/// and `observedGeneration`.
pub(super) fn complete(new: &mut Value, old: &Value) {
    let first = text(new, "/status/podIPs/0/ip");
    let address = text(new, "/status/podIP");
    if !address.is_empty() && address != first {
        new["status"]["podIPs"] = json!([{ "ip": address }]);
    } else if address.is_empty() && !first.is_empty() {
        new["status"]["podIP"] = json!(first);
    }
    if !new["status"].is_object() {
        new["status"] = json!({});
    }
    for field in ["qosClass", "observedGeneration"] {
        if matches!(&new["status"][field], Value::Null) || new["status"][field] == "" {
            restore_field(&mut new["status"], &old["status"], field);
        }
    }
    let previous: Vec<&Value> =
        old["status"]["conditions"].as_array().into_iter().flatten().collect();
    for condition in items_mut(new, "/status/conditions")
        .filter(|condition| condition.get("observedGeneration").is_none())
    {
        if let Some(previous) =
            previous.iter().find(|previous| previous["type"] == condition["type"])
        {
            restore_field(condition, previous, "observedGeneration");
        }
    }
}

/// The pods may have only the fields of the spec that the API server's `reduced_pod` module lists.
pub(super) fn validate(new: &Value, old: &Value) -> Vec<FieldError> {
    let status = At::root(new).get("status");
    let old_status = At::root(old).get("status");
    let mut errors = Vec::new();
    annotations::check_update(new, old, &mut errors);
    for condition in status.items("conditions") {
        check_observed_generation(&condition, &mut errors);
        let type_ = condition.get("type");
        if !SYSTEM_CONDITIONS.contains(&type_.text()) {
            type_
                .with_path(condition.path.field("Type"))
                .validate_with(names::qualified_name, &mut errors);
        }
    }
    let nominated = status.get("nominatedNodeName");
    if nominated.text() != old_status.get("nominatedNodeName").text() {
        nominated.validate_if_non_empty(names::dns_subdomain, &mut errors);
        if !text(old, "/spec/nodeName").is_empty() && !nominated.is_empty() {
            nominated
                .forbidden("may not be set on pods that are already bound to a node", &mut errors);
        }
    }
    check_observed_generation(&status, &mut errors);
    let class = status.get("qosClass");
    if class.text() != old_status.get("qosClass").text() {
        class.invalid_string(IMMUTABLE, &mut errors);
    }
    check_claims(&status, &At::root(new).get("spec"), &mut errors);
    check_addresses(&status.get("podIPs"), &old_status.get("podIPs"), "[]core.PodIP", &mut errors);
    let host_ips = status.get("hostIPs");
    if let Some(first) = host_ips.elements().next().map(|first| first.get("ip"))
        && first.text() != status.get("hostIP").text()
    {
        first.invalid_string("must be equal to `hostIP`", &mut errors);
    }
    check_addresses(&host_ips, &old_status.get("hostIPs"), "[]core.HostIP", &mut errors);
    errors
}

fn check_observed_generation(at: &At<'_>, errors: &mut Errors) {
    let generation = at.get("observedGeneration");
    if generation.number().is_some_and(|number| number < 0) {
        generation.invalid("must be a non-negative integer", errors);
    }
}

/// Validates `resourceClaimStatuses`. Each entry must match a distinct entry of
/// `spec.resourceClaims`.
fn check_claims(status: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for claim in status.items("resourceClaimStatuses") {
        let name = claim.get("name");
        let claim_name = claim.get("resourceClaimName");
        if !spec
            .items("resourceClaims")
            .any(|requested| requested.get("name").text() == name.text())
        {
            name.invalid_string("must match the name of an entry in `spec.resourceClaims`", errors);
        }
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }
        if claim_name.is_set() {
            claim_name.validate_with(names::dns_subdomain, errors);
        }
    }
}

/// Allows at most one IP per family. The format of addresses in the old status is not revalidated.
fn check_addresses(list: &At<'_>, old_list: &At<'_>, go_type: &str, errors: &mut Errors) {
    let ip = |address: &At<'_>| address.get("ip").text().parse::<IpAddr>();
    for address in list
        .elements()
        .filter(|address| !old_list.elements().any(|old_list| old_list.value == address.value))
    {
        let text = address.get("ip").text();
        address_error(text)
            .into_iter()
            .for_each(|error| address.invalid_value(&json!(text), error, errors));
    }
    let ipv6_count = list
        .elements()
        .filter(|address| ip(address).is_ok_and(|address| address.is_ipv6()))
        .count();
    if list.len() > 2 || list.len() == 2 && ipv6_count != 1 {
        let detail = "may specify no more than one IP for each IP family";
        errors.push(FieldError::invalid_as(go_type, &list.path, list.value, detail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn old() -> Value {
        json!({
            "status": {
                "podIP": "10.0.0.1",
                "podIPs": [{"ip": "10.0.0.1"}],
                "qosClass": "Burstable",
                "observedGeneration": 2,
                "conditions": [{"type": "Ready", "status": "False", "observedGeneration": 2}],
            },
        })
    }

    #[test]
    fn fields_omitted_by_old_kubelets_are_filled_in() {
        let mut new = json!({"status": {"podIP": "10.0.0.2", "podIPs": [{"ip": "10.0.0.1"}],
            "conditions": [{"type": "Ready", "status": "True"}]}});
        complete(&mut new, &old());
        assert_eq!(
            new["status"],
            json!({
                "podIP": "10.0.0.2",
                "podIPs": [{"ip": "10.0.0.2"}],
                "qosClass": "Burstable",
                "observedGeneration": 2,
                "conditions": [{"type": "Ready", "status": "True", "observedGeneration": 2}],
            })
        );
        assert_eq!(validate(&new, &old()), vec![]);
    }

    #[test]
    fn invalid_status_updates_are_rejected() {
        for (change, expected) in [
            (
                json!({"qosClass": "Guaranteed"}),
                "status.qosClass: Invalid value: \"Guaranteed\": field is immutable",
            ),
            (
                json!({"podIPs": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]}),
                "status.podIPs: Invalid value: [{\"IP\":\"10.0.0.1\"},{\"IP\":\"10.0.0.2\"}]: may \
                 specify no more than one IP for each IP family",
            ),
            (
                json!({"hostIP": "10.0.0.9", "hostIPs": [{"ip": "10.0.0.8"}]}),
                "status.hostIPs[0].ip: Invalid value: \"10.0.0.8\": must be equal to `hostIP`",
            ),
            (
                json!({"podIPs": [{"ip": "::ffff:10.0.0.1"}]}),
                "status.podIPs[0]: Invalid value: \"::ffff:10.0.0.1\": must not be an IPv4-mapped \
                 IPv6 address",
            ),
            (
                json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "a-gpu"}]}),
                "status.resourceClaimStatuses[0].name: Invalid value: \"gpu\": must match the \
                 name of an entry in `spec.resourceClaims`",
            ),
            (
                json!({"observedGeneration": -1}),
                "status.observedGeneration: Invalid value: -1: must be a non-negative integer",
            ),
        ] {
            let mut new = old();
            for (field, value) in change.as_object().into_iter().flatten() {
                new["status"][field] = value.clone();
            }
            let errors: Vec<_> = validate(&new, &old()).iter().map(ToString::to_string).collect();
            assert_eq!(errors, [expected]);
        }
    }
}

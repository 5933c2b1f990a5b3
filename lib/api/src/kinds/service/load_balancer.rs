//! Defaults and validation for a Service's load balancer status and source ranges.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::LOAD_BALANCER_ONLY_DETAIL;
use crate::{
    check::{At, Errors},
    cidr,
    kinds::common::{default, items_mut},
    names,
    object::{meta, text},
};

/// Legacy annotation, superseded by `spec.loadBalancerSourceRanges`.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Defaults `ipMode` to `VIP` for ingress entries that have an IP.
pub(super) fn set_defaults(service: &mut Value) {
    if service["spec"]["type"] != "LoadBalancer" {
        return;
    }
    for ingress in
        items_mut(service, "/status/loadBalancer/ingress").filter_map(Value::as_object_mut)
    {
        if ingress.contains_key("ip") {
            default(ingress, "ipMode", "VIP");
        }
    }
}

/// Validates the source ranges in the field or the legacy annotation. The API allows whitespace
/// around a CIDR.
pub(super) fn check_source_ranges(service: &Value, errors: &mut Errors) {
    let ranges = At::root(service)
        .get("spec.loadBalancerSourceRanges")
        .with_path("spec.LoadBalancerSourceRanges");
    let annotation =
        At::new(&Value::Null, format!("metadata.annotations[{SOURCE_RANGES_ANNOTATION}]"));
    let annotation_ranges =
        meta::annotation(service, SOURCE_RANGES_ANNOTATION).filter(|_| ranges.is_empty());
    let source = if annotation_ranges.is_some() { &annotation } else { &ranges };
    if text(service, "/spec/type") != "LoadBalancer"
        && (annotation_ranges.is_some() || !ranges.is_empty())
    {
        source.forbidden(LOAD_BALANCER_ONLY_DETAIL, errors);
    }
    let field_ranges = ranges.elements().map(|range| (range.text(), range.path));
    let annotation_ranges = annotation_ranges
        .filter(|text| !text.trim().is_empty())
        .into_iter()
        .flat_map(|text| text.split(','));
    for (range, path) in
        field_ranges.chain(annotation_ranges.map(|range| (range, annotation.path.clone())))
    {
        if let Some(error) = cidr::cidr_error(range.trim()) {
            At { value: &json!(range.trim()), path }.invalid(error, errors);
        }
    }
}

/// Validates the load balancer status. IPs already in `old` are not revalidated.
pub(super) fn check(service: &At<'_>, old: &At<'_>, errors: &mut Errors) {
    let ingress = service.get("status.loadBalancer.ingress");
    if service.get("spec.type").text() != "LoadBalancer" && !ingress.is_empty() {
        return ingress.forbidden("may only be used when `spec.type` is 'LoadBalancer'", errors);
    }
    let old_ips: Vec<&str> =
        old.items("status.loadBalancer.ingress").map(|ingress| ingress.get("ip").text()).collect();
    for ingress in ingress.elements() {
        let [address, mode, name] = ["ip", "ipMode", "hostname"].map(|field| ingress.get(field));
        if !address.is_empty() && !old_ips.contains(&address.text()) {
            cidr::check_address(&address, errors);
        }
        match (address.is_empty(), mode.is_set()) {
            (false, false) => mode.required("must be specified when `ip` is set", errors),
            (true, true) => mode.forbidden("may not be specified when `ip` is not set", errors),
            _ => mode.one_of(&["Proxy", "VIP"], errors),
        }
        name.validate_if_non_empty(names::dns_subdomain, errors);
        if name.text().parse::<IpAddr>().is_ok() {
            name.invalid("must be a DNS name, not an IP address", errors);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_ranges_are_validated_in_field_and_annotation() {
        let texts = |service: Value| {
            let mut errors = Errors::new();
            check_source_ranges(&service, &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        };
        let annotation_ranges = |type_: &str, ranges: &str| {
            texts(json!({
                "metadata": {"annotations": { SOURCE_RANGES_ANNOTATION: ranges }},
                "spec": { "type": type_ },
            }))
        };
        let at = format!("metadata.annotations[{SOURCE_RANGES_ANNOTATION}]");
        assert_eq!(annotation_ranges("LoadBalancer", "10.0.0.0/8, 11.0.0.0/8"), "");
        assert_eq!(
            annotation_ranges("ClusterIP", ""),
            format!("{at}: Forbidden: {LOAD_BALANCER_ONLY_DETAIL}")
        );
        assert!(
            annotation_ranges("LoadBalancer", "10.0.0.0/8,x")
                .starts_with(&format!("{at}: Invalid value: \"x\": must be a valid CIDR"))
        );
        let field_ranges = texts(json!({
            "spec": {
                "type": "LoadBalancer",
                "loadBalancerSourceRanges": [" 10.0.0.0/8 ", "10.0.0.1/8"],
            },
        }));
        assert!(
            field_ranges
                .starts_with("spec.LoadBalancerSourceRanges[1]: Invalid value: \"10.0.0.1/8\": "),
            "{field_ranges}"
        );
    }

    #[test]
    fn ingress_status_requires_load_balancer_type_and_valid_entries() {
        let first = |type_: &str, ingress: Value| {
            let mut service = json!({
                "spec": {"type": type_},
                "status": {"loadBalancer": {"ingress": [ingress]}},
            });
            set_defaults(&mut service);
            let mut errors = Vec::new();
            check(&At::root(&service), &At::root(&Value::Null), &mut errors);
            errors.first().map(|error| error.field.clone())
        };
        assert_eq!(first("LoadBalancer", json!({"ip": "192.0.2.1"})), None);
        assert_eq!(
            first("ClusterIP", json!({"ip": "192.0.2.1"})).unwrap(),
            "status.loadBalancer.ingress"
        );
        assert_eq!(
            first("LoadBalancer", json!({"hostname": "192.0.2.1"})).unwrap(),
            "status.loadBalancer.ingress[0].hostname"
        );
    }
}

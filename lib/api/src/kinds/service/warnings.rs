//! Warnings for Service fields that are ignored or deprecated.

use serde_json::Value;

use super::cluster_ips::is_headless;
use crate::{
    check::At,
    kinds::warnings::check_canonical_ip,
    object::{meta, text},
};

/// The deprecated annotation for enabling topology-aware routing.
pub(super) const TOPOLOGY_HINTS_ANNOTATION: &str = "service.kubernetes.io/topology-aware-hints";

/// Returns a Service's warnings, in the same order as Kubernetes.
pub(super) fn for_service(service: &Value) -> Vec<String> {
    let spec = At::root(service).get("spec");
    let is_external_name = text(service, "/spec/type") == "ExternalName";
    let is_headless_service = is_headless(service);
    let has = |field: &str| !spec.get(field).is_empty();
    let cases = [
        (
            meta::annotation(service, TOPOLOGY_HINTS_ANNOTATION).is_some(),
            "annotation service.kubernetes.io/topology-aware-hints is deprecated, please use \
             service.kubernetes.io/topology-mode instead",
        ),
        (
            is_headless_service && has("loadBalancerIP"),
            "spec.loadBalancerIP is ignored for headless services",
        ),
        (
            is_headless_service && has("externalIPs"),
            "spec.externalIPs is ignored for headless services",
        ),
        (
            is_headless_service && spec.get("sessionAffinity").text() != "None",
            "spec.SessionAffinity is ignored for headless services",
        ),
        (
            has("externalIPs") && !is_headless_service && !is_external_name,
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
        ),
        (
            is_external_name && has("externalIPs"),
            "spec.externalIPs is ignored when spec.type is \"ExternalName\"",
        ),
        (
            !is_external_name && has("externalName"),
            "spec.externalName is ignored when spec.type is not \"ExternalName\"",
        ),
        (
            spec.get("trafficDistribution").text() == "PreferClose",
            "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"",
        ),
    ];
    let mut warnings = cases
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, warning)| warning.to_owned())
        .collect();
    let addresses = ["clusterIPs", "externalIPs", "loadBalancerSourceRanges"]
        .into_iter()
        .flat_map(|field| spec.items(field));
    addresses.for_each(|address| check_canonical_ip(&address, &mut warnings));
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ignored_fields_and_non_canonical_ips_produce_warnings() {
        let warned = |spec: Value| for_service(&json!({"spec": spec}));
        assert_eq!(
            warned(
                json!({"type": "ClusterIP", "clusterIP": "10.96.0.9", "sessionAffinity": "None"})
            ),
            Vec::<String>::new()
        );
        let addresses =
            json!({"type": "ClusterIP", "clusterIPs": ["FD00::1"], "sessionAffinity": "None"});
        let expected = "spec.clusterIPs[0]: IPv6 address \"FD00::1\" should be in RFC 5952 \
                      canonical format (\"fd00::1\")";
        assert_eq!(warned(addresses), [expected]);
        let headless = json!({
            "type": "ClusterIP",
            "clusterIP": "None",
            "clusterIPs": ["None"],
            "sessionAffinity": "ClientIP",
            "externalName": "a.b",
        });
        assert_eq!(
            warned(headless),
            [
                "spec.SessionAffinity is ignored for headless services",
                "spec.externalName is ignored when spec.type is not \"ExternalName\"",
            ]
        );
    }
}

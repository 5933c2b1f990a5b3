//! Describes a Service, with the ready endpoints of each port.

use serde_json::Value;

use super::{
    Related,
    document::{Document, UNSET, join_items, or_none, show, show_or},
    metadata,
};
use crate::object::items;

/// How many endpoints of a port are listed.
const ENDPOINTS_SHOWN_MAX: usize = 3;

pub fn describe(document: &mut Document, service: &Value, related: &Related) {
    let spec = &service["spec"];
    let list = |name: &str| Value::from(join_items(&spec[name], ","));
    metadata::identity(document, service);
    metadata::labels_and_annotations(document, service);
    document.field(0, "Selector", or_none(metadata::pairs(&spec["selector"]).join(",")));
    document.value(0, "Type", &spec["type"]);
    document.optional(0, "IP Family Policy", &spec["ipFamilyPolicy"]);
    document.field(0, "IP Families", or_none(join_items(&spec["ipFamilies"], ",")));
    document.value(0, "IP", &spec["clusterIP"]);
    document.field(0, "IPs", or_none(join_items(&spec["clusterIPs"], ",")));
    document.optional(0, "External IPs", &list("externalIPs"));
    document.optional(0, "Desired LoadBalancer IP", &spec["loadBalancerIP"]);
    document.optional(0, "External Name", &spec["externalName"]);
    let ingress = items(&service["status"]["loadBalancer"]["ingress"]).iter().map(|ingress| {
        let mode = ingress["ipMode"].as_str().map(|mode| format!(" ({mode})")).unwrap_or_default();
        show_or(&ingress["ip"], &show(&ingress["hostname"])) + &mode
    });
    document.optional(0, "LoadBalancer Ingress", &ingress.collect::<Vec<_>>().join(", ").into());
    for port in items(&spec["ports"]) {
        let name = show_or(&port["name"], UNSET);
        let port_and_protocol =
            |field: &str| format!("{}/{}", show(&port[field]), show(&port["protocol"]));
        document.row(0, &["Port:", &name, &port_and_protocol("port")]);
        document.field(0, "TargetPort", port_and_protocol("targetPort"));
        if port["nodePort"].is_number() {
            document.row(0, &["NodePort:", &name, &port_and_protocol("nodePort")]);
        }
        document.field(0, "Endpoints", endpoints(&related.endpoint_slices, &show(&port["name"])));
    }
    document.value(0, "Session Affinity", &spec["sessionAffinity"]);
    document.optional(0, "External Traffic Policy", &spec["externalTrafficPolicy"]);
    document.optional(0, "Internal Traffic Policy", &spec["internalTrafficPolicy"]);
    document.optional(0, "HealthCheck NodePort", &spec["healthCheckNodePort"]);
    document.optional(0, "LoadBalancer Source Ranges", &list("loadBalancerSourceRanges"));
    document.optional(0, "Traffic Distribution", &spec["trafficDistribution"]);
}

fn endpoints(slices: &[Value], port_name: &str) -> String {
    let mut addresses = Vec::new();
    for slice in slices {
        let Some(port) =
            items(&slice["ports"]).iter().find(|port| show(&port["name"]) == port_name)
        else {
            continue;
        };
        for endpoint in items(&slice["endpoints"])
            .iter()
            .filter(|endpoint| endpoint["conditions"]["ready"] != false)
        {
            let address = show(&endpoint["addresses"][0]);
            let port = show(&port["port"]);
            addresses.push(if address.contains(':') {
                format!("[{address}]:{port}")
            } else {
                format!("{address}:{port}")
            });
        }
    }
    match addresses.split_at_checked(ENDPOINTS_SHOWN_MAX) {
        _ if slices.is_empty() => or_none(String::new()),
        Some((shown, rest)) if !rest.is_empty() => {
            format!("{} + {} more...", shown.join(","), rest.len())
        }
        _ => addresses.join(","),
    }
}

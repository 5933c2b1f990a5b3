//! The strategy for Service objects. Cluster IPs and node ports are allocated by the API server,
//! not here.

mod cluster_ips;
mod families;
mod load_balancer;
mod ports;
mod warnings;

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Value, json};

use self::cluster_ips::is_headless;
pub use self::families::{complete_ip_families, complete_pre_dual_stack};
use super::{
    common::{
        AGE, NAME, age, column, default, ensure_map, format_map, items, items_mut, join_or_none,
        name, restore_field,
    },
    core::check_endpoint_address,
};
use crate::{
    check::{At, Errors, validate},
    cidr,
    field::FieldError,
    names,
    object::{Pointer, meta, text},
    strategy::{Column, Strategy},
};

/// Default `ClientIP` session affinity timeout.
const AFFINITY_SECONDS_DEFAULT: i64 = 10_800;
const AFFINITY_SECONDS_MAX: i64 = 86_400;
const TOPOLOGY_MODE_ANNOTATION: &str = "service.kubernetes.io/topology-mode";
const LOAD_BALANCER_ONLY_DETAIL: &str = "may only be used when `type` is 'LoadBalancer'";
const TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const COLUMNS: &[Column] = &[
    NAME,
    column("Type", "string", 0, "How the service is exposed."),
    column("Cluster-IP", "string", 0, "Address within the cluster."),
    column("External-IP", "string", 0, "Addresses outside the cluster."),
    column("Port(s)", "string", 0, "Ports, with the node port after the colon."),
    AGE,
    column("Selector", "string", 1, "Label selector for the pods."),
];

pub struct ServiceStrategy;

impl Strategy for ServiceStrategy {
    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        warnings::for_service(object)
    }

    fn set_defaults(&self, object: &mut Value) {
        load_balancer::set_defaults(object);
        let Some(spec) = ensure_map(object, "spec") else { return };
        default(spec, "type", "ClusterIP");
        default(spec, "sessionAffinity", "None");
        match spec["sessionAffinity"].as_str() {
            Some("None") => drop(spec.remove("sessionAffinityConfig")),
            Some("ClientIP") => {
                let timeout = spec
                    .get("sessionAffinityConfig")
                    .and_then(|config| config.at("/clientIP/timeoutSeconds"));
                if timeout.is_none() {
                    let config =
                        json!({ "clientIP": { "timeoutSeconds": AFFINITY_SECONDS_DEFAULT } });
                    spec.insert("sessionAffinityConfig".into(), config);
                }
            }
            _ => {}
        }
        let service_type = spec["type"].clone();
        let has_external_ips =
            spec.get("externalIPs").and_then(Value::as_array).is_some_and(|list| !list.is_empty());
        if service_type == "ExternalName" {
            spec.remove("internalTrafficPolicy");
        } else {
            default(spec, "internalTrafficPolicy", "Cluster");
        }
        if service_type == "NodePort"
            || service_type == "LoadBalancer"
            || service_type == "ClusterIP" && has_external_ips
        {
            default(spec, "externalTrafficPolicy", "Cluster");
        }
        if service_type == "LoadBalancer" {
            default(spec, "allocateLoadBalancerNodePorts", true);
        }
        for port in items_mut(object, "/spec/ports") {
            let number = port["port"].clone();
            if let Some(port) = port.as_object_mut() {
                default(port, "protocol", "TCP");
                if port.get("targetPort").is_none_or(|target| *target == 0 || *target == "") {
                    port.insert("targetPort".into(), number);
                }
            }
        }
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        load_balancer::check(&At::root(new), &At::root(old), &mut errors);
        errors
    }

    fn prepare_for_create(&self, object: &mut Value, _now: Timestamp) {
        object["status"] = json!({ "loadBalancer": {} });
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        check(object, None, &mut errors);
        errors
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        restore_field(new, old, "status");
        drop_type_dependent_fields(new, old);
        // Preserve allocated node ports that the client omitted.
        let omits_health_check_port =
            new["spec"].get("healthCheckNodePort").is_none_or(|port| *port == 0);
        if omits_health_check_port && needs_health_check(new) && needs_health_check(old) {
            restore_field(&mut new["spec"], &old["spec"], "healthCheckNodePort");
        }
        ports::restore_node_ports(new, old);
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        cluster_ips::check_update(new, old, &mut errors);
        let class = At::root(new).get("spec.loadBalancerClass");
        let old_class = At::root(old).get("spec.loadBalancerClass");
        if [new, old].iter().all(|service| text(service, "/spec/type") == "LoadBalancer")
            && class.value != old_class.value
        {
            class.invalid("may not change once set", &mut errors);
        }
        let health_check_port =
            |service: &Value| service["spec"]["healthCheckNodePort"].as_u64().unwrap_or(0);
        if needs_health_check(old)
            && needs_health_check(new)
            && health_check_port(old) != health_check_port(new)
        {
            errors.push(FieldError::forbidden("spec.healthCheckNodePort", "field is immutable"));
        }
        check(new, Some(old), &mut errors);
        let old_ranges =
            items(old, "/spec/loadBalancerSourceRanges").filter_map(Value::as_str).map(str::trim);
        cidr::ratchet(&mut errors, old_ranges);
        errors
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        names::dns_label(name)
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &["spec.clusterIP", "spec.type"]
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let or_none = |value: &str| json!(if value.is_empty() { "<none>" } else { value });
        let port = |port: &Value| {
            let node_port = port["nodePort"]
                .as_i64()
                .filter(|number| *number > 0)
                .map(|number| format!(":{number}"));
            format!("{}{}/{}", port["port"], node_port.unwrap_or_default(), text(port, "/protocol"))
        };
        vec![
            name(object),
            or_none(text(object, "/spec/type")),
            or_none(text(object, "/spec/clusterIP")),
            json!(format_external_ips(object)),
            json!(join_or_none(items(object, "/spec/ports").map(port))),
            age(object, now),
            json!(format_map(object.at("/spec/selector"))),
        ]
    }
}

/// Validation shared by create and update.
fn check(service: &Value, old: Option<&Value>, errors: &mut Errors) {
    let [mode, hints] = [TOPOLOGY_MODE_ANNOTATION, warnings::TOPOLOGY_HINTS_ANNOTATION]
        .map(|key| meta::annotation(service, key));
    if let Some(mode) = mode.filter(|mode| hints.is_some_and(|hints| hints != *mode)) {
        let detail = format!(
            "must match annotations[{}] when both are specified",
            warnings::TOPOLOGY_HINTS_ANNOTATION
        );
        errors.push(FieldError::invalid(
            format!("metadata.annotations[{TOPOLOGY_MODE_ANNOTATION}]"),
            &json!(mode),
            detail,
        ));
    }
    validate::one_of(service, "/spec/type", TYPES, errors);
    validate::one_of(service, "/spec/sessionAffinity", &["ClientIP", "None"], errors);
    validate::labels(service.at("/spec/selector"), "spec.selector", errors);
    let spec = At::root(service).get("spec");
    let headless = is_headless(service);
    match spec.get("type").text() {
        "ExternalName" => {
            for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"].map(|field| spec.get(field))
            {
                if !field.is_empty() {
                    field.forbidden("may not be set for ExternalName services", errors);
                }
            }
            spec.get("externalName").must_be_set(errors);
        }
        service_type => {
            if spec.get("ports").is_empty() && !headless {
                spec.get("ports").required("", errors);
            }
            if headless && matches!(service_type, "LoadBalancer" | "NodePort") {
                let detail = format!("may not be set to 'None' for {service_type} services");
                spec.items("clusterIPs")
                    .for_each(|cluster_ip| cluster_ip.invalid(detail.as_str(), errors));
            }
        }
    }
    ports::check(&items(service, "/spec/ports").collect::<Vec<_>>(), errors);
    cluster_ips::check(service, old, errors);
    check_policies(&spec, errors);
    load_balancer::check_source_ranges(service, errors);
}

/// Whether the Service is externally accessible through node ports, a load balancer or external
/// IPs.
fn is_externally_accessible(service: &Value) -> bool {
    let service_type = text(service, "/spec/type");
    matches!(service_type, "NodePort" | "LoadBalancer")
        || service_type == "ClusterIP" && items(service, "/spec/externalIPs").next().is_some()
}

/// Whether the Service needs a `healthCheckNodePort`, which the load balancer probes for node-local
/// endpoints.
fn needs_health_check(service: &Value) -> bool {
    text(service, "/spec/type") == "LoadBalancer"
        && text(service, "/spec/externalTrafficPolicy") == "Local"
}

/// Clears the fields that apply only to the old Service type, unless the client explicitly changed
/// them.
fn drop_type_dependent_fields(new: &mut Value, old: &Value) {
    let old_type = text(old, "/spec/type").to_owned();
    let new_type = text(new, "/spec/type").to_owned();
    let needs_cluster_ip =
        |service_type: &str| matches!(service_type, "ClusterIP" | "NodePort" | "LoadBalancer");
    let mut stale_fields: Vec<&str> = Vec::new();
    if needs_cluster_ip(&old_type) && !needs_cluster_ip(&new_type) {
        stale_fields.extend([
            "clusterIP",
            "clusterIPs",
            "ipFamilies",
            "ipFamilyPolicy",
            "internalTrafficPolicy",
        ]);
    }
    if old_type == "LoadBalancer" && new_type != "LoadBalancer" {
        stale_fields.extend(["allocateLoadBalancerNodePorts", "loadBalancerClass"]);
        new["status"]["loadBalancer"] = json!({});
    }
    if needs_health_check(old) && !needs_health_check(new) {
        stale_fields.push("healthCheckNodePort");
    }
    if is_externally_accessible(old) && !is_externally_accessible(new) {
        stale_fields.push("externalTrafficPolicy");
    }
    for field in stale_fields
        .into_iter()
        .filter(|field| new["spec"][*field] == old["spec"][*field])
        .collect::<Vec<_>>()
    {
        new["spec"].as_object_mut().into_iter().for_each(|spec| drop(spec.remove(field)));
    }
    ports::release_node_ports(new, old);
}

/// Validates session affinity, traffic policies and type-specific fields.
fn check_policies(spec: &At<'_>, errors: &mut Errors) {
    let service_type = spec.get("type").text();
    let is_load_balancer = service_type == "LoadBalancer";
    if service_type == "ExternalName" {
        let name = spec.get("externalName");
        let relative = name.text().strip_suffix('.').unwrap_or(name.text());
        if !relative.is_empty() {
            names::dns_subdomain(relative)
                .into_iter()
                .for_each(|reason| name.invalid(reason, errors));
        }
    }
    let timeout = spec.get("sessionAffinityConfig.clientIP.timeoutSeconds");
    if timeout.number().is_some_and(|seconds| seconds <= 0 || seconds > AFFINITY_SECONDS_MAX) {
        timeout.invalid(
            format!("must be greater than 0 and less than {AFFINITY_SECONDS_MAX}"),
            errors,
        );
    }
    for address in spec.items("externalIPs") {
        match cidr::address_error(address.text()) {
            Some(error) => address.invalid_string(error, errors),
            None => check_endpoint_address(&address, errors),
        }
    }
    let policy = spec.get("externalTrafficPolicy");
    let is_external = matches!(service_type, "NodePort" | "LoadBalancer")
        || service_type == "ClusterIP" && !spec.get("externalIPs").is_empty();
    match is_external {
        true => policy.one_of(&["Cluster", "Local"], errors),
        false if policy.is_set() => {
            policy.invalid("may only be set for externally-accessible services", errors);
        }
        false => {}
    }
    let health_check_port = spec.get("healthCheckNodePort");
    match (is_load_balancer && policy.text() == "Local", health_check_port.number().unwrap_or(0)) {
        (_, 0) => {}
        (true, _) => health_check_port.port(errors),
        (false, _) => {
            let detail = "may only be set when `type` is 'LoadBalancer' and \
                          `externalTrafficPolicy` is 'Local'";
            health_check_port.invalid(detail, errors);
        }
    }
    spec.get("internalTrafficPolicy").one_of(&["Cluster", "Local"], errors);
    for field in ["allocateLoadBalancerNodePorts", "loadBalancerClass"].map(|field| spec.get(field))
    {
        if field.is_set() && !is_load_balancer {
            field.forbidden(LOAD_BALANCER_ONLY_DETAIL, errors);
        }
    }
    if is_load_balancer && spec.get("loadBalancerClass").is_set() {
        spec.get("loadBalancerClass").validate_with(names::qualified_name, errors);
    }
    spec.get("trafficDistribution")
        .one_of(&["PreferClose", "PreferSameZone", "PreferSameNode"], errors);
    for port in spec.items("ports") {
        let node_port = port.get("nodePort");
        let target = port.get("targetPort");
        if node_port.number().is_some_and(|number| number != 0) && service_type == "ClusterIP" {
            node_port.forbidden("may not be used when `type` is 'ClusterIP'", errors);
        }
        if target.value.is_string() {
            names::port_name(target.text())
                .into_iter()
                .for_each(|reason| target.invalid(reason, errors));
        }
        if port.get("appProtocol").is_set() {
            port.get("appProtocol").validate_with(names::qualified_name, errors);
        }
    }
}

fn format_external_ips(object: &Value) -> String {
    if text(object, "/spec/type") == "ExternalName" {
        return text(object, "/spec/externalName").to_owned();
    }
    let ingress_address = |entry| {
        ["/ip", "/hostname"]
            .map(|field| text(entry, field))
            .into_iter()
            .find(|ingress_address| !ingress_address.is_empty())
    };
    let ingress_addresses: BTreeSet<_> =
        items(object, "/status/loadBalancer/ingress").filter_map(ingress_address).collect();
    let ingress_addresses = ingress_addresses.into_iter().map(str::to_owned);
    let external_ips = items(object, "/spec/externalIPs")
        .map(|address| address.as_str().unwrap_or_default().to_owned());
    let addresses = join_or_none(ingress_addresses.chain(external_ips));
    if addresses == "<none>" && text(object, "/spec/type") == "LoadBalancer" {
        "<pending>".into()
    } else {
        addresses
    }
}

#[cfg(test)]
mod tests;

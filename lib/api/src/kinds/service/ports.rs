//! Validation of a Service's ports, and handling of the node ports allocated to them.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    check::{At, Errors, validate},
    field::FieldError,
    kinds::common::{items, items_mut},
    names,
    object::text,
};

fn node_port(port: &Value) -> u64 {
    port["nodePort"].as_u64().unwrap_or(0)
}

/// Whether the Service's type uses node ports.
fn uses_node_ports(service: &Value) -> bool {
    matches!(text(service, "/spec/type"), "NodePort" | "LoadBalancer")
}

/// Restores allocated node ports that an update omits, matching ports by name.
pub(super) fn restore_node_ports(new: &mut Value, old: &Value) {
    let allocates_node_ports = |service: &Value| {
        let is_load_balancer = text(service, "/spec/type") == "LoadBalancer";
        uses_node_ports(service)
            && !(is_load_balancer && service["spec"]["allocateLoadBalancerNodePorts"] == false)
    };
    if !allocates_node_ports(new) || !allocates_node_ports(old) {
        return;
    }
    let used: BTreeSet<u64> = items(new, "/spec/ports").map(node_port).collect();
    for port in items_mut(new, "/spec/ports").filter(|port| node_port(port) == 0) {
        let old_port = items(old, "/spec/ports")
            .find(|old_port| text(old_port, "/name") == text(port, "/name"))
            .map_or(0, node_port);
        if old_port != 0 && !used.contains(&old_port) {
            port["nodePort"] = old_port.into();
        }
    }
}

/// Clears the node ports when a Service changes to a type that does not use them, unless the client
/// explicitly requested new node ports.
pub(super) fn release_node_ports(new: &mut Value, old: &Value) {
    let numbers = |service: &Value| {
        items(service, "/spec/ports").map(node_port).filter(|port| *port != 0).collect()
    };
    let requested: BTreeSet<u64> = numbers(new);
    let allocated: BTreeSet<u64> = numbers(old);
    if uses_node_ports(old) && !uses_node_ports(new) && requested.is_subset(&allocated) {
        items_mut(new, "/spec/ports")
            .filter_map(Value::as_object_mut)
            .for_each(|port| drop(port.remove("nodePort")));
    }
}

/// Validates each port and rejects duplicate names, ports and node ports.
pub(super) fn check(ports: &[&Value], errors: &mut Errors) {
    let mut seen_names = BTreeSet::new();
    let mut seen_ports = BTreeSet::new();
    let mut seen_node_ports = BTreeSet::new();
    for (index, port) in ports.iter().enumerate() {
        let path = format!("spec.ports[{index}]");
        let port_name = text(port, "/name");
        if port_name.is_empty() {
            if ports.len() > 1 {
                errors.push(FieldError::required(format!("{path}.name"), ""));
            }
        } else {
            let to_error =
                |reason| FieldError::invalid(format!("{path}.name"), &json!(port_name), reason);
            errors.extend(names::dns_label(port_name).into_iter().map(to_error));
            if !seen_names.insert(port_name) {
                errors.push(FieldError::duplicate(format!("{path}.name"), &json!(port_name)));
            }
        }
        validate::port(&port["port"], &format!("{path}.port"), errors);
        let protocol = text(port, "/protocol");
        if !["SCTP", "TCP", "UDP"].contains(&protocol) {
            errors.push(FieldError::not_supported(
                format!("{path}.protocol"),
                &json!(protocol),
                &["SCTP", "TCP", "UDP"],
            ));
        }
        if port["targetPort"].is_i64() {
            validate::port(&port["targetPort"], &format!("{path}.targetPort"), errors);
        }
        if node_port(port) > 0 && !seen_node_ports.insert((node_port(port), protocol)) {
            errors.push(FieldError::duplicate(format!("{path}.nodePort"), &port["nodePort"]));
        }
        if !seen_ports.insert((port["port"].to_string(), protocol)) {
            At::new(&json!({"protocol": protocol, "port": port["port"]}), path)
                .duplicate_as("core.ServicePort", errors);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(type_: &str, ports: &[(&str, u64, u64)]) -> Value {
        let port = |(name, number, node): &(&str, u64, u64)| {
            json!({
                "name": name,
                "port": number,
                "nodePort": node,
            })
        };
        json!({"spec": {"type": type_, "ports": ports.iter().map(port).collect::<Vec<_>>()}})
    }

    #[test]
    fn omitted_node_ports_are_restored_by_port_name() {
        let old = service("NodePort", &[("web", 80, 30_001), ("admin", 81, 30_002)]);
        let mut new =
            service("LoadBalancer", &[("admin", 80, 0), ("web", 8080, 0), ("new", 81, 0)]);
        restore_node_ports(&mut new, &old);
        assert_eq!(
            new,
            service(
                "LoadBalancer",
                &[("admin", 80, 30_002), ("web", 8080, 30_001), ("new", 81, 0)]
            )
        );
        let mut conflicting = service("NodePort", &[("web", 80, 0), ("new", 82, 30_001)]);
        restore_node_ports(&mut conflicting, &old);
        assert_eq!(conflicting, service("NodePort", &[("web", 80, 0), ("new", 82, 30_001)]));
    }

    #[test]
    fn type_change_clears_node_ports_unless_newly_requested() {
        let old = service("NodePort", &[("", 80, 30_001)]);
        for (port, is_left) in [(30_001, false), (30_005, true)] {
            let mut new = service("ClusterIP", &[("", 80, port)]);
            release_node_ports(&mut new, &old);
            assert_eq!(new["spec"]["ports"][0].get("nodePort").is_some(), is_left, "{port}");
        }
    }
}

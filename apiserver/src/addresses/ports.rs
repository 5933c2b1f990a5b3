//! Node port allocation: the ports that a Service holds, requests and is assigned.
//!
//! The lower band of the range is reserved for Services that request a specific port.
//! <https://kubernetes.io/docs/concepts/services-networking/service/#avoid-nodeport-collisions>

use std::{collections::BTreeSet, fmt};

use kontiki_api::{
    field::FieldError,
    object::{Pointer, text},
};
use serde_json::{Value, json};

use super::{AllocationError, AllocationInputs};

/// The node port range, both ends inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodePortRange {
    first: u16,
    last: u16,
}

/// Text that is not a port range.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} is not a valid port range: expected FIRST-LAST or FIRST+OFFSET, such as \
     30000-32767"
)]
pub struct InvalidPortRange {
    text: String,
}

impl Default for NodePortRange {
    fn default() -> Self {
        Self { first: 30_000, last: 32_767 }
    }
}

impl fmt::Display for NodePortRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.first, self.last)
    }
}

impl NodePortRange {
    /// Parses `30000-32767` (first and last port) or `30000+2767` (first port and offset).
    pub fn parse(text: &str) -> Result<Self, InvalidPortRange> {
        let invalid = || InvalidPortRange { text: text.to_owned() };
        let parse_u16 = |text: &str| text.trim().parse::<u16>().map_err(|_| invalid());
        let range = if let Some((first, last)) = text.split_once('-') {
            Self { first: parse_u16(first)?, last: parse_u16(last)? }
        } else {
            let (first, offset) = text.split_once('+').ok_or_else(invalid)?;
            let first = parse_u16(first)?;
            Self { first, last: first.saturating_add(parse_u16(offset)?) }
        };
        if range.first == 0 || range.last < range.first { Err(invalid()) } else { Ok(range) }
    }

    #[must_use]
    pub fn contains(self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }

    fn port_count(self) -> u64 {
        u64::from(self.last - self.first) + 1
    }

    /// Number of ports in the lower band, which is reserved for static allocation.
    fn reserved_count(self) -> u64 {
        let count = self.port_count();
        if count <= 16 { 0 } else { (count / 32).clamp(16, 128) }
    }

    fn out_of_range_message(self) -> String {
        format!("provided port is not in the valid range. The range of valid ports is {self}")
    }
}

/// Key prefix of node port allocations.
pub const PREFIX: &str = "/registry/kontiki.io/allocations/nodeports/";
const ALREADY_ALLOCATED: &str = "provided port is already allocated";

/// The store key of a node port allocation.
pub fn key(port: u16) -> String {
    format!("{PREFIX}{port}")
}

/// The inverse of [`key`].
pub fn from_key(key: &str) -> Option<u16> {
    key.strip_prefix(PREFIX)?.parse().ok()
}

fn port_number(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

fn port_entries(service: &Value) -> impl Iterator<Item = &Value> {
    service.at("/spec/ports").and_then(Value::as_array).into_iter().flatten()
}

/// Whether the Service needs a health check node port, which reports local endpoints to the load
/// balancer.
pub fn needs_health_check(service: &Value) -> bool {
    text(service, "/spec/type") == "LoadBalancer"
        && text(service, "/spec/externalTrafficPolicy") == "Local"
}

/// The node ports in a Service's spec, skipping invalid port numbers.
pub fn used_by(service: &Value) -> BTreeSet<u16> {
    let health_check_port =
        needs_health_check(service).then(|| port_number(&service["spec"]["healthCheckNodePort"]));
    let ports =
        port_entries(service).map(|port| port_number(&port["nodePort"])).chain(health_check_port);
    ports.filter_map(|port| u16::try_from(port).ok()).filter(|port| *port > 0).collect()
}

/// The error to return if `port` is already allocated; `None` if it was not explicitly requested.
pub fn conflict_error(port: u16, requested: &Value) -> Option<AllocationError> {
    let port = i64::from(port);
    if let Some(index) =
        port_entries(requested).position(|entry| port_number(&entry["nodePort"]) == port)
    {
        return Some(node_port_error(index, port, ALREADY_ALLOCATED));
    }
    let is_health_check_port = port_number(&requested["spec"]["healthCheckNodePort"]) == port;
    is_health_check_port.then(|| {
        AllocationError::Internal(format!(
            "failed to allocate requested HealthCheck NodePort {port}: {ALREADY_ALLOCATED}"
        ))
    })
}

/// Whether unspecified node ports are allocated automatically.
fn allocates_node_ports(service: &Value) -> bool {
    match text(service, "/spec/type") {
        "NodePort" => true,
        "LoadBalancer" => {
            service.at("/spec/allocateLoadBalancerNodePorts") != Some(&Value::Bool(false))
        }
        _ => false,
    }
}

/// Assigns missing node ports, or clears them if the Service's type does not use any.
pub fn allocate(
    service: &mut Value,
    old: Option<&Value>,
    inputs: &AllocationInputs<'_>,
) -> Result<(), AllocationError> {
    let uses_node_ports = matches!(text(service, "/spec/type"), "NodePort" | "LoadBalancer");
    let auto_allocates = allocates_node_ports(service);
    let mut allocator = PortAllocator {
        inputs,
        used: used_by(service),
        old_ports: old.map(used_by).unwrap_or_default(),
    };
    let mut entries = service.at_mut("/spec/ports").map(Value::take).unwrap_or_default();
    for index in 0..entries.as_array().map_or(0, Vec::len) {
        let requested_port = port_number(&entries[index]["nodePort"]);
        if !uses_node_ports {
            entries[index]
                .as_object_mut()
                .into_iter()
                .for_each(|port| drop(port.remove("nodePort")));
        } else if requested_port != 0 {
            if !allocator.allows(requested_port) {
                return Err(node_port_error(
                    index,
                    requested_port,
                    &inputs.node_ports.out_of_range_message(),
                ));
            }
        } else if auto_allocates {
            let port = match shared_node_port(&entries, index).filter(|_| old.is_none()) {
                Some(port) => port,
                None => i64::from(
                    allocator.allocate_next("failed to allocate a nodePort: range is full")?,
                ),
            };
            entries[index]["nodePort"] = json!(port);
        }
    }
    if let Some(ports) = service.at_mut("/spec/ports") {
        *ports = entries;
    }
    if needs_health_check(service) {
        let requested = port_number(&service["spec"]["healthCheckNodePort"]);
        let range_full_message = "failed to allocate a HealthCheck NodePort 0: range is full";
        let port = if requested == 0 {
            i64::from(allocator.allocate_next(range_full_message)?)
        } else {
            requested
        };
        if allocator.allows(port) {
            service["spec"]["healthCheckNodePort"] = json!(port);
        } else {
            let message = inputs.node_ports.out_of_range_message();
            return Err(AllocationError::Internal(format!(
                "failed to allocate requested HealthCheck NodePort {port}: {message}"
            )));
        }
        if let Some(index) = health_check_conflict(service)
            && old.and_then(health_check_conflict).is_none()
        {
            // The health check and a Service port use the same node port. Report the error against
            // whichever field was added last.
            return Err(if old.is_some_and(needs_health_check) {
                node_port_error(index, port, ALREADY_ALLOCATED)
            } else {
                AllocationError::Internal(format!(
                    "failed to allocate requested HealthCheck NodePort {port}: {ALREADY_ALLOCATED}"
                ))
            });
        }
    }
    Ok(())
}

/// Index of the port entry whose `nodePort` equals `healthCheckNodePort`.
fn health_check_conflict(service: &Value) -> Option<usize> {
    let health_check_port = port_number(&service["spec"]["healthCheckNodePort"]);
    port_entries(service).position(|entry| {
        health_check_port > 0 && port_number(&entry["nodePort"]) == health_check_port
    })
}

/// The node port of another entry with the same `port`, so that TCP and UDP share one number.
fn shared_node_port(entries: &Value, index: usize) -> Option<i64> {
    let list = entries.as_array()?;
    let has_same_port = |entry: &&Value| entry["port"] == list[index]["port"];
    list.iter()
        .filter(has_same_port)
        .map(|entry| port_number(&entry["nodePort"]))
        .find(|port| *port > 0)
}

fn node_port_error(index: usize, port: i64, message: &str) -> AllocationError {
    AllocationError::Field(FieldError::invalid(
        format!("spec.ports[{index}].nodePort"),
        &json!(port),
        message,
    ))
}

/// Node port allocation state for one Service.
struct PortAllocator<'a> {
    inputs: &'a AllocationInputs<'a>,
    /// Ports that the Service requests or has been assigned so far.
    used: BTreeSet<u16>,
    /// Ports already allocated to the old version of the Service.
    old_ports: BTreeSet<u16>,
}

impl PortAllocator<'_> {
    /// Whether `port` may be requested. A Service keeps its existing ports even if the range has
    /// changed.
    fn allows(&self, port: i64) -> bool {
        u16::try_from(port).is_ok_and(|port| {
            self.inputs.node_ports.contains(port) || self.old_ports.contains(&port)
        })
    }

    fn allocate_next(&mut self, range_full_message: &str) -> Result<u16, AllocationError> {
        let first = self.inputs.node_ports.first;
        let reserved = self.inputs.node_ports.reserved_count();
        let dynamic_count = self.inputs.node_ports.port_count() - reserved;
        let port_at = |offset: u64| u16::try_from(u64::from(first) + offset).unwrap_or(first);
        let dynamic_ports = (0..dynamic_count).map(|step| {
            port_at(reserved + (self.inputs.random / 7 % dynamic_count + step) % dynamic_count)
        });
        let mut candidates = dynamic_ports.chain((0..reserved).map(port_at));
        let is_free = |port: &u16| {
            !self.used.contains(port)
                && !self.old_ports.contains(port)
                && !(self.inputs.is_allocated)(&key(*port))
        };
        let port = candidates
            .find(is_free)
            .ok_or_else(|| AllocationError::Internal(range_full_message.to_owned()))?;
        self.used.insert(port);
        Ok(port)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use jiff::Timestamp;

    use super::*;
    use crate::addresses::{ServiceNetworks, allocate};

    static UIDS: [String; 2] = [String::new(), String::new()];

    fn inputs(is_allocated: &dyn Fn(&str) -> bool) -> AllocationInputs<'_> {
        let networks = ServiceNetworks::parse("10.96.0.0/16", [10, 0, 0, 1].into()).unwrap();
        AllocationInputs {
            networks,
            node_ports: NodePortRange::default(),
            ready_ranges: &[],
            terminating_ranges: &[],
            random: 0,
            is_allocated,
            uids: &UIDS,
            now: Timestamp::UNIX_EPOCH,
        }
    }

    fn allocated_ports(
        mut service: Value,
        old: Option<&Value>,
    ) -> Result<Vec<i64>, AllocationError> {
        service["spec"]["clusterIP"] = json!("None");
        allocate(&mut service, old, &inputs(&|_| false))?;
        Ok(port_entries(&service)
            .map(|port| port_number(&port["nodePort"]))
            .chain([port_number(&service["spec"]["healthCheckNodePort"])])
            .collect())
    }

    #[test]
    fn node_port_allocation_matches_kubernetes() {
        for (spec, expected) in [
            (
                json!({"type": "NodePort", "ports": [{"port": 1}, {"port": 2}]}),
                vec![30_086, 30_087, 0],
            ),
            // Both protocols share a node port, whether requested or assigned.
            (
                json!({
                    "type": "NodePort",
                    "ports": [{"port": 1, "protocol": "TCP"}, {"port": 1, "protocol": "UDP"}],
                }),
                vec![30_086, 30_086, 0],
            ),
            (
                json!({
                    "type": "NodePort",
                    "ports": [{"port": 1}, {"port": 1, "nodePort": 30_005}],
                }),
                vec![30_005, 30_005, 0],
            ),
            // With automatic allocation disabled, a LoadBalancer gets only explicitly requested
            // ports.
            (
                json!({
                    "type": "LoadBalancer",
                    "allocateLoadBalancerNodePorts": false,
                    "ports": [{"port": 1}, {"port": 2, "nodePort": 30_006}],
                }),
                vec![0, 30_006, 0],
            ),
            (
                json!({
                    "type": "LoadBalancer",
                    "externalTrafficPolicy": "Local",
                    "ports": [{"port": 1}],
                }),
                vec![30_086, 30_087],
            ),
            (
                json!({
                    "type": "LoadBalancer",
                    "externalTrafficPolicy": "Local",
                    "healthCheckNodePort": 30_099,
                    "ports": [{"port": 1}],
                }),
                vec![30_086, 30_099],
            ),
            (json!({"type": "ClusterIP", "ports": [{"port": 1, "nodePort": 30_001}]}), vec![0, 0]),
        ] {
            assert_eq!(allocated_ports(json!({ "spec": spec }), None).unwrap(), expected, "{spec}");
        }
    }

    #[test]
    fn out_of_range_port_is_a_field_error() {
        let service = json!({
            "spec": {"type": "NodePort", "ports": [{"port": 1}, {"port": 2, "nodePort": 80}]},
        });
        let Err(AllocationError::Field(error)) = allocated_ports(service, None) else {
            panic!("expected a field error")
        };
        let expected =
            "provided port is not in the valid range. The range of valid ports is 30000-32767";
        assert_eq!(
            (error.field.as_str(), error.detail.as_str()),
            ("spec.ports[1].nodePort", expected)
        );
    }

    #[test]
    fn range_parses_in_dash_and_offset_form() {
        assert_eq!(NodePortRange::parse("30000-32767"), Ok(NodePortRange::default()));
        assert_eq!(NodePortRange::parse("80+1"), Ok(NodePortRange { first: 80, last: 81 }));
        for text in ["", "80", "81-80", "0-80", "a-b", "80-70000"] {
            assert!(NodePortRange::parse(text).is_err(), "{text}");
        }
        let two_ports = AllocationInputs {
            node_ports: NodePortRange { first: 80, last: 81 },
            ..inputs(&|_| false)
        };
        let mut service = json!({
            "spec": {"type": "NodePort", "clusterIP": "None", "ports": [{"port": 1}, {"port": 2}]},
        });
        allocate(&mut service, None, &two_ports).unwrap();
        assert_eq!(
            [&service["spec"]["ports"][0]["nodePort"], &service["spec"]["ports"][1]["nodePort"]],
            [80, 81]
        );
    }

    #[test]
    fn conflict_is_an_error_only_for_explicitly_requested_port() {
        let mut service = json!({
            "spec": {
                "type": "NodePort",
                "clusterIP": "None",
                "ports": [{"port": 1}, {"port": 2, "nodePort": 30_007}],
            },
        });
        let claims = allocate(&mut service, None, &inputs(&|_| false)).unwrap();
        let conflict_errors: Vec<_> = claims
            .acquire
            .iter()
            .map(|claim| (claim.key.as_str(), claim.conflict_error.is_some()))
            .collect();
        assert_eq!(conflict_errors, [(key(30_007).as_str(), true), (key(30_086).as_str(), false)]);
    }

    #[test]
    fn the_last_free_port_is_found() {
        let all_allocated_except = |port: u16| move |candidate: &str| candidate != key(port);
        for port in [30_003, 32_767] {
            let mut service =
                json!({"spec": {"type": "NodePort", "clusterIP": "None", "ports": [{"port": 1}]}});
            allocate(&mut service, None, &inputs(&all_allocated_except(port))).unwrap();
            assert_eq!(service["spec"]["ports"][0]["nodePort"], port);
        }
        let mut service =
            json!({"spec": {"type": "NodePort", "clusterIP": "None", "ports": [{"port": 1}]}});
        let range_full_error = Err(AllocationError::Internal(
            "failed to allocate a nodePort: range is full".to_owned(),
        ));
        assert_eq!(allocate(&mut service, None, &inputs(&|_| true)), range_full_error);
    }

    fn load_balancer(port: u16, health_check_port: u16) -> Value {
        let ports = json!([{"port": 1, "nodePort": port}]);
        json!({
            "spec": {
                "type": "LoadBalancer",
                "externalTrafficPolicy": "Local",
                "healthCheckNodePort": health_check_port,
                "ports": ports,
            },
        })
    }

    #[test]
    fn service_keeps_its_ports_after_range_change() {
        let old = load_balancer(80, 81);
        assert_eq!(allocated_ports(old.clone(), Some(&old)), Ok(vec![80, 81]));
        assert!(
            allocated_ports(load_balancer(82, 81), Some(&old)).is_err(),
            "a new port outside the range is rejected"
        );
    }

    #[test]
    fn health_check_port_must_differ_from_service_node_ports() {
        let conflicting = load_balancer(30_001, 30_001);
        let expected = "failed to allocate requested HealthCheck NodePort 30001: provided port is \
                     already allocated";
        assert_eq!(
            allocated_ports(conflicting.clone(), None),
            Err(AllocationError::Internal(expected.to_owned()))
        );
        let Err(AllocationError::Field(error)) =
            allocated_ports(conflicting.clone(), Some(&load_balancer(30_002, 30_001)))
        else {
            panic!("expected a field error")
        };
        assert_eq!(
            (error.field.as_str(), error.detail.as_str()),
            ("spec.ports[0].nodePort", ALREADY_ALLOCATED)
        );
        assert!(
            allocated_ports(conflicting.clone(), Some(&conflicting)).is_ok(),
            "a stored Service that already has the conflict can be updated"
        );
    }

    #[test]
    fn a_port_below_zero_is_out_of_range() {
        let spec = json!({
            "type": "LoadBalancer",
            "allocateLoadBalancerNodePorts": false,
            "ports": [{"port": 1, "nodePort": -1}],
        });
        let result = allocated_ports(json!({"spec": spec}), None);
        assert!(matches!(
            result,
            Err(
                AllocationError::Field(error)
            ) if error.to_string().contains("not in the valid range"),
        ));
    }
}

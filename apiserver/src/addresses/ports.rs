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
pub struct NodePorts(u16, u16);

impl Default for NodePorts {
    fn default() -> Self {
        Self(30_000, 32_767)
    }
}

impl fmt::Display for NodePorts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.0, self.1)
    }
}

impl NodePorts {
    /// Parses `30000-32767` (first and last port) or `30000+2767` (first port and offset).
    pub fn parse(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "{text:?} is not a valid port range: expected FIRST-LAST or FIRST+OFFSET, such as \
                 30000-32767"
            )
        };
        let parts = text.split_once('-').map(|(first, last)| (first, last, false));
        let (first, other, is_count) = parts
            .or_else(|| text.split_once('+').map(|(first, more)| (first, more, true)))
            .ok_or_else(wrong)?;
        let number = |text: &str| text.trim().parse::<u16>().map_err(|_| wrong());
        let first = number(first)?;
        let other = number(other)?;
        let last = if is_count { first.saturating_add(other) } else { other };
        if first == 0 || last < first { Err(wrong()) } else { Ok(Self(first, last)) }
    }

    #[must_use]
    pub fn contains(self, port: u16) -> bool {
        (self.0..=self.1).contains(&port)
    }

    /// Returns the size of the range and of its lower band, which is reserved for static
    /// allocation.
    fn counts(self) -> (u64, u64) {
        let count = u64::from(self.1 - self.0) + 1;
        (count, if count <= 16 { 0 } else { (count / 32).clamp(16, 128) })
    }

    fn refusal(self) -> String {
        format!("provided port is not in the valid range. The range of valid ports is {self}")
    }
}

/// Key prefix of node port allocations.
pub const PREFIX: &str = "/registry/kontiki.io/allocations/nodeports/";
const TAKEN: &str = "provided port is already allocated";

/// The store key of a node port allocation.
pub fn key(port: u16) -> String {
    format!("{PREFIX}{port}")
}

/// The inverse of [`key`].
pub fn of_key(key: &str) -> Option<u16> {
    key.strip_prefix(PREFIX)?.parse().ok()
}

fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

fn entries(service: &Value) -> impl Iterator<Item = &Value> {
    service.at("/spec/ports").and_then(Value::as_array).into_iter().flatten()
}

/// Whether the Service needs a health check node port, which reports local endpoints to the load
/// balancer.
pub fn needs_health_check(service: &Value) -> bool {
    text(service, "/spec/type") == "LoadBalancer"
        && text(service, "/spec/externalTrafficPolicy") == "Local"
}

/// The node ports in a Service's spec, skipping invalid port numbers.
pub fn held(service: &Value) -> BTreeSet<u16> {
    let health =
        needs_health_check(service).then(|| number(&service["spec"]["healthCheckNodePort"]));
    let all = entries(service).map(|port| number(&port["nodePort"])).chain(health);
    all.filter_map(|port| u16::try_from(port).ok()).filter(|port| *port > 0).collect()
}

/// The error to return if `port` is already allocated; `None` if it was not explicitly requested.
pub fn refusal(port: u16, requested: &Value) -> Option<AllocationError> {
    let port = i64::from(port);
    if let Some(index) = entries(requested).position(|entry| number(&entry["nodePort"]) == port) {
        return Some(invalid(index, port, TAKEN));
    }
    let is_health = number(&requested["spec"]["healthCheckNodePort"]) == port;
    is_health.then(|| {
        AllocationError::Internal(format!(
            "failed to allocate requested HealthCheck NodePort {port}: {TAKEN}"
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
    choice: &AllocationInputs<'_>,
) -> Result<(), AllocationError> {
    let reachable = matches!(text(service, "/spec/type"), "NodePort" | "LoadBalancer");
    let gives = allocates_node_ports(service);
    let mut chosen =
        PortAllocator { choice, own: held(service), before: old.map(held).unwrap_or_default() };
    let mut entries = service.at_mut("/spec/ports").map(Value::take).unwrap_or_default();
    for index in 0..entries.as_array().map_or(0, Vec::len) {
        let wanted = number(&entries[index]["nodePort"]);
        if !reachable {
            entries[index]
                .as_object_mut()
                .into_iter()
                .for_each(|port| drop(port.remove("nodePort")));
        } else if wanted != 0 {
            if !chosen.allows(wanted) {
                return Err(invalid(index, wanted, &choice.node_ports.refusal()));
            }
        } else if gives {
            let port = match shared(&entries, index).filter(|_| old.is_none()) {
                Some(port) => port,
                None => i64::from(chosen.next("failed to allocate a nodePort: range is full")?),
            };
            entries[index]["nodePort"] = json!(port);
        }
    }
    if let Some(place) = service.at_mut("/spec/ports") {
        *place = entries;
    }
    if needs_health_check(service) {
        let requested = number(&service["spec"]["healthCheckNodePort"]);
        let failed = "failed to allocate a HealthCheck NodePort 0: range is full";
        let port = if requested == 0 { i64::from(chosen.next(failed)?) } else { requested };
        if chosen.allows(port) {
            service["spec"]["healthCheckNodePort"] = json!(port);
        } else {
            let why = choice.node_ports.refusal();
            return Err(AllocationError::Internal(format!(
                "failed to allocate requested HealthCheck NodePort {port}: {why}"
            )));
        }
        if let Some(index) = clash(service)
            && old.and_then(clash).is_none()
        {
            // The health check and a Service port use the same node port. Report the error against
            // whichever field was added last.
            return Err(if old.is_some_and(needs_health_check) {
                invalid(index, port, TAKEN)
            } else {
                AllocationError::Internal(format!(
                    "failed to allocate requested HealthCheck NodePort {port}: {TAKEN}"
                ))
            });
        }
    }
    Ok(())
}

/// Index of the port entry whose `nodePort` equals `healthCheckNodePort`.
fn clash(service: &Value) -> Option<usize> {
    let health = number(&service["spec"]["healthCheckNodePort"]);
    entries(service).position(|entry| health > 0 && number(&entry["nodePort"]) == health)
}

/// The node port of another entry with the same `port`, so that TCP and UDP share one number.
fn shared(entries: &Value, index: usize) -> Option<i64> {
    let list = entries.as_array()?;
    let same = |entry: &&Value| entry["port"] == list[index]["port"];
    list.iter().filter(same).map(|entry| number(&entry["nodePort"])).find(|port| *port > 0)
}

fn invalid(index: usize, port: i64, why: &str) -> AllocationError {
    AllocationError::Field(FieldError::invalid(
        format!("spec.ports[{index}].nodePort"),
        &json!(port),
        why,
    ))
}

/// Node port allocation state for one Service.
struct PortAllocator<'a> {
    choice: &'a AllocationInputs<'a>,
    own: BTreeSet<u16>,
    /// Ports already allocated to the old version of the Service.
    before: BTreeSet<u16>,
}

impl PortAllocator<'_> {
    /// Whether `port` may be requested. A Service keeps its existing ports even if the range has
    /// changed.
    fn allows(&self, port: i64) -> bool {
        u16::try_from(port)
            .is_ok_and(|port| self.choice.node_ports.contains(port) || self.before.contains(&port))
    }

    fn next(&mut self, full: &str) -> Result<u16, AllocationError> {
        let first = self.choice.node_ports.0;
        let (count, reserved) = self.choice.node_ports.counts();
        let upper = count - reserved;
        let at = |offset: u64| u16::try_from(u64::from(first) + offset).unwrap_or(first);
        let others =
            (0..upper).map(|step| at(reserved + (self.choice.random / 7 % upper + step) % upper));
        let mut all = others.chain((0..reserved).map(at));
        let free = |port: &u16| {
            !self.own.contains(port)
                && !self.before.contains(port)
                && !(self.choice.taken)(&key(*port))
        };
        let port = all.find(free).ok_or_else(|| AllocationError::Internal(full.to_owned()))?;
        self.own.insert(port);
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

    fn choice(taken: &dyn Fn(&str) -> bool) -> AllocationInputs<'_> {
        let networks = ServiceNetworks::parse("10.96.0.0/16", [10, 0, 0, 1].into()).unwrap();
        AllocationInputs {
            networks,
            node_ports: NodePorts::default(),
            added: &[],
            closed: &[],
            random: 0,
            taken,
            uids: &UIDS,
            now: Timestamp::UNIX_EPOCH,
        }
    }

    fn given(mut service: Value, old: Option<&Value>) -> Result<Vec<i64>, AllocationError> {
        service["spec"]["clusterIP"] = json!("None");
        allocate(&mut service, old, &choice(&|_| false))?;
        Ok(entries(&service)
            .map(|port| number(&port["nodePort"]))
            .chain([number(&service["spec"]["healthCheckNodePort"])])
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
            assert_eq!(given(json!({ "spec": spec }), None).unwrap(), expected, "{spec}");
        }
    }

    #[test]
    fn out_of_range_port_is_a_field_error() {
        let service = json!({
            "spec": {"type": "NodePort", "ports": [{"port": 1}, {"port": 2, "nodePort": 80}]},
        });
        let Err(AllocationError::Field(error)) = given(service, None) else {
            panic!("it was given")
        };
        let words =
            "provided port is not in the valid range. The range of valid ports is 30000-32767";
        assert_eq!(
            (error.field.as_str(), error.detail.as_str()),
            ("spec.ports[1].nodePort", words)
        );
    }

    #[test]
    fn range_parses_in_dash_and_offset_form() {
        assert_eq!(NodePorts::parse("30000-32767"), Ok(NodePorts::default()));
        assert_eq!(NodePorts::parse("80+1"), Ok(NodePorts(80, 81)));
        for wrong in ["", "80", "81-80", "0-80", "a-b", "80-70000"] {
            assert!(NodePorts::parse(wrong).is_err(), "{wrong}");
        }
        let few = AllocationInputs { node_ports: NodePorts(80, 81), ..choice(&|_| false) };
        let mut service = json!({
            "spec": {"type": "NodePort", "clusterIP": "None", "ports": [{"port": 1}, {"port": 2}]},
        });
        allocate(&mut service, None, &few).unwrap();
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
        let guard = allocate(&mut service, None, &choice(&|_| false)).unwrap();
        let refusals: Vec<_> = guard
            .acquire
            .iter()
            .map(|claim| (claim.key.as_str(), claim.conflict_error.is_some()))
            .collect();
        assert_eq!(refusals, [(key(30_007).as_str(), true), (key(30_086).as_str(), false)]);
    }

    #[test]
    fn the_last_free_port_is_found() {
        let last = |port: u16| move |taken: &str| taken != key(port);
        for port in [30_003, 32_767] {
            let mut service =
                json!({"spec": {"type": "NodePort", "clusterIP": "None", "ports": [{"port": 1}]}});
            allocate(&mut service, None, &choice(&last(port))).unwrap();
            assert_eq!(service["spec"]["ports"][0]["nodePort"], port);
        }
        let mut service =
            json!({"spec": {"type": "NodePort", "clusterIP": "None", "ports": [{"port": 1}]}});
        let full = Err(AllocationError::Internal(
            "failed to allocate a nodePort: range is full".to_owned(),
        ));
        assert_eq!(allocate(&mut service, None, &choice(&|_| true)), full);
    }

    fn balancer(port: u16, health: u16) -> Value {
        let ports = json!([{"port": 1, "nodePort": port}]);
        json!({
            "spec": {
                "type": "LoadBalancer",
                "externalTrafficPolicy": "Local",
                "healthCheckNodePort": health,
                "ports": ports,
            },
        })
    }

    #[test]
    fn service_keeps_its_ports_after_range_change() {
        let old = balancer(80, 81);
        assert_eq!(given(old.clone(), Some(&old)), Ok(vec![80, 81]));
        assert!(
            given(balancer(82, 81), Some(&old)).is_err(),
            "a new port outside the range is rejected"
        );
    }

    #[test]
    fn health_check_port_must_differ_from_service_node_ports() {
        let both = balancer(30_001, 30_001);
        let words = "failed to allocate requested HealthCheck NodePort 30001: provided port is \
                     already allocated";
        assert_eq!(given(both.clone(), None), Err(AllocationError::Internal(words.to_owned())));
        let Err(AllocationError::Field(error)) =
            given(both.clone(), Some(&balancer(30_002, 30_001)))
        else {
            panic!("it was given")
        };
        assert_eq!(
            (error.field.as_str(), error.detail.as_str()),
            ("spec.ports[0].nodePort", TAKEN)
        );
        assert!(
            given(both.clone(), Some(&both)).is_ok(),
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
        let refused = given(json!({"spec": spec}), None);
        assert!(matches!(
            refused,
            Err(
                AllocationError::Field(error)
            ) if error.to_string().contains("not in the valid range"),
        ));
    }
}

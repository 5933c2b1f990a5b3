//! Allocation of cluster IPs and node ports for Services.
//!
//! Each allocation is a separate key in the store, written in the same transaction as the Service.
//! Two API servers therefore never allocate the same value, and nothing leaks if one crashes. The
//! key of a cluster IP is the key of its IPAddress object.

use std::{collections::BTreeSet, net::IpAddr};

use jiff::Timestamp;
use kontiki_api::{
    field::FieldError,
    object::{Pointer, meta, stored_bytes, text},
    registry,
    resources::IP_ADDRESSES,
};
use serde_json::{Value, json};

use crate::storage::{Claim, KeyClaims, keys};

mod networks;
mod ports;
pub mod repair;

pub use networks::{CidrRanges, ServiceNetwork, ServiceNetworks};
pub use ports::{InvalidPortRange, NodePortRange, PREFIX as NODE_PORTS_PREFIX};

const PREFIX: &str = "/registry/kontiki.io/allocations/";

fn address_key(address: IpAddr) -> String {
    let resource = registry::find_by_key(&IP_ADDRESSES);
    let name = address.to_string();
    resource.map_or_else(
        || format!("{PREFIX}addresses/{name}"),
        |resource| keys::object(resource, "", &name),
    )
}

/// Inputs to an allocation: the ranges to allocate from, and metadata for new IPAddress objects.
pub struct AllocationInputs<'a> {
    /// Service CIDRs from the server's configuration.
    pub networks: ServiceNetworks,
    pub node_ports: NodePortRange,
    /// Ranges from ServiceCIDR objects, used for explicitly requested addresses and when `networks`
    /// is full.
    pub ready_ranges: &'a [ServiceNetwork],
    /// Ranges of terminating ServiceCIDRs, closed to new allocations. This lets an operator migrate
    /// Services to another range.
    pub terminating_ranges: &'a [ServiceNetwork],
    /// Determines where the search for a free value starts.
    pub random: u64,
    /// Whether a key is known to be allocated. May be stale: after a conflict, the caller retries
    /// with updated information.
    pub is_allocated: &'a dyn Fn(&str) -> bool,
    /// UIDs of IPAddresses, one for each family.
    pub uids: &'a [String; 2],
    /// Creation timestamp of new IPAddress objects.
    pub now: Timestamp,
}

/// An address or port allocation failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllocationError {
    /// The requested value is unavailable.
    Field(FieldError),
    /// The range is exhausted, or the failure is not reported against a field.
    Internal(String),
}

/// An address or port allocated exclusively to one Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Allocation {
    Address(IpAddr),
    Port(u16),
}

impl Allocation {
    fn key(self) -> String {
        match self {
            Self::Address(address) => address_key(address),
            Self::Port(port) => ports::key(port),
        }
    }
}

impl AllocationInputs<'_> {
    fn open_networks(&self) -> impl Iterator<Item = ServiceNetwork> {
        let configured =
            self.networks.iter().filter(|network| !self.terminating_ranges.contains(network));
        configured.chain(self.ready_ranges.iter().copied())
    }

    fn ip_address(&self, service: &Value, address: IpAddr) -> Value {
        json!({
            "kind": IP_ADDRESSES.kind,
            "apiVersion": IP_ADDRESSES.api_version(),
            "metadata": {
                "name": address,
                "uid": self.uids[usize::from(address.is_ipv6())],
                "creationTimestamp": meta::time(self.now),
                "labels": {
                    "ipaddress.kubernetes.io/ip-family": networks::family(address),
                    "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
                },
            },
            "spec": {
                "parentRef": {
                    "resource": "services",
                    "namespace": meta::namespace(service),
                    "name": meta::name(service),
                },
            },
        })
    }

    /// Builds the key and value that record an allocation. `requested` is the Service before any
    /// values were assigned.
    fn claim(&self, allocation: Allocation, service: &Value, requested: &Value) -> Claim {
        let (value, conflict_error) = match allocation {
            Allocation::Address(address) => (
                stored_bytes(&self.ip_address(service, address)),
                address_conflict_error(requested, address),
            ),
            Allocation::Port(port) => {
                let owner = format!("{}/{}", meta::namespace(service), meta::name(service));
                (owner.into(), ports::conflict_error(port, requested))
            }
        };
        Claim { key: allocation.key(), value, conflict_error }
    }
}

fn strings_at<'a>(service: &'a Value, pointer: &str) -> impl Iterator<Item = &'a str> {
    service.at(pointer).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
}

/// The error for an unavailable address. Lists all requested cluster IPs, with an empty string for
/// each family without one.
fn address_error(requested: &Value, address: &str, message: &str) -> AllocationError {
    let families = strings_at(requested, "/spec/ipFamilies").count();
    let mut cluster_ips: Vec<&str> = strings_at(requested, "/spec/clusterIPs").collect();
    cluster_ips.resize(cluster_ips.len().max(families), "");
    AllocationError::Field(FieldError::invalid(
        "spec.clusterIPs",
        &json!(cluster_ips),
        format!("failed to allocate IP {address}: {message}"),
    ))
}

/// The error to return if `address` is already allocated; `None` if it was not explicitly
/// requested.
fn address_conflict_error(requested: &Value, address: IpAddr) -> Option<AllocationError> {
    let cluster_ip = strings_at(requested, "/spec/clusterIPs")
        .find(|cluster_ip| cluster_ip.parse() == Ok(address))?;
    Some(address_error(requested, cluster_ip, "provided IP is already allocated"))
}

/// The cluster IPs and node ports that a Service uses.
fn allocations(service: &Value) -> BTreeSet<Allocation> {
    let addresses = strings_at(service, "/spec/clusterIPs")
        .filter_map(|address| address.parse().ok())
        .map(Allocation::Address);
    addresses.chain(ports::used_by(service).into_iter().map(Allocation::Port)).collect()
}

/// Assigns missing cluster IPs and node ports, and returns the keys that the write must claim and
/// release. `spec.ipFamilies` must already be defaulted.
pub fn allocate(
    service: &mut Value,
    old: Option<&Value>,
    inputs: &AllocationInputs<'_>,
) -> Result<KeyClaims, AllocationError> {
    let requested = service.clone();
    let old_allocations = old.map(allocations).unwrap_or_default();
    if text(service, "/spec/type") != "ExternalName" && text(service, "/spec/clusterIP") != "None" {
        let addresses = select_cluster_ips(service, &old_allocations, inputs)?;
        service["spec"]["clusterIP"] = json!(addresses.first());
        service["spec"]["clusterIPs"] = json!(addresses);
    }
    ports::allocate(service, old, inputs)?;
    let new_allocations = allocations(service);
    let acquire = new_allocations
        .difference(&old_allocations)
        .map(|allocation| inputs.claim(*allocation, service, &requested))
        .collect();
    Ok(KeyClaims {
        acquire,
        release: old_allocations
            .difference(&new_allocations)
            .map(|allocation| allocation.key())
            .collect(),
        range_read: None,
    })
}

/// Returns the Service's existing or requested addresses, plus a free one for each remaining IP
/// family.
fn select_cluster_ips(
    service: &Value,
    old_allocations: &BTreeSet<Allocation>,
    inputs: &AllocationInputs<'_>,
) -> Result<Vec<String>, AllocationError> {
    let mut cluster_ips: Vec<String> = Vec::new();
    for cluster_ip in strings_at(service, "/spec/clusterIPs") {
        let was_allocated = |address| old_allocations.contains(&Allocation::Address(address));
        let is_in_range = |address| inputs.open_networks().any(|network| network.contains(address));
        if !cluster_ip.parse().is_ok_and(|address| was_allocated(address) || is_in_range(address)) {
            return Err(address_error(
                service,
                cluster_ip,
                "the provided network does not match the current range",
            ));
        }
        cluster_ips.push(cluster_ip.to_owned());
    }
    for family in strings_at(service, "/spec/ipFamilies").skip(cluster_ips.len()) {
        let mut networks = inputs.open_networks().filter(|network| network.family() == family);
        let free = networks.find_map(|network| {
            network
                .find_free(inputs.random, &|address| (inputs.is_allocated)(&address_key(address)))
        });
        let range_full_message = || {
            format!(
                "failed to allocate a serviceIP for Service {:?}: range is full",
                meta::name(service)
            )
        };
        cluster_ips
            .push(free.ok_or_else(|| AllocationError::Internal(range_full_message()))?.to_string());
    }
    Ok(cluster_ips)
}

/// Returns the keys to release when a Service is deleted.
#[must_use]
pub fn release(service: &Value) -> KeyClaims {
    KeyClaims {
        release: allocations(service).into_iter().map(Allocation::key).collect(),
        ..KeyClaims::default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    use kontiki_api::kinds::service::complete_ip_families;

    fn inputs<'a>(networks: &str, uids: &'a [String; 2]) -> AllocationInputs<'a> {
        let networks = ServiceNetworks::parse(networks, [10, 0, 0, 1].into()).unwrap();
        AllocationInputs {
            networks,
            node_ports: NodePortRange::default(),
            ready_ranges: &[],
            terminating_ranges: &[],
            random: 0,
            is_allocated: &|_| false,
            uids,
            now: Timestamp::UNIX_EPOCH,
        }
    }

    fn uids() -> [String; 2] {
        ["four", "six"].map(str::to_owned)
    }

    const DUAL_STACK_CIDRS: &str = "10.96.0.0/16,fd00::/112";

    /// A defaulted Service, ready for allocation.
    fn service(spec: Value) -> Value {
        let mut service = json!({ "metadata": { "name": "s", "namespace": "n" }, "spec": spec });
        complete_ip_families(&mut service, None, &["IPv4", "IPv6"]).unwrap();
        service
    }

    #[test]
    fn cluster_ip_is_allocated_above_the_static_band() {
        let uids = uids();
        let mut service = service(json!({"type": "ClusterIP"}));
        let claims = allocate(&mut service, None, &inputs("10.96.0.0/16", &uids)).unwrap();
        assert_eq!(service["spec"]["clusterIP"], "10.96.1.1");
        assert_eq!(claims.acquire[0].key, "/registry/ipaddresses/10.96.1.1");
        let address: Value = serde_json::from_slice(&claims.acquire[0].value).unwrap();
        assert_eq!(
            address["spec"]["parentRef"],
            json!({"resource": "services", "namespace": "n", "name": "s"})
        );
        assert_eq!(
            address["metadata"]["labels"]["ipaddress.kubernetes.io/managed-by"],
            "ipallocator.k8s.io"
        );
    }

    #[test]
    fn secondary_family_address_is_allocated_and_released_independently() {
        let uids = uids();
        let mut dual_stack =
            service(json!({"type": "ClusterIP", "ipFamilyPolicy": "RequireDualStack"}));
        let claims = allocate(&mut dual_stack, None, &inputs(DUAL_STACK_CIDRS, &uids)).unwrap();
        assert_eq!(dual_stack["spec"]["clusterIPs"], json!(["10.96.1.1", "fd00::101"]));
        let ip_address: Vec<Value> = claims
            .acquire
            .iter()
            .map(|claim| serde_json::from_slice(&claim.value).unwrap())
            .collect();
        let summary = |ip_address: &Value| {
            let meta = &ip_address["metadata"];
            (
                meta["name"].clone(),
                meta["uid"].clone(),
                meta["labels"]["ipaddress.kubernetes.io/ip-family"].clone(),
            )
        };
        let expected = [("10.96.1.1", "four", "IPv4"), ("fd00::101", "six", "IPv6")];
        assert_eq!(
            ip_address.iter().map(summary).collect::<Vec<_>>(),
            expected.map(|(a, b, c)| (json!(a), json!(b), json!(c)))
        );
        let mut single_stack = dual_stack.clone();
        single_stack["spec"]["ipFamilyPolicy"] = json!("SingleStack");
        complete_ip_families(&mut single_stack, Some(&dual_stack), &["IPv4", "IPv6"]).unwrap();
        let claims =
            allocate(&mut single_stack, Some(&dual_stack), &inputs(DUAL_STACK_CIDRS, &uids))
                .unwrap();
        assert_eq!(
            claims,
            KeyClaims {
                release: vec!["/registry/ipaddresses/fd00::101".to_owned()],
                ..KeyClaims::default()
            }
        );
        let claims =
            allocate(&mut dual_stack, Some(&single_stack), &inputs(DUAL_STACK_CIDRS, &uids))
                .unwrap();
        assert_eq!(claims.acquire.len(), 1, "the secondary address is allocated again");
    }

    #[test]
    fn unused_allocations_are_released_on_update() {
        let uids = uids();
        let old = service(
            json!({"type": "NodePort", "clusterIP": "10.96.3.3", "ports": [{"nodePort": 30001}]}),
        );
        let mut new = old.clone();
        new["spec"]["type"] = json!("ClusterIP");
        let claims = allocate(&mut new, Some(&old), &inputs("10.96.0.0/16", &uids)).unwrap();
        assert_eq!(claims, KeyClaims { release: vec![ports::key(30001)], ..KeyClaims::default() });
        // An existing address is kept even if it is outside the configured range.
        assert!(allocate(&mut new, Some(&old), &inputs("10.97.0.0/16", &uids)).is_ok());
    }

    #[test]
    fn addresses_outside_the_networks_are_refused() {
        let uids = uids();
        let mut service =
            service(json!({"clusterIP": "10.0.0.1", "ipFamilyPolicy": "PreferDualStack"}));
        let Err(AllocationError::Field(error)) =
            allocate(&mut service, None, &inputs(DUAL_STACK_CIDRS, &uids))
        else {
            panic!("expected a field error")
        };
        let expected = "spec.clusterIPs: Invalid value: [\"10.0.0.1\",\"\"]: failed to allocate IP \
                      10.0.0.1: the provided network does not match the current range";
        assert_eq!(error.to_string(), expected);
    }

    #[test]
    fn last_free_address_is_allocated_and_full_range_fails() {
        let uids = uids();
        for (free, expected) in [
            ("10.0.0.3", Ok("10.0.0.3")),
            ("10.0.0.14", Ok("10.0.0.14")),
            ("::", Err("range is full")),
        ] {
            let is_allocated = |key: &str| key != address_key(free.parse().unwrap());
            let mut service = service(json!({"type": "ClusterIP"}));
            let result = allocate(
                &mut service,
                None,
                &AllocationInputs {
                    is_allocated: &is_allocated,
                    random: 7,
                    ..inputs("10.0.0.0/28", &uids)
                },
            );
            match (result, expected) {
                (Ok(_), Ok(address)) => assert_eq!(service["spec"]["clusterIP"], address),
                (Err(AllocationError::Internal(message)), Err(suffix)) => {
                    assert!(message.ends_with(suffix), "{message}");
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn added_service_cidr_is_used_on_request_or_when_others_are_full() {
        let uids = uids();
        let cidr = |cidrs: Value, ready: &str| {
            json!({
                "spec": {"cidrs": cidrs},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            })
        };
        let mut terminating = cidr(json!(["10.5.0.0/24"]), "True");
        terminating["metadata"] = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        let cidrs = [
            cidr(json!(["203.0.113.0/28"]), "True"),
            cidr(json!(["10.4.0.0/24"]), "False"),
            terminating,
        ];
        let ranges = CidrRanges::new(cidrs.into_iter());
        let is_allocated = |key: &str| key.contains("/10.");
        for (spec, is_full, expected) in [
            (json!({}), false, Some("10.96.1.1")),
            (json!({}), true, Some("203.0.113.1")),
            (json!({"clusterIP": "203.0.113.10"}), false, Some("203.0.113.10")),
            (json!({"clusterIP": "10.4.0.10"}), false, None),
            (json!({"clusterIP": "10.5.0.10"}), false, None),
        ] {
            let mut service = service(spec.clone());
            let is_allocated: &dyn Fn(&str) -> bool =
                if is_full { &is_allocated } else { &|_| false };
            let result = allocate(
                &mut service,
                None,
                &AllocationInputs {
                    is_allocated,
                    ready_ranges: &ranges.ready,
                    terminating_ranges: &ranges.terminating,
                    ..inputs("10.96.0.0/20", &uids)
                },
            );
            assert_eq!(
                result.ok().map(|_| service["spec"]["clusterIP"].clone()),
                expected.map(|address| json!(address)),
                "{spec}"
            );
        }
    }

    #[test]
    fn terminating_default_service_cidr_allocates_no_addresses() {
        let uids = uids();
        let default_cidr =
            |uid: &str| json!({"metadata": {"uid": uid}, "spec": {"cidrs": ["10.96.0.0/16"]}});
        let mut terminating = default_cidr("a");
        terminating["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let mut replacement = json!({"spec": {"cidrs": ["10.168.0.0/24"]}});
        let mut recreated = default_cidr("b");
        replacement["status"] = ready.clone();
        recreated["status"] = ready;
        for (cidrs, requested, expected) in [
            (vec![terminating.clone(), replacement.clone()], json!({}), Some("10.168.0.17")),
            (
                vec![terminating.clone(), replacement.clone()],
                json!({"clusterIP": "10.96.0.9"}),
                None,
            ),
            (
                vec![terminating.clone(), recreated],
                json!({"clusterIP": "10.96.0.9"}),
                Some("10.96.0.9"),
            ),
            (vec![replacement], json!({}), Some("10.96.1.1")),
            (vec![terminating], json!({}), None),
        ] {
            let ranges = CidrRanges::new(cidrs.into_iter());
            let mut service = service(requested);
            let result = allocate(
                &mut service,
                None,
                &AllocationInputs {
                    ready_ranges: &ranges.ready,
                    terminating_ranges: &ranges.terminating,
                    ..inputs("10.96.0.0/16", &uids)
                },
            );
            assert_eq!(
                result.ok().map(|_| service["spec"]["clusterIP"].clone()),
                expected.map(|address| json!(address))
            );
        }
    }

    #[test]
    fn conflict_is_an_error_only_for_explicitly_requested_address() {
        let uids = uids();
        let mut automatic = service(json!({"type": "ClusterIP"}));
        let claims = allocate(&mut automatic, None, &inputs("10.96.0.0/16", &uids)).unwrap();
        assert_eq!(claims.acquire[0].conflict_error, None);
        let mut requested = service(json!({"type": "ClusterIP", "clusterIP": "10.96.7.7"}));
        let claims = allocate(&mut requested, None, &inputs("10.96.0.0/16", &uids)).unwrap();
        let Some(AllocationError::Field(error)) = &claims.acquire[0].conflict_error else {
            panic!("expected a conflict error")
        };
        assert_eq!(
            error.detail,
            "failed to allocate IP 10.96.7.7: provided IP is already allocated"
        );
    }
}

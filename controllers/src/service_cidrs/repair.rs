//! Compares Services with their IPAddress objects and repairs inconsistencies. An inconsistency
//! that only the user can fix is reported in an event.
//!
//! A Service and its IPAddress are written together, so they differ only after an unusual change:
//! an object was edited or deleted directly, or the store was restored.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use kontiki_api::resources::{IP_ADDRESSES, SERVICES};
use kontiki_client::{
    DeleteOptions, Error,
    events::{EventType, ObjectReference},
    reflector::ObjectKey,
};
use serde_json::json;

use super::{ALLOCATOR, IpAddress, MANAGED_BY_LABEL, ServiceCidr, contains};
use crate::{
    endpoint_slice::Service, model::Meta, pod_control::reference, run::ignore_not_found,
    service_cidrs::Context,
};

const FAMILY_LABEL: &str = "ipaddress.kubernetes.io/ip-family";
/// Interval between repair passes.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
/// Objects younger than this are skipped, because a Service and its IPAddress reach the caches at
/// different times.
const MIN_AGE_SECONDS: i64 = 10;
/// Grace period for an IPAddress without a Service. Another API server implementation may still be
/// creating the Service.
const ORPHAN_GRACE_SECONDS: i64 = 60;

/// The action that fixes an inconsistency.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Repair {
    /// No action: only the user can fix the inconsistency.
    ReportOnly,
    /// Create the IPAddress.
    Create,
    /// Delete the IPAddress with this UID and create it again.
    Recreate(String),
    /// Delete the IPAddress with this UID.
    Delete(String),
}

/// An inconsistency between a Service and an IPAddress.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Inconsistency {
    address: String,
    /// The Service that the IPAddress refers to or should refer to.
    service: ObjectKey,
    /// The object that the event is recorded on.
    involved_object: ObjectReference,
    /// Reason and message; `None` to repair without an event.
    event: Option<(&'static str, String)>,
    repair: Repair,
}

fn family(address: &str) -> &'static str {
    if address.contains(':') { "IPv6" } else { "IPv4" }
}

fn age_seconds(meta: &Meta, now: Timestamp) -> i64 {
    meta.creation_timestamp.map_or(i64::MAX, |created_at| now.as_second() - created_at.as_second())
}

/// An indexed snapshot of the caches. There may be tens of thousands of objects, too many for
/// linear searches.
struct Snapshot<'a> {
    services: &'a [Arc<Service>],
    addresses: &'a [Arc<IpAddress>],
    networks: &'a [Arc<ServiceCidr>],
    now: Timestamp,
    by_name: HashMap<&'a str, &'a IpAddress>,
    /// Cluster IPs by Service namespace and name.
    by_service: HashMap<(&'a str, &'a str), Vec<IpAddr>>,
    /// All cluster IPs, parsed so that different spellings compare equal.
    in_use: HashSet<IpAddr>,
}

impl<'a> Snapshot<'a> {
    fn new(
        services: &'a [Arc<Service>],
        addresses: &'a [Arc<IpAddress>],
        networks: &'a [Arc<ServiceCidr>],
        now: Timestamp,
    ) -> Self {
        let by_name =
            addresses.iter().map(|address| (address.metadata.name.as_str(), &**address)).collect();
        let cluster_ips = |service: &Service| {
            service.spec.cluster_ips.iter().filter_map(|address| address.parse().ok()).collect()
        };
        let by_service: HashMap<_, Vec<IpAddr>> = services
            .iter()
            .map(|service| {
                ((&*service.metadata.namespace, &*service.metadata.name), cluster_ips(service))
            })
            .collect();
        let in_use = by_service.values().flatten().copied().collect();
        Self { services, addresses, networks, now, by_name, by_service, in_use }
    }

    fn inconsistencies(&self) -> Vec<Inconsistency> {
        let cluster_ip_inconsistencies = self.services.iter().flat_map(|service| {
            let addresses = service.spec.cluster_ips.iter();
            addresses.filter_map(move |address| self.check_cluster_ip(service, address))
        });
        cluster_ip_inconsistencies
            .chain(self.addresses.iter().filter_map(|address| self.check_ip_address(address)))
            .collect()
    }

    /// Checks one cluster IP of a Service.
    fn check_cluster_ip(&self, service: &Service, address: &str) -> Option<Inconsistency> {
        let meta = &service.metadata;
        let parsed: IpAddr = address.parse().ok()?;
        let address = parsed.to_string();
        if age_seconds(meta, self.now) < MIN_AGE_SECONDS {
            return None;
        }
        let family = family(&address);
        let inconsistency = |event, repair| {
            let service = meta.key();
            let involved_object = reference(meta, SERVICES);
            Some(Inconsistency {
                address: parsed.to_string(),
                service,
                involved_object,
                event,
                repair,
            })
        };
        let networks = self.networks.iter().flat_map(|network| &network.spec.cidrs);
        if !networks.into_iter().any(|network| contains(network, parsed)) {
            let message = format!(
                "Cluster IP [{family}]: {address} is not within any configured Service CIDR; \
                 please recreate service"
            );
            return inconsistency(Some(("ClusterIPOutOfRange", message)), Repair::ReportOnly);
        }
        let Some(ip_address) = self.by_name.get(address.as_str()) else {
            let message = format!("Cluster IP [{family}]: {address} is not allocated; repairing");
            return inconsistency(Some(("ClusterIPNotAllocated", message)), Repair::Create);
        };
        let parent = &ip_address.spec.parent_ref;
        let recreate = || Repair::Recreate(ip_address.metadata.uid.clone());
        let is_service = parent.group.is_empty() && parent.resource == "services";
        if !is_service || (&parent.namespace, &parent.name) != (&meta.namespace, &meta.name) {
            let parent_ips =
                self.by_service.get(&(&*parent.namespace, &*parent.name)).filter(|_| is_service);
            return match parent_ips {
                Some(parent_ips) if parent_ips.contains(&parsed) => {
                    let message = format!(
                        "Cluster IP [{family}]:{address} was assigned to multiple services; \
                         please recreate service"
                    );
                    inconsistency(Some(("ClusterIPAlreadyAllocated", message)), Repair::ReportOnly)
                }
                _ => {
                    let namespace = &meta.namespace;
                    let name = &meta.name;
                    let message = format!(
                        "the ClusterIP [{family}]: {address} for Service {namespace}/{name} has a \
                         wrong reference; repairing"
                    );
                    inconsistency(Some(("ClusterIPNotAllocated", message)), recreate())
                }
            };
        }
        let has_labels = ip_address.metadata.label(MANAGED_BY_LABEL) == ALLOCATOR
            && ip_address.metadata.label(FAMILY_LABEL) == family;
        if has_labels { None } else { inconsistency(None, recreate()) }
    }

    /// Checks for an allocator-managed IPAddress that no Service uses.
    fn check_ip_address(&self, address: &IpAddress) -> Option<Inconsistency> {
        let meta = &address.metadata;
        let parent = &address.spec.parent_ref;
        if meta.label(MANAGED_BY_LABEL) != ALLOCATOR {
            return None;
        }
        if meta.name.parse().is_ok_and(|address| self.in_use.contains(&address)) {
            // A Service uses the address. `check_cluster_ip` checks that the IPAddress refers to
            // the right Service.
            return None;
        }
        let name = &meta.name;
        let age = age_seconds(meta, self.now);
        let namespace = &parent.namespace;
        let service = &parent.name;
        let (reason, message, grace) = if !parent.group.is_empty() || parent.resource != "services"
        {
            let message = format!(
                "IPAddress {name} appears to have been modified, not referencing a Service: \
                 cleaning up"
            );
            ("IPAddressNotAllocated", message, 0)
        } else if self.by_service.contains_key(&(&**namespace, &**service)) {
            let message = format!(
                "IPAddress: {name} for Service {namespace}/{service} has a wrong reference; \
                 cleaning up"
            );
            ("IPAddressWrongReference", message, MIN_AGE_SECONDS)
        } else {
            let message = format!(
                "IPAddress: {name} for Service {namespace}/{service} appears to have leaked: \
                 cleaning up"
            );
            ("IPAddressNotAllocated", message, ORPHAN_GRACE_SECONDS)
        };
        (age >= grace).then(|| Inconsistency {
            address: name.clone(),
            service: ObjectKey::new(namespace, service),
            involved_object: reference(meta, IP_ADDRESSES),
            event: Some((reason, message)),
            repair: Repair::Delete(meta.uid.clone()),
        })
    }
}

/// Runs a repair pass every `REPAIR_INTERVAL`. Never returns.
pub async fn run(context: Arc<Context>) {
    loop {
        tokio::time::sleep(REPAIR_INTERVAL).await;
        let services = context.services.list();
        let addresses = context.ip_addresses.list();
        let networks = context.service_cidrs.list();
        for inconsistency in
            Snapshot::new(&services, &addresses, &networks, Timestamp::now()).inconsistencies()
        {
            tracing::warn!(?inconsistency, "IPAddresses and Services are inconsistent");
            if let Some((reason, message)) = &inconsistency.event {
                context.recorder.for_component("ipallocator-repair-controller").event(
                    &inconsistency.involved_object,
                    EventType::Warning,
                    reason,
                    message.clone(),
                );
            }
            if let Err(error) = apply_repair(&context, &inconsistency).await {
                tracing::debug!(%error, "cannot repair IPAddress");
            }
        }
    }
}

async fn apply_repair(context: &Context, inconsistency: &Inconsistency) -> Result<(), Error> {
    let client = context.client();
    let address = inconsistency.address.as_str();
    let delete = async |uid: &String| {
        ignore_not_found(
            client.delete(IP_ADDRESSES, "", address, &DeleteOptions::with_uid(uid)).await,
        )
    };
    let create = async || {
        let ObjectKey { namespace, name } = &inconsistency.service;
        let object = json!({
            "kind": IP_ADDRESSES.kind,
            "apiVersion": IP_ADDRESSES.api_version(),
            "metadata": {
                "name": address,
                "labels": { FAMILY_LABEL: family(address), MANAGED_BY_LABEL: ALLOCATOR },
            },
            "spec": {
                "parentRef": { "resource": "services", "namespace": namespace, "name": name },
            },
        });
        client.create::<()>(IP_ADDRESSES, "", &object).await
    };
    match &inconsistency.repair {
        Repair::ReportOnly => Ok(()),
        Repair::Create => create().await,
        Repair::Delete(uid) => delete(uid).await,
        Repair::Recreate(uid) => {
            delete(uid).await?;
            create().await
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const NOW: &str = "2026-01-01T00:10:00Z";

    fn service(name: &str, address: &str) -> Arc<Service> {
        let metadata =
            json!({ "name": name, "namespace": "n", "creationTimestamp": "2026-01-01T00:00:00Z" });
        let addresses: Vec<_> = address.split(',').collect();
        let spec = json!({ "clusterIP": addresses[0], "clusterIPs": addresses });
        Arc::new(serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap())
    }

    fn address_since(name: &str, service: &str, created: &str) -> Arc<IpAddress> {
        let labels = json!({ MANAGED_BY_LABEL: ALLOCATOR, FAMILY_LABEL: family(name) });
        let metadata =
            json!({ "name": name, "uid": name, "labels": labels, "creationTimestamp": created });
        let spec =
            json!({ "parentRef": { "resource": "services", "namespace": "n", "name": service } });
        Arc::new(serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap())
    }

    fn address(name: &str, service: &str) -> Arc<IpAddress> {
        address_since(name, service, "2026-01-01T00:00:00Z")
    }

    fn inconsistencies(
        services: &[Arc<Service>],
        addresses: &[Arc<IpAddress>],
    ) -> Vec<(String, &'static str, Repair)> {
        let network = json!({
            "metadata": { "name": "kubernetes" },
            "spec": { "cidrs": ["10.96.0.0/16", "fd00::/112"] },
        });
        let networks = [Arc::new(serde_json::from_value(network).unwrap())];
        let snapshot = Snapshot::new(services, addresses, &networks, NOW.parse().unwrap());
        let short = |inconsistency: Inconsistency| {
            (
                inconsistency.address,
                inconsistency.event.map_or("", |(reason, _)| reason),
                inconsistency.repair,
            )
        };
        snapshot.inconsistencies().into_iter().map(short).collect()
    }

    #[test]
    fn missing_wrong_and_leaked_ip_addresses_are_repaired() {
        let services =
            [service("a", "10.96.0.5"), service("b", "10.96.0.6"), service("headless", "None")];
        assert_eq!(
            inconsistencies(&services, &[address("10.96.0.5", "a"), address("10.96.0.6", "b")]),
            []
        );
        let missing = ("10.96.0.6".to_owned(), "ClusterIPNotAllocated", Repair::Create);
        assert_eq!(inconsistencies(&services, &[address("10.96.0.5", "a")]), [missing]);
        let wrong = (
            "10.96.0.6".to_owned(),
            "ClusterIPNotAllocated",
            Repair::Recreate("10.96.0.6".to_owned()),
        );
        assert_eq!(
            inconsistencies(&services, &[address("10.96.0.5", "a"), address("10.96.0.6", "gone")]),
            [wrong]
        );
        let leaked = [
            address("10.96.0.7", "gone"),
            address_since("10.96.0.8", "gone", "2026-01-01T00:09:30Z"),
        ];
        let deleted = (
            "10.96.0.7".to_owned(),
            "IPAddressNotAllocated",
            Repair::Delete("10.96.0.7".to_owned()),
        );
        assert_eq!(inconsistencies(&[], &leaked), [deleted]);
        let other = (
            "10.96.0.9".to_owned(),
            "IPAddressWrongReference",
            Repair::Delete("10.96.0.9".to_owned()),
        );
        assert_eq!(
            inconsistencies(
                &services[..1],
                &[address("10.96.0.5", "a"), address("10.96.0.9", "a")]
            ),
            [other]
        );
    }

    #[test]
    fn dual_stack_service_needs_an_ip_address_per_family() {
        let dual = [service("a", "10.96.0.5,fd00:0::5")];
        assert_eq!(
            inconsistencies(&dual, &[address("10.96.0.5", "a"), address("fd00::5", "a")]),
            []
        );
        let missing = ("fd00::5".to_owned(), "ClusterIPNotAllocated", Repair::Create);
        assert_eq!(inconsistencies(&dual, &[address("10.96.0.5", "a")]), [missing]);
        let released =
            ("fd00::5".to_owned(), "IPAddressWrongReference", Repair::Delete("fd00::5".to_owned()));
        assert_eq!(
            inconsistencies(
                &[service("a", "10.96.0.5")],
                &[address("10.96.0.5", "a"), address("fd00::5", "a")]
            ),
            [released]
        );
    }

    #[test]
    fn duplicate_and_out_of_range_cluster_ips_are_only_reported() {
        let twice =
            [service("a", "10.96.0.5"), service("b", "10.96.0.5"), service("far", "10.97.0.1")];
        let event = [
            ("10.96.0.5".to_owned(), "ClusterIPAlreadyAllocated", Repair::ReportOnly),
            ("10.97.0.1".to_owned(), "ClusterIPOutOfRange", Repair::ReportOnly),
        ];
        assert_eq!(inconsistencies(&twice, &[address("10.96.0.5", "a")]), event);
    }

    #[test]
    fn modified_ip_address_is_recreated_or_deleted() {
        let mut bare = IpAddress::clone(&address("10.96.0.5", "a"));
        bare.metadata.labels.clear();
        let recreated = ("10.96.0.5".to_owned(), "", Repair::Recreate("10.96.0.5".to_owned()));
        assert_eq!(inconsistencies(&[service("a", "10.96.0.5")], &[Arc::new(bare)]), [recreated]);
        let mut moved = IpAddress::clone(&address("10.96.0.6", "a"));
        moved.spec.parent_ref.resource = "gateways".to_owned();
        let deleted = (
            "10.96.0.6".to_owned(),
            "IPAddressNotAllocated",
            Repair::Delete("10.96.0.6".to_owned()),
        );
        assert_eq!(inconsistencies(&[], &[Arc::new(moved)]), [deleted]);
    }
    #[test]
    fn repair_scales_to_twenty_thousand_services() {
        let address_of = |index: u32| std::net::Ipv4Addr::from(0x0a60_0000 + index).to_string();
        let services: Vec<_> =
            (1..20_001).map(|index| service(&index.to_string(), &address_of(index))).collect();
        let addresses: Vec<_> =
            (1..20_001).map(|index| address(&address_of(index), &index.to_string())).collect();
        let started_at = std::time::Instant::now();
        assert_eq!(inconsistencies(&services, &addresses), []);
        assert!(
            started_at.elapsed() < Duration::from_secs(60),
            "pair by pair it takes minutes: {:?}",
            started_at.elapsed()
        );
    }
}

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
};
use serde_json::json;

use super::{ALLOCATOR, IpAddress, MANAGED_BY, ServiceCidr, contains};
use crate::{
    endpoint_slice::Service, model::Meta, pod_control::reference, run::ignore_not_found,
    service_cidrs::Context,
};

const FAMILY: &str = "ipaddress.kubernetes.io/ip-family";
/// Interval between repair passes.
const PERIOD: Duration = Duration::from_secs(30);
/// Objects younger than this are skipped, because a Service and its IPAddress reach the caches at
/// different times.
const YOUNG_SECONDS: i64 = 10;
/// Grace period for an IPAddress without a Service. Another API server implementation may still be
/// creating the Service.
const ORPHAN_SECONDS: i64 = 60;

/// The action that fixes an inconsistency.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Repair {
    /// No action: only the user can fix the inconsistency.
    Nothing,
    /// Create the IPAddress.
    Create,
    /// Delete the IPAddress with this UID and create it again.
    Recreate(String),
    /// Delete the IPAddress with this UID.
    Delete(String),
}

/// An inconsistency between a Service and an IPAddress.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    address: String,
    /// Namespace and name of the Service that the IPAddress refers to or should refer to.
    service: (String, String),
    /// The object that the event is recorded on.
    about: ObjectReference,
    /// Reason and message; `None` to repair without an event.
    event: Option<(&'static str, String)>,
    act: Repair,
}

fn family(address: &str) -> &'static str {
    if address.contains(':') { "IPv6" } else { "IPv4" }
}

fn seconds(meta: &Meta, now: Timestamp) -> i64 {
    meta.creation_timestamp.map_or(i64::MAX, |made| now.as_second() - made.as_second())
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
        let own = |service: &Service| {
            service.spec.cluster_ips.iter().filter_map(|address| address.parse().ok()).collect()
        };
        let by_service: HashMap<_, Vec<IpAddr>> = services
            .iter()
            .map(|one| ((&*one.metadata.namespace, &*one.metadata.name), own(one)))
            .collect();
        let in_use = by_service.values().flatten().copied().collect();
        Self { services, addresses, networks, now, by_name, by_service, in_use }
    }

    fn findings(&self) -> Vec<Finding> {
        let of_services = self.services.iter().flat_map(|service| {
            let addresses = service.spec.cluster_ips.iter();
            addresses.filter_map(move |address| self.of_service(service, address))
        });
        of_services
            .chain(self.addresses.iter().filter_map(|address| self.of_address(address)))
            .collect()
    }

    /// Checks one cluster IP of a Service.
    fn of_service(&self, service: &Service, address: &str) -> Option<Finding> {
        let meta = &service.metadata;
        let parsed: IpAddr = address.parse().ok()?;
        let address = parsed.to_string();
        if seconds(meta, self.now) < YOUNG_SECONDS {
            return None;
        }
        let family = family(&address);
        let finding = |event, act| {
            let service = (meta.namespace.clone(), meta.name.clone());
            let about = reference(meta, SERVICES);
            Some(Finding { address: parsed.to_string(), service, about, event, act })
        };
        let networks = self.networks.iter().flat_map(|network| &network.spec.cidrs);
        if !networks.into_iter().any(|network| contains(network, parsed)) {
            let words = format!(
                "Cluster IP [{family}]: {address} is not within any configured Service CIDR; \
                 please recreate service"
            );
            return finding(Some(("ClusterIPOutOfRange", words)), Repair::Nothing);
        }
        let Some(found) = self.by_name.get(address.as_str()) else {
            let words = format!("Cluster IP [{family}]: {address} is not allocated; repairing");
            return finding(Some(("ClusterIPNotAllocated", words)), Repair::Create);
        };
        let parent = &found.spec.parent_ref;
        let recreate = || Repair::Recreate(found.metadata.uid.clone());
        let is_service = parent.group.is_empty() && parent.resource == "services";
        if !is_service || (&parent.namespace, &parent.name) != (&meta.namespace, &meta.name) {
            let others =
                self.by_service.get(&(&*parent.namespace, &*parent.name)).filter(|_| is_service);
            return match others {
                Some(others) if others.contains(&parsed) => {
                    let words = format!(
                        "Cluster IP [{family}]:{address} was assigned to multiple services; \
                         please recreate service"
                    );
                    finding(Some(("ClusterIPAlreadyAllocated", words)), Repair::Nothing)
                }
                _ => {
                    let namespace = &meta.namespace;
                    let name = &meta.name;
                    let words = format!(
                        "the ClusterIP [{family}]: {address} for Service {namespace}/{name} has a \
                         wrong reference; repairing"
                    );
                    finding(Some(("ClusterIPNotAllocated", words)), recreate())
                }
            };
        }
        let labelled =
            found.metadata.label(MANAGED_BY) == ALLOCATOR && found.metadata.label(FAMILY) == family;
        if labelled { None } else { finding(None, recreate()) }
    }

    /// Checks for an allocator-managed IPAddress that no Service uses.
    fn of_address(&self, address: &IpAddress) -> Option<Finding> {
        let meta = &address.metadata;
        let parent = &address.spec.parent_ref;
        if meta.label(MANAGED_BY) != ALLOCATOR {
            return None;
        }
        if meta.name.parse().is_ok_and(|address| self.in_use.contains(&address)) {
            // A Service uses the address. `of_service` checks that the IPAddress refers to the
            // right Service.
            return None;
        }
        let name = &meta.name;
        let age = seconds(meta, self.now);
        let namespace = &parent.namespace;
        let service = &parent.name;
        let (reason, words, grace) = if !parent.group.is_empty() || parent.resource != "services" {
            let words = format!(
                "IPAddress {name} appears to have been modified, not referencing a Service: \
                 cleaning up"
            );
            ("IPAddressNotAllocated", words, 0)
        } else if self.by_service.contains_key(&(&**namespace, &**service)) {
            let words = format!(
                "IPAddress: {name} for Service {namespace}/{service} has a wrong reference; \
                 cleaning up"
            );
            ("IPAddressWrongReference", words, YOUNG_SECONDS)
        } else {
            let words = format!(
                "IPAddress: {name} for Service {namespace}/{service} appears to have leaked: \
                 cleaning up"
            );
            ("IPAddressNotAllocated", words, ORPHAN_SECONDS)
        };
        (age >= grace).then(|| Finding {
            address: name.clone(),
            service: (namespace.clone(), service.clone()),
            about: reference(meta, IP_ADDRESSES),
            event: Some((reason, words)),
            act: Repair::Delete(meta.uid.clone()),
        })
    }
}

/// Runs a repair pass every `PERIOD`. Never returns.
pub async fn run(context: Arc<Context>) {
    loop {
        tokio::time::sleep(PERIOD).await;
        let services = context.services.list();
        let addresses = context.ip_addresses.list();
        let networks = context.service_cidrs.list();
        for finding in Snapshot::new(&services, &addresses, &networks, Timestamp::now()).findings()
        {
            tracing::warn!(?finding, "IPAddresses and Services are inconsistent");
            if let Some((reason, words)) = &finding.event {
                context.recorder.by("ipallocator-repair-controller").event(
                    &finding.about,
                    EventType::Warning,
                    reason,
                    words.clone(),
                );
            }
            if let Err(error) = act(&context, &finding).await {
                tracing::debug!(%error, "cannot repair IPAddress");
            }
        }
    }
}

async fn act(context: &Context, finding: &Finding) -> Result<(), Error> {
    let client = context.client();
    let address = finding.address.as_str();
    let delete = async |uid: &String| {
        ignore_not_found(
            client.delete(IP_ADDRESSES, "", address, &DeleteOptions::with_uid(uid)).await,
        )
    };
    let create = async || {
        let (namespace, name) = &finding.service;
        let object = json!({
            "kind": IP_ADDRESSES.kind,
            "apiVersion": IP_ADDRESSES.api_version(),
            "metadata": {
                "name": address,
                "labels": { FAMILY: family(address), MANAGED_BY: ALLOCATOR },
            },
            "spec": {
                "parentRef": { "resource": "services", "namespace": namespace, "name": name },
            },
        });
        client.create::<()>(IP_ADDRESSES, "", &object).await
    };
    match &finding.act {
        Repair::Nothing => Ok(()),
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
        let labels = json!({ MANAGED_BY: ALLOCATOR, FAMILY: family(name) });
        let metadata =
            json!({ "name": name, "uid": name, "labels": labels, "creationTimestamp": created });
        let spec =
            json!({ "parentRef": { "resource": "services", "namespace": "n", "name": service } });
        Arc::new(serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap())
    }

    fn address(name: &str, service: &str) -> Arc<IpAddress> {
        address_since(name, service, "2026-01-01T00:00:00Z")
    }

    fn found(
        services: &[Arc<Service>],
        addresses: &[Arc<IpAddress>],
    ) -> Vec<(String, &'static str, Repair)> {
        let network = json!({
            "metadata": { "name": "kubernetes" },
            "spec": { "cidrs": ["10.96.0.0/16", "fd00::/112"] },
        });
        let networks = [Arc::new(serde_json::from_value(network).unwrap())];
        let snapshot = Snapshot::new(services, addresses, &networks, NOW.parse().unwrap());
        let short = |finding: Finding| {
            (finding.address, finding.event.map_or("", |(reason, _)| reason), finding.act)
        };
        snapshot.findings().into_iter().map(short).collect()
    }

    #[test]
    fn missing_wrong_and_leaked_ip_addresses_are_repaired() {
        let services =
            [service("a", "10.96.0.5"), service("b", "10.96.0.6"), service("headless", "None")];
        assert_eq!(found(&services, &[address("10.96.0.5", "a"), address("10.96.0.6", "b")]), []);
        let missing = ("10.96.0.6".to_owned(), "ClusterIPNotAllocated", Repair::Create);
        assert_eq!(found(&services, &[address("10.96.0.5", "a")]), [missing]);
        let wrong = (
            "10.96.0.6".to_owned(),
            "ClusterIPNotAllocated",
            Repair::Recreate("10.96.0.6".to_owned()),
        );
        assert_eq!(
            found(&services, &[address("10.96.0.5", "a"), address("10.96.0.6", "gone")]),
            [wrong]
        );
        let leaked = [
            address("10.96.0.7", "gone"),
            address_since("10.96.0.8", "gone", "2026-01-01T00:09:30Z"),
        ];
        let gone = (
            "10.96.0.7".to_owned(),
            "IPAddressNotAllocated",
            Repair::Delete("10.96.0.7".to_owned()),
        );
        assert_eq!(found(&[], &leaked), [gone]);
        let other = (
            "10.96.0.9".to_owned(),
            "IPAddressWrongReference",
            Repair::Delete("10.96.0.9".to_owned()),
        );
        assert_eq!(
            found(&services[..1], &[address("10.96.0.5", "a"), address("10.96.0.9", "a")]),
            [other]
        );
    }

    #[test]
    fn dual_stack_service_needs_an_ip_address_per_family() {
        let dual = [service("a", "10.96.0.5,fd00:0::5")];
        assert_eq!(found(&dual, &[address("10.96.0.5", "a"), address("fd00::5", "a")]), []);
        let missing = ("fd00::5".to_owned(), "ClusterIPNotAllocated", Repair::Create);
        assert_eq!(found(&dual, &[address("10.96.0.5", "a")]), [missing]);
        let given_back =
            ("fd00::5".to_owned(), "IPAddressWrongReference", Repair::Delete("fd00::5".to_owned()));
        assert_eq!(
            found(
                &[service("a", "10.96.0.5")],
                &[address("10.96.0.5", "a"), address("fd00::5", "a")]
            ),
            [given_back]
        );
    }

    #[test]
    fn duplicate_and_out_of_range_cluster_ips_are_only_reported() {
        let twice =
            [service("a", "10.96.0.5"), service("b", "10.96.0.5"), service("far", "10.97.0.1")];
        let event = [
            ("10.96.0.5".to_owned(), "ClusterIPAlreadyAllocated", Repair::Nothing),
            ("10.97.0.1".to_owned(), "ClusterIPOutOfRange", Repair::Nothing),
        ];
        assert_eq!(found(&twice, &[address("10.96.0.5", "a")]), event);
    }

    #[test]
    fn modified_ip_address_is_recreated_or_deleted() {
        let mut bare = IpAddress::clone(&address("10.96.0.5", "a"));
        bare.metadata.labels.clear();
        let recreated = ("10.96.0.5".to_owned(), "", Repair::Recreate("10.96.0.5".to_owned()));
        assert_eq!(found(&[service("a", "10.96.0.5")], &[Arc::new(bare)]), [recreated]);
        let mut moved = IpAddress::clone(&address("10.96.0.6", "a"));
        moved.spec.parent_ref.resource = "gateways".to_owned();
        let gone = (
            "10.96.0.6".to_owned(),
            "IPAddressNotAllocated",
            Repair::Delete("10.96.0.6".to_owned()),
        );
        assert_eq!(found(&[], &[Arc::new(moved)]), [gone]);
    }
    #[test]
    fn repair_scales_to_twenty_thousand_services() {
        let address_of = |number: u32| std::net::Ipv4Addr::from(0x0a60_0000 + number).to_string();
        let services: Vec<_> =
            (1..20_001).map(|number| service(&number.to_string(), &address_of(number))).collect();
        let addresses: Vec<_> =
            (1..20_001).map(|number| address(&address_of(number), &number.to_string())).collect();
        let began = std::time::Instant::now();
        assert_eq!(found(&services, &addresses), []);
        assert!(
            began.elapsed() < Duration::from_secs(60),
            "pair by pair it takes minutes: {:?}",
            began.elapsed()
        );
    }
}

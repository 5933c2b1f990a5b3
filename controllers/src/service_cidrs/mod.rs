//! The ServiceCIDR controller and the IPAddress repair loop.
//!
//! Reads ServiceCIDRs, IPAddresses and Services. Marks each ServiceCIDR ready, and uses a finalizer
//! to block its deletion while its addresses are in use. `repair.rs` keeps Services and IPAddresses
//! consistent. <https://kubernetes.io/docs/reference/networking/virtual-ips/#ip-address-objects>

mod repair;

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::resources::SERVICE_CIDRS;
use kontiki_client::{Patch, reflector::ObjectKey};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    conditional_write::write_status,
    context::context,
    model::{Condition, ConditionStatus, Meta, condition_type, conditions, objects},
    run::{self, ReconcileResult, ignore_not_found},
};

context!(Context reads service_cidrs, ip_addresses, services);

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const MANAGED_BY_LABEL: &str = "ipaddress.kubernetes.io/managed-by";
const ALLOCATOR: &str = "ipallocator.k8s.io";
/// Requeue delay for a terminating ServiceCIDR whose addresses are in use.
const REQUEUE_DELAY: Duration = Duration::from_secs(5);
/// How long a deleted ServiceCIDR is kept. API servers that have not observed the deletion may
/// still allocate from it.
const DELETION_GRACE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ServiceCidr {
    pub metadata: Meta,
    pub spec: ServiceCidrSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ServiceCidrSpec {
    /// At most one per IP family.
    pub cidrs: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct IpAddress {
    pub metadata: Meta,
    pub spec: IpAddressSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct IpAddressSpec {
    pub parent_ref: ParentReference,
}

/// The object that an address is allocated to.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ParentReference {
    pub group: String,
    pub resource: String,
    pub namespace: String,
    pub name: String,
}

objects!(ServiceCidr, IpAddress);

/// Whether an address is allocatable in a CIDR, which excludes the network address and the IPv4
/// broadcast address.
fn contains(network: &str, address: IpAddr) -> bool {
    let Some((base, prefix_length)) = network.split_once('/') else { return false };
    let (Ok(base), Ok(prefix_length)) = (base.parse::<IpAddr>(), prefix_length.parse::<u32>())
    else {
        return false;
    };
    let bits = |address: IpAddr| match address {
        IpAddr::V4(address) => u128::from(u32::from(address)) << 96,
        IpAddr::V6(address) => u128::from(address),
    };
    let mask = if prefix_length == 0 {
        0
    } else {
        u128::MAX.checked_shl(128 - prefix_length.min(128)).unwrap_or(u128::MAX)
    };
    let host_bits = bits(address) & !mask;
    let is_reserved = host_bits == 0
        || (address.is_ipv4() && host_bits == bits(Ipv4Addr::BROADCAST.into()) & !mask);
    !is_reserved && base.is_ipv4() == address.is_ipv4() && bits(base) & mask == bits(address) & mask
}

/// Whether a ServiceCIDR can be removed: every Service IP in it is also covered by another
/// ServiceCIDR.
fn can_delete(
    cidr: &ServiceCidr,
    others: &[Arc<ServiceCidr>],
    addresses: &[Arc<IpAddress>],
) -> bool {
    let covers = |cidr: &ServiceCidr, address: IpAddr| {
        cidr.spec.cidrs.iter().any(|network| contains(network, address))
    };
    let is_other_active = |other: &&Arc<ServiceCidr>| {
        !other.metadata.is_terminating() && other.metadata.uid != cidr.metadata.uid
    };
    let allocated =
        addresses.iter().filter(|address| address.metadata.label(MANAGED_BY_LABEL) == ALLOCATOR);
    let mut used = allocated.filter_map(|address| address.metadata.name.parse().ok());
    !used.any(|address| {
        covers(cidr, address)
            && !others.iter().filter(is_other_active).any(|other| covers(other, address))
    })
}

/// The remaining grace period, given the time since deletion.
fn remaining_grace_period(elapsed: SignedDuration) -> Option<Duration> {
    let elapsed = Duration::try_from(elapsed).unwrap_or_default();
    DELETION_GRACE_PERIOD.checked_sub(elapsed).filter(|remaining| !remaining.is_zero())
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("service_cidrs");
    run::enqueue_changed(&context.service_cidrs, &queue);
    run::controller(context, &queue, "service_cidrs", cancel, reconcile)
}

/// Starts the loop that repairs IPAddresses.
pub fn start_repair(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let context = Arc::clone(context);
    Box::pin(async move {
        cancel.run_until_cancelled(repair::run(context)).await;
    })
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(cidr) = context.service_cidrs.get("", &key.name) else { return Ok(None) };
    let has_finalizer = cidr.metadata.has_finalizer(FINALIZER);
    let finalizers_patch = |list: Vec<&str>| {
        let meta = &cidr.metadata;
        Patch::Merge(json!({
            "metadata": {
                "uid": meta.uid,
                "resourceVersion": meta.resource_version,
                "finalizers": list,
            },
        }))
    };
    let current_finalizers: Vec<&str> =
        cidr.metadata.finalizers.iter().map(String::as_str).collect();
    let patch = async |list| {
        ignore_not_found(
            context
                .client()
                .patch::<()>(SERVICE_CIDRS, "", &key.name, None, finalizers_patch(list))
                .await,
        )
    };
    let mut ready_conditions = conditions(&cidr.status);
    if let Some(since) = cidr.metadata.deletion_timestamp {
        if !has_finalizer {
            return Ok(None);
        }
        if can_delete(&cidr, &context.service_cidrs.list(), &context.ip_addresses.list()) {
            let elapsed = Timestamp::now().duration_since(since);
            if let Some(remaining) = remaining_grace_period(elapsed) {
                return Ok(Some(remaining));
            }
            patch(current_finalizers.into_iter().filter(|name| *name != FINALIZER).collect())
                .await?;
            return Ok(None);
        }
        let message = "There are still IPAddresses referencing the ServiceCIDR, please remove them \
                     or create a new ServiceCIDR";
        Condition::set(
            &mut ready_conditions,
            condition_type::READY,
            ConditionStatus::False,
            "Terminating",
            message,
            Timestamp::now(),
        );
        let status = json!({ "conditions": ready_conditions });
        write_status(&context, SERVICE_CIDRS, &cidr.metadata, &cidr.status, &status).await?;
        return Ok(Some(REQUEUE_DELAY));
    }
    if !has_finalizer {
        // The update triggers another reconcile.
        patch([current_finalizers, vec![FINALIZER]].concat()).await?;
        return Ok(None);
    }
    Condition::set(
        &mut ready_conditions,
        condition_type::READY,
        ConditionStatus::True,
        "",
        "Kubernetes Service CIDR is ready",
        Timestamp::now(),
    );
    write_status(
        &context,
        SERVICE_CIDRS,
        &cidr.metadata,
        &cidr.status,
        &json!({ "conditions": ready_conditions }),
    )
    .await?;
    Ok(None)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn cidr(uid: &str, networks: &[&str], deleted: bool) -> Arc<ServiceCidr> {
        let mut metadata = json!({ "name": uid, "uid": uid });
        if deleted {
            metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        Arc::new(
            serde_json::from_value(json!({ "metadata": metadata, "spec": { "cidrs": networks } }))
                .unwrap(),
        )
    }

    fn address(name: &str, service: &str) -> Arc<IpAddress> {
        let spec =
            json!({ "parentRef": { "resource": "services", "namespace": "n", "name": service } });
        let metadata =
            json!({ "name": name, "uid": name, "labels": { MANAGED_BY_LABEL: ALLOCATOR } });
        Arc::new(serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap())
    }

    #[test]
    fn cidr_contains_only_addresses_in_its_range() {
        for (network, address, wanted) in [
            ("10.96.0.0/16", "10.96.255.1", true),
            ("10.96.0.0/16", "10.97.0.1", false),
            ("0.0.0.0/0", "1.2.3.4", true),
            ("fd00::/112", "fd00::1", true),
            ("fd00::/112", "fd00::1:0:1", false),
            ("10.96.0.0/16", "fd00::1", false),
            ("x", "10.96.0.1", false),
        ] {
            assert_eq!(contains(network, address.parse().unwrap()), wanted, "{network} {address}");
        }
    }

    #[test]
    fn service_cidr_is_kept_while_it_alone_covers_an_allocated_ip() {
        let terminating = cidr("a", &["10.96.0.0/16"], true);
        let used = [address("10.96.0.1", "s")];
        assert!(!can_delete(&terminating, &[Arc::clone(&terminating)], &used));
        assert!(can_delete(
            &terminating,
            &[Arc::clone(&terminating), cidr("b", &["10.0.0.0/8"], false)],
            &used
        ));
        assert!(
            !can_delete(
                &terminating,
                &[Arc::clone(&terminating), cidr("b", &["10.0.0.0/8"], true)],
                &used
            ),
            "a terminating ServiceCIDR does not count as covering the address"
        );
        assert!(can_delete(
            &terminating,
            &[Arc::clone(&terminating)],
            &[address("10.97.0.1", "s")]
        ));
        let mut gateway = IpAddress::clone(&used[0]);
        gateway.metadata.labels.insert(MANAGED_BY_LABEL.to_owned(), "example.com".to_owned());
        assert!(
            can_delete(&terminating, &[Arc::clone(&terminating)], &[Arc::new(gateway)]),
            "an IPAddress of another allocator does not block deletion"
        );
    }

    #[test]
    fn deleted_service_cidr_is_kept_for_the_grace_period() {
        for (elapsed, wanted) in
            [(-3, Some(10)), (0, Some(10)), (4, Some(6)), (10, None), (60, None)]
        {
            assert_eq!(
                remaining_grace_period(SignedDuration::from_secs(elapsed)),
                wanted.map(Duration::from_secs),
                "{elapsed}"
            );
        }
    }

    #[test]
    fn smaller_cidr_does_not_cover_its_network_or_broadcast_address() {
        let terminating = cidr("a", &["10.96.0.0/16", "fd00::/64"], true);
        let all = [Arc::clone(&terminating), cidr("b", &["10.96.1.0/24", "fd00::1:0/112"], false)];
        for (used, wanted) in [
            ("10.96.1.0", false),
            ("10.96.1.255", false),
            ("10.96.1.254", true),
            ("fd00::1:0", false),
            ("fd00::1:ffff", true),
        ] {
            assert_eq!(can_delete(&terminating, &all, &[address(used, "s")]), wanted, "{used}");
        }
    }
}

//! The status of a Service that gets its addresses from the pool. Pure.

use std::net::IpAddr;

use jiff::Timestamp;
use kontiki_routes::{LOAD_BALANCER_CONDITION, pool::CONDITION};
use serde_json::{Value, json};

use super::{Service, Warning};
use crate::model::{ConditionStatus, truncate_to_seconds};

#[derive(Debug, PartialEq, Eq)]
pub enum PoolOutcome {
    /// The Service is pending while `addresses` is empty.
    Managed { addresses: Vec<IpAddr>, warning: Option<Warning> },
    /// The pool has stopped managing the Service.
    Released,
}

fn deletion(condition_type: &str) -> Value {
    json!({ "type": condition_type, "$patch": "delete" })
}

impl PoolOutcome {
    #[must_use]
    pub fn warning(&self) -> Option<&Warning> {
        match self {
            Self::Managed { warning, .. } => warning.as_ref(),
            Self::Released => None,
        }
    }

    /// Whether the Service has addresses, and no node is on the subnet of one.
    #[must_use]
    pub fn is_unannounced(&self) -> bool {
        matches!(
            self,
            Self::Managed { addresses, warning: Some(Warning::NoNodeOnSubnet(_)) }
                if !addresses.is_empty()
        )
    }

    /// Whether the Service stays on the nodes' addresses, where it was served before the cluster
    /// had a pool, because it has no address of the pool yet.
    #[must_use]
    pub fn keeps_node_addresses(&self, service: &Service) -> bool {
        let has_address = matches!(self, Self::Managed { addresses, .. } if !addresses.is_empty());
        !has_address && service.condition().is_some() && !service.ingress().is_empty()
    }

    /// A strategic merge patch of the status, or `None` if the status is current.
    #[must_use]
    pub fn status_patch(&self, service: &Service, now: Timestamp) -> Option<Value> {
        let addresses = match self {
            Self::Managed { addresses, .. } => addresses.as_slice(),
            Self::Released => &[],
        };
        let mut conditions = Vec::from_iter(self.condition_patch(service, now));
        let mut patch = json!({});
        if !self.keeps_node_addresses(service) {
            conditions.extend(service.condition().map(|_| deletion(LOAD_BALANCER_CONDITION)));
            if conditions.is_empty() && service.status_addresses().eq(addresses.iter().copied()) {
                return None;
            }
            let ingress: Vec<_> = addresses.iter().map(|ip| json!({ "ip": ip })).collect();
            patch["loadBalancer"] = json!({ "ingress": (!ingress.is_empty()).then_some(ingress) });
        } else if conditions.is_empty() {
            return None;
        }
        if !conditions.is_empty() {
            patch["conditions"] = conditions.into();
        }
        Some(patch)
    }

    fn condition_patch(&self, service: &Service, now: Timestamp) -> Option<Value> {
        let Self::Managed { addresses, warning } = self else { return Some(deletion(CONDITION)) };
        let status =
            if addresses.is_empty() { ConditionStatus::False } else { ConditionStatus::True };
        let (reason, message) = match warning {
            Some(warning) => (warning.reason(), warning.to_string()),
            None if addresses.is_empty() => {
                ("Probing", "the nodes check that no other machine has the address".to_owned())
            }
            None => ("Assigned", "served on an address of the pool".to_owned()),
        };
        let current = service.pool_condition().filter(|current| current.status == status);
        if current.is_some_and(|current| current.reason == reason && current.message == message) {
            return None;
        }
        let transition_time = current.and_then(|current| current.last_transition_time);
        Some(json!({
            "type": CONDITION,
            "status": status,
            "reason": reason,
            "message": message,
            "lastTransitionTime": transition_time.unwrap_or_else(|| truncate_to_seconds(now)),
        }))
    }
}

//! Tracks which networking components of a node are failing to apply their desired state. The agent
//! publishes the failures as Node conditions.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::endpoints::Family;

/// A networking component whose failures are tracked independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// The static base rules of one IP family, which every Service depends on.
    BaseRules(Family),
    /// Individual Services that are skipped because the kernel rejects their rules.
    RejectedServices(Family),
    /// The Service rules of one family.
    Services(Family),
    /// The NetworkPolicy rules.
    Policies,
    /// The DNS server's address and sockets.
    DnsServer,
    /// The DNS ConfigMap.
    DnsConfiguration,
    /// The failure detector's sockets.
    Detector,
    /// The resets of connections to dead nodes.
    Resets,
    /// The ingress proxy's process and ports.
    Ingress,
    /// The file that records the owners of the node's ports.
    PortLedger,
    /// The kernel's list of listening sockets.
    ListeningSockets,
    /// The addresses of the load balancer's pool.
    Announcer,
}

/// The error of each component whose last attempt failed. Clones share the state.
#[derive(Clone, Default)]
pub struct Failures(Arc<Mutex<BTreeMap<Component, String>>>);

impl Failures {
    /// Records the result of an attempt and returns the result unchanged.
    pub(crate) fn record<T, E: std::fmt::Display>(
        &self,
        component: Component,
        result: Result<T, E>,
    ) -> Result<T, E> {
        match &result {
            Ok(_) => self.clear(component),
            Err(error) => self.set(component, format!("{error:#}")),
        }
        result
    }

    pub(crate) fn set(&self, component: Component, message: String) {
        self.0.lock().insert(component, message);
    }

    pub(crate) fn clear(&self, component: Component) {
        self.0.lock().remove(&component);
    }

    #[must_use]
    pub fn current(&self) -> BTreeMap<Component, String> {
        self.0.lock().clone()
    }
}

//! Allocates the cluster IPs and node ports for one write of a Service. Retries with different
//! values if a concurrent write claims them first.

use std::{collections::BTreeSet, sync::LazyLock};

use bytes::Bytes;
use jiff::Timestamp;
use kontiki_api::{
    kinds,
    object::meta,
    registry,
    resources::{IP_ADDRESSES, SERVICE_CIDRS, SERVICES},
    status::Status,
};
use kontiki_proto::etcdserverpb as pb;
use serde_json::Value;

use crate::{
    addresses::{self, AllocationError, AllocationInputs, NODE_PORTS_PREFIX, ServiceNetwork},
    service::ApiServer,
    storage::{Guard, Seen, keys, store_failure},
};

/// Maximum retries after allocation conflicts.
const ATTEMPTS: u32 = 32;

/// Allocation state of one Service write, kept across retries.
pub struct Allocation<'a> {
    server: &'a ApiServer,
    is_dry_run: bool,
    random: u64,
    /// UIDs for the IPAddress objects, generated on first use.
    uids: LazyLock<[String; 2]>,
    /// Store keys of the node ports that were allocated at the last conflict.
    ports: BTreeSet<String>,
    attempts: u32,
}

impl<'a> Allocation<'a> {
    pub fn new(server: &'a ApiServer, is_dry_run: bool) -> Self {
        Self {
            server,
            is_dry_run,
            random: rand::random(),
            uids: LazyLock::new(|| std::array::from_fn(|_| uuid::Uuid::new_v4().to_string())),
            ports: BTreeSet::new(),
            attempts: 0,
        }
    }

    /// Sets the IP families of a Service from the cluster's Service networks.
    pub fn complete(&self, service: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        let families: Vec<_> =
            self.server.options.service_networks.iter().map(ServiceNetwork::family).collect();
        let name = meta::name(service).to_owned();
        let completed = kinds::service::complete(service, old, &families);
        completed.map_err(|errors| Status::invalid(SERVICES.group, SERVICES.kind, &name, &errors))
    }

    /// Assigns missing cluster IPs and node ports, and returns the keys that the write claims and
    /// releases. Syncs the cache before rejecting, in case a ServiceCIDR is new.
    pub async fn guard(&self, service: &mut Value, old: Option<&Value>) -> Result<Guard, Status> {
        let requested = service.clone();
        // Fast path: with few keys, the transaction itself checks that they are free.
        if let Ok(guard) = self.choose(service, old, &self.ports)
            && guard.take.len() <= if self.is_dry_run { 0 } else { Guard::UNSEEN_MAX }
        {
            return Ok(guard);
        }
        self.server.storage.catch_up().await?;
        let (ports, seen) = self.allocated_ports().await?;
        *service = requested;
        let guard = self.choose(service, old, &ports)?;
        let taken = guard.take.iter().filter(|claim| ports.contains(&claim.key));
        let refusals: Vec<AllocationError> =
            taken.filter_map(|claim| claim.refusal.clone()).collect();
        if refusals.is_empty() {
            Ok(Guard { seen: Some(seen), ..guard })
        } else {
            Err(to_status(meta::name(service), refusals))
        }
    }

    /// Picks the Service's missing cluster IPs and node ports. `ports` holds the store keys of the
    /// node ports known to be allocated.
    fn choose(
        &self,
        service: &mut Value,
        old: Option<&Value>,
        ports: &BTreeSet<String>,
    ) -> Result<Guard, Status> {
        let known = registry::of(&IP_ADDRESSES)
            .and_then(|resource| self.server.storage.caches.of(resource));
        let taken = |key: &str| {
            ports.contains(key) || known.as_ref().is_some_and(|cache| cache.get(key).is_some())
        };
        let cidrs = registry::of(&SERVICE_CIDRS)
            .and_then(|resource| self.server.storage.caches.of(resource));
        let cidrs = cidrs.map(|cache| cache.snapshot()).unwrap_or_default();
        let (added, closed) =
            addresses::declared(cidrs.values().map(|object| object.encoded.value()));
        let choice = AllocationInputs {
            networks: self.server.options.service_networks,
            node_ports: self.server.options.settings.node_ports,
            added: &added,
            closed: &closed,
            random: self.random,
            taken: &taken,
            uids: &self.uids,
            now: Timestamp::now(),
        };
        let name = meta::name(service).to_owned();
        addresses::allocate(service, old, &choice)
            .map_err(|refusal| to_status(&name, vec![refusal]))
    }

    /// Prepares a retry after another write claimed a key first.
    ///
    /// # Errors
    /// An explicitly requested IP or port is already allocated, or the retries are exhausted.
    pub async fn on_conflict(
        &mut self,
        name: &str,
        refusals: Vec<AllocationError>,
    ) -> Result<(), Status> {
        if !refusals.is_empty() {
            return Err(to_status(name, refusals));
        }
        self.attempts += 1;
        if self.attempts > ATTEMPTS {
            return Err(Status::internal_error(format!(
                "failed to allocate a serviceIP for Service {name:?}: range is full"
            )));
        }
        self.random = rand::random();
        (self.ports, _) = self.allocated_ports().await?;
        Ok(())
    }

    /// Reads the keys of all allocated node ports from the store.
    async fn allocated_ports(&self) -> Result<(BTreeSet<String>, Seen), Status> {
        let request = pb::RangeRequest {
            key: Bytes::from_static(NODE_PORTS_PREFIX.as_bytes()),
            range_end: keys::range_end(NODE_PORTS_PREFIX),
            keys_only: true,
            ..pb::RangeRequest::default()
        };
        let found =
            self.server.storage.kv.range(request).await.map_err(|error| store_failure(&error))?;
        let seen = Seen {
            prefix: NODE_PORTS_PREFIX,
            revision: found.header.map_or(0, |header| header.revision),
        };
        Ok((
            found.kvs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect(),
            seen,
        ))
    }
}

/// Converts allocation failures to a 422, or to a 500 if any of them is an internal error.
fn to_status(name: &str, refusals: Vec<AllocationError>) -> Status {
    let mut errors = Vec::new();
    for refusal in refusals {
        match refusal {
            AllocationError::Internal(why) => return Status::internal_error(why),
            AllocationError::Field(error) => errors.push(error),
        }
    }
    Status::invalid(SERVICES.group, SERVICES.kind, name, &errors)
}

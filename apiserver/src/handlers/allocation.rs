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
    storage::{KeyClaims, RangeRead, keys, store_failure},
};

/// Maximum retries after allocation conflicts.
const ATTEMPTS_MAX: u32 = 32;

/// Allocation state of one Service write, kept across retries.
pub struct Allocation<'a> {
    server: &'a ApiServer,
    is_dry_run: bool,
    random: u64,
    /// UIDs for the IPAddress objects, generated on first use.
    uids: LazyLock<[String; 2]>,
    /// Store keys of the node ports that were allocated at the last conflict.
    allocated_port_keys: BTreeSet<String>,
    attempts: u32,
}

impl<'a> Allocation<'a> {
    pub fn new(server: &'a ApiServer, is_dry_run: bool) -> Self {
        Self {
            server,
            is_dry_run,
            random: rand::random(),
            uids: LazyLock::new(|| std::array::from_fn(|_| uuid::Uuid::new_v4().to_string())),
            allocated_port_keys: BTreeSet::new(),
            attempts: 0,
        }
    }

    /// Sets the IP families of a Service from the cluster's Service networks.
    pub fn set_ip_families(&self, service: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        let families: Vec<_> =
            self.server.options.service_networks.iter().map(ServiceNetwork::family).collect();
        let name = meta::name(service).to_owned();
        let completed = kinds::service::complete_ip_families(service, old, &families);
        completed.map_err(|errors| Status::invalid(SERVICES.group, SERVICES.kind, &name, &errors))
    }

    /// Assigns missing cluster IPs and node ports, and returns the keys that the write claims and
    /// releases. Syncs the cache before rejecting, in case a ServiceCIDR is new.
    pub async fn allocate(
        &self,
        service: &mut Value,
        old: Option<&Value>,
    ) -> Result<KeyClaims, Status> {
        let requested = service.clone();
        // Fast path: with few keys, the transaction itself checks that they are free.
        if let Ok(key_claims) = self.choose(service, old, &self.allocated_port_keys)
            && key_claims.acquire.len()
                <= if self.is_dry_run { 0 } else { KeyClaims::UNCHECKED_CLAIMS_MAX }
        {
            return Ok(key_claims);
        }
        self.server.storage.catch_up().await?;
        let (ports, range_read) = self.allocated_ports().await?;
        *service = requested;
        let key_claims = self.choose(service, old, &ports)?;
        let conflicts = key_claims.acquire.iter().filter(|claim| ports.contains(&claim.key));
        let errors: Vec<AllocationError> =
            conflicts.filter_map(|claim| claim.conflict_error.clone()).collect();
        if errors.is_empty() {
            Ok(KeyClaims { range_read: Some(range_read), ..key_claims })
        } else {
            Err(to_status(meta::name(service), errors))
        }
    }

    /// Picks the Service's missing cluster IPs and node ports. `ports` holds the store keys of the
    /// node ports known to be allocated.
    fn choose(
        &self,
        service: &mut Value,
        old: Option<&Value>,
        ports: &BTreeSet<String>,
    ) -> Result<KeyClaims, Status> {
        let ip_addresses = registry::find_by_key(&IP_ADDRESSES)
            .and_then(|resource| self.server.storage.caches.get(resource));
        let is_allocated = |key: &str| {
            ports.contains(key)
                || ip_addresses.as_ref().is_some_and(|cache| cache.get(key).is_some())
        };
        let cidrs = registry::find_by_key(&SERVICE_CIDRS)
            .and_then(|resource| self.server.storage.caches.get(resource));
        let cidrs = cidrs.map(|cache| cache.snapshot()).unwrap_or_default();
        let ranges =
            addresses::CidrRanges::new(cidrs.values().map(|object| object.encoded.value()));
        let inputs = AllocationInputs {
            networks: self.server.options.service_networks,
            node_ports: self.server.options.settings.node_ports,
            ready_ranges: &ranges.ready,
            terminating_ranges: &ranges.terminating,
            random: self.random,
            is_allocated: &is_allocated,
            uids: &self.uids,
            now: Timestamp::now(),
        };
        let name = meta::name(service).to_owned();
        addresses::allocate(service, old, &inputs).map_err(|error| to_status(&name, vec![error]))
    }

    /// Prepares a retry after another write claimed a key first.
    ///
    /// # Errors
    /// An explicitly requested IP or port is already allocated, or the retries are exhausted.
    pub async fn on_conflict(
        &mut self,
        name: &str,
        errors: Vec<AllocationError>,
    ) -> Result<(), Status> {
        if !errors.is_empty() {
            return Err(to_status(name, errors));
        }
        self.attempts += 1;
        if self.attempts > ATTEMPTS_MAX {
            return Err(Status::internal_error(format!(
                "failed to allocate a serviceIP for Service {name:?}: range is full"
            )));
        }
        self.random = rand::random();
        (self.allocated_port_keys, _) = self.allocated_ports().await?;
        Ok(())
    }

    /// Reads the keys of all allocated node ports from the store.
    async fn allocated_ports(&self) -> Result<(BTreeSet<String>, RangeRead), Status> {
        let request = pb::RangeRequest {
            key: Bytes::from_static(NODE_PORTS_PREFIX.as_bytes()),
            range_end: keys::range_end(NODE_PORTS_PREFIX),
            keys_only: true,
            ..pb::RangeRequest::default()
        };
        let response =
            self.server.storage.kv.range(request).await.map_err(|error| store_failure(&error))?;
        let range_read = RangeRead {
            prefix: NODE_PORTS_PREFIX,
            revision: response.header.map_or(0, |header| header.revision),
        };
        Ok((
            response
                .kvs
                .iter()
                .map(|key_value| String::from_utf8_lossy(&key_value.key).into_owned())
                .collect(),
            range_read,
        ))
    }
}

/// Converts allocation failures to a 422, or to a 500 if any of them is an internal error.
fn to_status(name: &str, failures: Vec<AllocationError>) -> Status {
    let mut errors = Vec::new();
    for failure in failures {
        match failure {
            AllocationError::Internal(message) => return Status::internal_error(message),
            AllocationError::Field(error) => errors.push(error),
        }
    }
    Status::invalid(SERVICES.group, SERVICES.kind, name, &errors)
}

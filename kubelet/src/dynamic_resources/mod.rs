//! Dynamic resource allocation (DRA): the devices that pods claim.
//!
//! Prepares the ResourceClaims that the scheduler allocated, through drivers that register as
//! kubelet plugins, and returns the CDI device names for the runtime. [`checkpoint`] holds the
//! state on disk, and [`driver`] calls the drivers. Invariant: a claim is unprepared before the
//! last pod that uses it is reported to the API as terminated.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

mod checkpoint;
mod driver;
mod health;
mod resource_claim;
pub mod slices;
mod status;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use kontiki_api::resources::RESOURCE_CLAIMS;
use kontiki_backoff::Exponential;
use kontiki_client::Client;
use kontiki_proto::{dra::v1::Claim as ClaimName, pluginregistration::PluginInfo};
use parking_lot::Mutex;

use tokio_util::sync::CancellationToken;

use self::{
    checkpoint::{Device, PreparedClaim},
    driver::Driver,
    health::Health,
    resource_claim::ResourceClaim,
};
use crate::{
    Options, disk, key_locks::KeyLocks, lasting_failures, plugins::PluginHandler, pods::model,
};

/// Backoff for unpreparing a claim.
const UNPREPARE_BACKOFF: Exponential =
    Exponential::new(Duration::from_millis(500), Duration::from_secs(10));

/// The node's DRA drivers and prepared claims.
pub struct Claims {
    client: Client,
    node: String,
    directory: PathBuf,
    /// Registered instances by driver name. During a rolling update a driver has two instances, and
    /// the newer one is used.
    drivers: Mutex<BTreeMap<String, Vec<Driver>>>,
    /// Prepared claims by claim UID.
    prepared: Mutex<BTreeMap<String, PreparedClaim>>,
    health: Health,
    /// Serializes operations per claim: a terminating pod and a starting pod may share one.
    locks: KeyLocks,
    /// Cancelled on kubelet shutdown.
    cancel: CancellationToken,
}

impl Claims {
    /// Starts with no drivers and restores the prepared claims from the checkpoint.
    pub fn new(options: &Options, cancel: &CancellationToken) -> Arc<Self> {
        let prepared = checkpoint::read(&options.root).unwrap_or_else(|error| {
            tracing::error!(
                %error,
                "cannot read the prepared ResourceClaims; they will be prepared again",
            );
            BTreeMap::new()
        });
        Arc::new(Self {
            client: options.client.clone(),
            node: options.node_name.clone(),
            directory: options.root.clone(),
            drivers: Mutex::default(),
            prepared: Mutex::new(prepared),
            health: Health::default(),
            locks: KeyLocks::default(),
            cancel: cancel.clone(),
        })
    }

    /// Prepares a pod's claims. Idempotent.
    pub async fn prepare(&self, pod: &Pod) -> Result<()> {
        let names = claim_names(pod)?;
        // Lock in sorted order to avoid deadlocks between pods.
        let claim_set: BTreeSet<&String> = names.values().chain(extended_claim(pod)).collect();
        if claim_set.iter().all(|name| self.is_prepared_for(pod, name)) {
            return Ok(());
        }
        let namespace = model::namespace(pod);
        let mut guards = Vec::new();
        for name in &claim_set {
            guards.push(self.locks.lock(&format!("{namespace}/{name}")).await);
        }
        let mut by_driver: BTreeMap<String, Vec<ClaimName>> = BTreeMap::new();
        for name in claim_set.into_iter().filter(|name| !self.is_prepared_for(pod, name)) {
            let claim = self.add_consumer(pod, name).await?;
            for driver in self.pending_drivers(&claim.uid) {
                by_driver.entry(driver).or_default().push(claim.clone());
            }
        }
        for (driver, claims) in by_driver {
            let mut prepared = self.driver(&driver)?.prepare(&claims).await?;
            for claim in claims {
                let devices = prepared.remove(&claim.uid);
                let devices =
                    devices.unwrap_or_else(|| Err(anyhow!("the driver returned no result for it")));
                let devices = devices.with_context(|| {
                    format!("NodePrepareResources failed for ResourceClaim {}", claim.name)
                })?;
                if let Some(entry) = self.prepared.lock().get_mut(&claim.uid) {
                    entry.needs_prepare.remove(&driver);
                    entry.drivers.insert(driver.clone(), Some(devices));
                }
            }
            self.write_checkpoint();
        }
        Ok(())
    }

    /// Whether a claim is prepared for a pod.
    fn is_prepared_for(&self, pod: &Pod, name: &str) -> bool {
        let is_match = |claim: &PreparedClaim| {
            claim.has_name(model::namespace(pod), name) && claim.pods.contains(model::uid(pod))
        };
        self.prepared
            .lock()
            .values()
            .any(|claim| is_match(claim) && claim.pending_drivers().next().is_none())
    }

    /// The drivers that have not prepared a claim yet.
    fn pending_drivers(&self, uid: &str) -> Vec<String> {
        self.prepared
            .lock()
            .get(uid)
            .into_iter()
            .flat_map(PreparedClaim::pending_drivers)
            .cloned()
            .collect()
    }

    /// Checks that the pod may use the claim, and records the pod as a consumer of the claim in the
    /// checkpoint.
    async fn add_consumer(&self, pod: &Pod, name: &str) -> Result<ClaimName> {
        let namespace = model::namespace(pod);
        let fetched: Result<ResourceClaim, _> =
            self.client.get(RESOURCE_CLAIMS, namespace, name).await;
        let claim = fetched.with_context(|| format!("fetch ResourceClaim {namespace}/{name}"))?;
        let uid = claim.metadata.uid.clone();
        let drivers = claim.drivers_for(pod)?;
        // Fail before checkpointing, so that a driver that was never called does not have to
        // unprepare the claim.
        drivers.iter().try_for_each(|driver| self.driver(driver).map(drop))?;
        {
            let mut prepared = self.prepared.lock();
            if let Some((old, _)) = prepared
                .iter()
                .find(|(other, entry)| **other != uid && entry.has_name(namespace, name))
            {
                // Containers may still be using the old claim.
                let message = format!(
                    "old ResourceClaim with same name {name} and different UID {old} still exists"
                );
                bail!("{message} (previous pod force-deleted?!)");
            }
            let entry =
                prepared.entry(uid.clone()).or_insert_with(|| PreparedClaim::new(namespace, name));
            entry.pods.insert(model::uid(pod).to_owned());
            for driver in drivers {
                entry.drivers.entry(driver).or_default();
            }
        }
        self.write_checkpoint();
        Ok(ClaimName { namespace: namespace.to_owned(), uid, name: name.to_owned() })
    }

    /// The CDI device IDs for a container's claims.
    pub fn cdi_devices(&self, pod: &Pod, spec: &ContainerSpec) -> Result<Vec<String>> {
        let claim_requests = claim_requests(pod, spec)?;
        if claim_requests.is_empty() {
            return Ok(Vec::new());
        }
        let prepared = self.prepared.lock();
        let mut cdi_ids = BTreeSet::new();
        for (name, request) in claim_requests {
            let claim =
                prepared.values().find(|claim| claim.has_name(model::namespace(pod), &name));
            let devices =
                claim.into_iter().flat_map(|claim| claim.drivers.values().flatten().flatten());
            let selected = devices
                .filter(|device| request.as_ref().is_none_or(|request| device.is_for(request)));
            cdi_ids.extend(selected.flat_map(|device| device.cdi.iter().cloned()));
        }
        Ok(cdi_ids.into_iter().collect())
    }

    /// Whether a pod has prepared claims.
    pub fn has_prepared(&self, uid: &str) -> bool {
        self.prepared.lock().values().any(|claim| claim.pods.contains(uid))
    }

    /// Unprepares a pod's claims that no other pod uses. Retries indefinitely.
    pub async fn release(&self, uid: &str) {
        let mut backoff = UNPREPARE_BACKOFF.start();
        while let Err(error) = self.try_release(|pod| pod != uid).await {
            tracing::warn!(
                pod_uid = uid,
                error = format!("{error:#}"),
                "cannot unprepare a ResourceClaim; retrying"
            );
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Releases the claims of pods for which `is_kept` is false.
    pub async fn retain_pods(&self, is_kept: impl Fn(&str) -> bool) {
        if let Err(error) = self.try_release(is_kept).await {
            tracing::warn!(error = format!("{error:#}"), "cannot unprepare a ResourceClaim");
        }
    }

    async fn try_release(&self, is_kept: impl Fn(&str) -> bool) -> Result<()> {
        let needs_release = |claim: &PreparedClaim| {
            claim.pods.is_empty() || !claim.pods.iter().all(|pod| is_kept(pod))
        };
        let claims: Vec<ClaimName> = {
            let prepared = self.prepared.lock();
            let name = |(uid, claim): (&String, &PreparedClaim)| ClaimName {
                namespace: claim.namespace.clone(),
                uid: uid.clone(),
                name: claim.name.clone(),
            };
            prepared.iter().filter(|(_, claim)| needs_release(claim)).map(name).collect()
        };
        let releases = claims.iter().map(|claim| self.unprepare(claim, &is_kept));
        // Run concurrently, so that an unresponsive driver does not block the others.
        futures::future::join_all(releases).await.into_iter().collect()
    }

    async fn unprepare(&self, claim: &ClaimName, is_kept: impl Fn(&str) -> bool) -> Result<()> {
        let _guard = self.locks.lock(&format!("{}/{}", claim.namespace, claim.name)).await;
        let drivers: Vec<String> = {
            let mut prepared = self.prepared.lock();
            let Some(entry) = prepared.get_mut(&claim.uid) else { return Ok(()) };
            if entry.pods.iter().any(|pod| is_kept(pod)) {
                entry.pods.retain(|pod| is_kept(pod));
                Vec::new()
            } else {
                // The last pod stays in the checkpoint until the drivers have unprepared the claim.
                entry.drivers.keys().cloned().collect()
            }
        };
        for driver in &drivers {
            self.driver(driver)?.unprepare(claim).await?;
        }
        if !drivers.is_empty() {
            self.prepared.lock().remove(&claim.uid);
        }
        self.write_checkpoint();
        Ok(())
    }

    fn driver(&self, name: &str) -> Result<Driver> {
        let newest = self.drivers.lock().get(name).and_then(|drivers| drivers.last().cloned());
        newest.with_context(|| format!("DRA driver {name} is not registered"))
    }

    fn write_checkpoint(&self) {
        let saved = disk::save_snapshot(&self.prepared, |prepared| {
            checkpoint::write(&self.directory, prepared)
        });
        lasting_failures::ASSIGNMENTS.record("ResourceClaims", &saved);
        if let Err(error) = saved {
            tracing::error!(%error, "cannot save the prepared ResourceClaims");
        }
    }
}

/// Maps the claim names in the pod's spec to ResourceClaim names. A template may yield no
/// ResourceClaim.
fn claim_names(pod: &Pod) -> Result<BTreeMap<String, String>> {
    let claims =
        pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
    let generated = pod
        .status
        .as_ref()
        .and_then(|status| status.resource_claim_statuses.as_deref())
        .unwrap_or_default();
    let mut names = BTreeMap::new();
    for claim in claims {
        let name = match &claim.resource_claim_name {
            Some(name) => Some(name.clone()),
            None => {
                let generated = generated.iter().find(|generated| generated.name == claim.name);
                let generated = generated.with_context(|| {
                    format!("pod \"{}\": ResourceClaim not created yet", model::describe(pod))
                })?;
                generated.resource_claim_name.clone()
            }
        };
        names.extend(name.map(|name| (claim.name.clone(), name)));
    }
    Ok(names)
}

/// The name of the claim that the scheduler created for a pod's extended resources.
fn extended_claim(pod: &Pod) -> Option<&String> {
    let status = pod.status.as_ref()?.extended_resource_claim_status.as_ref()?;
    Some(&status.resource_claim_name)
}

/// The claims that a container uses, as claim name and request name. `None` selects all requests.
fn claim_requests(pod: &Pod, spec: &ContainerSpec) -> Result<Vec<(String, Option<String>)>> {
    let references = spec
        .resources
        .as_ref()
        .and_then(|resources| resources.claims.as_deref())
        .unwrap_or_default();
    let mut claim_requests = Vec::new();
    if !references.is_empty() {
        let names = claim_names(pod)?;
        claim_requests.extend(references.iter().filter_map(|reference| {
            Some((names.get(&reference.name)?.clone(), reference.request.clone()))
        }));
    }
    if let Some(name) = extended_claim(pod) {
        let mappings = model::extended_requests(pod, &spec.name);
        claim_requests
            .extend(mappings.map(|mapping| (name.clone(), Some(mapping.request_name.clone()))));
    }
    Ok(claim_requests)
}

/// Removes the driver at `endpoint` from the list and cancels its health stream.
fn remove_driver(drivers: &mut Vec<Driver>, endpoint: &Path) {
    drivers.retain(|driver| {
        let stays = driver.endpoint != endpoint;
        if !stays {
            driver.deregistered.cancel();
        }
        stays
    });
}

#[async_trait]
impl PluginHandler for Claims {
    fn plugin_type(&self) -> &'static str {
        "DRAPlugin"
    }

    async fn register(self: Arc<Self>, endpoint: &Path, info: &PluginInfo) -> anyhow::Result<()> {
        let driver = Driver::new(endpoint, &info.supported_versions)?;
        let listen = driver
            .deregistered
            .clone()
            .run_until_cancelled_owned(Arc::clone(&self).watch_health(driver.clone()));
        tokio::spawn(self.cancel.clone().run_until_cancelled_owned(listen));
        let mut drivers = self.drivers.lock();
        let entry = drivers.entry(info.name.clone()).or_default();
        remove_driver(entry, endpoint);
        entry.push(driver);
        Ok(())
    }

    async fn deregister(self: Arc<Self>, endpoint: &Path, name: &str) {
        if let Some(drivers) = self.drivers.lock().get_mut(name) {
            remove_driver(drivers, endpoint);
        }
        self.health.remove_reports(endpoint);
        let name = name.to_owned();
        tokio::spawn(async move {
            tokio::select! {
                () = self.remove_slices(Some(&name)) => {}
                () = self.cancel.cancelled() => {}
            }
        });
    }
}

//! Reports claimed devices in the pod's status and in the PodResources API.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use kontiki_proto::podresources::{CdiDevice, ClaimResource, DynamicResource};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    Claims,
    checkpoint::{Device, PreparedClaim},
    claim_names, claim_requests,
    health::DeviceStatus,
};
use crate::pods::model;

/// A device in a container's `allocatedResourcesStatus`.
#[derive(Serialize)]
struct ResourceHealth {
    #[serde(rename = "resourceID")]
    resource_id: String,
    health: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
}

impl Claims {
    /// Adds the health of claimed devices to the container statuses of a pod.
    pub fn add_health_to_status(&self, pod: &Pod, status: &mut Value) {
        let Ok(names) = claim_names(pod) else { return };
        let prepared = self.prepared.lock();
        for container in status["containerStatuses"].as_array_mut().into_iter().flatten() {
            let spec = model::container(pod, container["name"].as_str().unwrap_or_default());
            let claims = spec
                .as_ref()
                .and_then(|spec| spec.resources.as_ref()?.claims.as_deref())
                .unwrap_or_default();
            for reference in claims {
                let claim = names
                    .get(&reference.name)
                    .and_then(|name| find_claim(prepared.values(), pod, name));
                let request = reference.request.as_deref();
                let devices = claim.into_iter().flat_map(PreparedClaim::devices);
                let selected = devices
                    .filter(|(_, device)| request.is_none_or(|request| device.is_for(request)));
                let mut resources: Vec<ResourceHealth> = Vec::new();
                for reported in
                    selected.map(|(driver, device)| self.resource_health(driver, device))
                {
                    // Several devices may share a CDI ID.
                    if !resources.iter().any(|entry| entry.resource_id == reported.resource_id) {
                        resources.push(reported);
                    }
                }
                if resources.is_empty() {
                    continue;
                }
                let name = request.map_or_else(
                    || reference.name.clone(),
                    |request| format!("{}/{request}", reference.name),
                );
                let reported = json!({ "name": format!("claim:{name}"), "resources": resources });
                match container["allocatedResourcesStatus"].as_array_mut() {
                    Some(others) => others.push(reported),
                    None => container["allocatedResourcesStatus"] = json!([reported]),
                }
            }
        }
    }

    fn resource_health(&self, driver: &str, device: &Device) -> ResourceHealth {
        let endpoints: Vec<PathBuf> = self
            .drivers
            .lock()
            .get(driver)
            .into_iter()
            .flatten()
            .map(|driver| driver.endpoint.clone())
            .collect();
        let DeviceStatus { health, message } =
            self.health.device_status(&endpoints, &device.pool, &device.name, Instant::now());
        let id = device
            .cdi
            .first()
            .cloned()
            .unwrap_or_else(|| format!("{driver}/{}/{}", device.pool, device.name));
        ResourceHealth { resource_id: id, health, message }
    }

    /// Claims that a container uses, with all their devices.
    pub fn allocated_to(&self, pod: &Pod, spec: &ContainerSpec) -> Vec<DynamicResource> {
        let prepared = self.prepared.lock();
        let mut names: Vec<String> = claim_requests(pod, spec)
            .unwrap_or_default()
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        names.sort();
        names.dedup();
        let device = |(driver, device): (&String, &Device)| ClaimResource {
            cdi_devices: device.cdi.iter().map(|name| CdiDevice { name: name.clone() }).collect(),
            driver_name: driver.clone(),
            pool_name: device.pool.clone(),
            device_name: device.name.clone(),
            share_id: device.share.clone(),
        };
        let claims = names.iter().filter_map(|name| find_claim(prepared.values(), pod, name));
        let claim = |claim: &PreparedClaim| DynamicResource {
            claim_name: claim.name.clone(),
            claim_namespace: claim.namespace.clone(),
            claim_resources: claim.devices().map(device).collect(),
        };
        claims.map(claim).collect()
    }
}

fn find_claim<'a>(
    mut claims: impl Iterator<Item = &'a PreparedClaim>,
    pod: &Pod,
    name: &str,
) -> Option<&'a PreparedClaim> {
    claims.find(|claim| claim.has_name(model::namespace(pod), name))
}

//! The fields of a ResourceClaim that the kubelet reads.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use k8s_openapi::api::core::v1::Pod;
use kontiki_api::object::Identity;
use serde::Deserialize;

use crate::pods::model;

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ResourceClaim {
    pub metadata: Identity,
    status: Option<Status>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    allocation: Option<Allocation>,
    reserved_for: Option<Vec<Consumer>>,
}

#[derive(Deserialize)]
struct Consumer {
    uid: Option<String>,
}

#[derive(Deserialize)]
struct Allocation {
    devices: Option<DeviceAllocation>,
}

#[derive(Deserialize)]
struct DeviceAllocation {
    results: Option<Vec<DeviceResult>>,
}

#[derive(Deserialize)]
struct DeviceResult {
    driver: Option<String>,
}

impl ResourceClaim {
    /// The drivers of the claim's devices. Fails if the claim is not allocated or not reserved for
    /// the pod.
    pub fn drivers_for(&self, pod: &Pod) -> Result<BTreeSet<String>> {
        let name = &self.metadata.name;
        let Some(Status { allocation: Some(allocation), reserved_for }) = &self.status else {
            bail!("ResourceClaim {name} is not allocated");
        };
        let mut consumers = reserved_for.iter().flatten();
        if !consumers.any(|consumer| consumer.uid.as_deref() == Some(model::uid(pod))) {
            bail!("pod {} is not allowed to use ResourceClaim {name}", model::describe(pod));
        }
        let results =
            allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
        Ok(results.filter_map(|result| result.driver.clone()).collect())
    }
}

//! The checkpoint of device allocations on disk.

use std::{collections::BTreeMap, io, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_proto::deviceplugin::ContainerAllocateResponse;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::inventory::{Allocation, Inventory};
use crate::disk;

const FILE: &str = "allocations.json";

#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    /// Names of resources that plugins have advertised, so that requests for them still require a
    /// plugin after a restart.
    resources: Vec<String>,
    #[serde(rename = "held")]
    allocations: Vec<AllocationRecord>,
}

#[derive(Serialize, Deserialize)]
struct AllocationRecord {
    pod: String,
    container: String,
    resource: String,
    devices: Vec<String>,
    /// The plugin's `Allocate` response, as base64-encoded protobuf.
    #[serde(rename = "needs")]
    allocate_response: String,
}

/// Reads the checkpoint. Returns an empty inventory if there is none.
pub fn read(directory: &Path) -> io::Result<Inventory> {
    let Checkpoint { resources, allocations: allocated } =
        disk::read(&directory.join(FILE))?.unwrap_or_default();
    let allocated = allocated.into_iter().map(|record| {
        let allocate_response =
            BASE64_STANDARD.decode(record.allocate_response).map_err(io::Error::other)?;
        let allocate_response = ContainerAllocateResponse::decode(allocate_response.as_slice())
            .map_err(io::Error::other)?;
        let AllocationRecord { pod, container, resource, devices, .. } = record;
        Ok(Allocation {
            pod,
            container,
            resource,
            devices: devices.into_iter().collect(),
            allocate_response,
        })
    });
    let resources: BTreeMap<_, _> = resources.into_iter().map(|name| (name, Vec::new())).collect();
    Ok(Inventory { resources, allocations: allocated.collect::<io::Result<_>>()? })
}

/// Writes the checkpoint atomically.
pub fn write(directory: &Path, inventory: &Inventory) -> io::Result<()> {
    let record = |allocated: &Allocation| AllocationRecord {
        pod: allocated.pod.clone(),
        container: allocated.container.clone(),
        resource: allocated.resource.clone(),
        devices: allocated.devices.iter().cloned().collect(),
        allocate_response: BASE64_STANDARD.encode(allocated.allocate_response.encode_to_vec()),
    };
    let allocated = inventory.allocations.iter().map(record).collect();
    disk::replace(
        &directory.join(FILE),
        &Checkpoint {
            resources: inventory.resources.keys().cloned().collect(),
            allocations: allocated,
        },
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn checkpoint_round_trips_allocations() {
        let directory = tempfile::tempdir().unwrap();
        assert!(read(directory.path()).unwrap().allocations.is_empty());
        let allocate_response = ContainerAllocateResponse {
            envs: [("A".to_owned(), "1".to_owned())].into(),
            ..Default::default()
        };
        let pod = "1".to_owned();
        let container = "main".to_owned();
        let resource = "example.com/gpu".to_owned();
        let allocation = Allocation {
            pod,
            container,
            resource: resource.clone(),
            devices: ["a".to_owned()].into(),
            allocate_response,
        };
        let inventory =
            Inventory { resources: [(resource, Vec::new())].into(), allocations: vec![allocation] };
        write(directory.path(), &inventory).unwrap();
        let found = read(directory.path()).unwrap();
        assert_eq!(
            (found.allocations, found.resources),
            (inventory.allocations, inventory.resources)
        );
        std::fs::write(directory.path().join(FILE), "{").unwrap();
        assert!(read(directory.path()).is_err());
    }
}

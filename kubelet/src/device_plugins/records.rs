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
struct Records {
    /// Names of resources that plugins have advertised, so that requests for them still require a
    /// plugin after a restart.
    resources: Vec<String>,
    held: Vec<Record>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    pod: String,
    container: String,
    resource: String,
    devices: Vec<String>,
    /// The plugin's `Allocate` response, as base64-encoded protobuf.
    needs: String,
}

/// Reads the checkpoint. Returns an empty inventory if there is none.
pub fn read(directory: &Path) -> io::Result<Inventory> {
    let Records { resources, held } = disk::read(&directory.join(FILE))?.unwrap_or_default();
    let held = held.into_iter().map(|record| {
        let needs = BASE64_STANDARD.decode(record.needs).map_err(io::Error::other)?;
        let needs =
            ContainerAllocateResponse::decode(needs.as_slice()).map_err(io::Error::other)?;
        let Record { pod, container, resource, devices, .. } = record;
        Ok(Allocation { pod, container, resource, devices: devices.into_iter().collect(), needs })
    });
    let resources: BTreeMap<_, _> = resources.into_iter().map(|name| (name, Vec::new())).collect();
    Ok(Inventory { resources, held: held.collect::<io::Result<_>>()? })
}

/// Writes the checkpoint atomically.
pub fn write(directory: &Path, inventory: &Inventory) -> io::Result<()> {
    let record = |held: &Allocation| Record {
        pod: held.pod.clone(),
        container: held.container.clone(),
        resource: held.resource.clone(),
        devices: held.devices.iter().cloned().collect(),
        needs: BASE64_STANDARD.encode(held.needs.encode_to_vec()),
    };
    let held = inventory.held.iter().map(record).collect();
    disk::replace(
        &directory.join(FILE),
        &Records { resources: inventory.resources.keys().cloned().collect(), held },
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn checkpoint_round_trips_allocations() {
        let directory = tempfile::tempdir().unwrap();
        assert!(read(directory.path()).unwrap().held.is_empty());
        let needs = ContainerAllocateResponse {
            envs: [("A".to_owned(), "1".to_owned())].into(),
            ..Default::default()
        };
        let pod = "1".to_owned();
        let container = "main".to_owned();
        let resource = "example.com/gpu".to_owned();
        let held = Allocation {
            pod,
            container,
            resource: resource.clone(),
            devices: ["a".to_owned()].into(),
            needs,
        };
        let inventory = Inventory { resources: [(resource, Vec::new())].into(), held: vec![held] };
        write(directory.path(), &inventory).unwrap();
        let found = read(directory.path()).unwrap();
        assert_eq!((found.held, found.resources), (inventory.held, inventory.resources));
        std::fs::write(directory.path().join(FILE), "{").unwrap();
        assert!(read(directory.path()).is_err());
    }
}

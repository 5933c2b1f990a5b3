//! On-disk checkpoint of the prepared ResourceClaims and the pods that use them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use serde::{Deserialize, Serialize};

use crate::disk;

const FILE: &str = "dra_manager_state";

/// A claim that is prepared or being prepared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedClaim {
    pub namespace: String,
    pub name: String,
    /// UIDs of the pods that use the claim.
    pub pods: BTreeSet<String>,
    /// Devices by driver. `None` until the driver has prepared the claim.
    pub drivers: BTreeMap<String, Option<Vec<Device>>>,
    /// Drivers that must prepare the claim again, because a node reboot may have discarded their
    /// state.
    #[serde(skip)]
    pub needs_prepare: BTreeSet<String>,
}

/// A prepared device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Device {
    /// The requests that the device satisfies. Empty means all.
    pub requests: Vec<String>,
    /// CDI device IDs.
    pub cdi: Vec<String>,
    pub pool: String,
    /// The device's name within the pool.
    pub name: String,
    /// The share ID, if the device is shared.
    pub share: Option<String>,
}

impl PreparedClaim {
    /// A claim with no pods yet.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned(), ..Self::default() }
    }

    pub fn has_name(&self, namespace: &str, name: &str) -> bool {
        (self.namespace.as_str(), self.name.as_str()) == (namespace, name)
    }

    /// The drivers that have not prepared the claim yet.
    pub fn pending_drivers(&self) -> impl Iterator<Item = &String> {
        let is_pending = |(driver, devices): &(&String, &Option<Vec<Device>>)| {
            devices.is_none() || self.needs_prepare.contains(*driver)
        };
        self.drivers.iter().filter(is_pending).map(|(driver, _)| driver)
    }

    /// The claim's devices, each with its driver's name.
    pub fn devices(&self) -> impl Iterator<Item = (&String, &Device)> {
        self.drivers.iter().flat_map(|(driver, devices)| {
            devices.iter().flatten().map(move |device| (driver, device))
        })
    }
}

impl Device {
    /// Whether the device satisfies `request`. Subrequests are named `request/subrequest`.
    pub fn is_for(&self, request: &str) -> bool {
        let is_match = |name: &String| name.split('/').next() == Some(request);
        self.requests.is_empty() || self.requests.iter().any(is_match)
    }
}

/// Reads the checkpoint, if any, and marks every claim to be prepared again.
pub fn read(directory: &Path) -> io::Result<BTreeMap<String, PreparedClaim>> {
    let mut claims: BTreeMap<String, PreparedClaim> =
        disk::read(&directory.join(FILE))?.unwrap_or_default();
    claims
        .values_mut()
        .for_each(|claim| claim.needs_prepare = claim.drivers.keys().cloned().collect());
    Ok(claims)
}

/// Writes the checkpoint atomically.
pub fn write(directory: &Path, prepared: &BTreeMap<String, PreparedClaim>) -> io::Result<()> {
    disk::replace(&directory.join(FILE), prepared)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn restored_claims_are_marked_to_be_prepared_again() {
        let directory = tempfile::tempdir().unwrap();
        assert!(read(directory.path()).unwrap().is_empty());
        let mut claim = PreparedClaim::new("n", "c");
        claim.pods.insert("1".to_owned());
        claim.drivers.insert(
            "a".to_owned(),
            Some(vec![Device { cdi: vec!["a/b=c".into()], ..Device::default() }]),
        );
        claim.drivers.insert("b".to_owned(), None);
        write(directory.path(), &BTreeMap::from([("u".to_owned(), claim.clone())])).unwrap();
        assert!(claim.pending_drivers().eq(["b"]), "driver a has already prepared the claim");
        claim.needs_prepare = ["a", "b"].map(str::to_owned).into();
        assert_eq!(read(directory.path()).unwrap(), BTreeMap::from([("u".to_owned(), claim)]));
    }

    #[test]
    fn device_matches_its_requests_and_subrequests() {
        let device = |requests: &[&str]| {
            let requests = requests.iter().map(|reference| (*reference).to_owned()).collect();
            Device { requests, ..Device::default() }
        };
        assert!(
            device(&[]).is_for("a")
                && device(&["b", "a"]).is_for("a")
                && device(&["a/small"]).is_for("a")
        );
        assert!(!device(&["ab"]).is_for("a"));
    }
}

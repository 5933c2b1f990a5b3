//! The checkpoint on disk of which ResourceClaims are prepared for which pods.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use serde::{Deserialize, Serialize};

use crate::disk;

const FILE: &str = "dra_manager_state";

/// A claim that is ready, or about to be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// UIDs of pods that use it.
    pub pods: BTreeSet<String>,
    /// Its devices by driver; none where the driver has not said yet.
    pub drivers: BTreeMap<String, Option<Vec<Device>>>,
    /// Drivers that are to say anew which devices there are: what they made ready may be gone with a restart of the node.
    #[serde(skip)]
    pub to_ask: BTreeSet<String>,
}

/// A device that is ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Device {
    /// Requests that it is for; all where there are none.
    pub requests: Vec<String>,
    /// Names under which the runtime finds what a container needs.
    pub cdi: Vec<String>,
    /// The pool that it is in.
    pub pool: String,
    /// Its name there.
    pub name: String,
    /// Which part of a shared device it is.
    pub share: Option<String>,
}

impl Prepared {
    /// A claim that nobody uses yet.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned(), ..Self::default() }
    }

    /// Whether it is that one.
    pub fn has_name(&self, namespace: &str, name: &str) -> bool {
        (self.namespace.as_str(), self.name.as_str()) == (namespace, name)
    }

    /// Drivers that have not made it ready yet.
    pub fn left(&self) -> impl Iterator<Item = &String> {
        let is_left = |(driver, devices): &(&String, &Option<Vec<Device>>)| devices.is_none() || self.to_ask.contains(*driver);
        self.drivers.iter().filter(is_left).map(|(driver, _)| driver)
    }

    /// Its devices, each with its driver.
    pub fn devices(&self) -> impl Iterator<Item = (&String, &Device)> {
        self.drivers.iter().flat_map(|(driver, devices)| devices.iter().flatten().map(move |device| (driver, device)))
    }
}

impl Device {
    /// Whether it is for a request. One of alternatives is named `request/alternative`.
    pub fn is_for(&self, request: &str) -> bool {
        let is_it = |own: &String| own.split('/').next() == Some(request);
        self.requests.is_empty() || self.requests.iter().any(is_it)
    }
}

/// Reads them; nothing where there are none. All drivers are to be asked again.
pub fn read(folder: &Path) -> io::Result<BTreeMap<String, Prepared>> {
    let mut all: BTreeMap<String, Prepared> = disk::read(&folder.join(FILE))?.unwrap_or_default();
    all.values_mut().for_each(|claim| claim.to_ask = claim.drivers.keys().cloned().collect());
    Ok(all)
}

/// Writes them, all or nothing.
pub fn write(folder: &Path, prepared: &BTreeMap<String, Prepared>) -> io::Result<()> {
    disk::replace(&folder.join(FILE), prepared)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_next_kubelet_knows_who_has_what_and_asks_for_the_devices() {
        let folder = tempfile::tempdir().unwrap();
        assert!(read(folder.path()).unwrap().is_empty());
        let mut claim = Prepared::new("n", "c");
        claim.pods.insert("1".to_owned());
        claim.drivers.insert("a".to_owned(), Some(vec![Device { cdi: vec!["a/b=c".into()], ..Device::default() }]));
        claim.drivers.insert("b".to_owned(), None);
        write(folder.path(), &BTreeMap::from([("u".to_owned(), claim.clone())])).unwrap();
        assert!(claim.left().eq(["b"]), "the other driver has done its part");
        claim.to_ask = ["a", "b"].map(str::to_owned).into();
        assert_eq!(read(folder.path()).unwrap(), BTreeMap::from([("u".to_owned(), claim)]));
    }

    #[test]
    fn a_device_is_for_its_requests() {
        let device = |requests: &[&str]| {
            let requests = requests.iter().map(|one| (*one).to_owned()).collect();
            Device { requests, ..Device::default() }
        };
        assert!(device(&[]).is_for("a") && device(&["b", "a"]).is_for("a") && device(&["a/small"]).is_for("a"));
        assert!(!device(&["ab"]).is_for("a"));
    }
}

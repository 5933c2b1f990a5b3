//! Gives each replica that shares a claim its own numbered directory. A replacement gets the number
//! that the replaced pod had.

use std::{fs, io, path::Path};

use serde::{Deserialize, Serialize};

use crate::disk;

/// The file with a pod's [`Record`], in the pod's directory.
const FILE: &str = "anonymous-volumes.json";

/// What a pod that has had a slot is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HolderState {
    /// It is meant to keep running.
    Active,
    /// It is terminating, and a container still runs.
    Terminating,
    Terminated,
}

/// The lowest slot that no active pod holds. `None` while a terminating pod still uses that slot.
pub fn choose(holders: &[(usize, HolderState)]) -> Option<usize> {
    let slot = (0..).find(|slot| !holders.contains(&(*slot, HolderState::Active)))?;
    (!holders.contains(&(slot, HolderState::Terminating))).then_some(slot)
}

/// A pod's slot.
#[derive(Serialize, Deserialize)]
pub struct Record {
    /// `NAMESPACE/NAME`.
    pub claim: String,
    pub slot: usize,
}

impl Record {
    pub fn read(pod_directory: &Path) -> io::Result<Option<Self>> {
        disk::read(&pod_directory.join(FILE))
    }

    pub fn write(&self, pod_directory: &Path) -> io::Result<()> {
        disk::replace(&pod_directory.join(FILE), self)
    }
}

/// The slot and the UID of each pod in `pods_directory` that has had a slot of `claim`.
pub fn list_recorded(pods_directory: &Path, claim: &str) -> io::Result<Vec<(usize, String)>> {
    let mut slots = Vec::new();
    for entry in fs::read_dir(pods_directory)? {
        let entry = entry?;
        if let Some(record) = Record::read(&entry.path())?.filter(|record| record.claim == claim) {
            slots.push((record.slot, entry.file_name().to_string_lossy().into_owned()));
        }
    }
    Ok(slots)
}

#[cfg(test)]
mod tests {
    use super::{HolderState::*, *};

    #[test]
    fn replacement_waits_for_the_slot_of_the_pod_that_it_replaces() {
        assert_eq!(choose(&[]), Some(0));
        assert_eq!(choose(&[(0, Terminated), (0, Active)]), Some(1));
        assert_eq!(choose(&[(0, Active), (1, Terminating), (2, Active)]), None);
        assert_eq!(choose(&[(0, Active), (1, Terminated), (2, Terminating)]), Some(1));
    }
}

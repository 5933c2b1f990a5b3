//! The state of the latest rotation, and its transitions.

use anyhow::{Context, Result};
use jiff::Timestamp;
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::keyring::{self, Key};
use crate::{protocol::RotationStep, token};

#[derive(Clone, Serialize, Deserialize)]
pub struct Record {
    /// Name of the new key.
    pub key: String,
    pub step: RotationStep,
    pub started: Timestamp,
    /// Names of the keys that this and earlier rotations have removed.
    pub retired: Vec<String>,
    /// The keys that every server must have in this step, in order.
    sealed_keys: String,
}

/// Derives the key that seals a record's keys from the CA's private key, which is on every server
/// but not in the store. A leaked old encryption key therefore does not reveal the new key, and a
/// server can catch up without contacting another server.
pub fn sealing_key(ca_key: &str) -> String {
    hex::encode(hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, ca_key.trim().as_bytes()),
        b"kontiki encryption keyring v1",
    ))
}

impl RotationStep {
    /// Whether the step changes the servers' keys.
    pub(super) fn needs_acknowledgements(self) -> bool {
        matches!(self, Self::Adding | Self::Switching | Self::Removing)
    }
}

impl Record {
    /// Creates the record for the first step of a rotation to `new`. `previous` is the last
    /// finished rotation, and `local` holds this server's current keys.
    pub fn new(
        previous: Option<&Self>,
        local: &[Key],
        new: Key,
        sealing_key: &str,
        now: Timestamp,
    ) -> Result<Self> {
        let retired = previous.map(|record| record.retired.clone()).unwrap_or_default();
        let current =
            previous.map(|record| record.keys(sealing_key)).transpose()?.unwrap_or_default();
        let key = new.name.clone();
        let mut keys = keyring::merge(&current, local, &retired);
        keys.push(new);
        Ok(Self {
            key,
            step: RotationStep::Adding,
            started: now,
            retired,
            sealed_keys: seal(&keys, sealing_key)?,
        })
    }

    pub fn keys(&self, sealing_key: &str) -> Result<Vec<Key>> {
        let opened = token::open(sealing_key, &self.sealed_keys).ok();
        Ok(serde_json::from_slice(
            &opened.context("this server's ca.key does not open the cluster's encryption keys")?,
        )?)
    }

    /// Returns the next step, and the names of the keys to fence when it is stored.
    pub fn next(&self, sealing_key: &str) -> Result<(Self, Vec<String>)> {
        let (new, old): (Vec<Key>, Vec<Key>) =
            self.keys(sealing_key)?.into_iter().partition(|key| key.name == self.key);
        let mut old_names: Vec<String> = old.iter().map(|key| key.name.clone()).collect();
        old_names.sort();
        old_names.dedup();
        let mut next = self.clone();
        let mut fenced = Vec::new();
        match self.step {
            RotationStep::Adding => {
                next.step = RotationStep::Switching;
                next.sealed_keys = seal(&[new, old].concat(), sealing_key)?;
            }
            RotationStep::Switching => {
                next.step = RotationStep::Rewriting;
                fenced = old_names;
            }
            RotationStep::Rewriting => {
                next.step = RotationStep::Removing;
                next.sealed_keys = seal(&new, sealing_key)?;
                next.retired.extend(old_names);
            }
            RotationStep::Removing | RotationStep::Done => next.step = RotationStep::Done,
        }
        Ok((next, fenced))
    }
}

fn seal(keys: &[Key], sealing_key: &str) -> Result<String> {
    token::seal(sealing_key, serde_json::to_vec(keys)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn adjacent_rotation_steps_can_decrypt_each_others_writes() {
        let sealing_key = sealing_key("ca");
        let old = Key::generate();
        let new = Key::generate();
        let mut file = vec![old.clone()];
        let mut record =
            Record::new(None, &file, new.clone(), &sealing_key, Timestamp::UNIX_EPOCH).unwrap();
        let mut fenced = Vec::new();
        while record.step != RotationStep::Done {
            let next_file =
                keyring::merge(&record.keys(&sealing_key).unwrap(), &file, &record.retired);
            assert!(
                file.contains(&next_file[0]) && next_file.contains(&file[0]),
                "{:?}",
                record.step
            );
            assert_eq!(next_file.contains(&old), record.step <= RotationStep::Rewriting);
            assert_eq!(fenced.contains(&old.name), record.step >= RotationStep::Rewriting);
            assert!(next_file == file || record.step.needs_acknowledgements());
            let (next, names) = record.next(&sealing_key).unwrap();
            fenced.extend(names);
            file = next_file;
            record = next;
        }
        assert!(file == [new]);
    }

    #[test]
    fn the_record_does_not_reveal_its_keys() {
        let new = Key::generate();
        let record = Record::new(
            None,
            &[Key::generate()],
            new.clone(),
            &sealing_key("ca"),
            Timestamp::UNIX_EPOCH,
        )
        .unwrap();
        assert!(!serde_json::to_string(&record).unwrap().contains(&new.secret));
        assert!(record.keys(&sealing_key("another ca")).is_err());
    }
}

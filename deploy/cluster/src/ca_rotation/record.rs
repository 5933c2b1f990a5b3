//! The state of the latest rotation, and its transitions. No I/O.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_pki::CertificateAuthority;
use serde::{Deserialize, Serialize};

use super::{
    Stage,
    envelope::{Envelope, PrivateKey},
};
use crate::keys;

/// PEM text by the name of its file in `pki`.
pub type PemFiles = BTreeMap<String, String>;

#[derive(Clone, Serialize, Deserialize)]
pub struct Record {
    pub id: String,
    pub stage: Stage,
    /// The [`crate::protocol::ClusterInfo::epoch`] in which the rotation began.
    epoch: u64,
    /// See [`super::CaRotation::switched`].
    pub switched: Option<Timestamp>,
    /// The new CA certificates and the public ServiceAccount key.
    pub public: PemFiles,
    /// The new private keys, by member ID.
    envelopes: BTreeMap<u64, Envelope>,
}

/// A machine's latest acknowledgement. Its existence shows that the machine's version supports
/// rotations.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineReport {
    /// The last [`Record::step`] that the machine completed.
    pub step: String,
    /// The counterpart of a server's [`PrivateKey`].
    pub public_key: String,
    /// The flags with which the operator gave a server keys of their own.
    #[serde(rename = "kept")]
    pub operator_keys: Vec<String>,
}

impl Record {
    pub fn new(epoch: u64) -> Self {
        let id = format!("{:08x}", rand::random::<u32>());
        Self {
            id,
            stage: Stage::Preparing,
            epoch,
            switched: None,
            public: PemFiles::new(),
            envelopes: BTreeMap::new(),
        }
    }

    /// Identifies this stage of this rotation.
    pub fn step(&self) -> String {
        format!("{}-{}", self.id, self.stage as u8)
    }

    /// See [`super::CaRotation::ca`].
    pub fn ca(&self) -> String {
        self.public.get("ca.crt").cloned().unwrap_or_default()
    }

    /// Generates the new keys and seals them to `recipients`, which are public keys by member ID.
    /// Without `has_node_ca`, as in a local cluster, the cluster CA also signs the nodes.
    pub fn generate_keys(
        &mut self,
        recipients: &BTreeMap<u64, String>,
        has_node_ca: bool,
    ) -> Result<()> {
        let kontiki_pki::SigningKey { private_key, public_key } =
            kontiki_pki::service_account_key()?;
        let mut private = PemFiles::from([(keys::SERVICE_ACCOUNT_KEY.to_owned(), private_key)]);
        self.public.insert(keys::SERVICE_ACCOUNT_PUBLIC.to_owned(), public_key);
        for (name, common_name) in keys::CA_NAMES {
            // Some TLS libraries try only the first CA of a bundle that has the issuer's name.
            let ca = CertificateAuthority::generate(&format!("{common_name}-{}", self.id))?;
            self.public.insert(format!("{name}.crt"), ca.certificate().to_owned());
            private.insert(format!("{name}.key"), ca.key().to_owned());
        }
        if !has_node_ca {
            self.public.insert("node-ca.crt".to_owned(), self.ca());
            private.insert("node-ca.key".to_owned(), private["ca.key"].clone());
        }
        for (member, recipient) in recipients {
            self.envelopes
                .insert(*member, Envelope::seal(recipient, serde_json::to_vec(&private)?)?);
        }
        Ok(())
    }

    pub fn private_keys(&self, member: u64, key: &PrivateKey) -> Result<PemFiles> {
        let envelope =
            self.envelopes.get(&member).context("the new keys were not sealed for this server")?;
        Ok(serde_json::from_slice(&envelope.open(key)?)?)
    }

    pub fn next(&self, now: Timestamp) -> Self {
        let switched = if self.stage == Stage::Switching { Some(now) } else { self.switched };
        Self { stage: self.stage.next(), switched, ..self.clone() }
    }

    /// Whether the rotation must start over: a former member has the new keys, or a member cannot
    /// obtain them. `public_key` is that of this server, while it needs one.
    pub fn is_outdated(&self, epoch: u64, members: &[u64], public_key: Option<&str>) -> bool {
        let has_same_members = members.len() == self.envelopes.len()
            && members.iter().all(|member| self.envelopes.contains_key(member));
        let can_open = public_key
            .is_none_or(|key| self.envelopes.values().any(|envelope| envelope.recipient == key));
        match self.stage {
            Stage::Preparing => epoch > self.epoch,
            Stage::Rekeying | Stage::Done => false,
            _ => epoch > self.epoch || !has_same_members || !can_open,
        }
    }
}

/// A machine that takes part in rotations.
pub struct Participant {
    pub name: String,
    /// A server's member ID; `None` for an agent.
    pub member: Option<u64>,
    pub report: Option<MachineReport>,
}

/// Names of the machines that have yet to complete the record's stage.
pub fn pending_machines(record: &Record, machines: &[Participant]) -> Vec<String> {
    let step = record.step();
    let is_pending = |machine: &&Participant| {
        let is_needed = if machine.member.is_some() {
            record.stage.needs_servers()
        } else {
            record.stage.needs_agents()
        };
        is_needed && machine.report.as_ref().is_none_or(|report| report.step != step)
    };
    machines.iter().filter(is_pending).map(|machine| machine.name.clone()).collect()
}

/// Fails unless every machine has reported that it supports rotations.
pub fn check_upgraded(machines: &[Participant]) -> Result<()> {
    let outdated: Vec<&str> = machines
        .iter()
        .filter(|machine| machine.report.is_none())
        .map(|machine| &*machine.name)
        .collect();
    anyhow::ensure!(
        outdated.is_empty(),
        "these machines have not run a version of Kontiki that can rotate the CAs: {}; upgrade \
         and start them, or remove them",
        outdated.join(", ")
    );
    Ok(())
}

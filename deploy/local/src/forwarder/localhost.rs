//! Keeps the record of the [`PortOwners`] of the ports on the host's 127.0.0.1, and records events
//! for the Services that lose one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
};

use kontiki_api::{
    records,
    resources::{SECRETS, SERVICES},
};
use kontiki_client::{
    Client,
    events::{EventType, ObjectReference, Recorder},
    reflector::{ObjectKey, Reflector, ReflectorOptions},
};
use kontiki_host::files::write_atomically;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    ingress,
    owners::{IngressUsers, PortOwners},
    services::{Service, USER_AGENT},
};
use crate::paths::Paths;

/// The ports of a shard of the routing table, decoded from its Secret.
#[derive(Deserialize)]
#[serde(from = "Value")]
struct Shard {
    namespace: String,
    ports: BTreeSet<u16>,
}

impl From<Value> for Shard {
    fn from(secret: Value) -> Self {
        let shard: kontiki_routes::Shard =
            records::decode(kontiki_routes::RECORD_KIND, &secret).unwrap_or_default();
        Self { ports: shard.ports(), namespace: shard.source.namespace }
    }
}

pub(super) struct PortOwnerTracker {
    paths: Paths,
    shards: Reflector<Shard>,
    recorder: Recorder,
    /// `None` until the first update of a cluster without a record.
    owners: Option<PortOwners>,
    /// The last known host port of each ingress port. It outlasts the time that a restarted
    /// forwarder needs to listen again.
    ingress_ports: BTreeMap<u16, u16>,
    /// The UID and the message of each current conflict.
    reported: BTreeSet<(String, String)>,
}

impl PortOwnerTracker {
    /// Notifies `changed` when the routing table changes.
    pub fn start(
        paths: &Paths,
        client: &Client,
        changed: Arc<Notify>,
        cancel: &CancellationToken,
    ) -> Self {
        let options = ReflectorOptions {
            namespace: records::NAMESPACE.to_owned(),
            field_selector: kontiki_routes::FIELD_SELECTOR.to_owned(),
            ..ReflectorOptions::default()
        };
        Self {
            paths: paths.clone(),
            shards: Reflector::start(
                client.clone(),
                SECRETS,
                options,
                move |_| changed.notify_one(),
                cancel.clone(),
            ),
            recorder: Recorder::start(client.clone(), USER_AGENT, "", cancel.clone()),
            owners: fs::read(paths.localhost_owners())
                .ok()
                .and_then(|json| serde_json::from_slice(&json).ok()),
            ingress_ports: BTreeMap::new(),
            reported: BTreeSet::new(),
        }
    }

    /// Whether the routing table is known. Until then, the ingress yields none of its ports.
    pub fn is_synced(&self) -> bool {
        self.shards.is_synced()
    }

    /// Determines and saves the owners for the complete list of `services`.
    pub fn update(&mut self, services: &[(ObjectKey, Arc<Service>)]) -> PortOwners {
        self.ingress_ports.extend(ingress::host_ports(&self.paths));
        let requests: Vec<_> = services
            .iter()
            .flat_map(|(key, service)| service.localhost_requests(&key.namespace))
            .collect();
        let owners = match &self.owners {
            Some(owners) => owners.update(&requests, &self.ingress_users()),
            // In 0.3.0, which kept no record, the ingress had yielded every port that a Service
            // requested.
            None => PortOwners::default().update(&requests, &IngressUsers::new()),
        };
        if self.owners.as_ref() != Some(&owners)
            && let Err(error) = self.save(&owners)
        {
            tracing::warn!("cannot save the owners of the host's ports: {error:#}");
        }
        self.report_conflicts(services, &owners);
        self.owners.insert(owners).clone()
    }

    fn save(&self, owners: &PortOwners) -> anyhow::Result<()> {
        write_atomically(&self.paths.localhost_owners(), &serde_json::to_vec(owners)?, 0o644)
    }

    fn ingress_users(&self) -> IngressUsers {
        if !self.is_synced() {
            // No namespace has an empty name.
            return self
                .ingress_ports
                .values()
                .map(|port| (*port, BTreeSet::from([String::new()])))
                .collect();
        }
        let mut users = IngressUsers::new();
        for shard in self.shards.list() {
            for port in &shard.ports {
                let host_port = self.ingress_ports.get(port).unwrap_or(port);
                users.entry(*host_port).or_default().insert(shard.namespace.clone());
            }
        }
        users
    }

    fn report_conflicts(&mut self, services: &[(ObjectKey, Arc<Service>)], owners: &PortOwners) {
        let already_reported = std::mem::take(&mut self.reported);
        for (key, service) in services {
            for request in service
                .localhost_requests(&key.namespace)
                .filter(|request| !owners.grants(*request))
            {
                let conflict = (service.metadata.uid.clone(), owners.conflict(request));
                if !already_reported.contains(&conflict) {
                    let object = ObjectReference {
                        api_version: SERVICES.api_version(),
                        kind: SERVICES.kind.to_owned(),
                        namespace: key.namespace.clone(),
                        name: key.name.clone(),
                        uid: service.metadata.uid.clone(),
                        ..ObjectReference::default()
                    };
                    self.recorder.event(
                        &object,
                        EventType::Warning,
                        "PortInUse",
                        owners.conflict(request),
                    );
                }
                self.reported.insert(conflict);
            }
        }
    }
}

//! Builds the proxy's updates from the routing table and the endpoints. Does no I/O.

use std::{collections::BTreeSet, net::SocketAddr};

use anyhow::Context;
use kontiki_api::records;
use kontiki_client::reflector::Reflector;
use kontiki_ingress::control::Update;
use kontiki_routes::{Action, Listener, RECORD_KIND, ServicePort, Shard};
use parking_lot::RwLock;
use serde::Deserialize;
use serde_json::{Value, value::RawValue};

use crate::{
    endpoints::{self, Family},
    index::{Index, Key},
    model::{self, Endpoint, Node},
};

/// A shard of the routing table, decoded from its Secret.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
pub struct ShardRecord {
    pub namespace: String,
    pub listeners: Vec<Listener>,
    /// See [`Shard::ports`].
    pub ports: Vec<u16>,
    services: Box<[(Key, ServicePort)]>,
    json: Box<RawValue>,
}

impl ShardRecord {
    /// The Services that the shard's routes forward to.
    pub fn backends(&self) -> impl Iterator<Item = &Key> {
        self.services.iter().map(|(key, _)| key)
    }
}

impl TryFrom<Value> for ShardRecord {
    type Error = anyhow::Error;

    fn try_from(secret: Value) -> anyhow::Result<Self> {
        let json: Box<RawValue> =
            records::decode(RECORD_KIND, &secret).context("the record is damaged")?;
        let shard: Shard = serde_json::from_str(json.get())?;
        let ports = shard.ports().into_iter().collect();
        let mut services = BTreeSet::new();
        for route in shard.routes {
            if let Action::Forward(forward) = route.action {
                services.extend(forward.backends.into_iter().filter_map(|backend| backend.service));
            }
        }
        let services = services
            .into_iter()
            .map(|port: ServicePort| ((port.namespace.clone(), port.name.clone()), port))
            .collect();
        Ok(Self {
            namespace: shard.source.namespace,
            listeners: shard.listeners,
            ports,
            services,
            json,
        })
    }
}

/// The objects that have changed since the last update.
#[derive(Default)]
pub struct Dirty {
    pub shards: BTreeSet<String>,
    pub services: BTreeSet<Key>,
}

/// The update is complete if `dirty` is `None`.
pub fn build(
    table: &Reflector<ShardRecord>,
    dirty: Option<&Dirty>,
    index: &RwLock<Index>,
    node: &Node,
    listeners: Vec<Listener>,
) -> Update {
    let changed: Vec<_> = match dirty {
        Some(dirty) => dirty
            .shards
            .iter()
            .map(|name| (name.clone(), table.get(records::NAMESPACE, name)))
            .collect(),
        None => table.entries().into_iter().map(|(key, record)| (key.name, Some(record))).collect(),
    };
    let all_records = table.list();
    let changed_shard_services = changed
        .iter()
        .filter_map(|(_, record)| record.as_ref())
        .flat_map(|record| record.services.iter());
    let referenced_services = all_records.iter().flat_map(|record| record.services.iter());
    let services: BTreeSet<_> = referenced_services
        .filter(|(key, _)| dirty.is_some_and(|dirty| dirty.services.contains(key)))
        .chain(changed_shard_services)
        .collect();
    let mut update = Update { is_full_sync: dirty.is_none(), listeners, ..Update::default() };
    let index = index.read();
    for (key, port) in services {
        let service_port = model::ServicePort {
            name: port.port_name.clone(),
            protocol: "TCP".to_owned(),
            port: port.port,
            node_port: 0,
        };
        let targets_for_family = |family| {
            endpoints::select_including_headless(
                index.service_slices(key),
                &service_port,
                family,
                node,
                index.unreachable(),
            )
            .cluster
        };
        let targets = [Family::V4, Family::V6]
            .into_iter()
            .map(targets_for_family)
            .find(|targets| !targets.is_empty());
        update
            .endpoints
            .push((port.clone(), targets.into_iter().flatten().map(SocketAddr::from).collect()));
        let unreachable = index
            .service_slices(key)
            .flat_map(|slice| &slice.endpoints)
            .filter(|endpoint| index.unreachable().includes(endpoint));
        update.unreachable_addresses.extend(unreachable.filter_map(Endpoint::address));
    }
    update.shards = changed
        .iter()
        .map(|(name, record)| (name.clone(), record.as_ref().map(|record| record.json.clone())))
        .collect();
    update
}

#[cfg(test)]
pub mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use kontiki_client::reflector::ObjectKey;
    use serde_json::json;

    use super::*;
    use crate::{detector::UnreachableNodes, index::tests::slice};

    pub fn record(shard: &Value) -> ShardRecord {
        records::encode(RECORD_KIND, "a", shard).unwrap().try_into().unwrap()
    }

    #[test]
    fn headless_endpoints_are_sent_when_they_change_and_unreachable_ones_are_lost() {
        let backend = json!({
            "weight": 1,
            "protocol": "Http1",
            "service": { "namespace": "n", "name": "web", "port": 80, "port_name": "" },
        });
        let shard =
            record(&json!({ "routes": [{ "action": { "Forward": { "backends": [backend] } } }] }));
        let table = Reflector::fixed([(ObjectKey::new(records::NAMESPACE, "a"), shard)]);
        let index = RwLock::new(Index::default());
        let endpoints = json!([
            { "addresses": ["10.0.0.1"], "nodeName": "a" },
            { "addresses": ["10.0.0.2"], "nodeName": "b" },
        ]);
        let mut slice =
            slice("web", json!({ "endpoints": endpoints, "ports": [{ "port": 8080 }] }));
        slice.metadata.labels.insert("service.kubernetes.io/headless".into(), String::new());
        index.write().set_slice("web", None, Some(Arc::new(slice)));
        let describe_update = |dirty: Option<Dirty>| {
            let update = build(&table, dirty.as_ref(), &index, &Node::default(), Vec::new());
            format!(
                "{} {:?} {:?}",
                update.shards.len(),
                update.endpoints.first().map(|(_, addresses)| addresses),
                update.unreachable_addresses
            )
        };
        assert_eq!(describe_update(None), "1 Some([10.0.0.1:8080, 10.0.0.2:8080]) []");
        assert_eq!(describe_update(Some(Dirty::default())), "0 None []");
        let affected = index.write().set_unreachable(Arc::new(UnreachableNodes {
            names: ["b".to_owned()].into(),
            ..UnreachableNodes::default()
        }));
        assert_eq!(
            describe_update(Some(Dirty {
                services: affected.into_iter().collect(),
                ..Dirty::default()
            })),
            "0 Some([10.0.0.1:8080]) [10.0.0.2]"
        );
    }
}

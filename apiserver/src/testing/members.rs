//! Three real store members in one process, each with an API server, on a network that can be
//! partitioned.
//!
//! The members communicate over in-memory streams and keep their logs in memory. Everything else is
//! production code.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Error as IoError,
    net::SocketAddr,
    sync::Arc,
};

use async_trait::async_trait;
use kontiki_store::{
    Environment, Handle as Store, Options as StoreOptions, Service,
    raft::log::device::{Device, Record, StoredState},
    tls::{Connection, Dial, Dialing, Io},
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::service::{self, Handle, Options};

/// An in-memory Raft log that never loses writes.
#[derive(Default)]
struct Log(Mutex<(BTreeMap<u64, Vec<u8>>, StoredState)>);

#[async_trait]
impl Device for Log {
    async fn write(&self, records: Vec<Record>) -> Result<(), IoError> {
        let (entries, held) = &mut *self.0.lock();
        for record in records {
            match record {
                Record::Entry(index, entry) => drop(entries.insert(index, entry)),
                Record::Vote(vote) => held.vote = Some(vote),
                Record::Committed(position) => held.committed = Some(position),
                Record::Truncated(from) => drop(entries.split_off(&from)),
                Record::Purged(upto, position) => {
                    *entries = entries.split_off(&(upto + 1));
                    held.purged = Some(position);
                }
            }
        }
        Ok(())
    }

    fn read(&self, start: u64, end: u64) -> Result<Vec<(u64, Vec<u8>)>, IoError> {
        if start >= end {
            return Ok(Vec::new());
        }
        Ok(self
            .0
            .lock()
            .0
            .range(start..end)
            .map(|(index, entry)| (*index, entry.clone()))
            .collect())
    }

    fn held(&self) -> Result<StoredState, IoError> {
        let (entries, held) = &*self.0.lock();
        let last = entries.last_key_value().map(|(index, entry)| (*index, entry.clone()));
        Ok(StoredState { last, ..held.clone() })
    }
}

type Listener = mpsc::Sender<std::io::Result<Connection>>;

/// In-memory connections between members. A partitioned member loses its connections and cannot
/// open new ones.
struct Network {
    listeners: Mutex<BTreeMap<String, Listener>>,
    partitioned: watch::Sender<BTreeSet<String>>,
}

/// One member's dialer.
struct Dialer {
    network: Arc<Network>,
    from: String,
}

impl Dial for Dialer {
    fn dial(&self, host: String, _port: u16) -> Dialing {
        let network = Arc::clone(&self.network);
        let from = self.from.clone();
        Box::pin(async move {
            let mut partitioned = network.partitioned.subscribe();
            let is_partitioned = move |partitioned: &BTreeSet<String>, host: &str| {
                partitioned.contains(&from) || partitioned.contains(host)
            };
            // Dialing across a partition hangs.
            let healed =
                partitioned.wait_for(|partitioned| !is_partitioned(partitioned, &host)).await;
            drop(healed.map_err(IoError::other)?);
            let listener = network
                .listeners
                .lock()
                .get(&host)
                .cloned()
                .ok_or(std::io::ErrorKind::ConnectionRefused)?;
            let (client_io, mut client_relay) = tokio::io::duplex(1 << 16);
            let (mut server_relay, server_io) = tokio::io::duplex(1 << 16);
            let server_io: Box<dyn Io> = Box::new(server_io);
            listener
                .send(Ok(Connection::plaintext(server_io)))
                .await
                .map_err(|_| std::io::ErrorKind::ConnectionRefused)?;
            tokio::spawn(async move {
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut client_relay, &mut server_relay) => {}
                    _ = partitioned.wait_for(|partitioned| is_partitioned(partitioned, &host)) => {}
                }
            });
            let client_io: Box<dyn Io> = Box::new(client_io);
            Ok(client_io)
        })
    }
}

/// A three-member test cluster.
pub struct Servers {
    network: Arc<Network>,
    /// The API servers, indexed by member.
    pub handles: Vec<Handle>,
    stores: Vec<Store>,
    _directory: tempfile::TempDir,
}

fn name(member: usize) -> String {
    format!("m{member}")
}

impl Servers {
    /// Starts three servers and waits for a leader and synced caches.
    pub async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let network = Arc::new(Network {
            listeners: Mutex::default(),
            partitioned: watch::Sender::default(),
        });
        let base = super::options();
        let starting = (0..3).map(|member| store(member, directory.path(), Arc::clone(&network)));
        let stores = futures::future::join_all(starting).await;
        let mut handles = Vec::new();
        for store in &stores {
            let options = Options { kv: Arc::new(store.clone()), ..base.clone() };
            let handle = service::start(options, Registry::default(), CancellationToken::new());
            handle.set_bootstrapped();
            handle
                .server()
                .storage
                .caches
                .revision()
                .wait_for(|revision| *revision > 0)
                .await
                .unwrap();
            handles.push(handle);
        }
        Self { network, handles, stores, _directory: directory }
    }

    /// Partitions a member from the others, in both directions.
    pub fn partition(&self, member: usize) {
        self.network.partitioned.send_modify(|partitioned| {
            partitioned.insert(name(member));
        });
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.network.partitioned.send_modify(BTreeSet::clear);
    }

    /// Waits for a leader and returns the index of a follower.
    pub async fn follower(&self) -> usize {
        use kontiki_store::kv::Kv;
        let mut leadership = self.stores[0].leadership();
        let leader =
            leadership.wait_for(|state| state.leader_id.is_some()).await.unwrap().leader_id;
        self.stores.iter().position(|store| Some(store.member_id()) != leader).unwrap()
    }
}

async fn store(member: usize, directory: &std::path::Path, network: Arc<Network>) -> Store {
    let unused_address = SocketAddr::from(([0, 0, 0, 0], 0));
    let mut options = StoreOptions::new(
        &name(member),
        directory.join(name(member)),
        unused_address,
        unused_address,
    );
    options.initial_cluster =
        (0..3).map(|other| (name(other), format!("http://{}:1", name(other)))).collect();
    let (listener, peers) = mpsc::channel(64);
    network.listeners.lock().insert(name(member), listener);
    let dial = Arc::new(Dialer { network, from: name(member) });
    Service::start_in_environment(options, Environment { log: Arc::<Log>::default(), dial, peers })
        .await
        .unwrap()
}

//! Runs the ingress proxy while the routing table has a listener, and supplies it with ports,
//! routes and endpoints.
//!
//! Until a server has listed the table, a proxy that a previous agent started is left as it is. The
//! table has no checkpoint, because it holds TLS keys.

mod annotations;
mod ports;
mod process;
mod update;

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use anyhow::{Context, anyhow};
use kontiki_api::{
    records,
    resources::{ENDPOINT_SLICES, SECRETS},
};
use kontiki_client::reflector::{Change, Reflector, ReflectorOptions};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub use self::process::stop;
pub(crate) use self::update::ShardRecord;
use self::{process::Process, update::Dirty};
use crate::{
    Options,
    failures::Component,
    http,
    index::{Index, Key},
    model::{EndpointSlice, Node},
};

/// Interval of retries and of the proxy's liveness check.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Changes that reflector callbacks have queued.
#[derive(Default)]
pub(crate) struct Changes {
    /// `None` while there are no routes.
    dirty: Mutex<Option<Dirty>>,
    notify: Notify,
}

impl Changes {
    pub fn service_changed(&self, key: &Key) {
        if let Some(dirty) = &mut *self.dirty.lock() {
            dirty.services.insert(key.clone());
            self.notify.notify_one();
        }
    }

    fn shard_changed(&self, name: &str) {
        if let Some(dirty) = &mut *self.dirty.lock() {
            dirty.shards.insert(name.to_owned());
        }
        self.notify.notify_one();
    }
}

/// The caches that the ingress shares with the Service proxy.
pub(crate) struct Caches {
    pub index: Arc<RwLock<Index>>,
    pub changes: Arc<Changes>,
    pub slices: Reflector<EndpointSlice>,
    pub node: Reflector<Node>,
}

pub(crate) struct Ingress<'a> {
    options: &'a Options,
    caches: Caches,
    records: Reflector<ShardRecord>,
    served_ports: watch::Sender<Option<BTreeSet<u16>>>,
}

fn jittered(interval: Duration) -> Duration {
    interval.mul_f64(0.5 + rand::random::<f64>())
}

impl<'a> Ingress<'a> {
    /// Starts the watch of the routing table.
    pub fn start(options: &'a Options, caches: Caches, cancel: &CancellationToken) -> Self {
        let table = ReflectorOptions {
            namespace: records::NAMESPACE.to_owned(),
            field_selector: kontiki_routes::FIELD_SELECTOR.to_owned(),
            ..ReflectorOptions::default()
        };
        let changes = Arc::clone(&caches.changes);
        let ports = Arc::clone(&options.ports);
        let on_record = move |change: &Change<ShardRecord>| {
            changes.shard_changed(&change.key.name);
            if change.old.as_ref().map(|old| &old.ports)
                != change.new.as_ref().map(|new| &new.ports)
            {
                ports.claims_changed();
            }
        };
        let records =
            Reflector::start(options.client.clone(), SECRETS, table, on_record, cancel.clone());
        Self { options, caches, records, served_ports: watch::Sender::new(None) }
    }

    pub fn table(&self) -> Reflector<ShardRecord> {
        self.records.clone()
    }

    /// The ports on which the proxy listens. `None` while that is unknown.
    pub fn served_ports(&self) -> watch::Receiver<Option<BTreeSet<u16>>> {
        self.served_ports.subscribe()
    }

    /// Runs until `cancel` fires, which leaves the proxy running.
    pub async fn run(&self, cancel: &CancellationToken) {
        tokio::select! {
            () = cancel.cancelled() => {}
            () = Box::pin(self.supervise(cancel)) => {}
            () = Box::pin(annotations::publish(self.options, &self.caches.node, self.served_ports())) => {}
        }
    }

    async fn supervise(&self, cancel: &CancellationToken) {
        self.records.synced().await;
        let mut ledger_updates = self.options.ports.subscribe();
        drop(ledger_updates.wait_for(Option::is_some).await);
        let mut slices = (self.options.proxies_services || self.options.serves_dns)
            .then(|| self.caches.slices.clone());
        // A cancelled reflector ends the wait without a list, and its empty cache must not reach
        // the proxy.
        while !cancel.is_cancelled() {
            if !self.is_needed() {
                *self.caches.changes.dirty.lock() = None;
                stop(&self.options.dns_sockets.directory).await;
                self.report(BTreeSet::new(), Ok(()));
                self.caches.changes.notify.notified().await;
                continue;
            }
            slices.get_or_insert_with(|| self.watch_slices(cancel)).synced().await;
            let mut process = Process::new(&self.options.dns_sockets.directory);
            while !cancel.is_cancelled() && self.is_needed() {
                if let Err(error) = self.sync(&mut process).await {
                    self.report(BTreeSet::new(), Err(error).context("cannot run its process"));
                    tokio::time::sleep(jittered(RETRY_INTERVAL)).await;
                    continue;
                }
                tokio::select! {
                    () = self.caches.changes.notify.notified() => {}
                    Ok(()) = ledger_updates.changed() => {}
                    () = tokio::time::sleep(jittered(RETRY_INTERVAL)) => {}
                    () = process.exited() => tokio::time::sleep(jittered(RETRY_INTERVAL / 20)).await,
                }
            }
        }
    }

    fn is_needed(&self) -> bool {
        self.records.list().iter().any(|record| !record.listeners.is_empty())
    }

    /// Fills the index if neither the Service proxy nor the DNS server does.
    fn watch_slices(&self, cancel: &CancellationToken) -> Reflector<EndpointSlice> {
        let index = Arc::clone(&self.caches.index);
        let changes = Arc::clone(&self.caches.changes);
        let on_slice = move |change: &Change<EndpointSlice>| {
            let keys = index.write().set_slice(
                &change.key.name,
                change.old.as_deref(),
                change.new.clone(),
            );
            keys.iter().for_each(|key| changes.service_changed(key));
        };
        Reflector::start(
            self.options.client.clone(),
            ENDPOINT_SLICES,
            ReflectorOptions::default(),
            on_slice,
            cancel.clone(),
        )
    }

    async fn sync(&self, process: &mut Process) -> io::Result<()> {
        let options = self.options;
        let index = &self.caches.index;
        let is_attached = process.is_attached();
        let dirty =
            self.caches.changes.dirty.lock().replace(Dirty::default()).filter(|_| is_attached);
        let node = self.caches.node.get("", &options.node_name).unwrap_or_default();
        let ledger = options.ports.current().unwrap_or_default();
        let (mut listeners, mut problems) =
            ports::select(&self.records.list(), &ledger, &options.reserved);
        process.adopt().await?;
        problems.extend(
            process.listen(http::wildcard_address(&options.node_addresses), &mut listeners),
        );
        let served_ports = listeners.iter().map(|listener| listener.port).collect();
        let update = (!listeners.is_empty())
            .then(|| update::build(&self.records, dirty.as_ref(), index, &node, listeners));
        process.apply(update).await?;
        self.report(
            served_ports,
            if problems.is_empty() { Ok(()) } else { Err(anyhow!(problems.join(", "))) },
        );
        Ok(())
    }

    fn report(&self, served_ports: BTreeSet<u16>, result: anyhow::Result<()>) {
        self.served_ports.send_if_modified(|before| before.replace(served_ports) != *before);
        drop(self.options.failures.record(Component::Ingress, result));
    }
}

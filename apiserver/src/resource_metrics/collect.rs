//! Scrapes the kubelets on demand and keeps the last two readings.
//!
//! The first request waits for two readings a moment apart; later requests get the usage since the
//! previous reading. A request that arrives during a scrape waits for it, with a short timeout.

use std::{collections::BTreeMap, collections::HashMap, sync::Arc, time::Duration};

use futures::StreamExt;
use kontiki_api::{registry, resources::NODES};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    rates::{self, NodeUsage},
    readings::{self, Reading},
};
use crate::{
    kubelet::{self, KubeletClient},
    storage::Storage,
};

/// A snapshot younger than this is served without scraping.
const SNAPSHOT_TTL: Duration = Duration::from_secs(10);
/// A reading older than this is not used to compute rates.
const READING_AGE_MAX: Duration = Duration::from_secs(90);
/// Delay between the first two scrapes of a node.
const INITIAL_WINDOW: Duration = Duration::from_secs(1);
/// Timeout for scraping one kubelet.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request waits for a scrape round.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of concurrent scrapes.
const CONCURRENT_SCRAPES_MAX: usize = 32;
/// Size limit of a kubelet response, far above the response size of a fully loaded node.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The kubelet endpoint to scrape.
const PATH: &str = "/metrics/resource";

/// Resource usage of all successfully scraped nodes and their pods.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub(super) scraped_at: Option<Instant>,
    /// Keyed by node name.
    pub nodes: BTreeMap<String, NodeUsage>,
}

impl Snapshot {
    fn is_fresh(&self) -> bool {
        self.scraped_at.is_some_and(|scraped_at| scraped_at.elapsed() < SNAPSHOT_TTL)
    }
}

/// Handle to the scraping task.
pub struct Collector {
    scrape_requests: mpsc::Sender<()>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl Collector {
    /// Spawns a task that scrapes on demand until `cancel` is triggered. `kubelets` holds the
    /// client and the preferred node address types.
    #[must_use]
    pub fn start(
        storage: Storage,
        kubelets: Option<(Arc<KubeletClient>, Vec<String>)>,
        cancel: CancellationToken,
    ) -> Self {
        let (scrape_requests, mut requests) = mpsc::channel(1);
        let (snapshot_sender, snapshots) = watch::channel(Arc::<Snapshot>::default());
        tokio::spawn(async move {
            let mut last_readings: HashMap<String, (Instant, Reading)> = HashMap::new();
            loop {
                tokio::select! {
                    () = cancel.cancelled() => return,
                    request = requests.recv() => if request.is_none() { return },
                }
                if snapshot_sender.borrow().is_fresh() {
                    continue;
                }
                let nodes = match &kubelets {
                    Some((kubelet, address_types)) => {
                        scrape_all(&storage, kubelet, address_types, &mut last_readings).await
                    }
                    None => BTreeMap::new(),
                };
                snapshot_sender
                    .send_replace(Arc::new(Snapshot { scraped_at: Some(Instant::now()), nodes }));
            }
        });
        Self { scrape_requests, snapshots }
    }

    /// Returns the current usage, scraping first if the snapshot is stale.
    pub async fn snapshot(&self) -> Arc<Snapshot> {
        let mut snapshots = self.snapshots.clone();
        let current = Arc::clone(&snapshots.borrow_and_update());
        if current.is_fresh() {
            return current;
        }
        // A full channel means that a scrape is already requested.
        let _ = self.scrape_requests.try_send(());
        // On timeout, return the stale snapshot.
        let _ = tokio::time::timeout(SNAPSHOT_TIMEOUT, snapshots.changed()).await;
        let latest = snapshots.borrow();
        Arc::clone(&latest)
    }
}

async fn scrape(kubelet: &KubeletClient, address: &str, port: u16) -> anyhow::Result<Reading> {
    let body = kubelet.get(address, port, PATH, RESPONSE_BYTES_MAX, SCRAPE_TIMEOUT).await?;
    Ok(readings::parse(&String::from_utf8_lossy(&body)))
}

/// Scrapes every node. A node without a previous reading is scraped twice.
async fn scrape_all(
    storage: &Storage,
    kubelet: &KubeletClient,
    address_types: &[String],
    last_readings: &mut HashMap<String, (Instant, Reading)>,
) -> BTreeMap<String, NodeUsage> {
    let Some(cache) = registry::find_by_key(&NODES).and_then(|nodes| storage.caches.get(nodes))
    else {
        return BTreeMap::new();
    };
    let nodes = cache.snapshot();
    let address = |object: &Arc<crate::cache::CachedObject>| {
        Some((
            object.name().to_owned(),
            kubelet::address_of(&object.encoded.value(), address_types)?,
        ))
    };
    let targets: Vec<_> = nodes.values().filter_map(address).collect();
    last_readings.retain(|name, (scraped_at, _)| {
        scraped_at.elapsed() < READING_AGE_MAX && targets.iter().any(|(target, _)| target == name)
    });
    let readings = targets.into_iter().map(|(name, (address, port))| {
        let previous = last_readings.get(&name).cloned();
        async move {
            let read = || scrape(kubelet, &address, port);
            let reading_pair = async {
                let older = match previous {
                    Some((_, reading)) => reading,
                    None => {
                        let first = read().await?;
                        tokio::time::sleep(INITIAL_WINDOW).await;
                        first
                    }
                };
                anyhow::Ok((older, read().await?))
            };
            (name, reading_pair.await)
        }
    });
    let scrapes: Vec<_> =
        futures::stream::iter(readings).buffer_unordered(CONCURRENT_SCRAPES_MAX).collect().await;
    let mut usage = BTreeMap::new();
    for (name, readings) in scrapes {
        match readings {
            Ok((older, newer)) => {
                usage.insert(name.clone(), rates::usage_between(&older, &newer));
                last_readings.insert(name, (Instant::now(), newer));
            }
            Err(error) => {
                tracing::debug!(
                    node = name,
                    error = format!("{error:#}"),
                    "cannot scrape the kubelet's resource metrics"
                );
            }
        }
    }
    usage
}

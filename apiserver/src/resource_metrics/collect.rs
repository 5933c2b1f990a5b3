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
const FRESH: Duration = Duration::from_secs(10);
/// A reading older than this is not used to compute rates.
const STALE: Duration = Duration::from_secs(90);
/// Delay between the first two scrapes of a node.
const FIRST_WINDOW: Duration = Duration::from_secs(1);
/// Timeout for scraping one kubelet.
const NODE_DEADLINE: Duration = Duration::from_secs(3);
/// How long a request waits for a scrape round.
const ROUND_DEADLINE: Duration = Duration::from_secs(8);
/// Maximum number of concurrent scrapes.
const AT_ONCE: usize = 32;
/// Size limit of a kubelet response, far above the response size of a fully loaded node.
const ANSWER_BYTES_MAX: usize = 4 << 20;
/// The kubelet endpoint to scrape.
const PATH: &str = "/metrics/resource";

/// Resource usage of all successfully scraped nodes and their pods.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub(super) taken: Option<Instant>,
    /// Keyed by node name.
    pub nodes: BTreeMap<String, NodeUsage>,
}

impl Snapshot {
    fn is_fresh(&self) -> bool {
        self.taken.is_some_and(|taken| taken.elapsed() < FRESH)
    }
}

/// Handle to the scraping task.
pub struct Collector {
    wanted: mpsc::Sender<()>,
    found: watch::Receiver<Arc<Snapshot>>,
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
        let (wanted, mut requests) = mpsc::channel(1);
        let (publish, found) = watch::channel(Arc::<Snapshot>::default());
        tokio::spawn(async move {
            let mut known: HashMap<String, (Instant, Reading)> = HashMap::new();
            loop {
                tokio::select! {
                    () = cancel.cancelled() => return,
                    request = requests.recv() => if request.is_none() { return },
                }
                if publish.borrow().is_fresh() {
                    continue;
                }
                let nodes = match &kubelets {
                    Some((kubelet, types)) => round(&storage, kubelet, types, &mut known).await,
                    None => BTreeMap::new(),
                };
                publish.send_replace(Arc::new(Snapshot { taken: Some(Instant::now()), nodes }));
            }
        });
        Self { wanted, found }
    }

    /// Returns the current usage, scraping first if the snapshot is stale.
    pub async fn snapshot(&self) -> Arc<Snapshot> {
        let mut found = self.found.clone();
        let now = Arc::clone(&found.borrow_and_update());
        if now.is_fresh() {
            return now;
        }
        // A full channel means that a scrape is already requested.
        let _ = self.wanted.try_send(());
        // On timeout, return the stale snapshot.
        let _ = tokio::time::timeout(ROUND_DEADLINE, found.changed()).await;
        let latest = found.borrow();
        Arc::clone(&latest)
    }
}

/// Scrapes every node. A node without a previous reading is scraped twice.
async fn round(
    storage: &Storage,
    kubelet: &KubeletClient,
    types: &[String],
    known: &mut HashMap<String, (Instant, Reading)>,
) -> BTreeMap<String, NodeUsage> {
    let Some(cache) = registry::of(&NODES).and_then(|nodes| storage.caches.of(nodes)) else {
        return BTreeMap::new();
    };
    let nodes = cache.snapshot();
    let address = |object: &Arc<crate::cache::CachedObject>| {
        Some((object.name().to_owned(), kubelet::address_of(&object.encoded.value(), types)?))
    };
    let targets: Vec<_> = nodes.values().filter_map(address).collect();
    known.retain(|name, (read, _)| {
        read.elapsed() < STALE && targets.iter().any(|(target, _)| target == name)
    });
    let readings = targets.into_iter().map(|(name, (address, port))| {
        let before = known.get(&name).cloned();
        async move {
            let read = async || {
                let body = kubelet.get(&address, port, PATH, ANSWER_BYTES_MAX, NODE_DEADLINE).await;
                body.map(|body| readings::parse(&String::from_utf8_lossy(&body)))
            };
            let found = async {
                let older = match before {
                    Some((_, reading)) => reading,
                    None => {
                        let first = read().await?;
                        tokio::time::sleep(FIRST_WINDOW).await;
                        first
                    }
                };
                anyhow::Ok((older, read().await?))
            };
            (name, found.await)
        }
    });
    let found: Vec<_> = futures::stream::iter(readings).buffer_unordered(AT_ONCE).collect().await;
    let mut usage = BTreeMap::new();
    for (name, readings) in found {
        match readings {
            Ok((older, newer)) => {
                usage.insert(name.clone(), rates::between(&older, &newer));
                known.insert(name, (Instant::now(), newer));
            }
            Err(error) => {
                tracing::debug!(
                    node = name,
                    error = format!("{error:#}"),
                    "cannot scrape the kubelet's resource metrics"
                )
            }
        }
    }
    usage
}

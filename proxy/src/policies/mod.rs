//! Enforces NetworkPolicies on the ingress and egress traffic of this node's pods.
//!
//! Watches NetworkPolicies and, while at least one exists, all pods and namespaces. Policies have their own nftables tables, one
//! per IP family that pods use, so a rule that the kernel rejects does not affect Services. A pod change recomputes only what it
//! affects. Connections that exist when a policy is created stay open.
//! Invariant: a pod that a policy selects runs nothing before its rules are in the kernel.

mod cache;
mod model;
mod rules;
mod sets;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki_api::resources::{NAMESPACES, NETWORK_POLICIES, PODS, ResourceKey};
use kontiki_client::{
    Client,
    reflector::{Change, Reflector, ReflectorOptions},
};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::{Notify, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

pub use self::model::Pod;
use self::{
    cache::{Cache, Covered},
    model::{Namespace, Policy},
    rules::Rules,
};
use crate::{
    Error, base,
    endpoints::Family,
    failures::{Failures, Part},
    index::Key,
    nft,
    ruleset::State,
};

/// Changes that come within this time go into one transaction.
const GATHER: Duration = Duration::from_millis(5);
/// Pause before rules that were refused are tried again.
const RETRY: Duration = Duration::from_secs(1);
/// A pod that has waited this long for its rules is told so; then it waits on.
const ISOLATION_MAX: Duration = Duration::from_secs(5);
/// A pod that was announced and that the API does not know is forgotten after this time.
const ANNOUNCED_MAX: Duration = Duration::from_secs(60);

/// Changes that affect policies since the last sync.
#[derive(Default)]
struct PendingChanges {
    bell: Notify,
    changes: Mutex<Changes>,
}

#[derive(Default)]
struct Changes {
    /// Whether policies or namespaces have changed: then all is looked at anew.
    has_everything: bool,
    pods: BTreeSet<Key>,
}

impl PendingChanges {
    fn tell(&self, change: impl FnOnce(&mut Changes)) {
        change(&mut self.changes.lock());
        self.bell.notify_one();
    }

    fn tell_of(&self, pod: Key) {
        self.tell(|changes| {
            changes.pods.insert(pod);
        });
    }

    /// To be asked before what has changed is read: what comes meanwhile is news again.
    fn take(&self) -> Changes {
        std::mem::take(&mut *self.changes.lock())
    }
}

/// Keeps the policies of one node.
pub struct Policies {
    client: Client,
    node: String,
    /// Where the node's pods ask for names.
    dns: Ipv4Addr,
    /// Those of which its pods have addresses.
    families: BTreeSet<Family>,
    policies: Reflector<Policy>,
    checkpoints: PathBuf,
    news: Arc<PendingChanges>,
    /// Pods that have an address and run nothing yet: the API does not know their address.
    announced: Mutex<BTreeMap<Key, (Arc<Pod>, Instant)>>,
    /// Whose rules the kernel has.
    covered: watch::Sender<Covered>,
}

impl Policies {
    /// Begins to follow the policies; [`Policies::run`] keeps them. Pods have addresses of the families that the node has, and ask
    /// the node for names at `dns`.
    #[must_use]
    pub fn follow(
        client: &Client,
        node: &str,
        node_addresses: &[IpAddr],
        dns: Ipv4Addr,
        checkpoints: PathBuf,
        cancel: &CancellationToken,
    ) -> Arc<Self> {
        let families = node_addresses.iter().map(Family::of).collect();
        let news = Arc::<PendingChanges>::default();
        let policies = reflector(client, NETWORK_POLICIES, &checkpoints, &news, tell_of_all, cancel);
        let (client, node) = (client.clone(), node.to_owned());
        let (announced, covered) = (Mutex::default(), watch::Sender::default());
        Arc::new(Self { client, node, dns, families, policies, checkpoints, news, announced, covered })
    }

    /// Whether the policies come from a server. A checkpoint may lack the policy of a new pod.
    #[must_use]
    pub fn is_listed(&self) -> bool {
        self.policies.is_listed()
    }

    /// Waits until [`Self::is_listed`]. Returns false on a timeout.
    pub async fn wait_until_listed(&self) -> bool {
        tokio::time::timeout(ISOLATION_MAX, self.policies.listed()).await.is_ok()
    }

    /// Whether any policy is about a pod with these labels. What is not known yet may be.
    #[must_use]
    pub fn concern(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        let policies = self.policies.in_namespace(namespace);
        !self.policies.is_synced() || policies.iter().any(|policy| policy.spec.pod_selector.matches(labels))
    }

    /// Waits until the kernel has the rules of a pod that has an address and runs nothing yet. `false`: it has not, and who
    /// asked may ask again.
    pub async fn isolate(&self, pod: Pod) -> bool {
        let addresses: Vec<IpAddr> = pod.addresses().collect();
        if addresses.is_empty() {
            return true;
        }
        let key = (pod.metadata.namespace.clone(), pod.metadata.name.clone());
        self.announced.lock().insert(key.clone(), (Arc::new(pod), Instant::now()));
        self.news.tell_of(key.clone());
        let mut covered = self.covered.subscribe();
        let is_covered = covered.wait_for(|covered| addresses.iter().all(|address| covered.contains(&(key.clone(), *address))));
        tokio::time::timeout(ISOLATION_MAX, is_covered).await.is_ok()
    }

    /// Keeps the rules until `cancel`; they stay when it ends.
    pub async fn run(&self, failures: &Failures, cancel: &CancellationToken) {
        let failures = failures.clone();
        tokio::select! {
            () = self.keep(async move |script| failures.record(Part::Policies, nft::apply(&script).await), nft::LOOK_PERIOD) => {}
            () = cancel.cancelled() => {}
        }
    }

    /// `apply` gives a script to the kernel, which is asked once a `period` whether it has the rules still.
    async fn keep(&self, apply: impl AsyncFn(String) -> Result<(), Error>, period: Duration) {
        self.policies.synced().await;
        let mut tables: Vec<Table> = self.families.iter().map(|family| Table::new(*family, self.dns)).collect();
        let (mut around, mut picture) = (None, Cache::new(&self.node, Vec::new(), Vec::new()));
        let mut looks = nft::Checks::new(period);
        loop {
            let mut changes = self.news.take();
            let policies = self.policies.list();
            // A cluster without policies pays for one watch.
            let is_new = policies.is_empty() == around.is_some();
            if is_new {
                around = if policies.is_empty() { None } else { Some(Reflectors::follow(self).await) };
            }
            changes.pods.extend(self.forget_announced(around.as_ref()));
            let is_whole = is_new || changes.has_everything;
            if is_whole {
                picture = self.look(policies, around.as_ref());
                changes.pods = picture.keys();
            } else {
                changes.pods.iter().for_each(|key| picture.set_pod(key, self.known(around.as_ref(), key)));
            }
            let mut script: String = tables.iter_mut().map(|table| table.change(&picture, &changes.pods, is_whole)).collect();
            if !script.is_empty() {
                let held = tables.iter_mut().filter(|table| table.held == Some(true));
                script.extend(held.map(|table| table.generation.renew(&name(table.family))));
            }
            if !script.is_empty()
                && let Err(error) = apply(script).await
            {
                tracing::warn!(%error, "the kernel rejected the network policy rules; rebuilding all of them");
                tables.iter_mut().for_each(|table| table.held = None);
                tokio::time::sleep(RETRY).await;
                continue;
            }
            self.covered.send_replace(picture.covered());
            let held =
                tables.iter().map(|table| (name(table.family), (table.held == Some(true)).then_some(table.generation))).collect();
            let lost = nft::wait(&self.news.bell, held, rules::NEVER_EMPTY, &mut looks).await;
            for table in tables.iter_mut().filter(|table| lost.contains(&name(table.family))) {
                table.held = None;
            }
            tokio::time::sleep(GATHER).await;
        }
    }

    /// All that there is. Where no policy is, pods are left that have just got their address: they wait to hear it.
    fn look(&self, policies: Vec<Arc<Policy>>, around: Option<&Reflectors>) -> Cache {
        let namespaces = around.map(|around| around.namespaces.list()).unwrap_or_default();
        let mut picture = Cache::new(&self.node, policies, namespaces);
        let known = around.map(|around| around.pods.entries()).unwrap_or_default();
        let mut keys: BTreeSet<Key> = known.into_iter().map(|(key, _)| (key.namespace, key.name)).collect();
        keys.extend(self.announced.lock().keys().cloned());
        keys.iter().for_each(|key| picture.set_pod(key, self.known(around, key)));
        // No pod is called so.
        picture.set_pod(&("kube-system".to_owned(), "@dns".to_owned()), vec![Arc::new(Pod::of_names(self.dns))]);
        picture
    }

    /// What the API knows of a pod, and what the node does before it.
    fn known(&self, around: Option<&Reflectors>, key: &Key) -> Vec<Arc<Pod>> {
        let of_api = around.and_then(|around| around.pods.get(&key.0, &key.1));
        let announced = self.announced.lock().get(key).map(|(pod, _)| Arc::clone(pod));
        of_api.into_iter().chain(announced).collect()
    }

    /// Forgets pods that were announced and whose address the API knows by now, or never will; says which.
    fn forget_announced(&self, around: Option<&Reflectors>) -> Vec<Key> {
        let mut forgotten = Vec::new();
        self.announced.lock().retain(|key, (pod, since)| {
            let is_new = match around.and_then(|around| around.pods.get(&key.0, &key.1)) {
                Some(known) if known.status.pod_ips.is_empty() => true,
                // One whose sandbox was made again has another address than the API knows.
                Some(known) if known.status.pod_ips == pod.status.pod_ips => false,
                _ => since.elapsed() < ANNOUNCED_MAX,
            };
            forgotten.extend(Some(key.clone()).filter(|_| !is_new));
            is_new
        });
        forgotten
    }
}

/// The pod and namespace reflectors that policies select from. Dropping this stops them.
struct Reflectors {
    pods: Reflector<Pod>,
    namespaces: Reflector<Namespace>,
    _until_dropped: DropGuard,
}

impl Reflectors {
    /// Returns once both are known.
    async fn follow(Policies { client, news, policies, checkpoints, .. }: &Policies) -> Self {
        // Checkpoints are not updated while no policy exists, so they only go with policies from a checkpoint.
        for resource in [PODS, NAMESPACES].into_iter().filter(|_| policies.is_listed()) {
            drop(tokio::fs::remove_file(checkpoint(checkpoints, resource)).await);
        }
        let cancel = CancellationToken::new();
        let pods = reflector(client, PODS, checkpoints, news, tell_of_pod, &cancel);
        let namespaces = reflector(client, NAMESPACES, checkpoints, news, tell_of_all, &cancel);
        tokio::join!(pods.synced(), namespaces.synced());
        Self { pods, namespaces, _until_dropped: cancel.drop_guard() }
    }
}

fn tell_of_all<T: PartialEq>(news: &PendingChanges, change: &Change<T>) {
    if change.old != change.new {
        news.tell(|changes| changes.has_everything = true);
    }
}

fn tell_of_pod(news: &PendingChanges, change: &Change<Pod>) {
    if is_seen(change) {
        news.tell_of((change.key.namespace.clone(), change.key.name.clone()));
    }
}

/// Most of what happens to a pod in its life is nothing to policies.
fn is_seen(change: &Change<Pod>) -> bool {
    change.old.as_deref().and_then(Pod::seen) != change.new.as_deref().and_then(Pod::seen)
}

/// Follows a collection, and tells what is news to policies.
fn reflector<T: PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static>(
    client: &Client,
    resource: ResourceKey,
    checkpoints: &Path,
    news: &Arc<PendingChanges>,
    tell: fn(&PendingChanges, &Change<T>),
    cancel: &CancellationToken,
) -> Reflector<T> {
    let news = Arc::clone(news);
    let on_change = move |change: &Change<T>| tell(&news, change);
    let file = checkpoint(checkpoints, resource);
    Reflector::start_with_checkpoint(client.clone(), resource, ReflectorOptions::default(), file, on_change, cancel.clone())
}

fn checkpoint(directory: &Path, resource: ResourceKey) -> PathBuf {
    directory.join(resource.plural).with_extension("json")
}

/// A family's table, and what is known of the kernel's.
struct Table {
    family: Family,
    dns: Ipv4Addr,
    rules: Rules,
    state: State,
    /// Whether the kernel has it; nothing is known of what an earlier process left.
    held: Option<bool>,
    generation: nft::Generation,
}

impl Table {
    fn new(family: Family, dns: Ipv4Addr) -> Self {
        Self {
            family,
            dns,
            rules: Rules::new(family),
            state: State::new(&name(family)),
            held: None,
            generation: nft::Generation::default(),
        }
    }

    /// The script after which the kernel has what is wanted; empty if there is nothing to do. `pods` have changed since, or all
    /// there is has (`is_whole`).
    fn change(&mut self, picture: &Cache, pods: &BTreeSet<Key>, is_whole: bool) -> String {
        if is_whole {
            self.rules = Rules::new(self.family);
        }
        let mut wanted = self.rules.change(picture, pods);
        if is_whole {
            for gone in self.state.keys() {
                wanted.entry(gone.clone()).or_default();
            }
        }
        let script = self.state.change(wanted.into_iter().collect());
        if self.state.is_empty() {
            let (table, was_held) = (name(self.family), self.held.replace(false) != Some(false));
            return if was_held { format!("add table {table}\ndelete table {table}\n") } else { String::new() };
        }
        if self.held.replace(true) == Some(true) { script } else { self.state.whole(&rules::base(self.family, self.dns)) }
    }
}

/// The table of a family, as the kernel's language has it.
pub(crate) fn name(family: Family) -> String {
    format!("{} kontiki-policies", base::word(family))
}

#[cfg(test)]
mod tests;

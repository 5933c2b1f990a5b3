//! APIService availability controller: probes each aggregated API server, fetches its documents and
//! maintains the table.
//!
//! In: APIServices, Services and endpoints from the cache. Out: the table and the `Available`
//! condition. Every API server runs this controller, because its own connectivity to the backends
//! is what matters; they all write the same condition.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, LazyLock},
    time::Duration,
};

use kontiki_api::{
    registry::{self, priority::Priority},
    resources::{API_SERVICES, ENDPOINT_SLICES, SERVICES},
};
use kontiki_backoff::Exponential;
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use rustls::{ClientConfig, client::ResolvesClientCert};
use serde_json::Value;
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    Aggregator, Backend, Documents, Extension, Remote, Table,
    check::{self, Verdict},
    documents, register,
};
use crate::{
    cache::ResourceCache,
    outbound::{self, ConfigError, Target, tls},
    resource_metrics,
    service::Handle,
    storage::Storage,
};

/// Probe interval for an available backend.
const PERIOD: Duration = Duration::from_secs(30);
/// Delay after failed probes.
const RETRY_BACKOFF: Exponential = Exponential::new(Duration::from_secs(1), PERIOD);
/// Debounce delay for changes to Services and endpoints.
const SETTLE: Duration = Duration::from_millis(50);

/// Transitions to unavailable, by APIService name and reason.
static LOST: LazyLock<Family<Vec<(&'static str, String)>, Counter>> =
    LazyLock::new(Family::default);

/// Registers the availability metrics.
pub fn count(registry: &mut Registry) {
    registry.register(
        "aggregator_unavailable_apiservice",
        "Times an APIService became unavailable",
        LOST.clone(),
    );
}

/// Probe state of one aggregated API server.
struct Watched {
    spec: Value,
    target: Result<Target, ConfigError>,
    tls: Result<Arc<ClientConfig>, ConfigError>,
    /// The Service or endpoint problem found by the last check, if any.
    obstacle: Option<Verdict>,
    documents: Arc<Documents>,
    /// Whether a probe from this server has succeeded. Another server may set `Available` earlier,
    /// but requests must not be proxied until local discovery lists the backend's resources.
    is_reached: bool,
    due: Instant,
    failures: u32,
    is_probing: bool,
}

/// The result of one probe.
struct CheckResult {
    name: String,
    spec: Value,
    verdict: Verdict,
    documents: Option<Documents>,
}

impl Watched {
    fn new(
        spec: Value,
        target: Result<Target, ConfigError>,
        identity: Option<Arc<dyn ResolvesClientCert>>,
        now: Instant,
    ) -> Self {
        let tls = target
            .as_ref()
            .map_err(Clone::clone)
            .and_then(|target| tls::config(target.trust(), identity));
        let documents = Arc::default();
        Self {
            spec,
            target,
            tls,
            obstacle: None,
            documents,
            is_reached: false,
            due: now,
            failures: 0,
            is_probing: false,
        }
    }

    /// Carries state over from the previous spec, since most spec changes affect only priority.
    fn after(self, before: Option<Self>) -> Self {
        match before {
            Some(before) => {
                Self { documents: before.documents, is_reached: before.is_reached, ..self }
            }
            None => self,
        }
    }

    fn record_result(&mut self, looked: CheckResult, now: Instant) {
        self.is_probing = false;
        if self.is_reached && self.failures == 0 && !looked.verdict.is_available {
            LOST.get_or_create(&vec![
                ("name", looked.name.clone()),
                ("reason", looked.verdict.reason.to_owned()),
            ])
            .inc();
        }
        self.is_reached |= looked.verdict.is_available;
        self.failures = if looked.verdict.is_available { 0 } else { self.failures + 1 };
        let wait =
            if self.failures == 0 { PERIOD } else { RETRY_BACKOFF.delay_after(self.failures) };
        self.due = now + wait.mul_f64(rand::random_range(0.8..1.2));
        match looked.documents {
            Some(documents) if documents != *self.documents => self.documents = Arc::new(documents),
            Some(_) => {}
            None if self.documents.is_current => {
                self.documents =
                    Arc::new(Documents { is_current: false, ..(*self.documents).clone() });
            }
            None => {}
        }
    }
}

fn obstacle(storage: &Storage, target: &Target) -> Option<Verdict> {
    let (namespace, name) = target.service.as_ref()?;
    let service = registry::of(&SERVICES)
        .and_then(|services| storage.get_cached(services, namespace, name).ok());
    let service = service.map(|service| service.encoded.value());
    check::obstacle(target, service.as_ref(), &outbound::slices(storage, namespace, name))
}

async fn probe(
    storage: Storage,
    name: String,
    spec: Value,
    target: Target,
    tls: Result<Arc<ClientConfig>, ConfigError>,
    before: Arc<Documents>,
) -> CheckResult {
    let text = |field: &str| spec[field].as_str().unwrap_or_default().to_owned();
    let group = text("group");
    let version = text("version");
    let path = format!("apis/{group}/{version}");
    let reached = async {
        if let Some(obstacle) = obstacle(&storage, &target) {
            return Err(obstacle);
        }
        let tls = tls.map_err(|error| Verdict::discovery_failed(&error.into()))?;
        let addresses = outbound::addresses(&storage, &target)
            .await
            .map_err(|error| Verdict::discovery_failed(&error))?;
        let (address, list) = check::reach(&addresses, &target, &tls, &path).await?;
        Ok(documents::read(&address, &target, &tls, (&group, &version), &list, &before).await)
    };
    let (verdict, documents) = match reached.await {
        Ok(documents) => (Verdict::passed(), Some(documents)),
        Err(verdict) => (verdict, None),
    };
    if let Err(error) = register::set_availability(&storage, &name, Some(&spec), &verdict).await {
        tracing::debug!(name, %error, "cannot update the APIService condition");
    }
    CheckResult { name, spec, verdict, documents }
}

fn is_available(object: &Value) -> bool {
    kontiki_api::object::condition(object, "Available")
        .is_some_and(|condition| condition["status"] == "True")
}

/// Builds the table from the remote APIServices, plus the built-in metrics API unless an APIService
/// overrides it.
fn table(services: &BTreeMap<String, Value>, watched: &HashMap<String, Watched>) -> Table {
    let remote = services.iter().filter_map(|(name, object)| {
        let known = watched.get(name)?;
        let spec = &object["spec"];
        let number = |field: &str| spec[field].as_i64().unwrap_or_default();
        let remote = Remote {
            target: known.target.clone().ok()?,
            tls: known.tls.clone(),
            is_available: known.is_reached && is_available(object),
        };
        let priority: Priority = (number("groupPriorityMinimum"), number("versionPriority"));
        let text = |field: &str| spec[field].as_str().unwrap_or_default().to_owned();
        let group = text("group");
        let version = text("version");
        // An APIService cannot take over the core group or `apiregistration.k8s.io`.
        let may_be = !group.is_empty() && group != API_SERVICES.group;
        let backend = Backend::Remote(Arc::new(remote));
        let documents = Arc::clone(&known.documents);
        may_be.then_some(Extension { group, version, priority, backend, documents })
    });
    let mut extensions: Vec<Extension> = remote.collect();
    let own = resource_metrics::extension();
    if extensions.iter().all(|one| (&one.group, &one.version) != (&own.group, &own.version)) {
        extensions.push(own);
    }
    Table::new(extensions)
}

impl Aggregator {
    /// Creates the initial aggregator, with only the built-in metrics API.
    #[must_use]
    pub fn begin() -> Self {
        Self::new(table(&BTreeMap::new(), &HashMap::new()))
    }
}

fn remote_services(cache: &ResourceCache) -> BTreeMap<String, Value> {
    let objects = cache.snapshot();
    let values = objects.values().map(|object| (object.name().to_owned(), object.encoded.value()));
    values.filter(|(_, object)| object["spec"]["service"].is_object()).collect()
}

/// Controller state for all remote APIServices.
#[derive(Default)]
struct Backends {
    /// APIService objects by name.
    objects: BTreeMap<String, Value>,
    watched: HashMap<String, Watched>,
    /// Whether the table must be rebuilt.
    is_stale: bool,
}

impl Backends {
    /// Updates the state from the current APIServices.
    fn sync(
        &mut self,
        objects: BTreeMap<String, Value>,
        identity: Option<&Arc<dyn ResolvesClientCert>>,
        now: Instant,
    ) {
        self.watched.retain(|name, _| objects.contains_key(name));
        for (name, object) in &objects {
            let spec = &object["spec"];
            if self.watched.get(name).is_none_or(|known| known.spec != *spec)
                && let Some(target) = Target::of_api_service(object)
            {
                let known = Watched::new(spec.clone(), target, identity.cloned(), now);
                let before = self.watched.remove(name);
                self.watched.insert(name.clone(), known.after(before));
            }
            if let Some(known) =
                self.watched.get_mut(name).filter(|known| !known.is_reached && is_available(object))
            {
                known.due = now;
            }
        }
        self.objects = objects;
        self.is_stale = true;
    }

    /// Schedules an immediate probe for each backend whose Service or endpoint check has a
    /// different result.
    fn recheck_endpoints(&mut self, storage: &Storage, now: Instant) {
        for known in self.watched.values_mut() {
            let found = known.target.as_ref().ok().and_then(|target| obstacle(storage, target));
            if found != known.obstacle {
                known.obstacle = found;
                known.due = now;
            }
        }
    }

    /// Starts all probes that are due.
    fn start_due_probes(
        &mut self,
        storage: &Storage,
        looks: &mut JoinSet<CheckResult>,
        now: Instant,
    ) {
        for (name, known) in
            self.watched.iter_mut().filter(|(_, known)| known.due <= now && !known.is_probing)
        {
            let Ok(target) = known.target.clone() else { continue };
            known.is_probing = true;
            let tls = known.tls.clone();
            let before = Arc::clone(&known.documents);
            looks.spawn(probe(
                storage.clone(),
                name.clone(),
                known.spec.clone(),
                target,
                tls,
                before,
            ));
        }
    }

    /// The time of the next probe.
    fn due(&self) -> Option<Instant> {
        self.watched
            .values()
            .filter(|known| !known.is_probing && known.target.is_ok())
            .map(|known| known.due)
            .min()
    }

    fn learn(&mut self, looked: CheckResult) {
        if let Some(known) =
            self.watched.get_mut(&looked.name).filter(|known| known.spec == looked.spec)
        {
            known.record_result(looked, Instant::now());
            self.is_stale = true;
        }
    }
}

/// Runs the controller until cancelled.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    let server = handle.server();
    let storage = &server.storage;
    let cache_of = |key| registry::of(key).and_then(|resource| storage.caches.of(resource));
    let [Some(services), Some(targets), Some(slices)] =
        [&API_SERVICES, &SERVICES, &ENDPOINT_SLICES].map(cache_of)
    else {
        return;
    };
    let mut updates = storage.caches.changes_of(&[API_SERVICES, SERVICES, ENDPOINT_SLICES]);
    let mut known = Backends::default();
    let mut looks = JoinSet::new();
    let mut seen = None;
    let mut seen_targets = None;
    loop {
        let now = Instant::now();
        let changes = services.version();
        if seen.replace(changes) != Some(changes) {
            known.sync(remote_services(&services), server.options.trust.identity.as_ref(), now);
        }
        let changes = (targets.version(), slices.version());
        if !known.watched.is_empty() && seen_targets.replace(changes) != Some(changes) {
            known.recheck_endpoints(storage, now);
        }
        if std::mem::take(&mut known.is_stale) {
            server.aggregator.set(table(&known.objects, &known.watched));
        }
        known.start_due_probes(storage, &mut looks, now);
        let due = known.due();
        tokio::select! {
            () = cancel.cancelled() => return,
            () = updates.changed() => {
                if !known.watched.is_empty() {
                    tokio::time::sleep(SETTLE).await;
                }
            }
            Some(Ok(looked)) = looks.join_next(), if !looks.is_empty() => known.learn(looked),
            () = tokio::time::sleep_until(due.unwrap_or(now + PERIOD)), if due.is_some() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::{auth::UserInfo, testing};

    #[tokio::test]
    async fn probe_result_for_outdated_spec_is_not_written() {
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        let name = "v1.example.com";
        let behind = |service: &str| {
            json!({
                "metadata": { "name": name },
                "spec": {
                    "group": "example.com",
                    "version": "v1",
                    "groupPriorityMinimum": 1,
                    "versionPriority": 1,
                    "service": { "namespace": "default", "name": service, "port": 443 },
                    "insecureSkipTLSVerify": true,
                },
            })
        };
        let all = API_SERVICES.path("", "");
        let own = API_SERVICES.path("", name);
        let (code, body) = testing::call(&handle, &user, Method::POST, &all, &behind("new")).await;
        assert_eq!(code, 201, "{body}");
        let reported = async || {
            let (_, found) = testing::call(&handle, &user, Method::GET, &own, &Value::Null).await;
            found["status"]["conditions"][0]["message"].clone()
        };
        let before =
            testing::eventually(async || Some(reported().await).filter(Value::is_string)).await;
        let earlier = behind("old");
        let target = Target::of_api_service(&earlier).unwrap().unwrap();
        let storage = handle.server().storage.clone();
        let spec = earlier["spec"].clone();
        probe(
            storage,
            name.to_owned(),
            spec,
            target,
            Err(ConfigError::CaBundleNotBase64),
            Arc::default(),
        )
        .await;
        assert_eq!(reported().await, before);
    }

    #[test]
    fn backend_is_not_proxied_until_probed_locally() {
        let spec = json!({
            "group": "g",
            "version": "v1",
            "service": { "namespace": "n", "name": "s" },
            "insecureSkipTLSVerify": true,
        });
        let found_by_another = json!({
            "spec": spec,
            "status": { "conditions": [{ "type": "Available", "status": "True" }] },
        });
        let now = Instant::now();
        let target = Target::of_api_service(&found_by_another).unwrap();
        let services = BTreeMap::from([("v1.g".to_owned(), found_by_another)]);
        let mut watched =
            HashMap::from([("v1.g".to_owned(), Watched::new(spec.clone(), target, None, now))]);
        let is_open = |watched: &HashMap<String, Watched>| {
            let table = table(&services, watched);
            table.find("g", "v1").is_some_and(
                |one| matches!(&one.backend, Backend::Remote(remote) if remote.is_available),
            )
        };
        assert!(!is_open(&watched), "the backend is not proxied before this server has probed it");
        let documents = Some(Documents { is_current: true, ..Documents::default() });
        let looked =
            CheckResult { name: "v1.g".to_owned(), spec, verdict: Verdict::passed(), documents };
        if let Some(known) = watched.get_mut("v1.g") {
            known.record_result(looked, now);
        }
        assert!(is_open(&watched));
        let again = Watched::new(json!({}), Err(ConfigError::CaBundleNotBase64), None, now)
            .after(watched.remove("v1.g"));
        assert!(
            again.is_reached && again.documents.is_current,
            "a spec change preserves the probe state and documents"
        );
    }
}

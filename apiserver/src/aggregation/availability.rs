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
    check::{self, Availability},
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
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Delay after failed probes.
const RETRY_BACKOFF: Exponential = Exponential::new(Duration::from_secs(1), PROBE_INTERVAL);
/// Debounce delay for changes to Services and endpoints.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);

/// Transitions to unavailable, by APIService name and reason.
static UNAVAILABLE_TOTAL: LazyLock<Family<Vec<(&'static str, String)>, Counter>> =
    LazyLock::new(Family::default);

/// Registers the availability metrics.
pub fn register_metrics(registry: &mut Registry) {
    registry.register(
        "aggregator_unavailable_apiservice",
        "Times an APIService became unavailable",
        UNAVAILABLE_TOTAL.clone(),
    );
}

/// Probe state of one aggregated API server.
struct ProbeState {
    spec: Value,
    target: Result<Target, ConfigError>,
    tls: Result<Arc<ClientConfig>, ConfigError>,
    /// The Service or endpoint problem found by the last check, if any.
    service_failure: Option<Availability>,
    documents: Arc<Documents>,
    /// Whether a probe from this server has succeeded. Another server may set `Available` earlier,
    /// but requests must not be proxied until local discovery lists the backend's resources.
    has_been_reached: bool,
    next_probe_at: Instant,
    failures: u32,
    is_probing: bool,
}

/// The result of one probe.
struct ProbeResult {
    name: String,
    spec: Value,
    availability: Availability,
    documents: Option<Documents>,
}

impl ProbeState {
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
            service_failure: None,
            documents,
            has_been_reached: false,
            next_probe_at: now,
            failures: 0,
            is_probing: false,
        }
    }

    /// Carries state over from the previous spec, since most spec changes affect only priority.
    fn carry_over(self, previous: Option<Self>) -> Self {
        match previous {
            Some(previous) => Self {
                documents: previous.documents,
                has_been_reached: previous.has_been_reached,
                ..self
            },
            None => self,
        }
    }

    fn record_result(&mut self, result: ProbeResult, now: Instant) {
        self.is_probing = false;
        if self.has_been_reached && self.failures == 0 && !result.availability.is_available {
            UNAVAILABLE_TOTAL
                .get_or_create(&vec![
                    ("name", result.name.clone()),
                    ("reason", result.availability.reason.to_owned()),
                ])
                .inc();
        }
        self.has_been_reached |= result.availability.is_available;
        self.failures = if result.availability.is_available { 0 } else { self.failures + 1 };
        let delay = if self.failures == 0 {
            PROBE_INTERVAL
        } else {
            RETRY_BACKOFF.delay_after(self.failures)
        };
        self.next_probe_at = now + delay.mul_f64(rand::random_range(0.8..1.2));
        match result.documents {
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

fn check_cached_service(storage: &Storage, target: &Target) -> Option<Availability> {
    let (namespace, name) = target.service.as_ref()?;
    let service = registry::find_by_key(&SERVICES)
        .and_then(|services| storage.get_cached(services, namespace, name).ok());
    let service = service.map(|service| service.encoded.value());
    check::check_service(
        target,
        service.as_ref(),
        &outbound::endpoint_slices(storage, namespace, name),
    )
}

async fn probe(
    storage: Storage,
    name: String,
    spec: Value,
    target: Target,
    tls: Result<Arc<ClientConfig>, ConfigError>,
    previous: Arc<Documents>,
) -> ProbeResult {
    let text = |field: &str| spec[field].as_str().unwrap_or_default().to_owned();
    let group = text("group");
    let version = text("version");
    let path = format!("apis/{group}/{version}");
    let attempt = async {
        if let Some(service_failure) = check_cached_service(&storage, &target) {
            return Err(service_failure);
        }
        let tls = tls.map_err(|error| Availability::discovery_failed(&error.into()))?;
        let addresses = outbound::resolve_addresses(&storage, &target)
            .await
            .map_err(|error| Availability::discovery_failed(&error))?;
        let (address, list) = check::fetch_discovery(&addresses, &target, &tls, &path).await?;
        Ok(documents::fetch_all(&address, &target, &tls, (&group, &version), &list, &previous)
            .await)
    };
    let (availability, documents) = match attempt.await {
        Ok(documents) => (Availability::passed(), Some(documents)),
        Err(availability) => (availability, None),
    };
    if let Err(error) =
        register::set_availability(&storage, &name, Some(&spec), &availability).await
    {
        tracing::debug!(name, %error, "cannot update the APIService condition");
    }
    ProbeResult { name, spec, availability, documents }
}

fn is_available(object: &Value) -> bool {
    kontiki_api::object::condition(object, "Available")
        .is_some_and(|condition| condition["status"] == "True")
}

/// Builds the table from the remote APIServices, plus the built-in metrics API unless an APIService
/// overrides it.
fn build_table(services: &BTreeMap<String, Value>, states: &HashMap<String, ProbeState>) -> Table {
    let remote = services.iter().filter_map(|(name, object)| {
        let state = states.get(name)?;
        let spec = &object["spec"];
        let integer = |field: &str| spec[field].as_i64().unwrap_or_default();
        let remote = Remote {
            target: state.target.clone().ok()?,
            tls: state.tls.clone(),
            is_available: state.has_been_reached && is_available(object),
        };
        let priority: Priority = (integer("groupPriorityMinimum"), integer("versionPriority"));
        let text = |field: &str| spec[field].as_str().unwrap_or_default().to_owned();
        let group = text("group");
        let version = text("version");
        // An APIService cannot take over the core group or `apiregistration.k8s.io`.
        let is_allowed = !group.is_empty() && group != API_SERVICES.group;
        let backend = Backend::Remote(Arc::new(remote));
        let documents = Arc::clone(&state.documents);
        is_allowed.then_some(Extension { group, version, priority, backend, documents })
    });
    let mut extensions: Vec<Extension> = remote.collect();
    let built_in = resource_metrics::extension();
    if extensions.iter().all(|extension| {
        (&extension.group, &extension.version) != (&built_in.group, &built_in.version)
    }) {
        extensions.push(built_in);
    }
    Table::new(extensions)
}

impl Aggregator {
    /// Creates the initial aggregator, with only the built-in metrics API.
    #[must_use]
    pub fn with_built_in_apis() -> Self {
        Self::new(build_table(&BTreeMap::new(), &HashMap::new()))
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
    states: HashMap<String, ProbeState>,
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
        self.states.retain(|name, _| objects.contains_key(name));
        for (name, object) in &objects {
            let spec = &object["spec"];
            if self.states.get(name).is_none_or(|state| state.spec != *spec)
                && let Some(target) = Target::from_api_service(object)
            {
                let state = ProbeState::new(spec.clone(), target, identity.cloned(), now);
                let previous = self.states.remove(name);
                self.states.insert(name.clone(), state.carry_over(previous));
            }
            if let Some(state) = self
                .states
                .get_mut(name)
                .filter(|state| !state.has_been_reached && is_available(object))
            {
                state.next_probe_at = now;
            }
        }
        self.objects = objects;
        self.is_stale = true;
    }

    /// Schedules an immediate probe for each backend whose Service or endpoint check has a
    /// different result.
    fn recheck_endpoints(&mut self, storage: &Storage, now: Instant) {
        for state in self.states.values_mut() {
            let failure =
                state.target.as_ref().ok().and_then(|target| check_cached_service(storage, target));
            if failure != state.service_failure {
                state.service_failure = failure;
                state.next_probe_at = now;
            }
        }
    }

    /// Starts all probes that are due.
    fn start_due_probes(
        &mut self,
        storage: &Storage,
        probes: &mut JoinSet<ProbeResult>,
        now: Instant,
    ) {
        for (name, state) in self
            .states
            .iter_mut()
            .filter(|(_, state)| state.next_probe_at <= now && !state.is_probing)
        {
            let Ok(target) = state.target.clone() else { continue };
            state.is_probing = true;
            let tls = state.tls.clone();
            let previous = Arc::clone(&state.documents);
            probes.spawn(probe(
                storage.clone(),
                name.clone(),
                state.spec.clone(),
                target,
                tls,
                previous,
            ));
        }
    }

    /// The time of the next probe.
    fn next_probe_at(&self) -> Option<Instant> {
        self.states
            .values()
            .filter(|state| !state.is_probing && state.target.is_ok())
            .map(|state| state.next_probe_at)
            .min()
    }

    fn record_result(&mut self, result: ProbeResult) {
        if let Some(state) =
            self.states.get_mut(&result.name).filter(|state| state.spec == result.spec)
        {
            state.record_result(result, Instant::now());
            self.is_stale = true;
        }
    }
}

/// Runs the controller until cancelled.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    let server = handle.server();
    let storage = &server.storage;
    let cache_of =
        |key| registry::find_by_key(key).and_then(|resource| storage.caches.get(resource));
    let [Some(api_services), Some(service_cache), Some(slices)] =
        [&API_SERVICES, &SERVICES, &ENDPOINT_SLICES].map(cache_of)
    else {
        return;
    };
    let mut updates = storage.caches.changes_of(&[API_SERVICES, SERVICES, ENDPOINT_SLICES]);
    let mut backends = Backends::default();
    let mut probes = JoinSet::new();
    let mut synced_version = None;
    let mut synced_endpoint_versions = None;
    loop {
        let now = Instant::now();
        let version = api_services.version();
        if synced_version.replace(version) != Some(version) {
            backends.sync(
                remote_services(&api_services),
                server.options.trust.identity.as_ref(),
                now,
            );
        }
        let version = (service_cache.version(), slices.version());
        if !backends.states.is_empty() && synced_endpoint_versions.replace(version) != Some(version)
        {
            backends.recheck_endpoints(storage, now);
        }
        if std::mem::take(&mut backends.is_stale) {
            server.aggregator.set(build_table(&backends.objects, &backends.states));
        }
        backends.start_due_probes(storage, &mut probes, now);
        let next_probe_at = backends.next_probe_at();
        tokio::select! {
            () = cancel.cancelled() => return,
            () = updates.changed() => {
                if !backends.states.is_empty() {
                    tokio::time::sleep(DEBOUNCE_DELAY).await;
                }
            }
            Some(Ok(result)) = probes.join_next(), if !probes.is_empty() => backends.record_result(result),
            () = tokio::time::sleep_until(next_probe_at.unwrap_or(now + PROBE_INTERVAL)), if next_probe_at.is_some() => {}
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
        let api_service = |service: &str| {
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
        let collection_path = API_SERVICES.path("", "");
        let built_in = API_SERVICES.path("", name);
        let (code, body) =
            testing::call(&handle, &user, Method::POST, &collection_path, &api_service("new"))
                .await;
        assert_eq!(code, 201, "{body}");
        let reported = async || {
            let (_, found) =
                testing::call(&handle, &user, Method::GET, &built_in, &Value::Null).await;
            found["status"]["conditions"][0]["message"].clone()
        };
        let previous =
            testing::eventually(async || Some(reported().await).filter(Value::is_string)).await;
        let outdated = api_service("old");
        let target = Target::from_api_service(&outdated).unwrap().unwrap();
        let storage = handle.server().storage.clone();
        let spec = outdated["spec"].clone();
        probe(
            storage,
            name.to_owned(),
            spec,
            target,
            Err(ConfigError::CaBundleNotBase64),
            Arc::default(),
        )
        .await;
        assert_eq!(reported().await, previous);
    }

    #[test]
    fn backend_is_not_proxied_until_probed_locally() {
        let spec = json!({
            "group": "g",
            "version": "v1",
            "service": { "namespace": "n", "name": "s" },
            "insecureSkipTLSVerify": true,
        });
        let available_elsewhere = json!({
            "spec": spec,
            "status": { "conditions": [{ "type": "Available", "status": "True" }] },
        });
        let now = Instant::now();
        let target = Target::from_api_service(&available_elsewhere).unwrap();
        let services = BTreeMap::from([("v1.g".to_owned(), available_elsewhere)]);
        let mut states =
            HashMap::from([("v1.g".to_owned(), ProbeState::new(spec.clone(), target, None, now))]);
        let is_proxied = |states: &HashMap<String, ProbeState>| {
            let table = build_table(&services, states);
            table.find("g", "v1").is_some_and(|extension| {
                matches!(
                    &extension.backend,
                    Backend::Remote(remote) if remote.is_available,
                )
            })
        };
        assert!(
            !is_proxied(&states),
            "the backend is not proxied before this server has probed it"
        );
        let documents = Some(Documents { is_current: true, ..Documents::default() });
        let result = ProbeResult {
            name: "v1.g".to_owned(),
            spec,
            availability: Availability::passed(),
            documents,
        };
        if let Some(state) = states.get_mut("v1.g") {
            state.record_result(result, now);
        }
        assert!(is_proxied(&states));
        let respecified =
            ProbeState::new(json!({}), Err(ConfigError::CaBundleNotBase64), None, now)
                .carry_over(states.remove("v1.g"));
        assert!(
            respecified.has_been_reached && respecified.documents.is_current,
            "a spec change preserves the probe state and documents"
        );
    }
}
